#pragma once

/* Makes a new store a member of a cluster: founds one, or joins one.  discovery/ decides; this file
 * lets it look at the cluster's state, makes its decisions durable, and tells gossip.  Until then
 * the store serves no shard.  Loop thread. */

#include "common/service/service.h"
#include "services/shardhost/store/identity.h"

struct host;

struct bootstrap {
    uint64_t generation;         /* of the cluster's state that was looked at last */
    uint64_t due_us;             /* to look again; UINT64_MAX: when the state has changed */
    uint64_t listening_since_us; /* 0: gossip has not answered yet */
    uint64_t joined_us; /* as a new store, a cluster that was there before; 0: it has not */
    bool told;          /* the log says what it waits for */
    enum nk_err fault;  /* the process must end */
    char reason[256];   /* of the fault */
};

/* Looks at what has changed; returns when it wants to be called again. */
uint64_t bootstrap_tick(struct host *host);

/* Opens the system shard on the store that has founded the cluster, unless the log knows it. */
NK_MUST_CHECK enum nk_err bootstrap_open_system_shard(struct host *host, struct nk_text *reason);

/* Makes `identity` the founder of a new cluster, whose system shard begins on `stores`, itself
 * first.  Durable when it returns. */
NK_MUST_CHECK enum nk_err bootstrap_new_cluster(const struct nk_service_context *context,
                                                struct identity *identity, const uint64_t *stores,
                                                size_t store_count, struct nk_prng *prng,
                                                struct nk_text *reason);
