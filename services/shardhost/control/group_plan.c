#include "services/shardhost/control/group_plan.h"

#include "common/base/assert.h"
#include "common/base/hash.h"
#include "services/shardhost/replica/replica.h"

raft_id group_plan_replica_id(raft_term term, uint32_t number)
{
    NK_ASSERT(number < REPLICA_IDS_PER_TERM);
    return REPLICA_IDS_ADDED_MIN + term * REPLICA_IDS_PER_TERM + number;
}

static struct raft_member member_of(raft_id id, const struct placement_replica *replica)
{
    enum raft_membership membership = replica->voter ? RAFT_VOTER : RAFT_LEARNER;
    return (struct raft_member){id, replica->store, membership, membership};
}

struct raft_configuration group_plan_initial(const struct placement_plan *plan, raft_id id)
{
    struct raft_configuration configuration = {.count = plan->count};
    for (size_t i = 0; i < plan->count; i++) {
        configuration.members[i] = member_of(id + i, &plan->replicas[i]);
    }
    return configuration;
}

bool group_plan_is_caught_up(const struct replica *replica, const struct raft_member *member)
{
    uint64_t now_ms = host_now_us(replica->host) / NK_US_PER_MS;
    uint64_t lag_ms;
    return raft_lag(replica->raft, member->id, now_ms, &lag_ms) &&
           (lag_ms == 0 ||
            caught_up_within_limit(lag_ms * NK_US_PER_MS,
                                   peers_link_delay_us(replica->host->peers, member->store)));
}

bool group_plan_current(const struct replica *replica, struct placement_plan *out_plan)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    *out_plan = (struct placement_plan){.count = members->count};
    if (members->count > PLACEMENT_REPLICAS_MAX) {
        return false;
    }
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (member->before != member->after) {
            return false;
        }
        out_plan->leaving = member->id == members->leaving ? member->store : out_plan->leaving;
        out_plan->replicas[i] = (struct placement_replica){
            .store = member->store,
            .voter = member->after == RAFT_VOTER,
            .caught_up = group_plan_is_caught_up(replica, member),
        };
    }
    return true;
}

bool group_plan_can_take_over_quickly(const struct replica *replica, raft_id id)
{
    const struct host *host = replica->host;
    uint64_t lag_ms;
    return raft_lag(replica->raft, id, host_now_us(host) / NK_US_PER_MS, &lag_ms) &&
           lag_ms <= host->config->raft.election_timeout_max_ms +
                         2 * peers_measure_network(host->peers).round_trip_ms;
}

static const struct raft_member *find_member(const struct raft_configuration *configuration,
                                             uint64_t store)
{
    for (size_t i = 0; i < configuration->count; i++) {
        if (configuration->members[i].store == store) {
            return &configuration->members[i];
        }
    }
    return NULL;
}

struct raft_configuration group_plan_next(const struct placement_plan *plan,
                                          const struct raft_configuration *current, raft_id id)
{
    struct raft_configuration next = {.count = plan->count};
    for (size_t i = 0; i < plan->count; i++) {
        const struct raft_member *member = find_member(current, plan->replicas[i].store);
        next.members[i] = member_of(member != NULL ? member->id : id, &plan->replicas[i]);
        next.leaving = plan->replicas[i].store == plan->leaving ? next.members[i].id : next.leaving;
    }
    return next;
}

uint64_t group_plan_configuration_id(const struct raft_configuration *configuration)
{
    struct nk_buf encoded = {0};
    raft_configuration_encode(configuration, &encoded);
    uint64_t id = nk_xxh64(nk_buf_bytes(&encoded), 0);
    nk_buf_deinit(&encoded);
    return id;
}
