/* Tests startup with data that is missing, corrupt or owned by another node. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/registry/registry_file.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/shardhost/store/identity.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/engine/raft/raft.h"
#include "services/shardhost/engine/raftlog/raftlog.h"
#include "services/shardhost/store/replica_ids.h"

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_startup, .timeout = 60);

static void put_many(struct test_host *node, size_t count)
{
    cr_assert_eq(test_host_put_many(node, count), count);
}

static void open_with_data(struct test_host *node)
{
    test_host_open(node);
    put_many(node, 12);
    test_host_kill(node);
}

/* Finds the path of the first file in `directory` whose name contains `part`. */
static bool find_file(const struct test_host *node, const char *directory, const char *part,
                      char *out_name, size_t size)
{
    struct nk_buf names = {0};
    sim_fs_list(node->fake.fs, directory, &names);
    nk_buf_append_u8(&names, '\0');
    bool found = false;
    for (char *at = strtok((char *)names.data, "\n"); at != NULL && !found;
         at = strtok(NULL, "\n")) {
        found = strstr(at, part) != NULL;
        if (found) {
            (void)snprintf(out_name, size, "%s/%s", directory, at);
        }
    }
    nk_buf_deinit(&names);
    return found;
}

static void remove_log(struct test_host *node)
{
    char name[128];
    while (find_file(node, "raft", ".", name, sizeof name)) {
        cr_assert_eq(nk_fs_remove(&node->fake.env.fs, name), NK_OK);
    }
}

static void set_identity(struct test_host *node, struct nk_bytes image)
{
    const struct nk_meta *meta = &node->fake.env.meta;
    cr_assert_eq(meta->ops->put(meta->ctx, nk_bytes_of_string("identity"), image), NK_OK);
}

static void get_identity(struct test_host *node, struct nk_buf *image)
{
    const struct nk_meta *meta = &node->fake.env.meta;
    cr_assert_eq(meta->ops->get(meta->ctx, nk_bytes_of_string("identity"), image), NK_OK);
}

static void expect_start_fails(struct test_host *node, enum nk_err expected, const char *words)
{
    const char *reason;
    enum nk_err err = test_host_try_start(node, &reason);
    cr_assert_eq(err, expected, "%s: %s", nk_err_name(err), reason);
    cr_expect_null(node->role);
    cr_expect_not_null(strstr(reason, words), "%s", reason);
}

static void expect_served(struct test_host *node, uint32_t shard)
{
    node->shard = shard;
    uint64_t put = test_host_send_put(node, "new", "1");
    test_host_settle(node);
    cr_expect_eq(test_host_err(node, put), NK_OK);
}

static void expect_quarantined(struct test_host *node, uint32_t shard)
{
    node->shard = shard;
    uint64_t get = test_host_send_get(node, "k0", "");
    uint64_t put = test_host_send_put(node, "k0", "new");
    test_host_settle(node);
    cr_expect_neq(test_host_err(node, get), NK_OK);
    cr_expect_neq(test_host_err(node, put), NK_OK);
    cr_expect_not_null(strstr(test_host_reply(node, get)->message, "corrupt"));
    cr_expect_not_null(strstr(test_host_reply(node, put)->message, "corrupt"));
}

static int is_quarantined(struct test_host *node, uint32_t shard)
{
    node->shard = shard;
    uint64_t get = test_host_send_get(node, "k0", "");
    test_host_settle(node);
    if (test_host_err(node, get) == NK_OK || test_host_err(node, get) == NK_NOT_FOUND) {
        return 0;
    }
    cr_expect_not_null(strstr(test_host_reply(node, get)->message, "corrupt"));
    return 1;
}

static void must_start(struct test_host *node)
{
    const char *reason;
    cr_assert_eq(test_host_try_start(node, &reason), NK_OK, "%s", reason);
    test_host_connect_gateway(node);
}

Test(shardhost_startup, rejects_data_without_its_log)
{
    struct test_host node;
    open_with_data(&node);
    remove_log(&node);
    expect_start_fails(&node, NK_INVALID, "raft log");
    char name[128];
    cr_expect(!find_file(&node, "raft", ".", name, sizeof name), "no new log may be created");

    /* The failed start must not change the outcome of the next one. */
    expect_start_fails(&node, NK_INVALID, "raft log");
    fake_env_close(&node.fake);
}

Test(shardhost_startup, rejects_missing_log_even_without_tables)
{
    struct test_host node;
    test_host_open(&node);
    test_host_kill(&node);
    remove_log(&node);
    expect_start_fails(&node, NK_INVALID, "raft log");
    fake_env_close(&node.fake);
}

Test(shardhost_startup, rejects_data_without_its_identity)
{
    struct test_host node;
    open_with_data(&node);
    const struct nk_meta *meta = &node.fake.env.meta;
    cr_assert_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("identity")), NK_OK);
    expect_start_fails(&node, NK_INVALID, "identity");

    /* Startup must also fail if only the tables remain. */
    remove_log(&node);
    expect_start_fails(&node, NK_INVALID, "identity");
    fake_env_close(&node.fake);
}

Test(shardhost_startup, rejects_data_of_another_node)
{
    struct test_host node;
    open_with_data(&node);
    node.fake.config.node_id = "n2";
    expect_start_fails(&node, NK_INVALID,
                       "the data belongs to node n1, but the configuration specifies n2");
    node.fake.config.node_id = "n1";
    must_start(&node);
    test_host_close(&node);
}

Test(shardhost_startup, rejects_corrupt_or_truncated_identity)
{
    struct test_host node;
    open_with_data(&node);
    struct nk_buf image = {0};
    get_identity(&node, &image);
    for (size_t i = 0; i < image.size; i++) {
        image.data[i] ^= 1;
        set_identity(&node, nk_buf_bytes(&image));
        expect_start_fails(&node, NK_CORRUPT, "identity");
        image.data[i] ^= 1;
        if (i != 20) {
            set_identity(&node, nk_bytes_of(image.data, i));
            expect_start_fails(&node, NK_CORRUPT, "identity");
        }
    }
    nk_buf_deinit(&image);
    fake_env_close(&node.fake);
}

static void update_checksum(struct nk_buf *image)
{
    nk_put_u32(image->data + image->size - 4, nk_crc32c(nk_bytes_of(image->data, image->size - 4)));
}

Test(shardhost_startup, rejects_identity_from_a_newer_version)
{
    struct test_host node;
    open_with_data(&node);
    struct nk_buf image = {0};
    get_identity(&node, &image);
    nk_put_u32(image.data, 6);
    update_checksum(&image);
    set_identity(&node, nk_buf_bytes(&image));
    nk_buf_deinit(&image);
    expect_start_fails(&node, NK_FORMAT_TOO_NEW, "written by a newer version");
    fake_env_close(&node.fake);
}

static struct identity stored_identity(struct test_host *node)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct identity identity;
    cr_assert_eq(identity_read(&node->fake.context, &identity, &reason), NK_OK, "%s", memory);
    return identity;
}

Test(shardhost_startup, restart_increments_the_incarnation)
{
    struct test_host node;
    test_host_open(&node);
    struct identity first = stored_identity(&node);
    cr_expect_eq(first.incarnation, 1);
    test_host_kill(&node);
    must_start(&node);
    struct identity second = stored_identity(&node);
    cr_expect_eq(second.store, first.store);
    cr_expect_eq(second.incarnation, first.incarnation + 1);
    test_host_close(&node);
}

/* A peer may still hold a lease that is based on support from an earlier incarnation of this store,
 * which used a longer timeout. */
Test(shardhost_startup, keeps_the_longer_support_duration_until_it_expires)
{
    struct test_host node;
    test_host_open(&node);
    uint32_t longer = node.fake.config.raft.election_timeout_min_ms;
    test_host_kill(&node);
    uint32_t shorter = longer / 2;
    node.fake.config.raft.election_timeout_min_ms = shorter;
    node.fake.config.raft.lease_ms = shorter * 9 / 10;
    node.fake.config.raft.heartbeat_ms = shorter / 5;
    must_start(&node);
    test_host_settle(&node);
    cr_expect_eq(stored_identity(&node).support_ms, longer);
    uint64_t by_loop = node.fake.loop_calls[FAKE_ENV_META_PUT];
    fake_env_advance(&node.fake, 1000 + longer);
    test_host_settle(&node);
    cr_expect_eq(stored_identity(&node).support_ms, shorter);
    cr_expect_eq(node.fake.loop_calls[FAKE_ENV_META_PUT], by_loop);
    test_host_close(&node);
}

static void remove_tree(struct test_host *node, const char *directory)
{
    char name[128];
    while (find_file(node, directory, "", name, sizeof name)) {
        cr_assert_eq(nk_fs_remove(&node->fake.env.fs, name), NK_OK);
    }
    cr_assert_eq(nk_fs_remove(&node->fake.env.fs, directory), NK_OK);
}

/* Creates a shard that was flushed long ago, so that the log contains only the shard's term, vote
 * and released position. */
static void open_with_cold_data(struct test_host *node)
{
    test_host_open(node);
    test_host_kill(node);
    node->fake.config.raft.segment_bytes = 64 * NK_KIB;
    must_start(node);
    put_many(node, 12);
    expect_served(node, 5);
    node->shard = 7;
    put_many(node, 100);

    /* Log truncation flushes the cold shards one at a time. */
    for (size_t i = 0; i < 10; i++) {
        fake_env_advance(&node->fake, 1000);
        test_host_settle(node);
        put_many(node, 20);
    }
    cr_assert(!sim_fs_exists(node->fake.fs, "raft/0000000000000001.log"));
    test_host_kill(node);
}

/* Corrupts the manifest of shard 3 or deletes one of its tables. Saves the file's original contents
 * in *out_contents. */
static void corrupt_tree(struct test_host *node, const char *file, char *name, size_t size,
                         struct nk_buf *out_contents)
{
    cr_assert(find_file(node, "lsm/shard-3", file, name, size));
    sim_fs_read(node->fake.fs, name, out_contents);
    if (strcmp(file, "manifest") != 0) {
        cr_assert_eq(nk_fs_remove(&node->fake.env.fs, name), NK_OK);
        return;
    }

    /* Flip every byte, because a single byte might be unused. */
    for (size_t at = 0; at < out_contents->size; at++) {
        sim_fs_flip_bits(node->fake.fs, name, at, 1);
    }
}

static const char *const tree_files[] = {"manifest", ".sst"};

/* The other shards must keep serving. Restoring the file recovers all data, because the log has
 * retained the shard's entries. */
Test(shardhost_startup, corruption_quarantines_only_the_affected_shard)
{
    for (size_t i = 0; i < NK_COUNT_OF(tree_files); i++) {
        struct test_host node;
        open_with_cold_data(&node);
        must_start(&node);
        node.shard = 3;
        uint64_t put = test_host_send_put(&node, "last", "only in the log");
        test_host_settle(&node);
        cr_assert_eq(test_host_err(&node, put), NK_OK);
        test_host_kill(&node);
        char name[128];
        struct nk_buf contents = {0};
        corrupt_tree(&node, tree_files[i], name, sizeof name, &contents);
        uint64_t errors = node.fake.log_counts[NK_LOG_ERROR];
        must_start(&node);
        cr_expect_eq(node.fake.log_counts[NK_LOG_ERROR], errors + 1);
        expect_quarantined(&node, 3);
        expect_served(&node, 5);
        node.shard = 7;

        /* Write enough that segments would normally be deleted. */
        put_many(&node, 1500);
        fake_env_advance(&node.fake, 1000);

        /* Housekeeping must skip the quarantined shard. */
        test_host_settle(&node);
        expect_quarantined(&node, 3);
        test_host_kill(&node);
        sim_fs_put(node.fake.fs, name, nk_buf_bytes(&contents));
        nk_buf_deinit(&contents);
        must_start(&node);
        node.shard = 3;
        uint64_t get = test_host_send_get(&node, "last", "");
        test_host_settle(&node);
        cr_expect_str_eq(test_host_value(&node, get), "only in the log", "%s", tree_files[i]);
        test_host_close(&node);
    }
}

/* No backup is needed as long as the log has every entry. */
Test(shardhost_startup, rebuilds_corrupt_tables_from_a_complete_log)
{
    for (size_t i = 0; i < NK_COUNT_OF(tree_files); i++) {
        struct test_host node;
        test_host_open(&node);
        put_many(&node, 12);
        uint64_t put = test_host_send_put(&node, "last", "1");
        test_host_settle(&node);
        cr_assert_eq(test_host_err(&node, put), NK_OK);
        test_host_kill(&node);
        char name[128];
        struct nk_buf contents = {0};
        corrupt_tree(&node, tree_files[i], name, sizeof name, &contents);
        nk_buf_deinit(&contents);
        for (size_t start = 0; start < 3; start++) {
            must_start(&node);
            node.shard = 3;
            uint64_t first = test_host_send_get(&node, "k0", "");
            uint64_t last = test_host_send_get(&node, "last", "");
            test_host_settle(&node);
            cr_expect_eq(strlen(test_host_value(&node, first)), 3999, "start %zu", start);
            cr_expect_str_eq(test_host_value(&node, last), "1", "start %zu", start);

            /* Cause a flush, so that the log releases entries. */
            put_many(&node, 4);
            test_host_kill(&node);
        }
        cr_expect_eq(node.fake.log_counts[NK_LOG_ERROR], 0);
        fake_env_close(&node.fake);
    }
}

/* Checks that the replica is reported to gossip, because gateways contact only the replicas that
 * gossip lists. */
static void expect_replica_reported(struct test_host *node, uint32_t shard)
{
    test_host_register(node);
    const Norikv__Internal__V1__ShardReport *report =
        (const Norikv__Internal__V1__ShardReport *)fake_env_sent(&node->fake,
                                                                 NK_FRAME_SHARD_REPORT);
    cr_assert_not_null(report);
    size_t i = 0;
    while (i < report->n_shards && report->shards[i]->shard != shard) {
        i++;
    }
    cr_assert_lt(i, report->n_shards);
    cr_assert_eq(report->shards[i]->n_replica_nodes, 1);
    cr_expect_str_eq(report->shards[i]->replica_nodes[0], "n1");
}

Test(shardhost_startup, quarantines_missing_tree_if_the_log_is_truncated)
{
    struct test_host node;
    open_with_cold_data(&node);
    remove_tree(&node, "lsm/shard-3");

    /* The first start leaves an empty tree behind. */
    for (size_t start = 0; start < 2; start++) {
        node.fake.error_message[0] = '\0';
        must_start(&node);
        cr_expect_str_eq(node.fake.error_message,
                         "the shard is quarantined because its data is corrupt or unreadable");
        expect_quarantined(&node, 3);
        expect_replica_reported(&node, 3);
        expect_served(&node, 5);
        expect_served(&node, 7);

        /* Force the shard's records to be carried over to a new segment. */
        put_many(&node, 100);
        expect_quarantined(&node, 3);
        test_host_kill(&node);
    }
    fake_env_close(&node.fake);
}

/* No data is lost as long as the log has every entry. */
Test(shardhost_startup, rebuilds_missing_tree_from_a_complete_log)
{
    struct test_host node;
    open_with_data(&node);
    remove_tree(&node, "lsm/shard-3");
    must_start(&node);
    uint64_t get = test_host_send_get(&node, "k0", "");
    test_host_settle(&node);
    cr_expect_eq(strlen(test_host_value(&node, get)), 3999);
    test_host_close(&node);
}

/* Fails each I/O call of the startup in turn. A log error aborts the startup, and a table error
 * quarantines the shard. In both cases, the next start finds all data intact. */
Test(shardhost_startup, read_error_quarantines_only_the_affected_shard)
{
    struct test_host node;
    open_with_data(&node);
    must_start(&node);
    expect_served(&node, 5);
    test_host_kill(&node);
    size_t quarantined = 0;
    bool failed = true;
    for (uint64_t operation = 1; failed; operation++) {
        uint64_t errors = node.fake.log_counts[NK_LOG_ERROR];
        uint64_t faults = sim_fs_io_faults(node.fake.fs);
        sim_fs_fail_at(node.fake.fs, operation, NK_IO);
        const char *reason;
        enum nk_err err = test_host_try_start(&node, &reason);
        failed = sim_fs_io_faults(node.fake.fs) > faults;
        sim_fs_fail_at(node.fake.fs, UINT64_MAX, NK_IO);
        if (err != NK_OK) {
            cr_expect_null(strstr(reason, "shard-"), "%s", reason);
            continue;
        }
        size_t logged = node.fake.log_counts[NK_LOG_ERROR] - errors;
        test_host_connect_gateway(&node);
        const struct host *host = node.role;
        size_t found = host->by_shard[host->total_shards]->state == REPLICA_QUARANTINED;
        for (uint32_t id = 0; id < host->total_shards; id++) {
            found += (size_t)is_quarantined(&node, id);
        }
        cr_expect_eq(found, logged);
        quarantined += logged;
        test_host_kill(&node);
    }
    cr_expect_gt(quarantined, 3);
    must_start(&node);
    node.shard = 3;
    uint64_t get = test_host_send_get(&node, "k0", "");
    test_host_settle(&node);
    cr_expect_eq(strlen(test_host_value(&node, get)), 3999);
    test_host_close(&node);
}

/* An older program must not modify the data. */
Test(shardhost_startup, rejects_tree_from_a_newer_version)
{
    struct test_host node;
    open_with_data(&node);
    struct nk_buf manifest = {0};
    sim_fs_read(node.fake.fs, "lsm/shard-3/manifest", &manifest);

    /* Change the version in the first slot and update its checksum. */
    nk_put_u32(manifest.data + 8, 99);
    uint32_t crc = nk_crc32c(nk_bytes_of(manifest.data, 12));
    nk_put_u32(manifest.data + 12, nk_crc32c_extend(crc, nk_bytes_of(manifest.data + 16, 16)));
    cr_assert_eq(nk_fs_remove(&node.fake.env.fs, "lsm/shard-3/manifest"), NK_OK);
    sim_fs_put(node.fake.fs, "lsm/shard-3/manifest", nk_buf_bytes(&manifest));
    nk_buf_deinit(&manifest);
    expect_start_fails(&node, NK_FORMAT_TOO_NEW, "shard 3 cannot be opened");
    expect_start_fails(&node, NK_FORMAT_TOO_NEW, "written by a newer version");
    fake_env_close(&node.fake);
}

Test(shardhost_startup, rejects_log_without_its_newest_segment)
{
    struct test_host node;
    test_host_open(&node);

    /* The entries of this shard pin the oldest segment. */
    expect_served(&node, 5);
    node.shard = 3;
    put_many(&node, 1500);
    test_host_kill(&node);
    char name[128];
    cr_assert(find_file(&node, "raft", ".top", name, sizeof name));
    (void)memcpy(strrchr(name, '.'), ".log", 4);
    cr_assert_eq(nk_fs_remove(&node.fake.env.fs, name), NK_OK);
    expect_start_fails(&node, NK_CORRUPT, "the newest segment is missing");
    expect_start_fails(&node, NK_CORRUPT, name);
    fake_env_close(&node.fake);
}

static void ignore_record(void *, const struct raftlog_record *)
{
}

/* Replaces the log with one that contains only `records`. */
static void replace_log(struct test_host *node, const struct raftlog_record *records, size_t count)
{
    remove_log(node);
    struct raftlog_options options = {.segment_bytes = 4 * NK_MIB, .recycled_max = 0};
    struct raftlog *log;
    cr_assert_eq(
        raftlog_open(&node->fake.env.fs, "raft", &options, ignore_record, NULL, &log, NULL), NK_OK);
    for (size_t i = 0; i < count; i++) {
        if (records[i].kind == RAFTLOG_FORGET) {
            raftlog_forget(log, records[i].shard);
        } else {
            raftlog_stage(log, &records[i]);
        }
    }
    if (raftlog_begin_group_commit(log)) {
        cr_assert_eq(raftlog_write_and_sync(log), NK_OK);
        raftlog_end_group_commit(log);
    }
    raftlog_close(&log);
    /* Clears the replica IDs of the other shards, which the rewritten log does not contain. */
    const struct nk_meta *meta = &node->fake.env.meta;
    const struct nk_bytes key = nk_bytes_of_string("replica-ids/0");
    struct nk_buf ids = {0};
    if (meta->ops->get(meta->ctx, key, &ids) == NK_OK) {
        for (size_t id = 0; id <= node->fake.config.cluster.total_shards; id++) {
            if (id != TEST_HOST_SHARD) {
                nk_put_u64(ids.data + 4 + 8 * id, 0);
            }
        }
        update_checksum(&ids);
        cr_assert_eq(meta->ops->put(meta->ctx, key, nk_buf_bytes(&ids)), NK_OK);
    }
    nk_buf_deinit(&ids);
}

Test(shardhost_startup, quarantines_shard_if_log_and_tables_disagree)
{
    const struct raftlog_record state_0 = {.kind = RAFTLOG_STATE, .shard = 3, .term = 0};
    const struct raftlog_record state = {.kind = RAFTLOG_STATE, .shard = 3, .term = 9};
#define ENTRY(t, i, k)                                                                             \
    {.kind = RAFTLOG_ENTRY, .shard = 3, .term = (t), .index = (i), .entry_kind = (k)}
    const struct {
        struct raftlog_record records[3];
        size_t count;
    } cases[] = {
        /* The log has no record of the shard. */
        {{{0}}, 0},
        /* The log's term is lower than that of the tables. */
        {{state_0}, 1},
        /* The log ends before the tables. */
        {{state, ENTRY(1, 1, RAFT_ENTRY_NOOP)}, 2},
        /* The log has a gap. */
        {{state, ENTRY(9, 1000, RAFT_ENTRY_NOOP)}, 2},
        /* The log has an entry but no STATE. */
        {{ENTRY(1, 1, RAFT_ENTRY_NOOP)}, 1},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct test_host node;
        open_with_data(&node);
        replace_log(&node, cases[i].records, cases[i].count);
        must_start(&node);
        expect_quarantined(&node, 3);
        expect_served(&node, 5);
        test_host_close(&node);
    }
}

Test(shardhost_startup, quarantines_shard_with_invalid_entries)
{
    const struct raftlog_record state = {.kind = RAFTLOG_STATE, .shard = 3, .term = 4};
    const struct {
        struct raftlog_record records[3];
    } cases[] = {
        {{state, ENTRY(2, 1, RAFT_ENTRY_NOOP), ENTRY(1, 2, RAFT_ENTRY_NOOP)}},
        {{state, ENTRY(2, 1, RAFT_ENTRY_NOOP), ENTRY(5, 2, RAFT_ENTRY_NOOP)}},
        {{state, ENTRY(2, 1, RAFT_ENTRY_NOOP), ENTRY(2, 3, RAFT_ENTRY_NOOP)}},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct test_host node;
        test_host_open(&node);
        test_host_kill(&node);
        replace_log(&node, cases[i].records, NK_COUNT_OF(cases[i].records));
        must_start(&node);
        expect_quarantined(&node, 3);
        test_host_close(&node);
    }
}

Test(shardhost_startup, rejects_entry_from_a_newer_version)
{
    const struct raftlog_record records[] = {{.kind = RAFTLOG_STATE, .shard = 3, .term = 4},
                                             ENTRY(2, 1, 77)};
    struct test_host node;
    test_host_open(&node);
    test_host_kill(&node);
    replace_log(&node, records, NK_COUNT_OF(records));
    expect_start_fails(&node, NK_FORMAT_TOO_NEW, "failed to read the state of shard 3");
    fake_env_close(&node.fake);
}
#undef ENTRY

/* The replica must be quarantined, because generating a new ID and configuration could create a
 * second Raft group for the shard. */
Test(shardhost_startup, quarantines_replica_without_an_id)
{
    const struct raftlog_record state = {.kind = RAFTLOG_STATE, .shard = 3, .term = 4};
    struct test_host node;
    test_host_open(&node);
    test_host_kill(&node);
    replace_log(&node, &state, 1);
    must_start(&node);
    expect_quarantined(&node, 3);
    test_host_close(&node);
}

/* The shard has moved to other nodes, so recreating the replica here would create a second
 * group. */
Test(shardhost_startup, does_not_recreate_a_destroyed_replica)
{
    const struct raftlog_record records[] = {
        {.kind = RAFTLOG_STATE, .shard = 3, .term = 4, .state = {.replica = 1}},
        {.kind = RAFTLOG_FORGET, .shard = 3},
        {.kind = RAFTLOG_STATE, .shard = 4, .term = 4, .state = {.replica = 1}},
    };
    struct test_host node;
    test_host_open(&node);
    test_host_kill(&node);
    replace_log(&node, records, 3);
    must_start(&node);
    const struct host *host = node.role;
    cr_expect_null(host->by_shard[3]);
    cr_expect_not_null(host->by_shard[4]);
    test_host_close(&node);
}

static uint64_t highest_id(struct test_host *node, uint32_t shard)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct replica_ids ids;
    cr_assert_eq(replica_ids_open(&node->fake.context, &ids, &reason), NK_OK, "%s", memory);
    uint64_t highest = ids.highest[shard];
    replica_ids_close(&ids);
    return highest;
}

/* Runs the host until the registry is known, and stops before any data shard has a replica. */
static void open_before_shard_exists(struct test_host *node)
{
    test_host_open_without_groups(node);
    while (membership_registry(node->role) == NULL) {
        test_host_tick(node);
        cr_assert_gt(fake_env_run_jobs(&node->fake), 0);
    }
}

/* The replica cannot vote for itself until its ID is durable, so it cannot become the leader and
 * requests fail until then. */
Test(shardhost_startup, new_replica_votes_only_after_its_id_is_durable)
{
    struct test_host node;
    open_before_shard_exists(&node);
    fake_env_fail_from(&node.fake, FAKE_ENV_META_PUT, 1, NK_NO_SPACE);
    uint64_t put = test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_NO_SPACE);
    cr_expect_eq(highest_id(&node, 3), 0);
    fake_env_clear_fault(&node.fake, FAKE_ENV_META_PUT);
    fake_env_advance(&node.fake, 999);
    put = test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_NO_SPACE,
                 "the write is retried only once per second");
    fake_env_advance(&node.fake, 1);
    test_host_settle(&node);
    expect_served(&node, 3);
    cr_expect_eq(highest_id(&node, 3), 1);
    test_host_close(&node);
}

Test(shardhost_startup, writes_replica_ids_off_the_event_loop)
{
    struct test_host node;
    open_before_shard_exists(&node);
    uint64_t by_loop = node.fake.loop_calls[FAKE_ENV_META_PUT];
    expect_served(&node, 3);
    cr_expect_eq(node.fake.loop_calls[FAKE_ENV_META_PUT], by_loop);
    cr_expect_eq(highest_id(&node, 3), 1);
    test_host_close(&node);
}

/* If the log has no record of the shard, the old replica's vote has been lost. */
Test(shardhost_startup, never_reuses_a_replica_id)
{
    struct test_host node;
    test_host_open(&node);
    expect_served(&node, 3);
    test_host_kill(&node);
    replace_log(&node, NULL, 0);
    must_start(&node);
    uint64_t put = test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_NOT_LEADER);
    cr_expect_null(((const struct host *)node.role)->by_shard[3]);
    test_host_close(&node);
}

Test(shardhost_startup, replica_id_write_error_is_fatal)
{
    struct test_host node;
    open_before_shard_exists(&node);
    fake_env_fail_from(&node.fake, FAKE_ENV_META_PUT, 1, NK_IO);
    (void)test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    const char *reason;
    cr_expect_eq(test_host_fault(&node, &reason), NK_IO);
    cr_expect_not_null(strstr(reason, "ID of a new replica"), "%s", reason);
    test_host_close(&node);
}

Test(shardhost_startup, logs_a_truncated_log_tail)
{
    struct test_host node;
    test_host_open(&node);
    uint64_t put = test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, put), NK_OK);
    test_host_kill(&node);
    uint64_t warnings = node.fake.log_counts[NK_LOG_WARN];
    must_start(&node);
    cr_expect_eq(node.fake.log_counts[NK_LOG_WARN], warnings,
                 "an intact log must not cause a warning");
    test_host_kill(&node);
    struct nk_buf log = {0};
    sim_fs_read(node.fake.fs, "raft/0000000000000001.log", &log);
    size_t end = log.size;
    while (log.data[end - 1] == 0) {
        end--;
    }
    nk_buf_deinit(&log);

    /* Round up to the offset at which the next group commit would start. */
    end = (end + 511) / 512 * 512;
    sim_fs_flip_bits(node.fake.fs, "raft/0000000000000001.log", end, 1);
    warnings = node.fake.log_counts[NK_LOG_WARN];
    must_start(&node);
    cr_expect_eq(node.fake.log_counts[NK_LOG_WARN], warnings + 1);
    test_host_close(&node);
}
