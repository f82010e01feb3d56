#pragma once

/* SWIM (swim/) with its socket: which other gossip processes are alive.  Finds the first ones at
 * the configured seeds, whose names are looked up again and again. */

#include "common/service/cluster.h"
#include "common/service/service.h"
#include "services/gossip/swim/swim.h"

#include "metrics.h"
#include "resolver.h"

struct gossip_membership;

/* Without datagrams in `context->env` this process stays alone.  `is_new`: its data_dir knows no
 * cluster from an earlier start. */
void gossip_membership_open(const struct nk_service_context *context, bool is_new,
                            struct gossip_resolver *resolver, struct gossip_metrics *metrics,
                            struct gossip_membership **out_membership);
void gossip_membership_close(struct gossip_membership **membership);

/* Returns whether this process may learn about the processes of a cluster. See
 * swim_accepts_cluster. */
bool gossip_membership_accepts_cluster(const struct gossip_membership *membership,
                                       const uint8_t cluster_id[16]);

/* The cluster that the data of this node belongs to: its id; zero: none yet. */
void gossip_membership_set_cluster(struct gossip_membership *membership,
                                   const uint8_t cluster_id[16]);

/* What is known of a seed, by its position in the configuration. */
struct gossip_seed {
    const char *address; /* as configured */
    const char *node_id; /* of the gossip process there; NULL: none has answered yet */
    bool several;        /* its name leads to more than one node */
};
struct gossip_seed gossip_membership_seed(const struct gossip_membership *membership, size_t i);

/* Returns whether no other node is alive and a seed on another machine cannot respond, because this
 * process listens only on loopback. */
bool gossip_membership_loopback_only(const struct gossip_membership *membership);

/* Returns the IP address under which other machines know this process, or zeros. */
struct nk_endpoint gossip_membership_own_ip(const struct gossip_membership *membership);

/* Writes the first DNS name among the seeds that leads only to this machine, or "". The remaining
 * bytes are set to zero. */
void gossip_membership_seed_host(const struct gossip_membership *membership,
                                 char out_host[NK_ADDRESS_BYTES_MAX + 1]);

/* Returns whether a running gossip process belongs to a cluster of which `known` has no process. */
bool gossip_membership_sees_unknown_cluster(const struct gossip_membership *membership,
                                            const struct nk_cluster *known, uint64_t now_us);

/* Once a second, probes the gossip processes in `known` that SWIM does not list, and contacts
 * those that respond as members of this cluster. Known peers thus serve as additional seeds. */
void gossip_membership_probe_known(struct gossip_membership *membership,
                                   const struct nk_cluster *known, uint64_t now_us);

/* Takes what has come and does what is due.  `changed` is called for each other gossip process that
 * is new or changed.  Returns when it wants to be called again. */
uint64_t gossip_membership_tick(struct gossip_membership *membership, uint64_t now_us,
                                void (*changed)(void *ctx, const struct swim_member *member),
                                void *ctx);

/* NK_CONFLICT, with one line in `reason`: a live node has the node_id, so this process ends. */
NK_MUST_CHECK enum nk_err gossip_membership_fault(const struct gossip_membership *membership,
                                                  struct nk_text *reason);
