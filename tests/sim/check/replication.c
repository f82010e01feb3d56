#include "tests/sim/check/replication.h"

#include "common/base/units.h"
#include "services/shardhost/shardhost.h"

/* Returns why the group is not fully replicated, or NULL if it is. */
static const char *find_replication_defect(void *const *hosts, size_t count, uint32_t shard,
                                           size_t expected_voters)
{
    struct shardhost_replica replicas[SHARDHOST_MEMBERS_MAX];
    const struct shardhost_replica *leader = NULL;
    size_t found = 0;
    for (size_t i = 0; i < count; i++) {
        if (shardhost_inspect(hosts[i], shard, &replicas[found])) {
            leader = replicas[found].lease_valid ? &replicas[found] : leader;
            found++;
        }
    }
    if (leader == NULL) {
        return " has no leader";
    }
    if (leader->voter_count < expected_voters || leader->voter_count != leader->store_count) {
        return " has too few voters or still has a learner";
    }
    size_t caught_up = 0;
    for (size_t i = 0; i < found; i++) {
        for (size_t member = 0; member < leader->store_count; member++) {
            caught_up +=
                replicas[i].store == leader->stores[member] && replicas[i].applied == leader->last;
        }
    }
    return caught_up < leader->store_count ? " has a member that is missing or behind"
           : caught_up < found             ? " has a replica that is not a member"
                                           : NULL;
}

bool sim_groups_fully_replicated(void *const *hosts, size_t count, const struct nk_config *config,
                                 struct nk_text *reason)
{
    size_t expected_voters = nk_min_size(count, config->cluster.replication_factor);
    for (uint32_t shard = 0; shard <= config->cluster.total_shards; shard++) {
        const char *defect = find_replication_defect(hosts, count, shard, expected_voters);
        if (defect != NULL) {
            nk_text_printf(reason, "shard %u%s", shard, defect);
            return false;
        }
    }
    return true;
}
