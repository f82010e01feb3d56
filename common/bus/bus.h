#pragma once

/* Tags every outgoing frame with the cluster ID, the sender and the intended receiver, and
 * validates these fields on incoming frames. Together, the fields are called the frame's identity.
 *
 * A role opens its bus first and then uses nk_bus_context instead of the context that it was given.
 * The network interface in the new context adds the identity to every outgoing frame. The role
 * passes every incoming frame to nk_bus_accept. See proto/README.md for the rules and their
 * rationale.
 *
 * All functions must be called on the event loop thread. */

#include "common/service/service.h"
#include "proto/frame.h"

/* Maximum number of gossip addresses that a process remembers. */
#define NK_BUS_GOSSIP_ADDRESSES_MAX ((size_t)16)

/* Maximum number of distinct rejections that a process logs per hour. */
#define NK_BUS_LOGGED_MAX           ((size_t)128)

enum nk_bus_rejection {
    /* The sender belongs to another cluster. */
    NK_BUS_WRONG_CLUSTER,
    /* The frame is addressed to another process. */
    NK_BUS_WRONG_RECEIVER,
    /* The sender is not the process that the link was opened to. */
    NK_BUS_WRONG_SENDER,
    /* The sending store was declared lost in a recovery. */
    NK_BUS_BANNED_STORE,
    /* The sender or the receiver has not joined a cluster yet, and the frame is not a discovery
     * message. */
    NK_BUS_NOT_JOINED,
    /* The sending store belongs to this cluster, but its address is not known yet. */
    NK_BUS_UNKNOWN_STORE,
    /* The frame is addressed to an earlier incarnation of this process. */
    NK_BUS_STALE_INCARNATION,
    NK_BUS_REJECTION_COUNT,
};

struct nk_bus;
struct nk_cluster_registry;

/* Opens the bus and loads the cluster ID saved by a previous run. This function reads from disk, so
 * it must be called during startup. `context` is copied, and everything that it points to is
 * borrowed until nk_bus_close. The metrics registry in `context` must not be rendered after
 * nk_bus_close.
 *
 * On failure, returns the metadata store's error or NK_FORMAT_TOO_NEW, and writes a one-line
 * message to `reason`. */
enum nk_err nk_bus_open(const struct nk_service_context *context, const char *role,
                        struct nk_bus **out_bus, struct nk_text *reason);

/* Frees the bus and sets *bus to NULL. The worker must have finished all jobs. */
void nk_bus_close(struct nk_bus **bus);

/* Returns the context that the role must use. It remains valid until nk_bus_close. */
const struct nk_service_context *nk_bus_context(const struct nk_bus *bus);

/* Parses a received frame and checks its identity. *out_message is borrowed from `frame`.
 *
 * Returns NK_CONFLICT if the sender was rejected, in which case the rejection is counted and
 * logged. Returns NK_FORMAT_TOO_NEW or NK_CORRUPT if the frame cannot be decoded or has no
 * identity. */
enum nk_err nk_bus_accept(struct nk_bus *bus, nk_peer from, struct nk_bytes frame,
                          enum nk_frame_type *out_type, struct nk_bytes *out_message);

/* Returns the identity of the most recently accepted frame. */
const struct nk_frame_identity *nk_bus_last_identity(const struct nk_bus *bus);

/* Counts a message that the role itself rejects because of its identity, and logs the first
 * occurrence. `claimed` is the message's identity, with zeros for unknown fields. */
void nk_bus_reject(struct nk_bus *bus, enum nk_bus_rejection rejection,
                   const struct nk_frame_identity *claimed);

/* Counts and logs an NK_BUS_WRONG_CLUSTER rejection for the process `name`, which belongs to the
 * cluster `cluster_id`. */
void nk_bus_reject_process(struct nk_bus *bus, const uint8_t cluster_id[NK_CLUSTER_ID_BYTES],
                           struct nk_process_name name);

/* Returns the ID of the cluster that this process belongs to, or all zeros before it has joined. */
const uint8_t *nk_bus_cluster_id(const struct nk_bus *bus);
bool nk_bus_has_cluster(const struct nk_bus *bus);

/* Returns true if `cluster_id` differs from this process's cluster ID. Returns false if either ID
 * is unknown. */
bool nk_bus_is_foreign(const struct nk_bus *bus, const uint8_t cluster_id[NK_CLUSTER_ID_BYTES]);

/* Sets this process's cluster ID. Does nothing if the ID is already set. */
void nk_bus_join(struct nk_bus *bus, const uint8_t cluster_id[NK_CLUSTER_ID_BYTES]);

/* Sets the store ID and cluster ID of a shardhost. This overrides any saved cluster ID, because the
 * cluster ID recorded in the store is authoritative. */
void nk_bus_set_store(struct nk_bus *bus, uint64_t store,
                      const uint8_t cluster_id[NK_CLUSTER_ID_BYTES]);

/* Reports the cluster version, or 0 if it is unknown. The bus starts persisting its state once the
 * process has joined a cluster and the version is known. */
void nk_bus_set_cluster_version(struct nk_bus *bus, uint32_t version);

/* Rejects all further frames from the stores that `registry` bans. The bus responds to each of
 * those frames with NK_FRAME_BANNED, which makes the sender stop serving and exit. */
void nk_bus_ban_stores(struct nk_bus *bus, const struct nk_cluster_registry *registry);

/* Bans one store, like nk_bus_ban_stores. Returns whether the ban is new. */
bool nk_bus_ban_store(struct nk_bus *bus, uint64_t store);
bool nk_bus_is_banned(const struct nk_bus *bus, uint64_t store);

/* Replaces the remembered UDP addresses of gossip processes with a copy of `addresses`. `count`
 * must not exceed NK_BUS_GOSSIP_ADDRESSES_MAX. */
void nk_bus_remember_gossip(struct nk_bus *bus, const struct nk_endpoint *addresses, size_t count);

/* Returns the number of remembered addresses. *out_addresses is borrowed from the bus. */
size_t nk_bus_remembered_gossip(const struct nk_bus *bus, const struct nk_endpoint **out_addresses);

/* Saves changed state on a worker, and retries after a failure. Call it at least once a second. */
void nk_bus_tick(struct nk_bus *bus);
