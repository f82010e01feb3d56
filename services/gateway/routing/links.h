#pragma once

/* Manages the connections to the shardhosts. Each link holds the requests for its next batch and
 * the requests that are waiting for a reply. Every tick sends the queued requests as one frame, or
 * as several frames if they are large. Batches therefore grow with the load without adding latency.
 *
 * A link sends greetings until the shardhost responds. The shardhost then numbers its frames and
 * sends at least one every raft.heartbeat_ms. The gateway can thus detect every loss, as a gap in
 * the numbers, as a restart of the numbers (a new connection or process), or as a timeout.
 *
 * On a link to a remote shardhost, large requests wait for a send window so that they do not fill
 * the queues of a slow network. Small requests overtake them.
 *
 * A node has a direct link and, while that link does not respond, a relayed link through another
 * shardhost (relays.h). The two links are independent sessions with the same shardhost. A direct
 * link has the number of its node, and gateway_link_relayed returns the number of the relayed link.
 *
 * All functions must be called on the event loop thread. */

#include "common/base/frame_window.h"
#include "common/base/list.h"
#include "common/base/round_trip.h"
#include "common/env/env.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/gateway/routing/inflight.h"
#include "services/gateway/routing/router.h"

enum gateway_link_state {
    /* The link is closed, or was opened so recently that no response is overdue. */
    GATEWAY_LINK_CONNECTING,

    /* Frames arrive, and batches are acknowledged. Only such a link is given requests. */
    GATEWAY_LINK_RESPONSIVE,

    /* A response is overdue. The state persists when the link is reopened. */
    GATEWAY_LINK_SILENT,
};

struct gateway_link {
    /* The connection, or 0 if the link is closed. */
    nk_peer peer;
    enum gateway_link_state state;

    /* The process that the connection leads to. For a relayed link, this is the relay. */
    char address[256];
    char node_id[NK_NODE_ID_BYTES_MAX + 1];

    /* The shardhost's incarnation and the number of its last frame. Both are 0 until the first
     * frame arrives on this connection. */
    uint64_t incarnation;
    uint64_t number;

    /* When the last frame arrived, or when the link was opened if no frame has arrived. */
    uint64_t heard_us;

    /* When the last greeting was sent. */
    uint64_t greeted_us;

    /* When the outstanding request for positions was sent, or 0 if there is no such request. */
    uint64_t asked_us;

    /* The queued and the outstanding entries, in order of arrival. */
    struct nk_list unsent;
    struct nk_list sent;

    /* The IDs (uint64_t) of the canceled requests to report in the next batch. */
    struct nk_buf cancelled;

    /* Links this struct into gateway_links.dirty while there is data to send. */
    struct nk_list dirty;

    /* Set on a relayed link once the direct link has responded again. The link then only waits for
     * its outstanding replies. */
    bool draining;

    /* For a standby link: when the last probe was sent, when the newest successful probe was sent,
     * when its response arrived, and the incarnation that responded. */
    uint64_t probe_sent_us;
    uint64_t verified_us;
    uint64_t probe_received_us;
    uint64_t probed_incarnation;

    /* The numbers of the last batch that was sent, of the last one that was acknowledged, and of
     * the last one that asked for positions. */
    uint64_t sent_batch;
    uint64_t acknowledged_batch;
    uint64_t asked_batch;

    /* While batches are unacknowledged: when they last made progress. */
    uint64_t progress_us;

    /* One fragmented batch at a time is timed to detect congestion. These are the number of its
     * last fragment (UINT64_MAX until that is sent) and the time when the first one was sent. */
    uint64_t timed_batch;
    uint64_t timed_since_us;

    struct nk_round_trip round_trip;
    struct nk_frame_window window;

    /* The packed batch that is being sent in fragments, and the offset of the next fragment. Its
     * entries are already in `sent`. */
    struct nk_buf outgoing;
    size_t outgoing_offset;

    /* The ID of the request in `outgoing` if it is the only one there, and otherwise 0. */
    uint64_t outgoing_id;

    /* Set if `unsent` may contain a small request. */
    bool has_small_requests;

    /* Set while the shardhost waits for an acknowledgment that it has requested. */
    bool acknowledgment_due;

    /* The fragments of an incomplete message, and when the first of them arrived. */
    struct nk_buf fragments;
    uint64_t first_fragment_us;
};

/* The timeouts on a LAN. Each link extends them by a multiple of its round-trip time. */
struct gateway_link_timeouts {
    /* The interval at which shardhosts send heartbeats. */
    uint64_t heartbeat_us;

    /* After this long without a frame, requests are sent to other replicas. */
    uint64_t silent_us;

    /* After this long without a frame, the connection is closed and reopened. */
    uint64_t broken_us;
};

struct gateway_links {
    const struct nk_env *env;
    struct gateway_link_timeouts timeouts;

    /* The links, indexed by link number. */
    struct gateway_link *links;

    /* One more than the highest node number for which a link has been opened. */
    uint32_t count;
    struct nk_list dirty;

    /* Reusable buffers for the outgoing frame and for the ShardRequest structs of one batch. */
    struct nk_buf frame;
    struct nk_buf scratch;

    /* Nonzero while large messages take long to transfer, until `congestion_end_us`. It is added to
     * the timeouts of every link, because the links may share the bottleneck. */
    uint64_t congestion_us;
    uint64_t congestion_end_us;
};

/* Returns the number of the relayed link to `node`. */
static inline uint32_t gateway_link_relayed(uint32_t node)
{
    return (uint32_t)NK_MEMBERS_MAX + node;
}

/* Returns the node that link `number` leads to. */
static inline uint32_t gateway_link_node(uint32_t number)
{
    return number % (uint32_t)NK_MEMBERS_MAX;
}

void gateway_links_init(struct gateway_links *links, const struct nk_env *env,
                        const struct gateway_link_timeouts *timeouts);
void gateway_links_deinit(struct gateway_links *links);

/* Opens, reopens or closes the direct link to match the node's current address. If the function
 * returns true, the relayed link has been closed too, and the caller must remove the `sent` and
 * `unsent` entries of both links. */
bool gateway_link_update_address(struct gateway_links *links, uint32_t number,
                                 const struct gateway_node *node, uint64_t now_us);

/* Opens the relayed link to `node` through the shardhost of `relay`, or closes it. The previous
 * connection, if any, must have no requests. */
void gateway_link_open_relayed(struct gateway_links *links, uint32_t node, uint32_t relay,
                               uint64_t now_us);
void gateway_link_close_relayed(struct gateway_links *links, uint32_t node);

/* Returns true if the relayed link to `node` is open but has carried only probes. */
bool gateway_link_is_standby(const struct gateway_links *links, uint32_t node);

/* Sends a probe on the standby link to `node`. A padded probe also tests large packets. */
void gateway_link_probe(struct gateway_links *links, uint32_t node, bool padded, uint64_t now_us);

/* Records the response to a probe that arrived on link `number`. */
void gateway_link_receive_probe(struct gateway_links *links, uint32_t number,
                                const Norikv__Internal__V1__ShardReplies *frame, uint64_t now_us);

/* Returns the link that takes new requests for `node`, or GATEWAY_NODE_NONE if neither responds. */
uint32_t gateway_links_route(const struct gateway_links *links, uint32_t node);

/* Returns the round-trip time of a link, or 0 if it has never been measured. */
uint64_t gateway_link_round_trip_us(const struct gateway_links *links, uint32_t number);

/* Returns the longest round-trip time of the direct links and the relayed links in use. */
uint64_t gateway_links_longest_round_trip_us(const struct gateway_links *links);

/* Returns the longest round-trip time of the links that take requests and cross a network, or 0 if
 * there is no such link. */
uint64_t gateway_links_remote_round_trip_us(const struct gateway_links *links);

/* Returns the time at which a link would count as silent if its round-trip time were zero. */
uint64_t gateway_link_late_at_us(const struct gateway_links *links, uint32_t number);

/* Returns the number of the link that uses `peer`, or GATEWAY_NODE_NONE. */
uint32_t gateway_links_find(const struct gateway_links *links, nk_peer peer);

enum gateway_frame_order {
    /* The frame is the next one in sequence. */
    GATEWAY_FRAME_NEXT,
    /* The frame is the first one of a new connection or process. Outstanding requests are lost. */
    GATEWAY_FRAME_FIRST,
    /* Frames were lost, so the link has been reopened. Outstanding requests are lost. */
    GATEWAY_FRAME_GAP,
};

/* Records a received frame, and collects its fragment if it has one. After the last fragment, the
 * caller must decode and release `fragments`. */
enum gateway_frame_order gateway_link_record_frame(struct gateway_links *links, uint32_t number,
                                                   const Norikv__Internal__V1__ShardReplies *frame,
                                                   uint64_t now_us);

/* Marks a link as responsive after a frame, unless an acknowledgment is overdue. */
void gateway_link_confirm(struct gateway_links *links, uint32_t number, uint64_t now_us);

/* Records the response to gateway_links_request_positions. Returns true and sets *out_round_trip_us
 * if it belongs to the latest request. */
bool gateway_link_record_positions(struct gateway_links *links, uint32_t number, uint64_t now_us,
                                   uint64_t *out_round_trip_us);

enum gateway_silence {
    GATEWAY_SILENCE_NONE,
    /* The link has timed out, but replies may still arrive. */
    GATEWAY_SILENCE_LONG,
    /* The link has been reopened. Outstanding requests are lost. */
    GATEWAY_SILENCE_BROKEN,
};

/* Checks a link's timeouts, sends a greeting if one is due, and lowers *next_us to the time of the
 * next check. The caller is responsible for updating the state of a silent link. */
enum gateway_silence gateway_link_check(struct gateway_links *links, uint32_t number,
                                        uint64_t now_us, uint64_t *next_us);

/* Extends the timeouts of all links by `span_us`, because this process was paused for that long and
 * could not receive frames. */
void gateway_links_extend_timeouts(struct gateway_links *links, uint64_t span_us, uint64_t now_us);

/* Queues an entry for the next batch of link `number`, which must be responsive. */
void gateway_link_enqueue(struct gateway_links *links, struct gateway_inflight *inflight,
                          uint32_t number, struct gateway_entry *entry);

/* Notifies the shardhost that it may drop the request. Does nothing if the request has not been
 * sent. */
void gateway_link_cancel(struct gateway_links *links, const struct gateway_entry *entry);

/* Requests ShardPositions from each shardhost that has no recent request outstanding. `message` is
 * a packed ReportRequest. The reply carries GATEWAY_POSITIONS_ID, which is never the ID of an
 * entry. Failed sends are ignored. */
#define GATEWAY_POSITIONS_ID ((uint64_t)0)
void gateway_links_request_positions(struct gateway_links *links, struct nk_bytes message,
                                     uint64_t now_us);

/* Sends the cancellations, and the queued requests that the send windows allow. If a frame cannot
 * be sent, its entries stay in `unsent`, and `send_failed` is called once for the link with NK_BUSY
 * or NK_UNAVAILABLE. The callback must remove those entries. */
void gateway_links_flush(struct gateway_links *links, struct gateway_inflight *inflight,
                         uint64_t now_us,
                         void (*send_failed)(void *ctx, uint32_t number, enum nk_err err),
                         void *ctx);
