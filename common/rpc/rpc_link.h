#pragma once

/* The internal state of the RPC client, which only the rpc_*.c files and their tests may use. A
 * link is one connection to a target, together with the requests that are queued or in flight on
 * that connection.
 *
 * A new link sends pings (empty batches) until the shardhost responds. The shardhost then
 * numbers its frames and sends at least one every raft.heartbeat_ms. Any frame loss is therefore
 * detected, either as a gap in the sequence, as a restart of the sequence (a new connection or
 * process), or as a timeout. An admin process neither numbers its frames nor sends heartbeats, so a
 * link to an admin process sends pings continuously.
 *
 * On a link to a remote shardhost, requests are limited by a send window so that they do not fill
 * the queues of a slow network. The tenants share that window (common/base/send_queue.h). */

#include "common/base/arena.h"
#include "common/base/frame_window.h"
#include "common/base/round_trip.h"
#include "common/rpc/rpc_client.h"

/* The request ID of nk_rpc_request_positions. */
#define NK_RPC_POSITIONS_ID ((uint64_t)0)

struct nk_rpc_link {
    struct nk_rpc_target *target;

    /* The direct link to the process at the other end of the connection, or NULL if the link is not
     * in use. For a relayed link, that process is the relay. */
    const struct nk_rpc_link *next_hop;

    /* The connection, or 0 if the link is closed. */
    nk_peer peer;
    enum nk_rpc_link_state state;

    /* Set if the link was responsive until it was reopened because of a lost frame. The value is
     * meaningful only in the CONNECTING state of a direct link. */
    bool resuming;

    /* The target's incarnation and the number of its last frame. Both are 0 until the first frame
     * arrives on this connection, except that activating a standby link sets the incarnation. */
    uint64_t incarnation;
    uint64_t frame_number;

    /* When the last frame arrived, or when the link was opened if no frame has arrived. */
    uint64_t received_us;

    /* Set if the last batch has suspended the heartbeats (ShardRequests.idle), and when a request
     * was last queued. */
    bool idle;
    uint64_t used_us;

    /* When to send a ping if no frame has arrived since the idle period ended, or 0. */
    uint64_t resume_ping_us;

    /* When the last ping was sent. */
    uint64_t pinged_us;

    /* When the outstanding request for positions was sent, or 0 if there is no such request. */
    uint64_t positions_sent_us;

    /* The requests that wait for the send window. */
    struct nk_send_queue backlog;

    /* The requests for the next batch, and an upper bound on their size. */
    struct nk_list queued;
    size_t queued_bytes;

    /* The outstanding requests, oldest first. */
    struct nk_list sent;

    /* The IDs (uint64_t) of the canceled requests to report in the next batch. */
    struct nk_buf canceled;

    /* Links this struct into nk_rpc_client.dirty while there is data to send. */
    struct nk_list dirty;

    /* Set on a relayed link once the direct link has responded again. The link then only waits for
     * its outstanding replies. */
    bool draining;

    /* Probe state of a standby link. The fields are, in order, the send time of the last probe, the
     * send time of the last successful probe, the arrival time of the response, and the incarnation
     * that responded. */
    uint64_t probe_sent_us;
    uint64_t verified_us;
    uint64_t probe_received_us;
    uint64_t probed_incarnation;

    /* The send time of the last padded probe, or 0. */
    uint64_t padded_probe_us;

    /* The numbers of the last batch that was sent, of the last batch that was acknowledged, and of
     * the last batch that requested positions. */
    uint64_t sent_batch;
    uint64_t acknowledged_batch;
    uint64_t positions_batch;

    /* The last time that the link made progress while batches were unacknowledged. */
    uint64_t progress_us;

    /* To detect congestion, the link measures the transfer time of one fragmented batch at a time.
     * `timed_batch` is the frame number of the batch's last fragment, or UINT64_MAX until that
     * fragment is sent. `timed_since_us` is the send time of the first fragment. */
    uint64_t timed_batch;
    uint64_t timed_since_us;

    struct nk_round_trip round_trip;

    /* The packed batch that is being sent in fragments, and the offset of the next fragment. Its
     * only request is already in `sent`. */
    struct nk_buf outgoing;
    size_t outgoing_offset;

    /* The ID of the request in `outgoing`. */
    uint64_t outgoing_id;

    /* Set while the shardhost waits for an acknowledgment that it has requested. */
    bool acknowledgment_due;

    /* The fragments of an incomplete message, and when the first of them arrived. */
    struct nk_buf fragments;
    uint64_t first_fragment_us;

    struct nk_frame_window window;
};

/* How long a target must appear distant before the client opens standby links. A shardhost that is
 * starting or busy also responds late for a few seconds. In a large cluster, that would frequently
 * make every gateway connect to every node again. */
#define NK_RPC_STANDBY_DELAY_MS ((uint64_t)10000)

/* The state of the search for a relay to one target. */
struct nk_rpc_relay_search {
    /* The relay used in the last attempt, as an offset from the target's number. Because the search
     * starts at the target's number, different targets tend to use different relays. */
    uint32_t offset;
    uint32_t relay;
    uint32_t doublings;
    uint64_t deadline_us;

    /* The state that gossip reported for the target at the last check. */
    enum nk_member_state state;
    bool in_use;
};

/* A target has a direct link and, while that link does not respond, a relayed link through another
 * shardhost. The two links are independent sessions with the same process. */
struct nk_rpc_target {
    uint32_t number;

    /* These fields are copied from the nk_rpc_endpoint. */
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    char address[NK_ADDRESS_BYTES_MAX + 1];
    bool is_admin;
    uint64_t incarnation;
    enum nk_member_state state;

    /* The time since which every measured round-trip time has exceeded that of a LAN, or 0. */
    uint64_t distant_since_us;

    struct nk_rpc_relay_search search;
    struct nk_rpc_link direct;
    struct nk_rpc_link relayed;
};

struct nk_rpc_client {
    const struct nk_env *env;
    struct nk_rpc_timeouts timeouts;
    const struct nk_rpc_handler *handler;
    void *ctx;

    /* The targets, indexed by number. No element is NULL. */
    struct nk_rpc_target **targets;
    size_t target_count;
    size_t target_capacity;
    struct nk_list dirty;

    /* The times of the previous and the next check of the links. */
    uint64_t last_check_us;
    uint64_t next_check_us;
    struct nk_rpc_stats stats;

    /* Links may be idle until this time, because the local shardhost has recently reported that the
     * heartbeats of all other shardhosts are on time. */
    uint64_t idle_until_us;

    /* Whether the network's latency is high enough to require standby links. */
    bool keeps_standby_links;

    /* When stats.congestion_us expires. */
    uint64_t congestion_end_us;

    /* Reusable memory for the outgoing frame, the ShardRequest structs of one batch, and the most
     * recently decoded frame. */
    struct nk_buf frame;
    struct nk_buf scratch;
    struct nk_arena arena;
};

/* Returns true if the link uses a Unix socket. The peer then runs on this machine, so it never
 * needs a relay and is not useful as a relay for other targets. */
static inline bool nk_rpc_link_is_local(const struct nk_rpc_link *link)
{
    return link->next_hop == &link->target->direct &&
           strncmp(link->target->address, "ipc:", 4) == 0;
}

/* Returns the link to use for new requests, or NULL if neither link is responsive. */
struct nk_rpc_link *nk_rpc_route(struct nk_rpc_target *target);

/* Resets a link and connects it to the target of `next_hop`, or leaves it closed if `next_hop` is
 * NULL. The caller must deal with the link's requests. */
void nk_rpc_link_reset(struct nk_rpc_client *client, struct nk_rpc_link *link,
                       const struct nk_rpc_link *next_hop, uint64_t now_us);

/* Returns true if the relayed link is open and is neither established nor draining. */
bool nk_rpc_link_is_standby(const struct nk_rpc_link *link);

/* Sends a probe on a standby link. If `padded` is set, the probe also verifies that the path can
 * deliver large packets. */
void nk_rpc_link_probe(struct nk_rpc_client *client, struct nk_rpc_link *link, bool padded,
                       uint64_t now_us);

/* Records the response to a probe. Activates the standby link if the direct link has timed out. */
void nk_rpc_link_receive_probe(struct nk_rpc_client *client, struct nk_rpc_link *link,
                               const Norikv__Internal__V1__ShardReplies *frame, uint64_t now_us);

/* Returns the time at which the link would time out, excluding the extension for its round-trip
 * time. After this time, the link is considered late. */
uint64_t nk_rpc_link_late_at_us(const struct nk_rpc_client *client, const struct nk_rpc_link *link);

enum nk_rpc_frame_order {
    /* The frame is the next one in sequence. */
    NK_RPC_FRAME_NEXT,
    /* The frame is the first one of a new connection or process. Outstanding requests are lost. */
    NK_RPC_FRAME_FIRST,
    /* Frames were lost, so the link has been reopened. Outstanding requests are lost. */
    NK_RPC_FRAME_GAP,
};

/* Records a received frame, and collects its fragment if it has one. After the last fragment, the
 * caller must decode and release `fragments`. */
enum nk_rpc_frame_order nk_rpc_link_record_frame(struct nk_rpc_client *client,
                                                 struct nk_rpc_link *link,
                                                 const Norikv__Internal__V1__ShardReplies *frame,
                                                 uint64_t now_us);

/* Marks a link as responsive after a frame, unless an acknowledgment is overdue. */
void nk_rpc_link_confirm(struct nk_rpc_client *client, struct nk_rpc_link *link, uint64_t now_us);

/* Records a response to nk_rpc_request_positions. Returns its round-trip time, or UINT64_MAX if it
 * does not belong to the latest request. */
uint64_t nk_rpc_link_record_positions(struct nk_rpc_client *client, struct nk_rpc_link *link,
                                      uint64_t now_us);

enum nk_rpc_silence {
    NK_RPC_SILENCE_NONE,
    /* The link has timed out, but replies may still arrive. */
    NK_RPC_SILENCE_LONG,
    /* The link has been reopened. Outstanding requests are lost. */
    NK_RPC_SILENCE_BROKEN,
};

/* Checks a link's timeouts, sends a ping if one is due, and advances client->next_check_us if
 * necessary. The caller is responsible for updating the state of a silent link. */
enum nk_rpc_silence nk_rpc_link_check(struct nk_rpc_client *client, struct nk_rpc_link *link,
                                      uint64_t now_us);

/* Moves the backlog of a link to its `queued` list, and returns that list. The caller must detach
 * all of its requests. */
struct nk_list *nk_rpc_link_take_unsent(struct nk_rpc_link *link);

/* Detaches every request in a link's list and reports `failure` for it. */
void nk_rpc_fail_all(struct nk_rpc_client *client, struct nk_list *requests,
                     enum nk_rpc_failure failure);

/* Opens, replaces or closes the relayed link of a target (rpc_relay.c). A link that still has
 * requests is left alone, so no request is lost. */
void nk_rpc_relay_check(struct nk_rpc_client *client, struct nk_rpc_target *target,
                        uint64_t now_us);
