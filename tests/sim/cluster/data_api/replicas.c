/* Inspects the replicas of the data shards after every tick. Replicas that have applied the same
 * entries must have the same digest, which covers the commands and their results. The module also
 * counts leader changes and completed replica moves. */

#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/data_api/scenario.h"

struct shard_observation {
    /* The applied index of each node's replica when it was last compared. */
    uint64_t applied[SIM_NODES_MAX];

    /* The store of the latest leader, or 0, and its term. */
    uint64_t leader;
    uint64_t term;

    /* The XOR of the member stores when the group was last fully replicated, or 0. */
    uint64_t members;
};

struct replicas {
    struct shard_observation *shards;

    /* Maps a shard, the first index of a digest and an applied index to the digest, which is stored
     * as a pointer. */
    struct nk_map digests;
};

void replicas_open(struct data_api *api)
{
    api->replicas = data_api_alloc(api, sizeof *api->replicas);
    api->replicas->shards = data_api_alloc(api, api->world->config.cluster.total_shards *
                                                    sizeof *api->replicas->shards);
    nk_map_init(&api->replicas->digests);
}

void replicas_close(struct data_api *api)
{
    nk_map_deinit(&api->replicas->digests);
}

static void compare_digest(struct data_api *api, uint32_t shard,
                           const struct shardhost_replica *replica)
{
    uint64_t id[3] = {shard, replica->digest_first, replica->applied};
    void *digest = (void *)(uintptr_t)(replica->digest | 1);
    void *previous = nk_map_put(&api->replicas->digests, nk_bytes_of(id, sizeof id), digest);
    if (previous == digest) {
        data_api_count(api, EVENT_DIGESTS_COMPARED);
    } else if (previous != NULL) {
        sim_fail(api->world, SIM_CHECK_DIVERGENCE,
                 "two replicas of shard %u differ at index %" PRIu64, shard, replica->applied);
    }
}

static void observe_leader(struct data_api *api, struct shard_observation *shard,
                           const struct shardhost_replica *leader)
{
    if (shard->leader != 0 && shard->leader != leader->store) {
        data_api_count(api, EVENT_LEADER_CHANGED);
    }
    shard->leader = leader->store;
    shard->term = leader->term;
    if (leader->store_count != api->world->config.cluster.replication_factor ||
        leader->voter_count != leader->store_count) {
        return;
    }
    uint64_t members = 0;
    for (size_t i = 0; i < leader->store_count; i++) {
        members ^= leader->stores[i];
    }
    if (shard->members != 0 && shard->members != members) {
        data_api_count(api, EVENT_REPLICA_MOVED);
    }
    shard->members = members;
}

void data_api_observe_shardhost(struct sim_process *shardhost)
{
    struct sim_world *world = shardhost->world;
    struct data_api *api = world->data_api;
    for (uint32_t id = 0; world->node_count > 1 && id < world->config.cluster.total_shards; id++) {
        struct shard_observation *shard = &api->replicas->shards[id];
        struct shardhost_replica replica;
        if (!shardhost_inspect(shardhost->role, id, &replica) ||
            replica.applied == shard->applied[shardhost->node->number]) {
            continue;
        }
        shard->applied[shardhost->node->number] = replica.applied;
        compare_digest(api, id, &replica);
        if (replica.is_leader && replica.term >= shard->term) {
            observe_leader(api, shard, &replica);
        }
    }
}
