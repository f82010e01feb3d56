#pragma once

/* The links to the shardhosts, one for each node.  A link has the requests of its next batch, and
 * those that the shardhost has not answered.  Once a tick, a batch leaves as one frame, or several
 * if it is large.  So batches grow with the load and delay nothing.
 *
 * A link greets until the shardhost is heard.  From then on the shardhost numbers its frames and
 * sends one at least every raft.heartbeat_ms.  So each loss is noticed: a gap in the numbers,
 * numbers that begin anew (a new connection or process), or silence.
 *
 * Loop thread only. */

#include "common/base/list.h"
#include "common/env/env.h"
#include "services/gateway/inflight.h"
#include "services/gateway/router.h"

struct gateway_link {
    nk_peer peer; /* 0: not open */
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
};

/* How long a shardhost may say nothing. */
struct gateway_patience {
    uint64_t heartbeat_us; /* of the shardhosts */
    uint64_t silent_us;    /* from then on other replicas are asked */
    uint64_t broken_us;    /* from then on the connection counts as broken and is opened anew */
};

struct gateway_links {
    const struct nk_env *env;
    struct gateway_patience patience;
    struct gateway_link *links; /* by the number of the node in the router */
    uint32_t count;             /* links ever opened are below it */
    struct nk_list dirty;
    struct nk_buf frame;   /* kept for reuse */
    struct nk_buf scratch; /* ShardRequest messages of one batch, kept for reuse */
};

void gateway_links_init(struct gateway_links *links, const struct nk_env *env,
                        const struct gateway_patience *patience);
void gateway_links_deinit(struct gateway_links *links);

/* Follows a node: opens, reopens or closes its link.  True: what `sent` and `unsent` have is lost,
 * and the caller must remove it. */
bool gateway_link_follow(struct gateway_links *links, uint32_t number,
                         const struct gateway_node *node, uint64_t now_us);

/* The link to this peer; GATEWAY_NODE_NONE: there is none. */
uint32_t gateway_links_find(const struct gateway_links *links, nk_peer peer);

enum gateway_heard {
    GATEWAY_HEARD_NEXT,  /* the frame after the last one */
    GATEWAY_HEARD_FIRST, /* of a new connection or process: what was asked before is lost */
    GATEWAY_HEARD_GAP,   /* frames were lost: the link was opened anew, what was asked is lost */
};

/* A frame has come. */
enum gateway_heard gateway_link_hear(struct gateway_links *links, uint32_t number,
                                     uint64_t incarnation, uint64_t frame_number, uint64_t now_us);

enum gateway_silence {
    GATEWAY_SILENCE_NONE,
    GATEWAY_SILENCE_LONG,   /* answers may still come */
    GATEWAY_SILENCE_BROKEN, /* the link was opened anew: what was asked is lost */
};

/* Greets if that is due.  `*next_us` is lowered to the time of the next check. */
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
