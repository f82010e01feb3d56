#pragma once

/* The registered processes with their incarnations and leases.  Pure: the caller passes the time,
 * and changes are reported through a function of the caller.
 *
 * A process registers with one gossip process, its home, which keeps the lease; the others learn
 * from the home how it is.
 *
 * A process is identified by (node_id, role).  If two claim the same identity, the higher
 * incarnation wins, as incarnations grow at each start.  A process whose lease ends has failed, and
 * is forgotten after GOSSIP_FORGET_AFTER_MS; but not while its node is expected back: one whose
 * shardhost belongs to a cluster and has failed, until it is removed from the cluster. */

#include "common/base/map.h"
#include "common/service/cluster.h"

#define GOSSIP_LEASE_MS        ((uint32_t)3000)
#define GOSSIP_FORGET_AFTER_MS ((uint64_t)300000) /* after the lease ended */

struct gossip_registration {
    struct nk_cluster_member
        member; /* its state is ours: alive until the lease ends, then failed */
    char home[NK_NODE_ID_BYTES_MAX + 1]; /* the node where it is registered; "": here */
    uint64_t due_us;  /* alive: the end of the lease; failed: when it is forgotten */
    bool removed;     /* a shardhost that has failed, and whose store has left the cluster */
    bool here;        /* has registered since this gossip process started */
    bool reported;    /* a shardhost that has reported its shards since it registered */
    bool unsaved;     /* differs from what is in meta */
    uint64_t reports; /* number of the last report that came */
    bool report_lost; /* one before it did not, and not everything was reported since */
};

struct gossip_registry {
    struct nk_map registrations; /* "node_id/role" -> struct gossip_registration */
};

void gossip_registry_init(struct gossip_registry *registry);
void gossip_registry_deinit(struct gossip_registry *registry);

enum gossip_registered {
    GOSSIP_REGISTERED_SAME,    /* nothing new: a repetition */
    GOSSIP_REGISTERED_NEW,     /* not known before */
    GOSSIP_REGISTERED_CHANGED, /* the same process with other addresses, or another state */
    GOSSIP_REGISTERED_REBORN,  /* another incarnation: the process was started anew */
    GOSSIP_REGISTERED_BACK,    /* had failed, the same incarnation */
};

/* Registers or renews, and begins a lease.  NK_CONFLICT: a process with a higher incarnation lives,
 * or one of another node with this node_id; NK_BUSY: too many. */
NK_MUST_CHECK enum nk_err gossip_registry_register(struct gossip_registry *registry,
                                                   const struct nk_cluster_member *member,
                                                   uint64_t now_us,
                                                   enum gossip_registered *out_what);

/* Renews the lease.  NK_NOT_FOUND: the process must register; NK_CONFLICT: one with a higher
 * incarnation lives in its place. */
NK_MUST_CHECK enum nk_err gossip_registry_heartbeat(struct gossip_registry *registry,
                                                    const char *node_id, const char *role,
                                                    uint64_t incarnation, uint64_t now_us);

/* `home` says how a process is that is registered there.  NK_CONFLICT: it lives here or at another
 * home, and this word is older; NK_BUSY: too many. */
NK_MUST_CHECK enum nk_err gossip_registry_learn(struct gossip_registry *registry, const char *home,
                                                const struct nk_cluster_member *member,
                                                uint64_t now_us, enum gossip_registered *out_what);

/* Its home no longer vouches for it: it has a lease to register elsewhere. */
void gossip_registry_leave(struct gossip_registration *registration, uint64_t now_us);

/* What was known before this gossip process started: counts as alive for one lease. */
NK_MUST_CHECK enum nk_err gossip_registry_remember(struct gossip_registry *registry,
                                                   const struct nk_cluster_member *member,
                                                   uint64_t now_us);

/* NULL: not known. */
struct gossip_registration *gossip_registry_find(struct gossip_registry *registry,
                                                 const char *node_id, const char *role);

/* Nodes that have failed and were removed from their cluster, as shardhosts say, are forgotten by
 * the next gossip_registry_expire. */
void gossip_registry_dismiss(struct gossip_registry *registry, uint64_t now_us);

/* Removes and frees a registration. It may be called while iterating over the registry. */
void gossip_registry_remove(struct gossip_registry *registry,
                            struct gossip_registration *registration);

/* Lets leases end.  `changed` is called for each registration that has failed, and for each that is
 * being forgotten, which is freed afterwards. */
void gossip_registry_expire(struct gossip_registry *registry, uint64_t now_us,
                            void (*changed)(void *ctx,
                                            const struct gossip_registration *registration,
                                            bool forgotten),
                            void *ctx);

/* This process stood still: heartbeats may have come meanwhile and wait to be read. */
void gossip_registry_extend(struct gossip_registry *registry, uint64_t span_us);

/* Keeps the processes that are only remembered from an earlier run alive until `until_us` at least.
 * Processes that have already failed are not affected. */
void gossip_registry_keep_remembered(struct gossip_registry *registry, uint64_t until_us);

uint64_t gossip_registry_next_us(const struct gossip_registry *registry); /* UINT64_MAX: none */

/* A shardhost that was known before this gossip process started has not come back yet, or has not
 * reported its shards. */
bool gossip_registry_incomplete(const struct gossip_registry *registry);

/* `*position` starts at 0; NULL after the last. */
struct gossip_registration *gossip_registry_next(const struct gossip_registry *registry,
                                                 size_t *position);
