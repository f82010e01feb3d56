#include "services/shardhost/control/bootstrap/initial_replicas.h"

#include "services/shardhost/membership/membership.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "common/base/alloc.h"

/* The number of shards that one event loop iteration examines. */
#define BATCH_SHARDS ((uint32_t)512)

struct initial_replicas {
    /* The next shard to examine. Each shard is examined once per process. */
    uint32_t next_shard;
};

static struct raft_configuration configuration_of(const struct host *host, uint32_t shard)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    const struct nk_first_configuration *first = &registry->first_configurations[shard];
    struct raft_configuration configuration = {0};
    for (size_t i = 0; i < first->member_count; i++) {
        uint64_t store = registry->stores[first->members[i]].store;
        enum raft_membership role = i < first->voter_count ? RAFT_VOTER : RAFT_LEARNER;
        configuration.members[configuration.count++] =
            (struct raft_member){i + 1, store, role, role};
    }
    return configuration;
}

/* Learners are not created here, because a learner is created when the first message from the
 * leader arrives. */
void initial_replicas_create(struct host *host, uint32_t shard)
{
    if (membership_registry(host) == NULL || shard >= host->total_shards ||
        host->by_shard[shard] != NULL) {
        return;
    }
    struct raft_configuration first = configuration_of(host, shard);
    for (size_t i = 0; i < first.count; i++) {
        const struct raft_member *member = &first.members[i];
        struct replica *created;
        if (member->store == host->identity.store && member->after == RAFT_VOTER &&
            member->id > host->replica_ids.highest[shard] &&
            lifecycle_create_replica(host, shard, member->id, &first, &created) == NK_OK &&
            i == 0) {
            replica_campaign(created);
        }
    }
}

uint64_t initial_replicas_tick(struct host *host)
{
    uint32_t *next = &host->initial_replicas->next_shard;
    if (*next == host->total_shards || membership_registry(host) == NULL || host->stopping) {
        return UINT64_MAX;
    }
    uint32_t end = (uint32_t)nk_min_u64(*next + BATCH_SHARDS, host->total_shards);
    while (*next < end) {
        initial_replicas_create(host, (*next)++);
    }
    return *next < host->total_shards ? 0 : UINT64_MAX;
}

void initial_replicas_open(struct host *host)
{
    host->initial_replicas = nk_alloc_zero(1, sizeof *host->initial_replicas);
}

void initial_replicas_close(struct host *host)
{
    nk_free(host->initial_replicas);
    host->initial_replicas = NULL;
}
