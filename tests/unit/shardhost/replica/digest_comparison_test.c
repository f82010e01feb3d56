/* Tests the comparison of replica digests in one shard on three hosts. */

#include <criterion/criterion.h>

#include "services/shardhost/engine/kv/state.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/replica/digest_comparison.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_verification, .timeout = 60);

#define INTERVAL_MS ((uint64_t)200)

static struct test_cluster cluster;

static struct host *host_at(size_t at)
{
    return cluster.hosts[at].role;
}

static struct replica *replica_at(size_t at)
{
    return host_at(at)->by_shard[TEST_HOST_SHARD];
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

static void open_written_cluster(void)
{
    test_cluster_open(&cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster.hosts[at].fake.config.raft.verify_interval_ms = INTERVAL_MS;
    }
    run_rounds();
    cr_assert_eq(match_count(0), 0, "a shard that has never been written to must be skipped");
    write_and_verify();
}

/* The arguments are the lists of mismatches that the three hosts must report. */
static void expect_mismatches(const char *first, const char *second, const char *third)
{
    const char *expected[] = {first, second, third};
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        char memory[NK_HEALTH_DIVERGED_BYTES];
        struct nk_text text;
        nk_text_init(&text, memory, sizeof memory);
        verification_list_mismatches(host_at(at), &text);
        cr_expect_str_eq(memory, expected[at], "host %zu reports \"%s\"", at, memory);
        cr_expect_eq(nk_gauge_get(&host_at(at)->metrics.diverged_shards), memory[0] != '\0');
    }
}

static void expect_last_replica_diverged(void)
{
    expect_mismatches("3 (n2)", "3 (n2)", "3 (n0, n1)");
}

static void diverge_last_replica(void)
{
    replica_at(2)->kv->digest.hash++;
    write_and_verify();
}

static void rebuild_last_replica(void)
{
    replica_quarantine(replica_at(2), NK_NOT_FOUND, "opening", &(struct lsm_fault){0});
    test_cluster_run(&cluster, 3000);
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

Test(shardhost_verification, mismatch_survives_leader_change_until_replica_is_rebuilt)
{
    open_written_cluster();
    diverge_last_replica();
    cr_assert_eq(replica_transfer_leadership(replica_at(0), replica_at(1)->replica_id), NK_OK);
    for (uint64_t i = 0; i < INTERVAL_MS; i++) {
        expect_last_replica_diverged();
        test_cluster_run(&cluster, 2);
    }
    cr_expect_gt(nk_counter_get(&host_at(1)->metrics.elections), 0);
    cr_expect_eq(replica_at(2)->state, REPLICA_RUNNING);
    rebuild_last_replica();
    expect_mismatches("", "", "");
    test_cluster_close(&cluster);
}

Test(shardhost_verification, mismatch_clears_when_member_is_removed)
{
    open_written_cluster();
    diverge_last_replica();
    expect_last_replica_diverged();
    struct raft_configuration group = *raft_current_configuration(replica_at(0)->raft);
    group.members[2].after = RAFT_NO_MEMBER;
    cr_assert_eq(replica_configure(replica_at(0), &group), NK_OK);
    test_cluster_run(&cluster, 5000);
    expect_mismatches("", "", "");
    test_cluster_close(&cluster);
}

Test(shardhost_verification, restarts_digests_that_begin_at_different_indexes)
{
    open_written_cluster();
    replica_at(1)->kv->digest = (struct kv_digest){.first = 1, .hash = 7};
    write_and_verify();
    cr_expect_eq(kv_digest(replica_at(1)->kv).first, kv_digest(replica_at(0)->kv).first);
    cr_expect_eq(nk_counter_get(&host_at(1)->metrics.digest_mismatches), 0);
    diverge_last_replica();
    expect_last_replica_diverged();
    test_cluster_close(&cluster);
}

Test(shardhost_verification, does_not_restart_digests_while_followers_differ)
{
    open_written_cluster();
    replica_at(0)->kv->digest = (struct kv_digest){.first = 1, .hash = 7};
    diverge_last_replica();
    expect_mismatches("", "3 (n2)", "3 (n1)");
    rebuild_last_replica();
    expect_mismatches("", "", "");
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
