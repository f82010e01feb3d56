/* Tests how a single node survives corruption: by skipping obsolete log records, by remembering
 * faults, and by a salvage. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/registry/registry_file.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/replica/shard_condition.h"
#include "services/shardhost/salvage/salvage.h"

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_salvage, .timeout = 120);

#define SEGMENT     "raft/0000000000000001.log"
#define TABLE       "lsm/shard-3/0000000001.sst"
#define OTHER_STORE ((uint64_t)77)

static char report[1024];

static struct host *host_of(const struct test_host *node)
{
    return node->role;
}

static void run_for_seconds(struct test_host *node, int seconds)
{
    for (int i = 0; i < seconds; i++) {
        fake_env_advance(&node->fake, 1200);
        test_host_settle(node);
    }
}

static void start(struct test_host *node)
{
    const char *reason;
    cr_assert_eq(test_host_try_start(node, &reason), NK_OK, "%s", reason);
    test_host_connect_gateway(node);
    test_host_settle(node);
}

static void put(struct test_host *node, uint32_t shard, const char *key, const char *value)
{
    node->shard = shard;
    uint64_t id = test_host_send_put(node, key, value);
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, id), NK_OK);
}

static void expect_value(struct test_host *node, uint32_t shard, const char *key, const char *value)
{
    node->shard = shard;
    uint64_t id = test_host_send_get(node, key, "");
    test_host_settle(node);
    cr_expect_str_eq(test_host_value(node, id), value, "shard %u, key %s", shard, key);
}

static bool is_closed(const struct test_host *node, uint32_t shard)
{
    return replica_shard_condition(host_of(node)->by_shard[shard]) == NK_SHARD_AWAITING_RESTORE;
}

/* Flips a bit in the first occurrence of `text` in a file. */
static void corrupt_text(struct test_host *node, const char *name, const char *text)
{
    struct nk_buf file = {0};
    sim_fs_read(node->fake.fs, name, &file);
    const uint8_t *found = memmem(file.data, file.size, text, strlen(text));
    cr_assert_not_null(found);
    sim_fs_flip_bits(node->fake.fs, name, (uint64_t)(found - file.data), 1);
    nk_buf_deinit(&file);
}

static void corrupt_table(struct test_host *node)
{
    sim_fs_flip_bits(node->fake.fs, TABLE, 5, 1);
}

static enum nk_err salvage(struct test_host *node)
{
    struct nk_text reason;
    nk_text_init(&reason, report, sizeof report);
    struct nk_buf out = {0};
    enum nk_err err = salvage_store(&node->fake.context, &out, &reason);
    nk_text_add_bytes(&reason, nk_buf_bytes(&out));
    nk_buf_deinit(&out);
    return err;
}

/* Shard 3 has one key in a table and two in the log, and shard 5 has one key in the log. A
 * checkpoint follows all of them. */
static void open_with_keys(struct test_host *node)
{
    test_host_open(node);
    put(node, 3, "a", "in a table");
    lsm_request_flush(host_of(node)->by_shard[3]->db);
    test_host_settle(node);
    put(node, 5, "a", "in another shard");
    put(node, 3, "b", "before the last");
    put(node, 3, "c", "the last write");
    run_for_seconds(node, 2);
}

static void expect_all_keys(struct test_host *node)
{
    expect_value(node, 3, "a", "in a table");
    expect_value(node, 3, "b", "before the last");
    expect_value(node, 3, "c", "the last write");
    expect_value(node, 5, "a", "in another shard");
}

static void expect_salvage_advice(struct test_host *node)
{
    const char *reason;
    cr_assert_neq(test_host_try_start(node, &reason), NK_OK);
    cr_expect_not_null(strstr(reason, "norikv-server --salvage"), "%s", reason);
}

static void kill_and_edit_registry(struct test_host *node,
                                   void (*edit)(struct nk_cluster_registry *registry))
{
    struct nk_cluster_registry registry;
    nk_cluster_registry_copy(membership_registry(host_of(node)), &registry);
    test_host_kill(node);
    edit(&registry);
    struct nk_buf encoded = {0};
    nk_cluster_registry_encode(&registry, NK_REGISTRY_COMPLETE, &encoded);
    cr_assert_eq(nk_registry_file_write(&node->fake.env.fs, nk_buf_bytes(&encoded)), NK_OK);
    nk_buf_deinit(&encoded);
    nk_cluster_registry_deinit(&registry);
}

static void add_other_store(struct nk_cluster_registry *registry)
{
    cr_assert_eq(nk_cluster_registry_join(registry, OTHER_STORE, "other"), NK_OK);
}

static void add_removed_store(struct nk_cluster_registry *registry)
{
    add_other_store(registry);
    cr_assert_eq(nk_cluster_registry_ban(registry, OTHER_STORE, "other"), NK_OK);
}

/* ---- Obsolete log records ---- */

Test(shardhost_salvage, starts_without_a_flushed_entry_and_deletes_its_segment)
{
    struct test_host node;
    open_with_keys(&node);
    test_host_kill(&node);
    corrupt_text(&node, SEGMENT, "in a table");
    cr_assert_eq(salvage(&node), NK_OK);
    cr_expect_not_null(strstr(report, "needs no salvage"), "%s", report);
    start(&node);
    expect_all_keys(&node);
    run_for_seconds(&node, 5);
    cr_expect_not(sim_fs_exists(node.fake.fs, SEGMENT));
    test_host_kill(&node);
    start(&node);
    expect_all_keys(&node);
    test_host_close(&node);
}

Test(shardhost_salvage, does_not_rebuild_tables_without_a_skipped_entry)
{
    struct test_host node;
    open_with_keys(&node);
    test_host_kill(&node);
    corrupt_text(&node, SEGMENT, "in a table");
    sim_fs_remove(node.fake.fs, "lsm/shard-3");
    start(&node);
    cr_expect_eq(host_of(&node)->by_shard[3]->state, REPLICA_QUARANTINED);
    test_host_close(&node);
}

/* ---- Known faults ---- */

/* Opens a node whose log no longer has the entries of the table, and lets a read find a fault. */
static void open_with_known_fault(struct test_host *node)
{
    open_with_keys(node);
    test_host_kill(node);
    corrupt_text(node, SEGMENT, "in a table");
    corrupt_table(node);
    start(node);
    node->shard = 3;
    uint64_t id = test_host_send_get(node, "a", "");
    test_host_settle(node);
    cr_assert_neq(test_host_err(node, id), NK_OK);
    cr_assert_eq(host_of(node)->totals.quarantined_count, 1);
    test_host_kill(node);
}

Test(shardhost_salvage, remembers_a_fault_until_the_table_is_intact)
{
    struct test_host node;
    open_with_known_fault(&node);
    for (int i = 0; i < 2; i++) {
        const char *reason;
        cr_assert_eq(test_host_try_start(&node, &reason), NK_OK);
        cr_expect_eq(host_of(&node)->totals.quarantined_count, 1, "before the first tick");
        test_host_settle(&node);
        test_host_kill(&node);
    }

    /* A second flip restores the file. */
    corrupt_table(&node);
    start(&node);
    expect_all_keys(&node);
    test_host_close(&node);
}

/* ---- Salvage ---- */

Test(shardhost_salvage, closes_only_the_shard_that_lost_an_entry)
{
    const char *const lost[] = {"before the last", "the last write"};
    for (size_t i = 0; i < NK_COUNT_OF(lost); i++) {
        struct test_host node;
        open_with_keys(&node);
        uint64_t old_store = host_of(&node)->identity.store;
        raft_term old_term = host_of(&node)->by_shard[3]->term;
        test_host_kill(&node);
        corrupt_text(&node, SEGMENT, lost[i]);
        expect_salvage_advice(&node);
        cr_assert_eq(salvage(&node), NK_OK, "%s", report);
        cr_expect_not_null(strstr(report, "are closed: 3\n"), "%s", report);
        cr_expect(sim_fs_exists(node.fake.fs, "salvaged/1/" SEGMENT));
        cr_assert_eq(salvage(&node), NK_OK, "%s", report);
        cr_expect_not_null(strstr(report, "needs no salvage"), "%s", report);

        start(&node);
        const struct host *host = host_of(&node);
        cr_expect_neq(host->identity.store, old_store);
        cr_expect(nk_cluster_registry_is_banned(membership_registry(host), old_store));
        cr_expect_gt(host->by_shard[5]->term, old_term + (1 << 20));
        cr_expect(is_closed(&node, 3) && !is_closed(&node, 5) && !is_closed(&node, 7));
        expect_value(&node, 5, "a", "in another shard");
        put(&node, 7, "a", "new");
        test_host_close(&node);
    }
}

/* Salvages the store, and checks that the new store cannot overrule a running cluster. */
static void salvage_without_authority(struct test_host *node)
{
    cr_assert_eq(salvage(node), NK_OK, "%s", report);
    cr_expect_not_null(strstr(report, "recover --lost"), "%s", report);
    start(node);
    run_for_seconds(node, 3);
    const struct host *host = host_of(node);
    cr_expect_eq(membership_version(host).recovery, 0);
    cr_assert_not_null(host->by_shard[3]);
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        cr_expect_not(replica->is_leader, "shard %u", replica->shard_id);
    }
}

/* Without the log, nothing shows whether the registry file predates the other nodes. */
Test(shardhost_salvage, restarts_no_group_if_the_log_is_missing)
{
    struct test_host node;
    open_with_keys(&node);
    test_host_kill(&node);
    sim_fs_remove(node.fake.fs, "raft");
    expect_salvage_advice(&node);
    salvage_without_authority(&node);
    test_host_close(&node);
}

Test(shardhost_salvage, restarts_no_group_if_the_log_is_older_than_the_tables)
{
    struct test_host node;
    open_with_keys(&node);
    struct nk_buf segment = {0};
    sim_fs_read(node.fake.fs, SEGMENT, &segment);
    put(&node, 3, "d", "after the copy");
    lsm_request_flush(host_of(&node)->by_shard[3]->db);
    test_host_settle(&node);
    test_host_kill(&node);
    sim_fs_remove(node.fake.fs, SEGMENT);
    sim_fs_remove(node.fake.fs, "raft/0000000000000001.top");
    sim_fs_put(node.fake.fs, SEGMENT, nk_buf_bytes(&segment));
    nk_buf_deinit(&segment);
    salvage_without_authority(&node);
    test_host_close(&node);
}

Test(shardhost_salvage, restarts_no_group_if_the_settings_describe_a_cluster)
{
    struct test_host node;
    open_with_keys(&node);
    test_host_kill(&node);
    sim_meta_clear(&node.fake.meta);
    node.fake.config.cluster.bootstrap_expect = 3;
    salvage_without_authority(&node);
    test_host_close(&node);
}

Test(shardhost_salvage, loses_nothing_if_only_the_metadata_and_rebuildable_tables_are_lost)
{
    for (int tables = 0; tables < 2; tables++) {
        struct test_host node;
        open_with_keys(&node);
        test_host_kill(&node);
        if (tables) {
            corrupt_table(&node);
        }
        sim_meta_clear(&node.fake.meta);
        expect_salvage_advice(&node);
        cr_assert_eq(salvage(&node), NK_OK, "%s", report);
        cr_expect_null(strstr(report, "closed"), "%s", report);
        start(&node);
        expect_all_keys(&node);
        test_host_close(&node);
    }
}

Test(shardhost_salvage, changes_nothing_if_only_a_table_is_corrupt)
{
    struct test_host node;
    open_with_known_fault(&node);
    cr_assert_eq(salvage(&node), NK_OK, "%s", report);
    cr_expect_not_null(strstr(report, "how to repair the corrupt tables"), "%s", report);
    cr_expect_not(sim_fs_exists(node.fake.fs, "salvaged"));

    /* A second flip restores the file. */
    corrupt_table(&node);
    start(&node);
    expect_all_keys(&node);
    test_host_close(&node);
}

Test(shardhost_salvage, sets_corrupt_tables_aside)
{
    struct test_host node;
    open_with_known_fault(&node);
    sim_meta_clear(&node.fake.meta);
    cr_assert_eq(salvage(&node), NK_OK, "%s", report);
    cr_expect(sim_fs_exists(node.fake.fs, "salvaged/1/" TABLE));
    start(&node);
    cr_expect(is_closed(&node, 3));
    cr_expect_eq(host_of(&node)->totals.quarantined_count, 0);
    expect_value(&node, 5, "a", "in another shard");
    test_host_close(&node);
}

Test(shardhost_salvage, can_be_repeated_after_a_power_failure_at_any_point)
{
    for (uint64_t operations = 0, done = 0; !done; operations++) {
        struct test_host node;
        open_with_keys(&node);
        test_host_kill(&node);
        corrupt_text(&node, SEGMENT, "the last write");
        sim_fs_cut_power_after(node.fake.fs, operations);
        done = salvage(&node) == NK_OK && !sim_fs_power_cut_reached(node.fake.fs);
        struct nk_prng prng;
        nk_prng_init(&prng, operations);
        sim_fs_crash(node.fake.fs, &prng);
        if (!done) {
            expect_salvage_advice(&node);
            cr_assert_eq(salvage(&node), NK_OK, "%d: %s", (int)operations, report);
            cr_assert_not_null(strstr(report, "are closed: 3\n"), "%s", report);
            cr_assert_null(strstr(report, "system shard"), "%s", report);
        }
        start(&node);
        cr_assert(is_closed(&node, 3) && !is_closed(&node, 5), "%d", (int)operations);
        expect_value(&node, 5, "a", "in another shard");
        test_host_close(&node);
    }
}

Test(shardhost_salvage, repeats_its_warnings_after_an_interruption)
{
    struct test_host node;
    open_with_keys(&node);
    uint32_t system_shard = host_of(&node)->total_shards;
    lsm_request_flush(host_of(&node)->by_shard[system_shard]->db);
    run_for_seconds(&node, 2);
    test_host_kill(&node);
    char table[64];
    (void)snprintf(table, sizeof table, "lsm/shard-%u/0000000001.sst", system_shard);
    sim_fs_flip_bits(node.fake.fs, table, 5, 1);
    corrupt_text(&node, SEGMENT, "registry");
    corrupt_text(&node, SEGMENT, "the last write");
    for (int i = 0; i < 2; i++) {
        cr_assert_eq(salvage(&node), NK_OK, "%s", report);
        cr_expect_not_null(strstr(report, "are closed: 3\n"), "%s", report);
        cr_expect_not_null(strstr(report, "The system shard may have lost"), "%s", report);
        sim_meta_clear(&node.fake.meta);
    }
    test_host_close(&node);
}

Test(shardhost_salvage, fails_and_names_the_file_after_any_read_error)
{
    struct test_host node;
    open_with_keys(&node);
    test_host_kill(&node);
    bool named_table = false;
    bool named_segment = false;

    /* The loop ends when a salvage finishes without reaching the fault. */
    uint64_t faults = sim_fs_io_faults(node.fake.fs);
    for (uint64_t operation = 1; sim_fs_io_faults(node.fake.fs) == faults; operation++, faults++) {
        sim_fs_fail_at(node.fake.fs, operation, NK_IO);
        enum nk_err err = salvage(&node);
        cr_assert_not(sim_fs_exists(node.fake.fs, "salvaged"), "%s", report);
        named_table |= err == NK_IO && strstr(report, TABLE) != NULL;
        named_segment |= err == NK_IO && strstr(report, SEGMENT) != NULL;
    }
    sim_fs_fail_at(node.fake.fs, 0, NK_IO);
    cr_expect(named_table && named_segment);
    start(&node);
    expect_all_keys(&node);
    test_host_close(&node);
}

/* An operator has replaced the newest segment, which has no sync marker, with an empty file. */
Test(shardhost_salvage, restarts_no_group_if_the_newest_segment_was_given_up)
{
    struct test_host node;
    open_with_keys(&node);
    test_host_kill(&node);
    sim_fs_put(node.fake.fs, "raft/0000000000000002.log", (struct nk_bytes){0});
    salvage_without_authority(&node);
    test_host_close(&node);
}

Test(shardhost_salvage, keeps_the_tables_of_a_cluster_member_after_its_replicas_are_deleted)
{
    struct test_host node;
    open_with_keys(&node);
    kill_and_edit_registry(&node, add_other_store);
    sim_meta_clear(&node.fake.meta);
    cr_assert_eq(salvage(&node), NK_OK, "%s", report);
    cr_assert(sim_fs_exists(node.fake.fs, TABLE));
    sim_fs_remove(node.fake.fs, "lsm/shard-3");
    cr_expect(sim_fs_exists(node.fake.fs, "salvaged/1/lsm/shard-3/manifest"));
    cr_assert(sim_fs_exists(node.fake.fs, "salvaged/1/lsm/shard-3/0000000001.sst"));
    test_host_close(&node);
}

/* Logs a configuration of shard 5 that includes OTHER_STORE. */
static void log_other_member(struct test_host *node)
{
    const struct replica *replica = host_of(node)->by_shard[5];
    struct raft_configuration members = *raft_current_configuration(replica->raft);
    members.members[members.count++] =
        (struct raft_member){replica->replica_id + 1, OTHER_STORE, RAFT_VOTER, RAFT_VOTER};
    struct nk_buf encoded = {0};
    raft_configuration_encode(&members, &encoded);
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(replica->db, &applied, &image);
    raftlog_stage(host_of(node)->log,
                  &(struct raftlog_record){.kind = RAFTLOG_ENTRY,
                                           .shard = 5,
                                           .term = replica->term,
                                           .index = applied.index + 1,
                                           .entry_kind = RAFT_ENTRY_CONFIGURATION,
                                           .payload = nk_buf_bytes(&encoded)});
    nk_buf_deinit(&encoded);
    put(node, 3, "d", "synced after the configuration");
}

Test(shardhost_salvage, restarts_no_group_if_the_log_names_a_store_that_the_registry_lacks)
{
    struct test_host node;
    open_with_keys(&node);
    log_other_member(&node);
    test_host_kill(&node);

    /* The second salvage finds only the log of the first. */
    for (int i = 0; i < 2; i++) {
        sim_meta_clear(&node.fake.meta);
        cr_assert_eq(salvage(&node), NK_OK, "%s", report);
        cr_expect_not_null(strstr(report, "recover --lost"), "%s", report);
    }
    test_host_close(&node);
}

Test(shardhost_salvage, restarts_the_groups_if_the_other_store_has_been_removed)
{
    struct test_host node;
    open_with_keys(&node);
    log_other_member(&node);
    kill_and_edit_registry(&node, add_removed_store);
    sim_meta_clear(&node.fake.meta);
    cr_assert_eq(salvage(&node), NK_OK, "%s", report);
    start(&node);
    expect_all_keys(&node);
    test_host_close(&node);
}

Test(shardhost_salvage, records_its_registry_even_if_the_file_predates_an_earlier_salvage)
{
    struct test_host node;
    open_with_keys(&node);
    struct nk_buf old_file = {0};
    nk_cluster_registry_encode(membership_registry(host_of(&node)), NK_REGISTRY_COMPLETE,
                               &old_file);
    for (int i = 0; i < 2; i++) {
        test_host_kill(&node);
        cr_assert_eq(nk_registry_file_write(&node.fake.env.fs, nk_buf_bytes(&old_file)), NK_OK);
        sim_meta_clear(&node.fake.meta);
        cr_assert_eq(salvage(&node), NK_OK, "%s", report);
        start(&node);
        run_for_seconds(&node, 3);
        cr_expect_gt(membership_version(host_of(&node)).index, 0, "salvage %d: %s", i, report);
    }
    nk_buf_deinit(&old_file);
    test_host_close(&node);
}
