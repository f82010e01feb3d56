#pragma once

/* The parts of a simulated environment (common/env) that are shared by the simulator, the
 * in-process cluster and the unit tests. The owner decides how frames are delivered and which calls
 * fail, and provides the clock, the workers and the log. fs.h provides the file system. */

#include "common/base/map.h"
#include "common/base/units.h"
#include "common/env/env.h"
#include "common/service/service.h"

/* The value of watch.history_bytes for tests that start many shardhosts and do not fill the
 * history. AddressSanitizer initializes shadow memory for the whole buffer, even if it is never
 * used, so the default size makes every start expensive. */
#define SIM_WATCH_HISTORY_BYTES (4 * NK_MIB)

/* ---- Connections (common/env/net.h) ---- */

/* A connection of the process, either outbound (a link that it opened) or inbound. */
struct sim_peer {
    /* The process's handle for the connection. Handles are never reused. */
    nk_peer number;

    /* The kind of link. It is valid only for an outbound connection. */
    enum nk_link_kind kind;

    /* The remote process, its incarnation and its handle for the link. They are valid only for an
     * inbound connection. */
    const void *from;
    uint64_t from_incarnation;
    nk_peer from_number;

    /* The process that last had the address of an outbound connection, or NULL. The code that
     * delivers frames maintains this field. */
    void *to;

    /* The arrival time of the last frame sent to this peer. The code that delivers frames maintains
     * this field. */
    uint64_t arrival_us;

    /* The time at which the link was opened, or 0 if the owner has not set `clock_us`. */
    uint64_t opened_us;

    /* The remote address, or an empty string for an inbound connection. */
    char address[256];
};

struct sim_net_ops {
    /* Returns NK_OK if the process may open a link to `address`. */
    enum nk_err (*open)(void *ctx, const char *address);

    /* Sends a frame on an existing connection. `to` becomes invalid when a connection is added or
     * removed. */
    enum nk_err (*send)(void *ctx, struct sim_peer *to, struct nk_bytes frame);
    void (*publish)(void *ctx, struct nk_bytes frame);
};

struct sim_net {
    const struct sim_net_ops *ops;
    void *ctx;
    char bus_address[64];

    /* The address on which the process publishes, or an empty string. */
    char publish_address[64];

    /* The TCP port of the bus, or 0 if the process does not accept connections from other nodes. */
    uint16_t bus_port;

    /* The value that the has_pending_frames operation returns. */
    bool has_pending_frames;
    struct sim_peer *peers;
    size_t peer_count;
    size_t peer_capacity;
    nk_peer next_number;

    /* Element i is the last position in `peers` of the connection with handle i + 1. */
    size_t *positions;
    size_t position_capacity;

    /* Maps the origin of an inbound connection to its latest handle, which is stored as a
     * pointer. */
    struct nk_map inbound;

    /* The owner's simulated time, or NULL. */
    const uint64_t *clock_us;

    /* The cluster ID in the last frame that the process tried to send. */
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES];
};

void sim_net_init(struct sim_net *net, const struct sim_net_ops *ops, void *ctx);
void sim_net_deinit(struct sim_net *net);
struct nk_net sim_net_handle(struct sim_net *net);

/* Returns the connection with the given handle, or NULL. */
struct sim_peer *sim_net_peer(struct sim_net *net, nk_peer number);

/* Returns the inbound connection for link `from_number` of another process, creating it if
 * necessary. */
nk_peer sim_net_inbound(struct sim_net *net, const void *from, uint64_t from_incarnation,
                        nk_peer from_number);

/* Adds an identity header to a frame that a test has packed, so that the frame appears to come from
 * an anonymous process in the same cluster as the process that uses `net`. The cluster ID is
 * zero until that process has sent a frame with a cluster ID. */
void sim_net_add_identity(const struct sim_net *net, struct nk_buf *frame);

/* Closes the inbound connections from `from`, or all connections if `from` is NULL. */
void sim_net_close_connections(struct sim_net *net, const void *from);

/* ---- In-memory metadata store (common/env/meta.h) ---- */

enum sim_meta_call {
    SIM_META_GET,
    SIM_META_PUT,
    SIM_META_REMOVE,
    SIM_META_LIST,
};

struct sim_meta {
    /* Returns the result of a metadata call, and may clear *out_applied so that the call has no
     * effect. If this callback is NULL, every call succeeds. */
    enum nk_err (*fault)(void *ctx, enum sim_meta_call call, bool *out_applied);
    void *ctx;

    /* Maps each key to a struct nk_buf. */
    struct nk_map entries;
};

void sim_meta_init(struct sim_meta *meta);
void sim_meta_deinit(struct sim_meta *meta);

/* Deletes all entries. */
void sim_meta_clear(struct sim_meta *meta);

/* Replaces the entries of `to` with a copy of the entries of `from`. No fault is injected. */
void sim_meta_copy(struct sim_meta *from, struct sim_meta *to);
struct nk_meta sim_meta_handle(struct sim_meta *meta);

/* ---- Service context ---- */

/* Creates the metrics registry, the health state and the budget of a context whose environment and
 * configuration are set. */
void sim_context_open(struct nk_service_context *context, const char *role);

/* Closes the context, and asserts that its budget is back at zero. Does nothing if the context is
 * already closed. */
void sim_context_close(struct nk_service_context *context);
