#pragma once

/* The links to the shardhosts, one for each node.  A link has the requests of its next batch, and
 * those that the shardhost has not answered.  Once a tick, a batch leaves as one frame, or several
 * if it is large.  So batches grow with the load and delay nothing.
 *
 * A link greets until the shardhost is heard.  From then on the shardhost numbers its frames and
 * sends one at least every raft.heartbeat_ms.  So each loss is noticed: a gap in the numbers,
 * numbers that begin anew (a new connection or process), or silence.
 *
 * A node has a direct link and, while that link does not respond, a relayed link through another
 * shardhost (relays.h). The two links are independent conversations with the same shardhost. A
 * direct link has the number of its node, and gateway_link_relayed returns the number of the other.
 *
 * Loop thread only. */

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
    nk_peer peer; /* 0: not open */
    enum gateway_link_state state;

    /* The process that the connection leads to. For a relayed link, this is the relay. */
    char address[256];
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    uint64_t incarnation;  /* of the shardhost, as its frames say; 0: none has come */
    uint64_t number;       /* of its last frame on this connection; 0: none has come */
    uint64_t heard_us;     /* when that came, or the link was opened */
    uint64_t greeted_us;   /* when it was greeted last */
    uint64_t asked_us;     /* when it was asked for its positions last; 0: it has answered */
    struct nk_list unsent; /* entries in the order they came */
    struct nk_list sent;
    struct nk_buf cancelled; /* ids (uint64_t) whose callers have gone, for the next batch */
    struct nk_list dirty;    /* in gateway_links.dirty while there is something to send */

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
     * last fragment and the time when it was sent. */
    uint64_t timed_batch;
    uint64_t timed_since_us;

    struct nk_round_trip round_trip;

    /* The fragments of an incomplete message, and when the first of them arrived. */
    struct nk_buf fragments;
    uint64_t first_fragment_us;
};

/* How long a shardhost may say nothing on a LAN. Each link adds a multiple of its round-trip
 * time. */
struct gateway_link_timeouts {
    uint64_t heartbeat_us; /* of the shardhosts */
    uint64_t silent_us;    /* from then on other replicas are asked */
    uint64_t broken_us;    /* from then on the connection counts as broken and is opened anew */
};

struct gateway_links {
    const struct nk_env *env;
    struct gateway_link_timeouts timeouts;
    struct gateway_link *links; /* by the number of the link */
    uint32_t count;             /* nodes whose links were ever opened are below it */
    struct nk_list dirty;
    struct nk_buf frame;   /* kept for reuse */
    struct nk_buf scratch; /* ShardRequest messages of one batch, kept for reuse */

    /* The packed batch that is being split into fragments. The buffer is kept for reuse. */
    struct nk_buf fragmented;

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

/* Follows a node: opens, reopens or closes its direct link. If it returns true, the relayed link
 * has been closed too, and the caller must remove the `sent` and `unsent` entries of both. */
bool gateway_link_follow(struct gateway_links *links, uint32_t number,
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

/* The link to this peer; GATEWAY_NODE_NONE: there is none. */
uint32_t gateway_links_find(const struct gateway_links *links, nk_peer peer);

enum gateway_heard {
    GATEWAY_HEARD_NEXT,  /* the frame after the last one */
    GATEWAY_HEARD_FIRST, /* of a new connection or process: what was asked before is lost */
    GATEWAY_HEARD_GAP,   /* frames were lost: the link was opened anew, what was asked is lost */
};

/* Records a received frame, and collects its fragment if it has one. After the last fragment, the
 * caller must decode and release `fragments`. */
enum gateway_heard gateway_link_hear(struct gateway_links *links, uint32_t number,
                                     const Norikv__Internal__V1__ShardReplies *frame,
                                     uint64_t now_us);

/* Marks a link as responsive after a frame, unless an acknowledgment is overdue. */
void gateway_link_confirm(struct gateway_links *links, uint32_t number, uint64_t now_us);

/* Records the response to gateway_links_ask_positions. Returns true and sets *out_round_trip_us if
 * it belongs to the latest request. */
bool gateway_link_take_positions(struct gateway_links *links, uint32_t number, uint64_t now_us,
                                 uint64_t *out_round_trip_us);

enum gateway_silence {
    GATEWAY_SILENCE_NONE,
    GATEWAY_SILENCE_LONG,   /* answers may still come */
    GATEWAY_SILENCE_BROKEN, /* the link was opened anew: what was asked is lost */
};

/* Greets if that is due.  `*next_us` is lowered to the time of the next check. The caller sets the
 * state of a silent link. */
enum gateway_silence gateway_link_check(struct gateway_links *links, uint32_t number,
                                        uint64_t now_us, uint64_t *next_us);

/* This process did not run for so long, so it is no wonder that nothing was heard. */
void gateway_links_excuse(struct gateway_links *links, uint64_t span_us, uint64_t now_us);

/* Puts the entry into the next batch of link `number`, whose shardhost has been heard. */
void gateway_link_enqueue(struct gateway_links *links, struct gateway_inflight *inflight,
                          uint32_t number, struct gateway_entry *entry);

/* Tells the shardhost that has this entry, if any, that it can drop it. */
void gateway_link_cancel(struct gateway_links *links, const struct gateway_entry *entry);

/* Asks each shardhost for its ShardPositions, unless it is still working on a recent request.
 * `message` is a packed ReportRequest. The reply has this ID, which no entry has. Failed sends are
 * ignored. */
#define GATEWAY_POSITIONS_ID ((uint64_t)0)
void gateway_links_ask_positions(struct gateway_links *links, struct nk_bytes message,
                                 uint64_t now_us);

/* Sends what has gathered.  Entries of a frame that could not be handed over stay in `unsent`, and
 * `refused` is called once for each such link: NK_BUSY or NK_UNAVAILABLE; it must take the entries
 * off. */
void gateway_links_flush(struct gateway_links *links, struct gateway_inflight *inflight,
                         uint64_t now_us,
                         void (*refused)(void *ctx, uint32_t number, enum nk_err err), void *ctx);
