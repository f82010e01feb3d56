#pragma once

/* Parts of a simulated environment (common/env) that the simulator, the in-process cluster
 * (cluster.h) and unit tests share.  Each owner says what becomes of a frame and which calls fail;
 * clocks, workers and logs are its own.  Files: fs.h. */

#include "common/base/map.h"
#include "common/env/env.h"
#include "common/service/service.h"

/* ---- Frames: common/env/net.h for one process ---- */

/* A conversation of the process: a link that it opened, or one that another process began. */
struct sim_peer {
    nk_peer number;         /* as the process names it; never given twice */
    enum nk_link_kind kind; /* of a link */
    char address[256];      /* that the link was opened to; "": the other process began */
    const void *from; /* it began: which process, in which incarnation, by which link of its own */
    uint64_t from_incarnation;
    nk_peer from_number;
    uint64_t arrival_us; /* the owner's: when the last frame to this peer arrives */

    /* When the link was opened, or 0 if the owner has not set `clock_us`. */
    uint64_t opened_us;
};

struct sim_net_ops {
    /* NK_OK: the process may open a link to `address`. */
    enum nk_err (*open)(void *ctx, const char *address);

    /* The process sends to a peer that it has.  `to` is valid for the call, as long as no peer
     * comes or goes. */
    enum nk_err (*send)(void *ctx, struct sim_peer *to, struct nk_bytes frame);
    void (*publish)(void *ctx, struct nk_bytes frame);
};

struct sim_net {
    const struct sim_net_ops *ops;
    void *ctx;
    char bus_address[64];
    char publish_address[64]; /* "": it publishes nothing */
    uint16_t bus_port;        /* 0: other nodes do not reach it */
    bool frames_wait;         /* what the process is told */
    struct sim_peer *peers;
    size_t peer_count;
    size_t peer_capacity;
    nk_peer number_next;

    /* The owner's simulated time, or NULL. */
    const uint64_t *clock_us;

    /* The cluster ID in the last frame that the process tried to send. */
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES];
};

void sim_net_init(struct sim_net *net, const struct sim_net_ops *ops, void *ctx);
void sim_net_deinit(struct sim_net *net);
struct nk_net sim_net_handle(struct sim_net *net);

struct sim_peer *sim_net_peer(struct sim_net *net, nk_peer number); /* NULL: there is none */

/* The conversation that link `from_number` of another process began; made if it is new. */
nk_peer sim_net_inbound(struct sim_net *net, const void *from, uint64_t from_incarnation,
                        nk_peer from_number);

/* Turns a frame that a test has packed into one from an unnamed process of the same cluster as the
 * process that owns `net`. The frame is unchanged while that process has not shown a cluster ID. */
void sim_net_add_identity(const struct sim_net *net, struct nk_buf *frame);

/* Ends the conversations that `from` began; NULL: all conversations and links. */
void sim_net_forget(struct sim_net *net, const void *from);

/* ---- Facts: common/env/meta.h in memory ---- */

enum sim_meta_call {
    SIM_META_GET,
    SIM_META_PUT,
    SIM_META_REMOVE,
    SIM_META_LIST,
};

struct sim_meta {
    /* What the call returns; *out_happens (true at the call): whether it does what it should.
     * NULL: every call succeeds. */
    enum nk_err (*fault)(void *ctx, enum sim_meta_call call, bool *out_happens);
    void *ctx;
    struct nk_map facts; /* key -> struct nk_buf * */
};

void sim_meta_init(struct sim_meta *meta);
void sim_meta_deinit(struct sim_meta *meta);
void sim_meta_clear(struct sim_meta *meta); /* all facts are lost */

/* Replaces the facts of `to` with a copy of the facts of `from`. No fault applies. */
void sim_meta_copy(struct sim_meta *from, struct sim_meta *to);
struct nk_meta sim_meta_handle(struct sim_meta *meta);

/* ---- The context of a role ---- */

/* Adds new metrics and health to a context that has its environment and configuration. */
void sim_context_open(struct nk_service_context *context, const char *role);
void sim_context_close(struct nk_service_context *context); /* no-op if it is closed */
