/* Tests the comparison of digests and data in one shard on three hosts. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/service/shard_condition.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "proto/norikv/internal/v1/recovery.pb-c.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/api/host_problems.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/control/group_change.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/replica_repair.h"
#include "services/shardhost/engine/kv/state.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/replica/apply.h"
#include "services/shardhost/repair/comparison.h"
#include "services/shardhost/repair/data_hash.h"
#include "services/shardhost/repair/rebuild.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/repair/set_aside.h"
#include "services/shardhost/repair/verification.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_verification, .timeout = 60);

#define INTERVAL_MS  ((uint64_t)200)

/* The time within which a host obtains the permit and rebuilds a replica. */
#define REBUILD_MS   ((uint64_t)5000)

#define SYSTEM_SHARD UINT32_MAX

static struct test_cluster cluster;

static struct host *host_at(size_t at)
{
    return cluster.hosts[at].role;
}

static struct replica *replica_at(size_t at)
{
    return host_at(at)->by_shard[cluster.hosts[at].shard];
}

static uint64_t match_count(size_t at)
{
    return nk_counter_get(&host_at(at)->metrics.digest_matches);
}

static void run_rounds(void)
{
    test_cluster_run(&cluster, 6 * INTERVAL_MS);
}

static void write_and_verify(void)
{
    cr_assert_eq(test_cluster_put(&cluster, test_cluster_leader(&cluster, 0), "a", "1"), NK_OK);
    run_rounds();
}

static void set_interval(uint64_t interval_ms)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster.hosts[at].fake.config.raft.verify_interval_ms = interval_ms;
    }
}

static void restart_host(size_t at)
{
    test_cluster_kill(&cluster, at);
    test_cluster_start(&cluster, at);
    set_interval(INTERVAL_MS);
}

/* Creates the system shard, whose leader grants the permit to rebuild. Host 0 is the first
 * leader. */
static void create_system_shard(void)
{
    struct host *host = host_at(0);
    struct raft_configuration first = *raft_current_configuration(replica_at(0)->raft);
    struct replica *system;
    cr_assert_eq(lifecycle_create_replica(host, host->total_shards, 1, &first, &system), NK_OK);
    replica_campaign(system);
}

static void open_written_cluster(void)
{
    test_cluster_open_retaining(&cluster, 64 * NK_MIB);
    create_system_shard();
    set_interval(INTERVAL_MS);
    run_rounds();
    cr_assert_eq(match_count(0), 0, "a shard that has never been written to must be skipped");
    write_and_verify();
}

/* Formats the unresolved divergences that a host reports, as in "1 (node0, node2), 7". */
static void list_unresolved(const struct host *host, struct nk_text *out)
{
    struct nk_problem_list list;
    nk_problem_list_init(&list);
    host_problems_find(host, &list);
    for (size_t i = 0; i < list.count; i++) {
        const Norikv__V1__Problem *problem = list.items[i];
        for (size_t k = 0; problem->code == NK_PROBLEM(REPLICAS_DIVERGED) && k < problem->n_shards;
             k++) {
            nk_text_printf(out, "%s%u", out->size > 0 ? ", " : "", problem->shards[k]);
            if (strcmp(problem->detail, "another replica") != 0) {
                nk_text_printf(out, " (%s)", problem->detail);
            }
        }
    }
    nk_problem_list_deinit(&list);
}

/* The arguments are the lists of unresolved shards that the three hosts must report. */
static void expect_mismatches(const char *first, const char *second, const char *third)
{
    const char *expected[] = {first, second, third};
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        char memory[NK_PROBLEM_DETAIL_BYTES];
        struct nk_text text;
        nk_text_init(&text, memory, sizeof memory);
        list_unresolved(host_at(at), &text);
        cr_expect_str_eq(memory, expected[at], "host %zu reports \"%s\"", at, memory);
    }
}

/* Checks which hosts have a diverged replica out of service. Bit i of `hosts` stands for host i. */
static void expect_rebuilding(unsigned hosts)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        bool expected = (hosts >> at & 1) != 0;
        cr_expect_eq(replica_at(at)->state, expected ? REPLICA_REPAIRING : REPLICA_RUNNING,
                     "host %zu", at);
        cr_expect_eq(nk_gauge_get(&host_at(at)->metrics.diverged_shards), expected, "host %zu", at);
    }
}

/* Checks that the replicas agree, and that the hosts in `hosts` have set data aside. */
static void expect_rebuilt(unsigned hosts)
{
    expect_rebuilding(0);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cr_expect_eq(kv_digest(replica_at(at)->kv).hash, kv_digest(replica_at(0)->kv).hash);
        cr_expect_eq(set_aside_count(host_at(at)), hosts >> at & 1, "host %zu", at);
    }
}

static bool is_fetching(size_t at)
{
    return replica_at(at)->rebuild.stage == REBUILD_FETCHING;
}

static void diverge(size_t at)
{
    replica_at(at)->kv->digest.hash += 1 + at;
}

/* Flips a bit in the value of the key "a", which must be in the replica's memtable. */
static void corrupt_value(size_t at)
{
    struct kv_reader reader;
    struct kv_records records;
    struct kv_record record;
    kv_reader_acquire(replica_at(at)->kv, &reader);
    kv_records_open(&reader, nk_bytes_of_string("ka"), &records);
    cr_assert_eq(kv_records_next(&records, &record), NK_OK);
    *(uint8_t *)(uintptr_t)record.value.data ^= 8;
    kv_records_close(&records);
    kv_reader_release(&reader);
    cr_assert_str_eq(test_cluster_get(&cluster, at, "a", "stale_ok"), "9");
}

static void expect_values(const char *expected)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cr_expect_str_eq(test_cluster_get(&cluster, at, "a", "stale_ok"), expected, "host %zu", at);
    }
}

/* Opens a cluster in which no periodic data round is due, as with a large data set. */
static void open_cluster_between_data_rounds(void)
{
    open_written_cluster();
    while (!comparison_has_ended(replica_at(0), COMPARISON_DATA)) {
        test_cluster_run(&cluster, 1);
    }
    replica_at(0)->verification.data_due_us = UINT64_MAX;
}

static void replace_with_snapshot(size_t at)
{
    replica_quarantine(replica_at(at), NK_NOT_FOUND, "opening", &(struct lsm_fault){0});
    test_cluster_run(&cluster, 3000);
}

static const struct raft_member *member_at(size_t leader, size_t at)
{
    const struct raft_configuration *group = raft_current_configuration(replica_at(leader)->raft);
    size_t i = 0;
    while (group->members[i].store != host_at(at)->identity.store) {
        i++;
    }
    return &group->members[i];
}

/* Repeats a request to remove a host's replica for a second. Returns whether it was proposed. */
static bool try_to_remove(size_t at)
{
    struct replica *leader = replica_at(test_cluster_leader(&cluster, 5000));
    for (size_t attempt = 0; attempt < 10; attempt++) {
        struct placement_plan current;
        struct placement_plan plan = {.reason = "removing a replica"};
        cr_assert(group_plan_current(leader, &current));
        for (size_t i = 0; i < current.count; i++) {
            if (i != at) {
                plan.replicas[plan.count++] = current.replicas[i];
            }
        }
        if (group_change_propose(leader, &current, &plan)) {
            return true;
        }
        test_cluster_run(&cluster, 100);
    }
    return false;
}

/* Repeats an operator's request to keep a host's replica until it is proposed or rejected. */
static enum nk_err keep(size_t at)
{
    size_t leader = test_cluster_leader(&cluster, 5000);
    enum nk_err err = NK_BUSY;
    for (size_t attempt = 0; attempt < 100 && err == NK_BUSY; attempt++) {
        const char *message;
        err = verification_keep_member(replica_at(leader), member_at(leader, at), &message);
        test_cluster_run(&cluster, 50);
    }
    return err;
}

/* Makes the leader on host 0 diverge, and copies it to host 1 while host 2 is cut off. */
static void open_cluster_with_copied_divergence(void)
{
    open_written_cluster();
    test_cluster_isolate(&cluster, 2, true);
    diverge(0);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    replace_with_snapshot(1);
    cr_assert_eq(kv_digest(replica_at(1)->kv).hash, kv_digest(replica_at(0)->kv).hash);
    test_cluster_isolate(&cluster, 2, false);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    cr_assert_eq(nk_counter_get(&host_at(2)->metrics.installed_checkpoints), 0);
    expect_mismatches("3 (n2)", "3 (n2)", "3 (n0, n1)");
}

/* Opens a cluster that retains few entries for lagging replicas, and directs the test to `shard`,
 * which may be SYSTEM_SHARD. */
static void open_cluster_with_short_log(uint32_t shard)
{
    test_cluster_open(&cluster);
    create_system_shard();
    set_interval(INTERVAL_MS);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster.hosts[at].fake.config.raft.entry_cache_bytes = 600 * NK_KIB;
        cluster.hosts[at].shard = shard == SYSTEM_SHARD ? host_at(at)->total_shards : shard;
    }
    run_rounds();
    write_and_verify();
}

/* Kills host 2, and writes until it is too far behind to catch up from the log. */
static void make_host_2_fall_behind(void)
{
    lsm_request_flush(replica_at(2)->db);
    run_rounds();
    test_cluster_kill(&cluster, 2);
    for (size_t i = 0; i < 400; i++) {
        (void)test_host_send_put(&cluster.hosts[0], "b", test_host_long_value());
        test_cluster_run(&cluster, 2);
    }
}

static void open_cluster_with_offline_host(void)
{
    open_cluster_with_short_log(TEST_HOST_SHARD);
    make_host_2_fall_behind();
}

/* Makes hosts 0 and 1 differ while host 2 is too far behind to catch up from the log. */
static void open_diverged_cluster_with_lagging_host(void)
{
    open_cluster_with_offline_host();
    diverge(1);
    write_and_verify();
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 3000);
    cr_assert_eq(kv_divergence(replica_at(0)->kv).state, KV_DIVERGENCE_UNRESOLVED);
    cr_assert(raft_needs_snapshot(replica_at(0)->raft, replica_at(2)->replica_id));
}

Test(shardhost_verification, compares_only_after_new_entries)
{
    open_written_cluster();
    for (uint64_t writes = 1; writes <= 2; writes++) {
        run_rounds();
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            cr_expect_eq(match_count(at), 2 * writes);
        }
        write_and_verify();
    }
    test_cluster_close(&cluster);
}

Test(shardhost_verification, compares_during_continuous_writes)
{
    open_written_cluster();
    for (uint64_t i = 0; i < 5 * INTERVAL_MS; i++) {
        (void)test_host_send_put(&cluster.hosts[0], "a", "2");
        test_cluster_run(&cluster, 1);
    }
    cr_expect_geq(match_count(2), 10);
    expect_mismatches("", "", "");
    test_cluster_close(&cluster);
}

Test(shardhost_verification, offline_member_is_compared_when_it_returns)
{
    open_written_cluster();
    test_cluster_kill(&cluster, 2);
    write_and_verify();
    uint64_t matches = match_count(0);
    run_rounds();
    cr_expect_eq(match_count(0), matches);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 3000);
    cr_expect_geq(match_count(2), 2);
    expect_mismatches("", "", "");
    test_cluster_close(&cluster);
}

Test(shardhost_verification, minority_is_set_aside_and_rebuilt_with_its_raft_state)
{
    open_written_cluster();
    raft_id id = replica_at(2)->replica_id;
    raft_term term = replica_at(2)->term;
    raft_id vote = replica_at(2)->log.vote_staged;
    diverge(2);
    write_and_verify();
    expect_rebuilding(1 << 2);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "not_leader");
    cr_expect_not(raft_is_replicating(replica_at(0)->raft, id));

    /* The replica is out of service before it has contacted the leader. */
    restart_host(2);
    expect_rebuilding(1 << 2);
    test_cluster_run(&cluster, REBUILD_MS);
    expect_rebuilt(1 << 2);
    cr_expect_eq(replica_at(2)->replica_id, id);
    cr_expect_eq(replica_at(2)->term, term);
    cr_expect_eq(replica_at(2)->log.vote_staged, vote);
    restart_host(2);
    test_cluster_run(&cluster, REBUILD_MS);
    expect_rebuilt(1 << 2);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, rebuild_waits_for_space_without_pinning_the_log)
{
    open_written_cluster();

    /* The disk is not full, but it is above the high watermark. */
    struct sim_fs *fs = cluster.hosts[2].fake.fs;
    cluster.hosts[2].fake.config.disk.reserve_bytes = 64 * NK_MIB;
    sim_fs_limit_space(fs, sim_fs_used_bytes(fs) + 68 * NK_MIB);
    sim_fs_set_foreign_bytes(fs, NK_GIB);
    diverge(2);
    write_and_verify();
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    expect_rebuilding(1 << 2);
    cr_expect(rebuild_needs_space(host_at(2)));
    cr_expect(host_at(2)->disk.usage.copy_is_blocked, "dead records must be reclaimed");

    struct raftlog *log = host_at(2)->log;
    write_and_verify();
    raftlog_close_segment(log);
    write_and_verify();
    uint32_t shard;
    uint64_t index;
    log_truncation_request_flush(host_at(2));
    run_rounds();
    cr_expect_not(raftlog_oldest_holder(log, NULL, NULL, &shard, &index));
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "not_leader");
    restart_host(2);
    expect_rebuilding(1 << 2);

    sim_fs_limit_space(fs, NK_GIB);
    test_cluster_run(&cluster, REBUILD_MS);
    expect_rebuilt(1 << 2);
    cr_expect_not(rebuild_needs_space(host_at(2)));
    test_cluster_close(&cluster);
}

Test(shardhost_verification, diverged_leader_steps_down)
{
    open_written_cluster();
    diverge(0);
    write_and_verify();
    expect_rebuilding(1 << 0);
    cr_expect_neq(test_cluster_leader(&cluster, 0), 0);
    test_cluster_run(&cluster, REBUILD_MS);
    expect_rebuilt(1 << 0);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, data_is_set_aside_if_diverged_replica_is_removed)
{
    open_written_cluster();
    diverge(2);
    write_and_verify();
    raft_id id = replica_at(2)->replica_id;
    cr_assert(try_to_remove(2));

    /* The leader restores the replication factor with a new replica on the same host. */
    test_cluster_run(&cluster, 5000);
    cr_expect_neq(replica_at(2)->replica_id, id);
    cr_expect_eq(set_aside_count(host_at(2)), 1);
    cr_expect_eq(verification_diverged_count(host_at(2)), 0);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, removal_waits_for_a_comparison)
{
    open_written_cluster();
    set_interval(3600 * 1000);
    run_rounds();
    diverge(0);
    diverge(1);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    cr_expect_not(try_to_remove(2));
    expect_mismatches("3 (n1, n2)", "3 (n0, n2)", "3 (n0, n1)");
    test_cluster_close(&cluster);
}

Test(shardhost_verification, copy_is_not_a_witness_until_all_replicas_agree)
{
    open_cluster_with_copied_divergence();
    cr_expect_not(kv_is_independent(replica_at(1)->kv));
    cr_assert_eq(keep(0), NK_OK);
    test_cluster_run(&cluster, REBUILD_MS);
    expect_rebuilt(1 << 2);
    diverge(0);
    write_and_verify();
    expect_rebuilding(1 << 0);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, unresolved_divergence_survives_restarts_and_blocks_changes)
{
    open_cluster_with_copied_divergence();
    restart_host(0);
    restart_host(1);
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    cr_expect_eq(verification_diverged_count(host_at(0)), 1);
    cr_expect_eq(verification_diverged_count(host_at(1)), 1);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, REBUILD_MS);
    cr_expect_not(try_to_remove(2));

    /* Not even a corrupt replica is overwritten. */
    size_t follower = test_cluster_leader(&cluster, 0) == 0 ? 1 : 0;
    replace_with_snapshot(follower);
    cr_expect_eq(replica_at(follower)->state, REPLICA_REPAIRING);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, operator_keeps_minority_and_hosts_rebuild_in_turn)
{
    open_cluster_with_copied_divergence();
    cr_assert_eq(keep(2), NK_OK);
    expect_rebuilding(1 << 0 | 1 << 1);
    for (uint64_t ms = 0; ms < 2 * REBUILD_MS; ms++) {
        test_cluster_run(&cluster, 1);
        cr_assert(!is_fetching(0) || !is_fetching(1));
        for (size_t at = 0; at < 2; at++) {
            cr_assert(!replica_at(at)->installer.installing || is_fetching(at));
        }
    }
    expect_rebuilt(1 << 0 | 1 << 1);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, hosts_that_cannot_reach_each_other_rebuild_in_turn)
{
    open_cluster_with_copied_divergence();
    cr_assert_eq(keep(2), NK_OK);
    run_rounds();
    cluster.cut[0][1] = cluster.cut[1][0] = true;
    cluster.drops_snapshots = true;
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    cr_assert_neq(is_fetching(0), is_fetching(1));

    /* A host that is cut off from the other hosts loses its permit. */
    size_t first = is_fetching(1);
    test_cluster_isolate(&cluster, first, true);
    for (uint64_t ms = 0; ms < 2 * REBUILD_MS; ms++) {
        test_cluster_run(&cluster, 1);
        cr_assert(!is_fetching(0) || !is_fetching(1));
    }
    cr_expect(is_fetching(1 - first));
    test_cluster_isolate(&cluster, first, false);
    cluster.drops_snapshots = false;
    test_cluster_run(&cluster, 4 * REBUILD_MS);
    expect_rebuilt(1 << 0 | 1 << 1);
    test_cluster_close(&cluster);
}

/* Repeats `accept --from n0`, as a gateway would, and checks that the shard is writable again. */
static void expect_accept_to_restore_quorum(void)
{
    cr_assert(replica_at(0)->is_leader);
    cr_assert_eq(nk_counter_get(&host_at(2)->metrics.installed_checkpoints), 0);
    Norikv__V1__AcceptShardRequest request = NORIKV__V1__ACCEPT_SHARD_REQUEST__INIT;
    request.shard = TEST_HOST_SHARD;
    request.from_node_id = (char *)"n0";
    for (size_t attempt = 0; attempt < 20 && replica_at(0)->verification.diverged; attempt++) {
        (void)test_host_send_message(
            &cluster.hosts[0], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_ACCEPT, &request.base);
        test_cluster_run(&cluster, 250);
    }
    cr_assert_not(replica_at(0)->verification.diverged);
    test_cluster_run(&cluster, REBUILD_MS);
    cr_expect_eq(verification_diverged_count(host_at(2)), 0);
    cr_expect_eq(test_cluster_put(&cluster, test_cluster_leader(&cluster, 5000), "a", "3"), NK_OK);
}

Test(shardhost_verification, operator_decides_although_the_quorum_needs_a_snapshot)
{
    open_diverged_cluster_with_lagging_host();
    test_cluster_kill(&cluster, 1);
    test_cluster_run(&cluster, REBUILD_MS);
    expect_accept_to_restore_quorum();
    test_cluster_close(&cluster);
}

Test(shardhost_verification, operator_decides_although_a_new_leader_cannot_commit)
{
    open_diverged_cluster_with_lagging_host();
    test_cluster_kill(&cluster, 1);
    restart_host(0);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    expect_accept_to_restore_quorum();
    test_cluster_close(&cluster);
}

Test(shardhost_verification, blocked_copy_does_not_delay_other_repairs)
{
    open_diverged_cluster_with_lagging_host();
    struct raft_configuration group = *raft_current_configuration(replica_at(0)->raft);
    group.members[2].after = RAFT_LEARNER;
    cr_assert_eq(replica_configure(replica_at(0), &group), NK_OK);
    run_rounds();
    static struct store_list stores;
    store_list_init(&stores, host_at(0));
    cr_expect_eq(replica_repair_begin(host_at(0), &stores).copies.charged_bytes, 0);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, stalled_host_gives_up_its_permit_despite_other_snapshots)
{
    open_cluster_with_copied_divergence();
    cluster.drops_snapshots = true;
    cr_assert_eq(keep(2), NK_OK);
    unsigned hosts_with_permit = 0;
    for (uint64_t ms = 0; ms < 80 * 1000; ms += 10) {
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            fake_env_advance(&cluster.hosts[at].fake, 9);
            nk_counter_add(&host_at(at)->metrics.snapshot_received_bytes, 1);
            hosts_with_permit |= (unsigned)is_fetching(at) << at;
        }
        test_cluster_run(&cluster, 1);
    }
    cr_expect_eq(hosts_with_permit, 1 << 0 | 1 << 1);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, operator_keeps_a_learner_that_differs_from_all_voters)
{
    open_written_cluster();
    struct raft_configuration group = *raft_current_configuration(replica_at(0)->raft);
    group.members[2].after = RAFT_LEARNER;
    cr_assert_eq(replica_configure(replica_at(0), &group), NK_OK);
    test_cluster_run(&cluster, 10);
    diverge(0);
    diverge(1);
    write_and_verify();
    test_cluster_run(&cluster, REBUILD_MS);
    cr_assert_eq(member_at(0, 2)->after, RAFT_LEARNER);
    cr_assert_eq(keep(2), NK_OK);
    test_cluster_run(&cluster, 3 * REBUILD_MS);
    expect_rebuilt(1 << 0 | 1 << 1);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, operator_decides_in_a_group_of_two)
{
    open_written_cluster();
    struct raft_configuration group = *raft_current_configuration(replica_at(0)->raft);
    group.members[1].after = RAFT_LEARNER;
    group.members[2].after = RAFT_NO_MEMBER;
    cr_assert_eq(replica_configure(replica_at(0), &group), NK_OK);
    test_cluster_run(&cluster, 100);
    test_cluster_kill(&cluster, 2);
    diverge(0);
    write_and_verify();
    test_cluster_run(&cluster, REBUILD_MS);
    cr_expect_eq(kv_divergence(replica_at(1)->kv).state, KV_DIVERGENCE_UNRESOLVED);
    cr_assert_eq(keep(1), NK_OK);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    for (size_t at = 0; at < 2; at++) {
        cr_expect_eq(verification_diverged_count(host_at(at)), 0);
        cr_expect_eq(set_aside_count(host_at(at)), at == 0);
    }
    test_cluster_close(&cluster);
}

/* Makes hosts 0 and 1 differ while host 2 is offline, and keeps the replica on host 0. */
static void resolve_divergence_without_offline_host(void)
{
    open_cluster_with_offline_host();
    diverge(1);
    write_and_verify();
    cr_assert_eq(keep(0), NK_OK);
    test_cluster_run(&cluster, REBUILD_MS);
}

Test(shardhost_verification, replica_that_missed_a_divergence_is_set_aside_before_a_snapshot)
{
    resolve_divergence_without_offline_host();
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, REBUILD_MS);
    expect_rebuilt(1 << 1 | 1 << 2);

    /* The divergence does not affect later snapshots. */
    write_and_verify();
    replace_with_snapshot(2);
    expect_rebuilt(1 << 1 | 1 << 2);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, replica_that_missed_a_divergence_is_set_aside_before_its_removal)
{
    resolve_divergence_without_offline_host();
    cr_assert(try_to_remove(2));
    test_cluster_start(&cluster, 2);
    raft_id id = replica_at(2)->replica_id;
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    cr_expect(replica_at(2) == NULL || replica_at(2)->replica_id != id);
    cr_expect_eq(set_aside_count(host_at(2)), 1);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, system_shard_is_rebuilt_although_a_new_leader_cannot_commit)
{
    open_cluster_with_short_log(SYSTEM_SHARD);
    diverge(2);
    write_and_verify();
    expect_rebuilding(1 << 2);
    make_host_2_fall_behind();
    lsm_request_flush(replica_at(0)->db);
    run_rounds();
    test_cluster_kill(&cluster, 1);
    restart_host(0);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 3 * REBUILD_MS);
    cr_assert(replica_at(0)->is_leader);
    cr_assert_eq(replica_at(2)->state, REPLICA_RUNNING);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "3"), NK_OK);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, leader_is_not_copied_while_its_log_orders_its_rebuild)
{
    open_written_cluster();
    set_interval(3600 * 1000);
    run_rounds();

    /* Applying is paused while a replica waits for a read from its disk. */
    replica_at(0)->apply.paused = true;
    struct kv_divergence_request request = {.compared_index = 1,
                                            .resolved = true,
                                            .rebuild = {replica_at(0)->replica_id},
                                            .rebuild_count = 1};
    struct nk_buf encoded = {0};
    kv_divergence_request_encode(&request, &encoded);
    cr_assert_eq(
        replica_propose_internal(replica_at(0), KV_OP_DIVERGENCE, nk_buf_bytes(&encoded), NULL),
        NK_OK);
    nk_buf_deinit(&encoded);
    diverge(0);
    replace_with_snapshot(2);
    cr_expect_eq(nk_counter_get(&host_at(2)->metrics.installed_checkpoints), 0);
    apply_unpause(replica_at(0));
    replica_tick(replica_at(0));
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cr_expect_eq(replica_at(at)->state, REPLICA_RUNNING);
        cr_expect_eq(kv_digest(replica_at(at)->kv).hash, kv_digest(replica_at(1)->kv).hash);
    }
    test_cluster_close(&cluster);
}

Test(shardhost_verification, recovery_report_shows_that_a_lagging_replica_cannot_take_over)
{
    open_cluster_with_offline_host();
    diverge(1);
    write_and_verify();
    cr_assert_eq(keep(0), NK_OK);
    run_rounds();
    raft_id lost = replica_at(0)->replica_id;
    test_cluster_kill(&cluster, 0);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 3 * REBUILD_MS);
    cr_assert(!replica_at(1)->is_leader && !replica_at(2)->is_leader);

    uint64_t id =
        test_host_send(&cluster.hosts[1], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RECOVERY_REPORT,
                       (struct nk_bytes){0});
    test_cluster_run(&cluster, 1);
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    const Norikv__Internal__V1__RecoveryReport *report = (const void *)nk_unpack(
        &norikv__internal__v1__recovery_report__descriptor,
        nk_bytes_of_binary(test_host_reply(&cluster.hosts[1], id)->response), &arena);
    cr_assert_eq(report->replicas[0]->shard, TEST_HOST_SHARD);
    cr_assert(report->replicas[0]->awaits_successor);
    cr_assert_eq(report->replicas[0]->n_successors, 1);
    cr_expect_eq(report->replicas[0]->successors[0], lost);
    nk_arena_deinit(&arena);
    test_cluster_close(&cluster);
}

/* Makes host 0 diverge while no periodic round can detect the divergence. */
static void diverge_leader_undetected(void)
{
    set_interval(3600 * 1000);
    run_rounds();
    diverge(0);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
}

Test(shardhost_verification, removal_of_an_offline_member_compares_the_other_members)
{
    open_written_cluster();
    test_cluster_kill(&cluster, 2);
    diverge_leader_undetected();
    cr_expect_not(try_to_remove(2));
    cr_expect_eq(kv_divergence(replica_at(0)->kv).state, KV_DIVERGENCE_UNRESOLVED);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, removal_waits_a_limited_time_for_a_lagging_member)
{
    open_written_cluster();
    set_interval(3600 * 1000);
    run_rounds();
    cluster.disk_stalled[2] = true;
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    test_cluster_run(&cluster, 20 * 1000);
    struct placement_plan current;
    cr_assert(group_plan_current(replica_at(0), &current));
    cr_assert_not(current.replicas[2].caught_up);
    size_t attempts = 1;
    while (!try_to_remove(2)) {
        cr_assert_lt(attempts++, 20);
    }
    cr_expect_gt(attempts, 1);
    cluster.disk_stalled[2] = false;
    test_cluster_close(&cluster);
}

/* Repeats `accept --from NODE` on host 0 while the host asks for a retry. Returns the result. */
static enum nk_err accept_from(const char *node_id)
{
    Norikv__V1__AcceptShardRequest request = NORIKV__V1__ACCEPT_SHARD_REQUEST__INIT;
    request.shard = TEST_HOST_SHARD;
    request.from_node_id = (char *)(uintptr_t)node_id;
    enum nk_err err = NK_NOT_LEADER;
    for (size_t attempt = 0; attempt < 50 && err == NK_NOT_LEADER; attempt++) {
        uint64_t id = test_host_send_message(
            &cluster.hosts[0], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_ACCEPT, &request.base);
        test_cluster_run(&cluster, 50);
        err = test_host_err(&cluster.hosts[0], id);
    }
    return err;
}

Test(shardhost_verification, accept_of_a_follower_fails_if_the_quorum_needs_a_snapshot)
{
    open_diverged_cluster_with_lagging_host();
    test_cluster_kill(&cluster, 1);
    restart_host(0);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    cr_expect_eq(accept_from("n2"), NK_CONFLICT);
    expect_accept_to_restore_quorum();
    test_cluster_close(&cluster);
}

Test(shardhost_verification, accept_counts_a_corrupt_follower_that_receives_entries)
{
    open_cluster_with_copied_divergence();
    test_cluster_kill(&cluster, 1);
    replica_quarantine(replica_at(2), NK_CORRUPT, "applying", &(struct lsm_fault){0});
    test_cluster_run(&cluster, REBUILD_MS);
    cr_assert(raft_needs_snapshot(replica_at(0)->raft, replica_at(2)->replica_id));
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "3"), NK_OK);
    Norikv__V1__AcceptShardRequest request = NORIKV__V1__ACCEPT_SHARD_REQUEST__INIT;
    request.shard = TEST_HOST_SHARD;
    uint64_t id = test_host_send_message(
        &cluster.hosts[0], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_ACCEPT, &request.base);
    test_cluster_run(&cluster, 50);
    cr_expect_not_null(strstr(test_host_reply(&cluster.hosts[0], id)->message, "use --from"));
    test_cluster_close(&cluster);
}

Test(shardhost_verification, requested_result_remains_after_a_long_timeout)
{
    open_written_cluster();
    cluster.disk_stalled[2] = true;
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    struct replica *leader = replica_at(0);
    while (!verification_has_timed_out(leader)) {
        test_cluster_run(&cluster, 100);
    }
    verification_start_comparison(leader);
    uint64_t id = leader->comparison.data.id;
    while (leader->comparison.data.id == id && !comparison_has_ended(leader, COMPARISON_DATA)) {
        test_cluster_run(&cluster, 100);
    }
    test_cluster_run(&cluster, 1000);
    cr_expect_eq(leader->comparison.data.id, id);
    cr_expect(comparison_has_ended(leader, COMPARISON_DATA));
    cluster.disk_stalled[2] = false;
    test_cluster_close(&cluster);
}

Test(shardhost_verification, accept_fails_for_a_replica_that_the_majority_has_just_rejected)
{
    open_written_cluster();
    diverge(2);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    while (kv_divergence(replica_at(0)->kv).resolved_index == 0) {
        test_cluster_run(&cluster, 1);
    }
    cr_assert_not(raft_needs_snapshot(replica_at(0)->raft, replica_at(2)->replica_id));
    cr_expect_eq(accept_from("n2"), NK_CONFLICT);
    cr_expect_eq(accept_from("n1"), NK_OK);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, replica_that_becomes_corrupt_while_waiting_is_set_aside_and_repaired)
{
    open_written_cluster();
    diverge(2);
    write_and_verify();
    replica_quarantine(replica_at(2), NK_CORRUPT, "applying", &(struct lsm_fault){0});
    cr_expect_eq(host_at(2)->totals.quarantined_count, 1);
    run_rounds();
    expect_rebuilt(1 << 2);
    cr_expect_eq(host_at(2)->totals.quarantined_count, 0);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, order_to_rebuild_is_known_before_it_is_applied)
{
    open_written_cluster();
    diverge(2);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    while (replica_logged_divergence(replica_at(2)).state != KV_DIVERGENCE_REBUILD) {
        test_cluster_run(&cluster, 1);
    }
    cr_expect_eq(replica_at(2)->state, REPLICA_RUNNING);
    cr_expect_eq(replica_logged_divergence(replica_at(0)).state, KV_DIVERGENCE_NONE);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, operator_keeps_a_survivor_that_a_recovery_did_not_promote)
{
    open_cluster_with_copied_divergence();
    test_cluster_kill(&cluster, 1);
    struct raft_event force = {
        .type = RAFT_EVENT_FORCE_SOLE_VOTER,
        .u.force = {.term = 1000, .learners = &replica_at(2)->replica_id, .learner_count = 1},
    };
    cr_assert_eq(replica_step(replica_at(0), &force, NULL), NK_OK);
    test_cluster_run(&cluster, REBUILD_MS);
    cr_assert_eq(raft_current_configuration(replica_at(0)->raft)->count, 2);
    cr_assert_eq(keep(2), NK_OK);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    cr_expect_eq(kv_digest(replica_at(0)->kv).hash, kv_digest(replica_at(2)->kv).hash);
    cr_expect_eq(set_aside_count(host_at(0)), 1);
    cr_expect_eq(set_aside_count(host_at(2)), 0);
    test_cluster_close(&cluster);
}

static enum nk_err read_checkpoint(uint64_t checkpoint)
{
    Norikv__Internal__V1__ReadCheckpointRequest request =
        NORIKV__INTERNAL__V1__READ_CHECKPOINT_REQUEST__INIT;
    request.checkpoint = checkpoint;
    uint64_t id = test_host_send_message(
        &cluster.hosts[0], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_READ_CHECKPOINT, &request.base);
    test_cluster_run(&cluster, 10);
    return test_host_err(&cluster.hosts[0], id);
}

Test(shardhost_verification, backup_stops_reading_when_the_shard_diverges)
{
    open_written_cluster();
    uint64_t checkpoint;
    const struct lsm_checkpoint *tables;
    cr_assert_eq(snapshot_source_pin_backup(replica_at(0), 1, 0, &checkpoint, &tables), NK_OK);
    cr_assert_eq(read_checkpoint(checkpoint), NK_OK);
    diverge(1);
    diverge(2);
    write_and_verify();
    cr_expect_eq(read_checkpoint(checkpoint), NK_NOT_FOUND);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, restore_replaces_a_shard_although_the_quorum_needs_a_snapshot)
{
    open_diverged_cluster_with_lagging_host();
    test_cluster_kill(&cluster, 1);
    Norikv__Internal__V1__RestoreCommand close = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    close.step = NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__CLOSE;
    close.operation = 1;
    close.term_min = 1000;
    for (size_t attempt = 0; attempt < 10; attempt++) {
        (void)test_host_send_message(&cluster.hosts[0],
                                     NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE, &close.base);
        test_cluster_run(&cluster, 500);
    }
    cr_expect_eq(kv_restore(replica_at(0)->kv).phase, KV_PHASE_CLOSED);
    cr_expect_eq(set_aside_count(host_at(2)), 1);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, abandoned_restore_does_not_choose_a_replica)
{
    open_cluster_with_copied_divergence();
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.operation = 1;
    for (size_t i = 0; i < 2; i++) {
        command.step = i == 0 ? NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__CLOSE
                              : NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__ABANDON;
        uint64_t id = test_host_send_message(
            &cluster.hosts[0], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE, &command.base);
        test_cluster_run(&cluster, 100);
        cr_assert_eq(test_host_err(&cluster.hosts[0], id), NK_OK);
    }
    replace_with_snapshot(2);
    cr_expect_eq(replica_at(2)->state, REPLICA_REPAIRING);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, restore_reads_from_a_new_leader_although_the_quorum_needs_a_snapshot)
{
    open_diverged_cluster_with_lagging_host();
    test_cluster_kill(&cluster, 1);
    restart_host(0);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    Norikv__Internal__V1__ReadPointRequest query = NORIKV__INTERNAL__V1__READ_POINT_REQUEST__INIT;
    query.replaces_shard = true;
    uint64_t id = 0;
    for (size_t attempt = 0; attempt < 5; attempt++) {
        id = test_host_send_message(
            &cluster.hosts[0], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_READ_POINT, &query.base);
        test_cluster_run(&cluster, 500);
    }
    cr_expect_eq(test_host_err(&cluster.hosts[0], id), NK_OK);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, placement_report_shows_that_a_closed_shard_has_diverged)
{
    open_cluster_with_copied_divergence();
    replica_at(0)->kv->restore.phase = KV_PHASE_CLOSED;
    Norikv__Internal__V1__ReportRequest request = NORIKV__INTERNAL__V1__REPORT_REQUEST__INIT;
    request.placement = true;
    uint64_t id = test_host_send_message(
        &cluster.hosts[0], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_HEALTH_REPORT, &request.base);
    test_cluster_run(&cluster, 1);
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    const Norikv__Internal__V1__ShardPositions *positions = (const void *)nk_unpack(
        &norikv__internal__v1__shard_positions__descriptor,
        nk_bytes_of_binary(test_host_reply(&cluster.hosts[0], id)->response), &arena);
    cr_assert_eq(positions->report->shard[0], TEST_HOST_SHARD);
    cr_expect_eq(positions->report->condition[0], NK_SHARD_RESTORING);
    cr_expect(positions->report->placement->diverged[0]);
    nk_arena_deinit(&arena);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, digests_from_before_a_divergence_do_not_resolve_it)
{
    open_written_cluster();
    test_cluster_isolate(&cluster, 2, true);
    write_and_verify();
    test_cluster_run(&cluster, REBUILD_MS);
    diverge(1);

    /* An earlier leader has recorded the mismatch, which this leader has not seen yet. */
    struct nk_buf record = {0};
    kv_divergence_request_encode(&(struct kv_divergence_request){0}, &record);
    cr_assert_eq(
        replica_propose_internal(replica_at(0), KV_OP_DIVERGENCE, nk_buf_bytes(&record), NULL),
        NK_OK);
    nk_buf_deinit(&record);
    run_rounds();
    cr_expect_eq(kv_divergence(replica_at(0)->kv).state, KV_DIVERGENCE_UNRESOLVED);
    cr_expect_eq(kv_divergence(replica_at(0)->kv).resolved_index, 0);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, second_decision_on_the_same_digests_is_ignored)
{
    open_written_cluster();
    struct kv_divergence_request request = {
        .compared_index = 1, .resolved = true, .rebuild_count = 1};
    for (size_t at = 1; at <= 2; at++) {
        struct nk_buf encoded = {0};
        request.rebuild[0] = replica_at(at)->replica_id;
        kv_divergence_request_encode(&request, &encoded);
        cr_assert_eq(
            replica_propose_internal(replica_at(0), KV_OP_DIVERGENCE, nk_buf_bytes(&encoded), NULL),
            NK_OK);
        nk_buf_deinit(&encoded);
    }
    run_rounds();
    expect_rebuilding(1 << 1);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, digests_that_begin_at_different_indexes_are_not_compared)
{
    open_written_cluster();
    replica_at(1)->kv->digest = (struct kv_digest){.first = 1, .hash = 7};
    write_and_verify();
    cr_expect_eq(nk_counter_get(&host_at(1)->metrics.digest_mismatches), 0);
    corrupt_value(1);
    run_rounds();
    expect_rebuilding(1 << 1);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, leader_records_a_mismatch_between_followers)
{
    open_written_cluster();
    replica_at(0)->kv->digest = (struct kv_digest){.first = 1, .hash = 7};
    diverge(2);
    write_and_verify();
    expect_mismatches("3", "3 (n2)", "3 (n1)");
    cr_assert_eq(keep(1), NK_OK);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    expect_rebuilt(1 << 0 | 1 << 2);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, ignores_other_histories_and_former_members)
{
    open_written_cluster();
    uint64_t store = host_at(2)->identity.store;
    Norikv__Internal__V1__PeerDigest wrong = NORIKV__INTERNAL__V1__PEER_DIGEST__INIT;
    wrong.shard = TEST_HOST_SHARD;
    wrong.from = replica_at(2)->replica_id;
    wrong.index = raft_match(replica_at(0)->raft, wrong.from);
    wrong.index_term = replica_at(0)->term;
    wrong.first_index = kv_digest(replica_at(0)->kv).first;
    Norikv__Internal__V1__PeerDigest ignored[] = {wrong, wrong, wrong, wrong};
    ignored[0].index_term++;
    ignored[1].index++;
    ignored[2].from += 100;
    ignored[3].shard = UINT32_MAX;
    for (size_t i = 0; i < NK_COUNT_OF(ignored); i++) {
        verification_receive(host_at(0), store, &ignored[i]);
        expect_mismatches("", "", "");
    }
    verification_receive(host_at(0), store, &wrong);
    expect_mismatches("3 (n2)", "", "");
    test_cluster_close(&cluster);
}

/* ---- Stored data ---- */

Test(shardhost_verification, corrupt_value_of_an_idle_shard_is_repaired_without_a_request)
{
    open_written_cluster();
    corrupt_value(0);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    expect_rebuilt(1 << 0);
    expect_values("1");
    test_cluster_close(&cluster);
}

/* Replaces a value in the replica's tables with another value of the same size. */
static void replace_in_tables(size_t at, const char *value, const char *replacement)
{
    struct sim_fs *fs = cluster.hosts[at].fake.fs;
    char directory[64];
    replica_directory(cluster.hosts[at].shard, directory, sizeof directory);
    struct nk_buf names = {0};
    sim_fs_list(fs, directory, &names);
    nk_buf_append_u8(&names, '\0');
    for (char *name = strtok((char *)names.data, "\n"); name != NULL; name = strtok(NULL, "\n")) {
        char path[128];
        (void)snprintf(path, sizeof path, "%s/%s", directory, name);
        struct nk_buf file = {0};
        sim_fs_read(fs, path, &file);
        const uint8_t *found = memmem(file.data, file.size, value, strlen(value));
        for (size_t i = 0; found != NULL && value[i] != '\0'; i++) {
            if (value[i] != replacement[i]) {
                sim_fs_flip_bits(fs, path, (uint64_t)(found - file.data) + i,
                                 (uint8_t)(value[i] ^ replacement[i]));
            }
        }
        nk_buf_deinit(&file);
    }
    nk_buf_deinit(&names);
}

Test(shardhost_verification, rebuild_does_not_reuse_the_tables_of_an_earlier_snapshot)
{
    /* The values have the same checksum, and cannot be compressed. */
    const char *value = "qhrtjkzipwmsxy";
    const char *corrupt = "qovpmlzouuiwxy";
    open_written_cluster();
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", value), NK_OK);
    lsm_request_flush(replica_at(0)->db);
    run_rounds();
    replace_with_snapshot(1);
    run_rounds();
    replace_in_tables(1, value, corrupt);
    restart_host(1);
    cr_assert_str_eq(test_cluster_get(&cluster, 1, "a", "stale_ok"), corrupt);
    test_cluster_run(&cluster, 3 * REBUILD_MS);
    expect_values(value);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, copy_of_a_corrupt_leader_does_not_outvote_the_correct_replica)
{
    open_cluster_between_data_rounds();
    corrupt_value(0);
    replace_with_snapshot(1);
    cr_assert_str_eq(test_cluster_get(&cluster, 1, "a", "stale_ok"), "9");

    /* The histories are equal, but the copy itself causes a comparison of the data. */
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    expect_mismatches("3 (n2)", "3 (n2)", "3 (n0, n1)");
    cr_expect_eq(kv_divergence(replica_at(0)->kv).resolved_index, 0);
    cr_assert_eq(keep(2), NK_OK);
    test_cluster_run(&cluster, 3 * REBUILD_MS);
    expect_values("1");
    test_cluster_close(&cluster);
}

Test(shardhost_verification, copy_gets_a_vote_when_its_data_has_matched)
{
    open_cluster_between_data_rounds();
    replace_with_snapshot(1);
    run_rounds();
    cr_expect(kv_is_independent(replica_at(1)->kv));
    corrupt_value(2);
    test_cluster_run(&cluster, 2 * REBUILD_MS);
    expect_rebuilt(1 << 2);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, copy_gets_no_vote_by_matching_only_its_source)
{
    open_written_cluster();
    test_cluster_isolate(&cluster, 2, true);
    replace_with_snapshot(1);
    uint64_t matches = nk_counter_get(&host_at(1)->metrics.data_matches);
    test_cluster_run(&cluster, REBUILD_MS);
    cr_assert_gt(nk_counter_get(&host_at(1)->metrics.data_matches), matches);
    cr_expect_not(kv_is_independent(replica_at(1)->kv));
    test_cluster_close(&cluster);
}

Test(shardhost_verification, removal_waits_for_a_comparison_of_the_data)
{
    open_cluster_between_data_rounds();
    corrupt_value(0);
    cr_expect_not(try_to_remove(2));
    expect_rebuilding(1 << 0);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, compaction_does_not_change_the_data_hash)
{
    open_written_cluster();
    for (size_t i = 0; i < 3; i++) {
        lsm_request_flush(replica_at(1)->db);
        write_and_verify();
    }
    lsm_request_compaction(replica_at(1)->db);
    uint64_t matches = nk_counter_get(&host_at(1)->metrics.data_matches);
    run_rounds();
    cr_expect_gt(nk_counter_get(&host_at(1)->metrics.data_matches), matches);
    cr_expect_eq(nk_counter_get(&host_at(1)->metrics.digest_mismatches), 0);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, data_round_evicts_a_value_that_has_changed_in_the_cache)
{
    open_cluster_between_data_rounds();
    lsm_request_flush(replica_at(0)->db);
    test_cluster_run(&cluster, 20);
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(replica_at(0)->db);
    struct lsm_iter *iter;
    lsm_iter_open(snapshot, (struct nk_bytes){0}, (struct nk_bytes){0}, &iter);
    struct nk_bytes key;
    struct nk_bytes value;
    while (lsm_iter_next(iter, &key, &(struct lsm_entry){0}, &value) == NK_OK) {
        if (nk_bytes_equal(value, nk_bytes_of_string("1"))) {
            *(uint8_t *)(uintptr_t)value.data = '9';
        }
    }
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
    cr_assert_str_eq(test_cluster_get(&cluster, 0, "a", ""), "9");
    comparison_start_data_round(replica_at(0), false);
    test_cluster_run(&cluster, 100);
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", ""), "1");
    expect_mismatches("", "", "");
    test_cluster_close(&cluster);
}

Test(shardhost_verification, periodic_round_outlasts_its_timeout_and_obeys_the_rate_limit)
{
    open_cluster_between_data_rounds();
    uint64_t seconds = 3;
    static char value[256 * NK_KIB];
    memset(value, 'v', sizeof value - 1);
    for (size_t i = 0; i < seconds * VERIFICATION_BYTES_PER_S / sizeof value; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "large-%zu", i);
        cr_assert_eq(test_cluster_put(&cluster, 0, key, value), NK_OK);
    }
    uint64_t matches = nk_counter_get(&host_at(0)->metrics.data_matches);
    comparison_start_data_round(replica_at(0), false);
    for (uint64_t ms = 0; ms < seconds * 1000 - 100; ms += 100) {
        test_cluster_run(&cluster, 100);
        cr_assert_not(comparison_has_ended(replica_at(0), COMPARISON_DATA));
    }
    test_cluster_run(&cluster, 1000);
    cr_expect_geq(nk_counter_get(&host_at(0)->metrics.data_matches), matches + 2);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, copy_is_compared_with_a_witness_that_returns)
{
    open_cluster_between_data_rounds();
    corrupt_value(0);
    test_cluster_isolate(&cluster, 2, true);
    replace_with_snapshot(1);
    while (!comparison_has_ended(replica_at(0), COMPARISON_DATA)) {
        test_cluster_run(&cluster, 1);
    }
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        replica_at(at)->verification.data_due_us = UINT64_MAX;
    }
    test_cluster_isolate(&cluster, 2, false);
    test_cluster_run(&cluster, REBUILD_MS);
    cr_expect(replica_at(0)->verification.diverged);
    test_cluster_close(&cluster);
}

Test(shardhost_verification, operator_is_not_asked_to_choose_before_the_data_is_compared)
{
    open_cluster_between_data_rounds();
    corrupt_value(0);
    comparison_start_data_round(replica_at(0), true);
    while (kv_divergence(replica_at(0)->kv).state == KV_DIVERGENCE_NONE) {
        test_cluster_run(&cluster, 1);
    }
    cr_expect(verification_seeks_majority(replica_at(0)));
    test_cluster_close(&cluster);
}

Test(shardhost_verification, independence_survives_a_restart)
{
    open_cluster_between_data_rounds();
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    run_rounds();
    lsm_request_flush(replica_at(2)->db);
    run_rounds();
    restart_host(2);
    cr_expect(kv_is_independent(replica_at(2)->kv));
    test_cluster_close(&cluster);
}
