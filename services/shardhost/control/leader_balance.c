#include "services/shardhost/control/leader_balance.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/control/group_change.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"

/* Leaders are balanced at most once per interval. */
#define INTERVAL_US   (1 * NK_US_PER_SEC)

/* The maximum number of leadership transfers per second. Each transfer briefly delays the writes to
 * its shard. */
#define TRANSFERS_MAX ((size_t)256)

/* Times are on the monotonic clock. */
struct leader_balance {
    /* The earliest time of the next review that also balances leaders. */
    uint64_t due_us;

    /* A hash of the leader counts of all stores at the last review, and when it last changed. */
    uint64_t leader_counts_hash;
    uint64_t leader_counts_changed_us;
};

void leader_balance_open(struct host *host)
{
    host->leader_balance = nk_alloc_zero(1, sizeof *host->leader_balance);
}

void leader_balance_close(struct host *host)
{
    nk_free(host->leader_balance);
    host->leader_balance = NULL;
}

/* Returns whether the leader counts have been the same for three round trips. Until then, they may
 * not reflect the elections in progress, and acting on them would move leaders back and forth. */
static bool leader_counts_settled(struct host *host, const struct store_list *stores)
{
    struct leader_balance *balance = host->leader_balance;
    uint64_t hash = 0;
    for (size_t i = 0; i < stores->count; i++) {
        const uint64_t count = stores->loads[i].leader_count;
        hash = nk_xxh64(nk_bytes_of(&count, sizeof count), hash);
    }
    if (hash != balance->leader_counts_hash) {
        balance->leader_counts_hash = hash;
        balance->leader_counts_changed_us = host_now_us(host);
    }
    return host_now_us(host) - balance->leader_counts_changed_us >=
           3 * peers_measure_network(host->peers).round_trip_ms * NK_US_PER_MS;
}

/* Excludes the stores that are not eligible for leadership, and sets the number of leadership
 * transfers that this host may start now. The limit is the number of shards that the host leads in
 * excess of the mean, so that several hosts together do not overload the same store. One transfer
 * is always allowed, because an underloaded store may share no shard with the busiest store. Load
 * can then reach it only through an intermediate store, which may itself be below the mean. */
static void plan_transfers(const struct host *host, struct leader_balance_pass *pass)
{
    struct store_list *stores = pass->stores;
    size_t total = 0;
    size_t eligible = 0;
    for (size_t i = 0; i < stores->count; i++) {
        /* Each crash of a leader interrupts its shards, and restarts the TTLs of their leases. */
        bool keeps_failing =
            peers_keeps_failing(host->peers, stores->loads[i].store, PEERS_FAILURE_RESTART);
        pass->postponed |= keeps_failing;
        if (!keeps_failing && evacuation_is_eligible(host, stores->loads[i].store)) {
            total += stores->loads[i].leader_count;
            eligible++;
        } else {
            /* An artificially high load prevents the store from being chosen. */
            stores->loads[i].leader_count = SIZE_MAX / 2;
        }
    }
    const struct placement_load *own = store_list_find_load(stores, host->identity.store);
    if (own == NULL || membership_registry(host) == NULL) {
        return;
    }

    /* This host is always eligible. */
    NK_ASSERT(eligible > 0);
    size_t mean = total / eligible;
    pass->transfers_max =
        own->leader_count > mean ? nk_min_size(own->leader_count - mean, TRANSFERS_MAX) : 1;
}

struct leader_balance_pass leader_balance_begin(struct host *host, struct store_list *stores)
{
    struct leader_balance *balance = host->leader_balance;
    bool settled = leader_counts_settled(host, stores);
    bool due = host_now_us(host) >= balance->due_us;
    if (due) {
        balance->due_us = host_now_us(host) + INTERVAL_US;
    }
    struct leader_balance_pass pass = {.stores = stores, .postponed = !due || !settled};
    if (!pass.postponed) {
        plan_transfers(host, &pass);
    }
    return pass;
}

/* Transfers leadership if that evens out the load. Returns true if another store should lead. */
static bool rebalance_leader(struct replica *replica, const struct placement_plan *current,
                             struct leader_balance_pass *pass)
{
    struct store_list *stores = pass->stores;
    uint64_t from = replica->host->identity.store;
    uint64_t to = placement_leader_target(from, stores->loads, stores->count, current->replicas,
                                          current->count);

    /* Repeated partitions would keep abandoned leases alive too. They do not identify the faulty
     * host, so the shards without keyspaces are still balanced. */
    if (to != 0 && kv_has_keyspaces(replica->kv) &&
        peers_keeps_failing(replica->host->peers, to, PEERS_FAILURE_SILENCE)) {
        pass->postponed = true;
        return false;
    }
    const struct raft_configuration *members = raft_current_configuration(replica->raft);

    /* Postpone the transfer if the send window to the target is full, because balancing is not
     * urgent. The target would otherwise receive the transfer message only after another replica
     * had started an election. */
    bool reachable = to != 0 && peers_available_window(replica->host->peers, to) > 0;
    for (size_t i = 0; reachable && i < members->count; i++) {
        /* A failed transfer is retried in a later review. */
        if (members->members[i].store == to &&
            !raft_needs_snapshot(replica->raft, members->members[i].id) &&
            group_plan_can_take_over_quickly(replica, members->members[i].id) &&
            group_change_transfer_leadership(replica, members->members[i].id) == NK_OK) {
            store_list_find_load(stores, from)->leader_count--;
            store_list_find_load(stores, to)->leader_count++;
        }
    }
    return to != 0;
}

void leader_balance_review(struct leader_balance_pass *pass, struct replica *replica,
                           const struct placement_plan *current)
{
    /* Skip groups with a surplus replica, because a new leader would restart the move timeout. Also
     * skip a group whose follower is fetching a snapshot, because a new leader has other tables. */
    if (replica->shard_id < replica->host->total_shards &&
        pass->transfer_count < pass->transfers_max &&
        current->count <= replica_replication_factor(replica) &&
        !snapshot_source_is_sending(replica)) {
        pass->transfer_count += rebalance_leader(replica, current, pass);
    }
}

uint64_t leader_balance_next_us(const struct host *host)
{
    return host->leader_balance->due_us;
}
