/* Tests replica moves in a cluster of three hosts. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/control/group_change.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/planned_stops.h"
#include "services/shardhost/control/replica_move.h"
#include "services/shardhost/control/replica_repair.h"
#include "services/shardhost/control/stalled_copies.h"
#include "services/shardhost/control/store_list.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/replica/replica.h"

#include "tests/unit/shardhost/test_cluster.h"

#define SHARD 5

/* The stores of hosts 0, 1 and 2. */
enum { STORE_0 = 100, STORE_1, STORE_2 };

TestSuite(shardhost_replica_move, .timeout = 60);

static struct replica *replica_at(struct test_cluster *cluster, size_t at)
{
    return ((struct host *)cluster->hosts[at].role)->by_shard[cluster->hosts[at].shard];
}

/* Makes the other functions use `shard`. */
static void select_shard(struct test_cluster *cluster, uint32_t shard)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster->hosts[at].shard = shard;
    }
}

static void set_replication_factor_to_two(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 2;
}

/* Creates a group that host 0 leads, with a second replica on host 1. */
static void create_group(struct test_cluster *cluster, uint32_t shard, enum raft_membership second)
{
    select_shard(cluster, shard);
    const struct raft_configuration first = {
        .members = {{1, STORE_0, RAFT_VOTER, RAFT_VOTER}, {2, STORE_1, second, second}},
        .count = 2,
    };
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(cluster->hosts[0].role, shard, 1, &first, &replica),
                 NK_OK);
    replica_campaign(replica);
    cr_assert_eq(test_cluster_put(cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(cluster, 100);
}

static void open_group(struct test_cluster *cluster, enum raft_membership second)
{
    test_cluster_open(cluster);
    test_cluster_change_registry(cluster, set_replication_factor_to_two);
    create_group(cluster, SHARD, second);
}

static void advance(struct test_cluster *cluster, size_t at, struct replica_move move)
{
    replica_move_advance(replica_at(cluster, at), move);
    test_cluster_run(cluster, 150);
}

/* Sends the request that starts the comparison before a removal, and changes nothing. */
static void compare_replicas(struct test_cluster *cluster, size_t at, struct replica_move move)
{
    advance(cluster, at, move);
    cr_expect(replica_at(cluster, at)->is_leader);
    cr_expect_eq(raft_current_configuration(replica_at(cluster, at)->raft)->count, 3);
}

static size_t member_count(struct test_cluster *cluster, size_t at)
{
    return raft_current_configuration(replica_at(cluster, at)->raft)->count;
}

static bool has_member(struct test_cluster *cluster, size_t at, uint64_t store)
{
    const struct raft_configuration *members =
        raft_current_configuration(replica_at(cluster, at)->raft);
    bool found = false;
    for (size_t i = 0; i < members->count; i++) {
        found |= members->members[i].store == store;
    }
    return found;
}

Test(shardhost_replica_move, each_request_causes_one_change)
{
    for (int manual = 0; manual <= 1; manual++) {
        struct test_cluster cluster;
        open_group(&cluster, RAFT_LEARNER);
        const struct replica_move move = {.from = STORE_1, .to = STORE_2, .manual = manual};
        advance(&cluster, 0, move);
        test_cluster_run(&cluster, 2000);
        cr_expect_eq(member_count(&cluster, 0), 3);
        compare_replicas(&cluster, 0, move);
        advance(&cluster, 0, move);
        cr_expect(has_member(&cluster, 0, STORE_2) && !has_member(&cluster, 0, STORE_1));
        cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "1");
        test_cluster_close(&cluster);
    }
}

Test(shardhost_replica_move, new_replica_serves_no_stale_reads_from_the_start_of_the_log)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    test_cluster_isolate(&cluster, 2, true);
    struct replica *learner;
    cr_assert_eq(lifecycle_create_replica(cluster.hosts[2].role, SHARD, 3, NULL, &learner), NK_OK);
    struct nk_buf first = {0};
    raft_configuration_encode(raft_current_configuration(replica_at(&cluster, 0)->raft), &first);
    const struct raft_entry entry = {1, 1, RAFT_ENTRY_CONFIGURATION, nk_buf_bytes(&first)};
    const struct raft_message append = {.type = RAFT_MESSAGE_APPEND,
                                        .from = 1,
                                        .to = 3,
                                        .from_store = STORE_0,
                                        .term = 1,
                                        .commit = 2,
                                        .entries = &entry,
                                        .entry_count = 1};
    struct raft_event event = {.type = RAFT_EVENT_MESSAGE, .u.message = &append};
    cr_assert_eq(replica_step(learner, &event, NULL), NK_OK);
    test_cluster_run(&cluster, 10);
    cr_assert_eq(replica_applied(learner).index, 1);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "not_leader");
    nk_buf_deinit(&first);
    test_cluster_close(&cluster);
}

static uint32_t reported_copying(struct test_cluster *cluster)
{
    struct nk_cluster_shard info;
    replica_describe(replica_at(cluster, 0), &info);
    cr_expect_eq(replica_at(cluster, 0)->reported.copying, info.copying);
    return info.copying;
}

/* The first report of the new configuration precedes the leader's next review. */
Test(shardhost_replica_move, new_learner_is_reported_as_copying_at_once)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    struct replica *leader = replica_at(&cluster, 0);
    struct raft_configuration members = *raft_current_configuration(leader->raft);
    members.members[members.count++] = (struct raft_member){3, STORE_2, RAFT_LEARNER, RAFT_LEARNER};
    cr_assert_eq(replica_configure(leader, &members), NK_OK);
    cr_assert_eq(leader->reported.member_count, 3);
    cr_expect_eq(reported_copying(&cluster), 1U << 2);
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, permanent_learner_is_copying_until_it_has_caught_up_with_the_leader)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    test_cluster_run(&cluster, 6000);
    cr_expect_eq(reported_copying(&cluster), 0);
    test_cluster_kill(&cluster, 0);
    test_cluster_isolate(&cluster, 1, true);
    test_cluster_start(&cluster, 0);
    cr_assert_eq(test_cluster_leader(&cluster, 5000), 0);
    cr_expect_eq(reported_copying(&cluster), 1U << 1);
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, move_is_abandoned_unless_it_is_repeated)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    advance(&cluster, 0, (struct replica_move){.from = STORE_1, .to = STORE_2, .manual = true});
    cr_expect(has_member(&cluster, 0, STORE_2));
    test_cluster_run(&cluster, 12000);
    cr_expect(has_member(&cluster, 0, STORE_1) && !has_member(&cluster, 0, STORE_2));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, copy_in_progress_is_kept_without_requests)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = 1;
    advance(&cluster, 0, (struct replica_move){.from = STORE_1, .to = STORE_2});
    test_cluster_run(&cluster, 15000);
    cr_expect(has_member(&cluster, 0, STORE_2));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, manual_move_takes_precedence)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    const struct replica_move manual = {.from = STORE_1, .to = STORE_2, .manual = true};
    advance(&cluster, 0, manual);
    advance(&cluster, 0, (struct replica_move){.from = STORE_0, .to = STORE_2});
    cr_assert(replica_at(&cluster, 0) != NULL && member_count(&cluster, 0) == 3);
    compare_replicas(&cluster, 0, manual);
    advance(&cluster, 0, manual);
    cr_expect(has_member(&cluster, 0, STORE_0) && !has_member(&cluster, 0, STORE_1));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, manual_move_waits_for_an_unreachable_target)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    test_cluster_isolate(&cluster, 2, true);
    test_cluster_run(&cluster, 3000);
    advance(&cluster, 0, (struct replica_move){.from = STORE_1, .to = STORE_2, .manual = true});
    cr_expect_not(has_member(&cluster, 0, STORE_2));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, source_of_a_move_survives_a_leader_change)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    const struct replica_move manual = {.from = STORE_1, .to = STORE_2, .manual = true};
    advance(&cluster, 0, manual);
    cr_assert_eq(member_count(&cluster, 0), 3);
    cr_assert_eq(replica_transfer_leadership(replica_at(&cluster, 0), 2), NK_OK);
    test_cluster_run(&cluster, 100);
    cr_assert(replica_at(&cluster, 1)->is_leader);
    struct placement_plan current;
    cr_assert(group_plan_current(replica_at(&cluster, 1), &current));
    cr_expect_eq(current.leaving, STORE_1);
    test_cluster_run(&cluster, 12000);
    const struct replica *replica = replica_at(&cluster, 1);
    cr_expect_eq(raft_current_configuration(replica->raft)->leaving, 0, "the move was abandoned");
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, leader_transfers_leadership_before_its_replica_is_removed)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    cr_assert(replica_at(&cluster, 0)->is_leader);
    const struct replica_move move = {.from = STORE_0, .to = STORE_2, .manual = true};
    advance(&cluster, 0, move);
    compare_replicas(&cluster, 0, move);
    advance(&cluster, 0, move);
    cr_assert(replica_at(&cluster, 1)->is_leader);
    compare_replicas(&cluster, 1, move);
    advance(&cluster, 1, move);
    cr_expect(has_member(&cluster, 1, STORE_2) && !has_member(&cluster, 1, STORE_0));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, move_does_not_use_the_budget_for_repairs)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    cluster.disk_stalled[2] = true;
    advance(&cluster, 0, (struct replica_move){.from = STORE_1, .to = STORE_2});
    cr_assert_eq(member_count(&cluster, 0), 3);
    static struct store_list stores;
    store_list_init(&stores, cluster.hosts[0].role);
    cr_expect_eq(replica_repair_begin(cluster.hosts[0].role, &stores).copies.charged_bytes, 0);
    cluster.disk_stalled[2] = false;
    test_cluster_close(&cluster);
}

/* ---- Copy limits ---- */

/* Creates another group with voters on the first `count` hosts, led by host 0. */
static struct replica *open_second_group(struct test_cluster *cluster, size_t count)
{
    evacuation_set_draining(cluster->hosts[1].role, true);
    evacuation_set_draining(cluster->hosts[2].role, true);
    struct raft_configuration first = {.count = count};
    for (size_t i = 0; i < count; i++) {
        first.members[i] = (struct raft_member){i + 1, STORE_0 + i, RAFT_VOTER, RAFT_VOTER};
    }
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(cluster->hosts[0].role, SHARD + 1, 1, &first, &replica),
                 NK_OK);
    replica_campaign(replica);
    test_cluster_run(cluster, 200);
    return replica;
}

Test(shardhost_replica_move, manual_move_waits_for_the_copy_limit)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    struct replica *second = open_second_group(&cluster, 2);
    cluster.hosts[0].fake.config.placement.max_concurrent_copies = 1;
    const struct replica_move move = {.from = STORE_1, .to = STORE_2, .manual = true};
    cluster.drops_snapshots = true;
    advance(&cluster, 0, move);
    replica_move_advance(second, move);
    cr_expect_eq(raft_current_configuration(second->raft)->count, 2);
    cluster.drops_snapshots = false;
    test_cluster_run(&cluster, 4000);
    replica_move_advance(second, move);
    cr_expect_eq(raft_current_configuration(second->raft)->count, 3);
    test_cluster_close(&cluster);
}

/* ---- Planned stops ---- */

static void announce_stop(struct test_cluster *cluster, const char *first, const char *second)
{
    char *node_ids[] = {(char *)(uintptr_t)first, (char *)(uintptr_t)second};
    planned_stops_announce(cluster->hosts[0].role, node_ids, second != NULL ? 2 : 1);
}

Test(shardhost_replica_move, failing_stop_check_does_not_postpone_the_move_that_it_needs)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    const struct host *host = cluster.hosts[0].role;
    const uint64_t other = 200;
    const struct placement_plan crowded = {
        .replicas = {{.store = STORE_0, .voter = true},
                     {.store = STORE_1, .voter = true},
                     {.store = STORE_2, .voter = true}},
        .count = 3,
    };
    struct placement_plan spread = crowded;
    spread.replicas[1].store = other;
    struct placement_plan still_spread = spread;
    still_spread.replicas[2].store = other + 1;
    announce_stop(&cluster, "n0", "n1");
    cr_expect_not(planned_stops_postpone(host, &crowded, &spread));
    cr_expect(planned_stops_postpone(host, &spread, &still_spread));

    /* The check also fails while a learner on n1 could replace a voter other than n0. */
    struct placement_plan copying = spread;
    copying.replicas[copying.count++] = (struct placement_replica){.store = STORE_1};
    struct placement_plan moved = spread;
    moved.replicas[0].store = STORE_1;
    cr_expect_not(planned_stops_postpone(host, &copying, &moved));

    /* The result of another check remains protected. */
    announce_stop(&cluster, "n2", NULL);
    cr_expect(planned_stops_postpone(host, &crowded, &spread));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, postponed_move_is_reported_until_the_guard_ends)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    cluster.hosts[0].fake.config.placement.stop_guard_ms = 1000;
    announce_stop(&cluster, "n2", NULL);
    advance(&cluster, 0, (struct replica_move){.from = STORE_0, .to = STORE_2});
    cr_expect(replica_move_is_postponed(replica_at(&cluster, 0)));
    test_cluster_run(&cluster, 1000);
    cr_expect_not(replica_move_is_postponed(replica_at(&cluster, 0)));
    test_cluster_close(&cluster);
}

static void set_replication_factor_to_three(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 3;
}

/* The planner would report the repair as blocked. */
Test(shardhost_replica_move, postponed_move_is_not_reported_while_a_replica_is_missing)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    announce_stop(&cluster, "n2", NULL);
    advance(&cluster, 0, (struct replica_move){.from = STORE_0, .to = STORE_2});
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 3000);
    cr_assert(replica_move_is_postponed(replica_at(&cluster, 0)));
    test_cluster_change_registry(&cluster, set_replication_factor_to_three);
    cr_assert_eq(member_count(&cluster, 0), 2);
    cr_expect_not(replica_move_is_postponed(replica_at(&cluster, 0)));
    test_cluster_close(&cluster);
}

/* ---- Stalled copies ---- */

/* Repeats a request to host 0, as the placement loop does. */
static void repeat_move(struct test_cluster *cluster, struct replica_move move, size_t seconds)
{
    for (size_t i = 0; i < seconds; i++) {
        replica_move_advance(replica_at(cluster, 0), move);
        test_cluster_run(cluster, 1000);
    }
}

Test(shardhost_replica_move, stalled_copy_is_canceled_and_its_target_is_avoided_with_backoff)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    const struct host *leader = cluster.hosts[0].role;
    const struct replica_move move = {.from = STORE_1, .to = STORE_2};

    /* Keep the leadership on host 0 between the attempts. */
    evacuation_set_draining(cluster.hosts[1].role, true);
    evacuation_set_draining(cluster.hosts[2].role, true);
    cluster.drops_snapshots = true;
    repeat_move(&cluster, move, 15);
    cr_expect(has_member(&cluster, 0, STORE_2));
    repeat_move(&cluster, move, 15);
    cr_expect_not(has_member(&cluster, 0, STORE_2));
    cr_expect_eq(fake_env_metric(&cluster.hosts[0].fake, "shardhost_stalled_copies_total"), 1);

    /* The second attempt starts after 30 seconds, and each further attempt after a minute. */
    repeat_move(&cluster, move, 30);
    cr_expect(has_member(&cluster, 0, STORE_2));
    repeat_move(&cluster, move, 55);
    cr_expect(stalled_copies_avoid(leader, STORE_2));
    repeat_move(&cluster, move, 45);
    cr_expect_eq(fake_env_metric(&cluster.hosts[0].fake, "shardhost_stalled_copies_total"), 3);
    cluster.drops_snapshots = false;
    repeat_move(&cluster, move, 60);
    cr_expect(has_member(&cluster, 0, STORE_2) && !has_member(&cluster, 0, STORE_1));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, failed_leader_transfers_are_retried_with_backoff)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct replica *leader = ((struct host *)cluster.hosts[0].role)->by_shard[TEST_HOST_SHARD];
    size_t attempts = 0;

    /* The transfers fail because the successor cannot persist the last entry. Draining prevents
     * other transfers. */
    evacuation_set_draining(cluster.hosts[1].role, true);
    evacuation_set_draining(cluster.hosts[2].role, true);
    test_cluster_run(&cluster, 500);
    cluster.disk_stalled[1] = true;
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    for (size_t ms = 0; ms < 20000; ms += 100) {
        attempts += group_change_transfer_leadership(leader, 2) == NK_OK;
        test_cluster_run(&cluster, 100);
    }

    /* The attempts start after 0, 1, 3, 7 and 15 seconds. */
    cr_expect_eq(attempts, 5, "%zu attempts", attempts);
    cluster.disk_stalled[1] = false;
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, copy_that_waits_for_the_rate_limit_has_not_stalled)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = 1;
    repeat_move(&cluster, (struct replica_move){.from = STORE_1, .to = STORE_2}, 75);
    cr_expect(has_member(&cluster, 0, STORE_1) && has_member(&cluster, 0, STORE_2));
    cr_expect_not(stalled_copies_avoid(cluster.hosts[0].role, STORE_2));
    test_cluster_close(&cluster);
}

/* Writes 16 KiB of incompressible data under a new key. */
static void put_random_value(struct test_cluster *cluster, size_t number)
{
    static char value[16 * NK_KIB];
    char key[24];
    struct nk_prng prng;
    nk_prng_init(&prng, number);
    for (size_t i = 0; i + 1 < sizeof value; i++) {
        value[i] = (char)nk_prng_between(&prng, 1, 255);
    }
    (void)snprintf(key, sizeof key, "k%zu", number);
    cr_assert_eq(test_cluster_put(cluster, 0, key, value), NK_OK);
}

/* The writes are twice as fast as the snapshots, so each snapshot is followed by a larger one. */
Test(shardhost_replica_move, copy_that_cannot_keep_up_with_the_writes_is_canceled)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    cluster.hosts[0].fake.config.raft.entry_cache_bytes = 0;
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = 32 * NK_KIB;
    size_t count = 0;
    while (count < 24) {
        put_random_value(&cluster, count++);
    }
    const struct host *leader = cluster.hosts[0].role;
    while (count < 400 && !stalled_copies_avoid(leader, STORE_2)) {
        replica_move_advance(replica_at(&cluster, 0),
                             (struct replica_move){.from = STORE_1, .to = STORE_2});
        put_random_value(&cluster, count++);
        test_cluster_run(&cluster, 250);
    }
    cr_expect_gt(fake_env_metric(&cluster.hosts[2].fake, "shardhost_snapshots_installed_total"), 0);
    cr_expect_gt(count, 24 + 4 * 60, "the copy was canceled too early");
    cr_expect(stalled_copies_avoid(leader, STORE_2));
    cr_expect(has_member(&cluster, 0, STORE_1) && !has_member(&cluster, 0, STORE_2));
    test_cluster_close(&cluster);
}

/* The first snapshot takes more than a minute, and the writes are half as fast as the snapshots. */
Test(shardhost_replica_move, slow_copy_that_keeps_up_with_the_writes_is_completed)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    cluster.hosts[0].fake.config.raft.entry_cache_bytes = 0;
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = 8 * NK_KIB;
    size_t count = 0;
    while (count < 70) {
        put_random_value(&cluster, count++);
    }
    while (count < 200 && has_member(&cluster, 0, STORE_1)) {
        put_random_value(&cluster, count++);
        repeat_move(&cluster, (struct replica_move){.from = STORE_1, .to = STORE_2}, 4);
    }
    cr_expect_not(has_member(&cluster, 0, STORE_1));
    cr_expect_eq(fake_env_metric(&cluster.hosts[0].fake, "shardhost_stalled_copies_total"), 0);
    test_cluster_close(&cluster);
}

/* Runs the moves of SHARD and SHARD + 1 to host 2 for a second. Returns the number of moves that
 * are complete. */
static size_t advance_both_moves(struct test_cluster *cluster)
{
    size_t completed = 0;
    for (uint32_t shard = SHARD; shard <= SHARD + 1; shard++) {
        select_shard(cluster, shard);
        replica_move_advance(replica_at(cluster, 0),
                             (struct replica_move){.from = STORE_1, .to = STORE_2});
        completed += !has_member(cluster, 0, STORE_1);
    }
    test_cluster_run(cluster, 1000);
    return completed;
}

static void write_to_both_shards(struct test_cluster *cluster, size_t number)
{
    for (uint32_t shard = SHARD; shard <= SHARD + 1; shard++) {
        select_shard(cluster, shard);
        put_random_value(cluster, number);
    }
}

/* The writes to each shard use two thirds of the receiver's rate limit. */
Test(shardhost_replica_move, copies_that_cannot_keep_up_together_are_completed_in_turn)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    create_group(&cluster, SHARD + 1, RAFT_LEARNER);
    cluster.hosts[0].fake.config.raft.entry_cache_bytes = 0;
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = 8 * NK_KIB;
    size_t count = 0;
    while (count < 8) {
        write_to_both_shards(&cluster, count++);
    }
    size_t completed = 0;
    for (size_t second = 0; second < 240 && completed == 0; second++) {
        if (second % 3 == 0) {
            write_to_both_shards(&cluster, count++);
        }
        completed = advance_both_moves(&cluster);
    }
    cr_assert_eq(completed, 1, "%zu moves were completed", completed);
    cr_expect_eq(fake_env_metric(&cluster.hosts[0].fake, "shardhost_stalled_copies_total"), 0);
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = NK_MIB;
    for (size_t second = 0; second < 30 && completed == 1; second++) {
        completed = advance_both_moves(&cluster);
    }
    cr_expect_eq(completed, 2);
    test_cluster_close(&cluster);
}

/* Starts a move to host 2, and runs it until the learner has installed its first snapshot. The
 * writes in the meantime make a second snapshot necessary. */
static void install_first_snapshot(struct test_cluster *cluster)
{
    cluster->hosts[0].fake.config.raft.entry_cache_bytes = 0;
    cluster->hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = 32 * NK_KIB;
    size_t count = 0;
    while (count < 24) {
        put_random_value(cluster, count++);
    }
    while (count < 200 && replica_at(cluster, 0)->copy_progress.match == 0) {
        replica_move_advance(replica_at(cluster, 0),
                             (struct replica_move){.from = STORE_1, .to = STORE_2});
        put_random_value(cluster, count++);
        test_cluster_run(cluster, 250);
    }
    cr_assert_lt(count, 200);
}

Test(shardhost_replica_move, copy_that_is_queued_for_another_snapshot_has_not_stalled)
{
    /* The queue is first on the leader and then on the receiver. */
    for (size_t at = 0; at <= 2; at += 2) {
        struct test_cluster cluster;
        const struct replica_move move = {.from = STORE_1, .to = STORE_2};
        open_group(&cluster, RAFT_LEARNER);
        install_first_snapshot(&cluster);

        /* A limit of 0 lets the snapshot in progress finish, but admits no other. */
        cluster.hosts[at].fake.config.placement.max_concurrent_copies = 0;
        for (size_t i = 0; i < 24; i++) {
            put_random_value(&cluster, 200 + i);
        }
        repeat_move(&cluster, move, 150);
        cr_expect(has_member(&cluster, 0, STORE_1) && has_member(&cluster, 0, STORE_2));
        cluster.hosts[at].fake.config.placement.max_concurrent_copies = 1;
        cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = NK_MIB;
        repeat_move(&cluster, move, 45);
        cr_expect_not(has_member(&cluster, 0, STORE_1), "queue on host %zu", at);
        cr_expect_eq(fake_env_metric(&cluster.hosts[0].fake, "shardhost_stalled_copies_total"), 0);
        test_cluster_close(&cluster);
    }
}

Test(shardhost_replica_move, target_remains_avoided_while_the_next_target_stalls)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    const struct host *leader = cluster.hosts[0].role;
    stalled_copies_record_cancellation(replica_at(&cluster, 0), STORE_1);
    cluster.drops_snapshots = true;
    repeat_move(&cluster, (struct replica_move){.from = STORE_1, .to = STORE_2}, 40);
    cr_expect(stalled_copies_avoid(leader, STORE_1) && stalled_copies_avoid(leader, STORE_2));
    test_cluster_run(&cluster, 20000);
    cr_expect_not(stalled_copies_avoid(leader, STORE_1) || stalled_copies_avoid(leader, STORE_2));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, target_whose_copies_stall_late_is_avoided_for_longer)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    const struct host *leader = cluster.hosts[0].role;
    const struct replica_move move = {.from = STORE_1, .to = STORE_2};
    for (size_t i = 0; i < 64; i++) {
        put_random_value(&cluster, i);
    }
    cluster.drops_snapshots = true;
    repeat_move(&cluster, move, 30);
    cr_assert(stalled_copies_avoid(leader, STORE_2));

    /* The second attempt is active for about a minute. */
    cluster.drops_snapshots = false;
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = 8 * NK_KIB;
    repeat_move(&cluster, move, 80);
    cr_assert(has_member(&cluster, 0, STORE_1) && has_member(&cluster, 0, STORE_2));
    cluster.drops_snapshots = true;
    for (size_t i = 0; i < 120 && has_member(&cluster, 0, STORE_2); i++) {
        repeat_move(&cluster, move, 1);
    }
    cr_assert(stalled_copies_avoid(leader, STORE_2));
    test_cluster_run(&cluster, 120000);
    cr_expect(stalled_copies_avoid(leader, STORE_2));
    test_cluster_close(&cluster);
}

#define LARGE_SHARD_BYTES (20 * NK_MIB)

/* Makes the leader drop its log, except for the segments that it retains for followers. */
static void truncate_log(struct test_cluster *cluster)
{
    struct host *leader = cluster->hosts[0].role;
    raftlog_close_segment(leader->log);
    test_cluster_run(cluster, 100);
    log_truncation_request_flush(leader);
    test_cluster_run(cluster, 100);
}

/* Starts to move a shard that is large enough for a grace period. The copy takes ten seconds. */
static void start_large_move(struct test_cluster *cluster)
{
    static char value[256 * NK_KIB];
    test_cluster_open_retaining(cluster, 64 * NK_MIB);
    test_cluster_change_registry(cluster, set_replication_factor_to_two);
    create_group(cluster, SHARD, RAFT_VOTER);
    evacuation_set_draining(cluster->hosts[1].role, true);
    evacuation_set_draining(cluster->hosts[2].role, true);
    cluster->hosts[0].fake.config.raft.entry_cache_bytes = 0;
    cluster->hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = LARGE_SHARD_BYTES / 10;
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t number = 0; number < LARGE_SHARD_BYTES / sizeof value; number++) {
        char key[24];
        for (size_t i = 0; i + 1 < sizeof value; i++) {
            value[i] = (char)nk_prng_between(&prng, 1, 255);
        }
        (void)snprintf(key, sizeof key, "large%03zu", number);
        cr_assert_eq(test_cluster_put(cluster, 0, key, value), NK_OK);
    }

    /* The log is retained for a minute after the start, when the peers were unreachable. */
    test_cluster_run(cluster, 62000);
    truncate_log(cluster);
    advance(cluster, 0, (struct replica_move){.from = STORE_1, .to = STORE_2});
    test_cluster_run(cluster, 2000);
    cr_assert(has_member(cluster, 0, STORE_2));
    cr_assert_not_null(replica_at(cluster, 0)->source.checkpoint);
}

static uint64_t fetched_bytes(struct test_cluster *cluster)
{
    return fake_env_metric(&cluster->hosts[2].fake, "shardhost_snapshot_received_bytes_total");
}

/* Completes the move under writes, and checks that the shard was transferred only once. The writes
 * exceed the entry cache, so the learner must receive them from the retained log. */
static void finish_large_move(struct test_cluster *cluster)
{
    for (size_t i = 0; i < 40 && has_member(cluster, 0, STORE_1); i++) {
        put_random_value(cluster, 1000 + i);
        truncate_log(cluster);
        repeat_move(cluster, (struct replica_move){.from = STORE_1, .to = STORE_2}, 1);
    }
    cr_expect(has_member(cluster, 0, STORE_2) && !has_member(cluster, 0, STORE_1));
    struct fake_env *target = &cluster->hosts[2].fake;
    cr_expect_eq(fake_env_metric(target, "shardhost_snapshots_installed_total"), 1);
    cr_expect_lt(fetched_bytes(cluster), LARGE_SHARD_BYTES + LARGE_SHARD_BYTES / 10);
}

Test(shardhost_replica_move, log_is_retained_during_the_copy_of_a_large_shard)
{
    struct test_cluster cluster;
    start_large_move(&cluster);
    finish_large_move(&cluster);
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, copy_of_a_large_shard_resumes_after_outages)
{
    struct test_cluster cluster;
    start_large_move(&cluster);
    size_t count = 0;
    for (size_t outage = 0; outage < 2; outage++) {
        test_cluster_isolate(&cluster, 2, true);
        for (size_t second = 0; second < 30; second++) {
            put_random_value(&cluster, count++);
            test_cluster_run(&cluster, 1000);
        }
        cr_assert(has_member(&cluster, 0, STORE_2));
        test_cluster_isolate(&cluster, 2, false);
        uint64_t due_bytes = fetched_bytes(&cluster) + LARGE_SHARD_BYTES / 10;
        for (size_t second = 0; fetched_bytes(&cluster) < due_bytes; second++) {
            cr_assert_lt(second, 20, "the copy has not resumed");
            test_cluster_run(&cluster, 1000);
        }
    }
    finish_large_move(&cluster);
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, copy_of_a_large_shard_is_canceled_if_its_target_does_not_return)
{
    struct test_cluster cluster;
    start_large_move(&cluster);
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 45000);
    cr_expect(has_member(&cluster, 0, STORE_2));
    cr_expect_not_null(replica_at(&cluster, 0)->source.checkpoint);
    test_cluster_run(&cluster, 25000);
    cr_expect(has_member(&cluster, 0, STORE_1) && !has_member(&cluster, 0, STORE_2));
    cr_expect_null(replica_at(&cluster, 0)->source.checkpoint);
    test_cluster_close(&cluster);
}

/* If this is not 0, the leader's decisions use it as the size of every shard. */
static uint64_t simulated_size_bytes;

uint64_t __real_replica_size_bytes(const struct replica *replica);
uint64_t __wrap_replica_size_bytes(const struct replica *replica);

uint64_t __wrap_replica_size_bytes(const struct replica *replica)
{
    return simulated_size_bytes != 0 ? simulated_size_bytes : __real_replica_size_bytes(replica);
}

/* Returns whether host 0 cancels the copy when it reviews its group. The fixture has only three
 * hosts, so `has_spare` adds a fourth store to the review. */
static bool review_cancels_copy(struct test_cluster *cluster, bool has_spare)
{
    static struct store_list stores;
    struct host *host = cluster->hosts[0].role;
    store_list_init(&stores, host);
    if (has_spare) {
        stores.all[stores.all_count++] =
            (struct placement_store){.id = STORE_2 + 1, .zone = "", .space_bytes = UINT64_MAX};
    }
    struct replica_repair_pass pass = replica_repair_begin(host, &stores);
    struct placement_plan current;
    (void)replica_repair_review(&pass, replica_at(cluster, 0), &current);
    test_cluster_run(cluster, 100);
    return !has_member(cluster, 0, STORE_2);
}

Test(shardhost_replica_move, repair_waits_one_minute_for_a_failed_target_if_another_exists)
{
    for (int is_repair = 0; is_repair <= 1; is_repair++) {
        struct test_cluster cluster;
        simulated_size_bytes = 0;
        start_large_move(&cluster);
        if (is_repair) {
            test_cluster_change_registry(&cluster, set_replication_factor_to_three);
        }
        simulated_size_bytes = 20 * NK_GIB;
        test_cluster_kill(&cluster, 2);
        test_cluster_run(&cluster, 45000);
        cr_expect_not(review_cancels_copy(&cluster, true));
        test_cluster_run(&cluster, 25000);
        cr_expect_not(review_cancels_copy(&cluster, false));
        cr_expect_eq(review_cancels_copy(&cluster, true), is_repair);
        test_cluster_close(&cluster);
    }
}

Test(shardhost_replica_move, only_learner_is_kept_while_its_node_is_down)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    test_cluster_kill(&cluster, 1);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    test_cluster_run(&cluster, 40000);
    cr_expect(has_member(&cluster, 0, STORE_1));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, only_learner_is_kept_while_its_disk_stalls)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    cluster.disk_stalled[1] = true;
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    test_cluster_run(&cluster, 35000);
    cr_expect(has_member(&cluster, 0, STORE_1));
    cluster.disk_stalled[1] = false;
    test_cluster_close(&cluster);
}

/* The restart of the leader discards its knowledge of the learner's log. */
Test(shardhost_replica_move, only_learner_has_time_to_catch_up_after_its_node_returns)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_LEARNER);
    test_cluster_kill(&cluster, 1);
    for (size_t i = 0; i < 6; i++) {
        cr_assert_eq(test_cluster_put(&cluster, 0, "long", test_host_long_value()), NK_OK);
    }
    test_cluster_kill(&cluster, 0);
    test_cluster_start(&cluster, 0);
    test_cluster_run(&cluster, 30000);
    cr_assert(replica_at(&cluster, 0)->is_leader && has_member(&cluster, 0, STORE_1));
    cluster.drops_snapshots = true;
    test_cluster_start(&cluster, 1);
    test_cluster_run(&cluster, 8000);
    cr_expect(has_member(&cluster, 0, STORE_1));
    cr_expect_not(stalled_copies_avoid(cluster.hosts[0].role, STORE_1));
    test_cluster_close(&cluster);
}

static void set_replication_factor_to_one(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 1;
}

Test(shardhost_replica_move, stalled_move_of_a_sole_replica_is_canceled_without_another_target)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_change_registry(&cluster, set_replication_factor_to_one);
    struct replica *replica = open_second_group(&cluster, 1);
    cluster.hosts[0].shard = SHARD + 1;
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_kill(&cluster, 1);
    cluster.drops_snapshots = true;
    replica_move_advance(replica, (struct replica_move){.from = STORE_0, .to = STORE_2});
    cr_assert_eq(raft_current_configuration(replica->raft)->count, 2);
    test_cluster_run(&cluster, 35000);
    cr_expect_eq(raft_current_configuration(replica->raft)->count, 1);
    test_cluster_close(&cluster);
}

static const struct nk_fs_ops *intact_fs;
static bool has_linked_table;

static enum nk_err record_link(void *ctx, const char *from, const char *to)
{
    has_linked_table = true;
    return intact_fs->link(ctx, from, to);
}

/* Fails the last step of an installation, as if the process had no file descriptors left. */
static enum nk_err fail_manifest_update(void *ctx, const char *name, enum nk_fs_open mode,
                                        struct nk_file **out_file)
{
    if (has_linked_table && mode != NK_FS_READ && strstr(name, "lsm/shard-5/") != NULL) {
        *out_file = NULL;
        return NK_BUSY;
    }
    return intact_fs->open(ctx, name, mode, out_file);
}

Test(shardhost_replica_move, installation_that_keeps_failing_has_stalled)
{
    struct test_cluster cluster;
    open_group(&cluster, RAFT_VOTER);
    evacuation_set_draining(cluster.hosts[1].role, true);
    test_cluster_kill(&cluster, 2);
    intact_fs = cluster.hosts[2].fake.env.fs.ops;
    struct nk_fs_ops failing = *intact_fs;
    failing.link = record_link;
    failing.open = fail_manifest_update;
    cluster.hosts[2].fake.env.fs.ops = &failing;
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 2000);
    repeat_move(&cluster, (struct replica_move){.from = STORE_1, .to = STORE_2}, 3);
    cr_assert(has_member(&cluster, 0, STORE_2) && replica_at(&cluster, 0)->is_leader);
    cr_assert(has_linked_table);
    cr_assert(replica_at(&cluster, 2)->installer.installing);
    test_cluster_run(&cluster, 30000);
    cr_expect(stalled_copies_avoid(cluster.hosts[0].role, STORE_2));
    has_linked_table = false;
    test_cluster_run(&cluster, 2000);
    test_cluster_close(&cluster);
}

static bool fails_flushes;

static enum nk_err fail_flush(void *ctx, const char *name, enum nk_fs_open mode,
                              struct nk_file **out_file)
{
    if (fails_flushes && mode != NK_FS_READ && strstr(name, "lsm/shard-5/") != NULL) {
        *out_file = NULL;
        return NK_BUSY;
    }
    return intact_fs->open(ctx, name, mode, out_file);
}

/* Starts a move from host 1 to host 2 whose leader, host 0, cannot flush the shard. */
static void start_move_without_flush(struct test_cluster *cluster, enum raft_membership second)
{
    static struct nk_fs_ops failing;
    open_group(cluster, second);
    evacuation_set_draining(cluster->hosts[1].role, true);
    test_cluster_kill(cluster, 0);
    intact_fs = cluster->hosts[0].fake.env.fs.ops;
    failing = *intact_fs;
    failing.open = fail_flush;
    cluster->hosts[0].fake.env.fs.ops = &failing;
    test_cluster_start(cluster, 0);
    test_cluster_run(cluster, 5000);
    fails_flushes = true;
    cr_assert_eq(test_cluster_put(cluster, 0, "a", "2"), NK_OK);
    repeat_move(cluster, (struct replica_move){.from = STORE_1, .to = STORE_2}, 5);
    cr_assert(has_member(cluster, 0, STORE_2) && replica_at(cluster, 0)->is_leader);
    evacuation_set_draining(cluster->hosts[1].role, false);
}

Test(shardhost_replica_move, copy_is_canceled_until_its_leader_can_flush)
{
    struct test_cluster cluster;
    const struct replica_move move = {.from = STORE_1, .to = STORE_2};
    start_move_without_flush(&cluster, RAFT_LEARNER);
    repeat_move(&cluster, move, 65);
    cr_expect_not(has_member(&cluster, 0, STORE_2));
    cr_expect_not(stalled_copies_avoid(cluster.hosts[0].role, STORE_2));
    cr_expect(replica_move_is_postponed(replica_at(&cluster, 0)));
    fails_flushes = false;
    repeat_move(&cluster, move, 10);
    cr_expect(has_member(&cluster, 0, STORE_2) && !has_member(&cluster, 0, STORE_1));
    test_cluster_close(&cluster);
}

Test(shardhost_replica_move, leader_that_cannot_flush_transfers_its_leadership)
{
    struct test_cluster cluster;
    start_move_without_flush(&cluster, RAFT_VOTER);
    bool transferred = false;
    for (size_t i = 0; i < 650 && !transferred; i++) {
        test_cluster_run(&cluster, 100);
        transferred = replica_at(&cluster, 1)->is_leader;
    }
    cr_assert(transferred);

    /* The new leader continues the copy. */
    cr_assert(has_member(&cluster, 1, STORE_2));
    test_cluster_run(&cluster, 3000);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "2");
    fails_flushes = false;
    test_cluster_run(&cluster, 2000);
    test_cluster_close(&cluster);
}
