#pragma once

/* Connects the SWIM state machine (swim/) to the UDP socket to track which gossip processes are
 * alive. The first peers are discovered through the configured seeds, whose names are resolved
 * periodically. All functions must be called on the event loop thread. */

#include "common/view/cluster.h"
#include "common/service/service.h"
#include "services/gossip/swim/swim.h"

#include "metrics.h"
#include "resolver.h"

struct gossip_swim_driver;

/* Creates the membership state. If `context->env` has no UDP socket, the process never discovers
 * peers. `is_new` must be true if the data directory does not belong to a cluster yet. */
void gossip_swim_driver_open(const struct nk_service_context *context, bool is_new,
                             struct gossip_resolver *resolver, struct gossip_metrics *metrics,
                             struct gossip_swim_driver **out_driver);
void gossip_swim_driver_close(struct gossip_swim_driver **driver);

/* Returns whether this process accepts membership information from the given cluster. See
 * swim_accepts_cluster. */
bool gossip_swim_driver_accepts_cluster(const struct gossip_swim_driver *driver,
                                        const uint8_t cluster_id[16]);

/* Sets the ID of the cluster that this node belongs to. An all-zero ID means no cluster. */
void gossip_swim_driver_set_cluster(struct gossip_swim_driver *driver,
                                    const uint8_t cluster_id[16]);

/* The status of one entry in cluster.seed_nodes. */
struct gossip_seed {
    /* The address as it appears in the configuration. */
    const char *address;

    /* The node ID of the gossip process at the address, or NULL if no process has responded. */
    const char *node_id;

    /* Set if the name resolves to more than one node. */
    bool ambiguous;
};
struct gossip_seed gossip_swim_driver_seed(const struct gossip_swim_driver *driver, size_t i);

/* Returns whether a gossip process at one of the addresses of seed `i` belongs to the cluster. */
bool gossip_swim_driver_seed_belongs_to(const struct gossip_swim_driver *driver, size_t i,
                                        const uint8_t cluster_id[16]);

/* Returns whether this node is isolated because it listens only on the loopback interface. This is
 * the case if no other node is alive and a seed on another machine has not responded. */
bool gossip_swim_driver_loopback_only(const struct gossip_swim_driver *driver);

/* Returns the IP address of this process as seen by other machines, or all zeros if it is
 * unknown. */
struct nk_endpoint gossip_swim_driver_own_ip(const struct gossip_swim_driver *driver);

/* Writes the first seed host name that resolves only to this machine to `out_host`, or an empty
 * string if there is no such name. The rest of the buffer is filled with zeros. */
void gossip_swim_driver_seed_host(const struct gossip_swim_driver *driver,
                                  char out_host[NK_ADDRESS_BYTES_MAX + 1]);

/* Returns whether a live gossip process has been discovered whose cluster has no members in
 * `known`. Always returns false after this process has joined a cluster. */
bool gossip_swim_driver_sees_unknown_cluster(const struct gossip_swim_driver *driver,
                                             const struct nk_cluster *known, uint64_t now_us);

/* Probes the gossip processes that are in `known` but not in the SWIM member table, once per second
 * and more often right after startup. If a process responds and belongs to this cluster, SWIM
 * contacts it. Previously known peers thus act as additional seeds. Returns the deadline for the
 * next call, or UINT64_MAX if the regular ticks are sufficient. */
uint64_t gossip_swim_driver_probe_known(struct gossip_swim_driver *driver,
                                        const struct nk_cluster *known, uint64_t now_us);

/* Processes received datagrams and expired timers, and calls `changed` for each peer that is new or
 * has changed. Returns the time of the next tick. */
uint64_t gossip_swim_driver_tick(struct gossip_swim_driver *driver, uint64_t now_us,
                                 void (*changed)(void *ctx, const struct swim_member *member),
                                 void *ctx);

/* Returns NK_CONFLICT and writes a one-line explanation to `reason` if the process must exit
 * because a live node already uses its node ID. */
enum nk_err gossip_swim_driver_fault(const struct gossip_swim_driver *driver,
                                     struct nk_text *reason);

/* These functions call swim_set_store and swim_ban_store. */
void gossip_swim_driver_set_store(struct gossip_swim_driver *driver, uint64_t store);
void gossip_swim_driver_ban_store(struct gossip_swim_driver *driver, uint64_t store);

/* Returns whether a cluster other than the one that this process has joined is probing this address
 * for a member with this node's ID. With a cluster secret, only authenticated probes count. */
bool gossip_swim_driver_is_expected_elsewhere(const struct gossip_swim_driver *driver,
                                              uint64_t now_us);
