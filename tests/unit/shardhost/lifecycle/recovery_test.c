/* The start: whose the data is, what is gone, what is damaged. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/shardhost/store/identity.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/raft/raft.h"
#include "services/shardhost/raftlog/raftlog.h"
#include "services/shardhost/membership/registry_file.h"
#include "services/shardhost/store/replica_ids.h"

#include "tests/unit/shardhost/hosting.h"

TestSuite(shardhost_recovery, .timeout = 60);

static void put_many(struct hosting *hosting, size_t count)
{
    cr_assert_eq(hosting_put_many(hosting, count), count);
}

static void open_with_data(struct hosting *hosting)
{
    hosting_open(hosting);
    put_many(hosting, 12);
    hosting_kill(hosting);
}

/* The first name in `directory` that contains `part`, with the directory before it. */
static bool find_file(const struct hosting *hosting, const char *directory, const char *part,
                      char *out_name, size_t size)
{
    struct nk_buf names = {0};
    sim_fs_list(hosting->fake.fs, directory, &names);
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

static void remove_log(struct hosting *hosting)
{
    char name[128];
    while (find_file(hosting, "raft", ".", name, sizeof name)) {
        cr_assert_eq(nk_fs_remove(&hosting->fake.env.fs, name), NK_OK);
    }
}

static void set_identity(struct hosting *hosting, struct nk_bytes image)
{
    const struct nk_meta *meta = &hosting->fake.env.meta;
    cr_assert_eq(meta->ops->put(meta->ctx, nk_bytes_of_string("identity"), image), NK_OK);
}

static void get_identity(struct hosting *hosting, struct nk_buf *image)
{
    const struct nk_meta *meta = &hosting->fake.env.meta;
    cr_assert_eq(meta->ops->get(meta->ctx, nk_bytes_of_string("identity"), image), NK_OK);
}

static void expect_refused(struct hosting *hosting, enum nk_err expected, const char *words)
{
    const char *reason;
    enum nk_err err = hosting_try_start(hosting, &reason);
    cr_assert_eq(err, expected, "%s: %s", nk_err_name(err), reason);
    cr_expect_null(hosting->role);
    cr_expect_not_null(strstr(reason, words), "%s", reason);
}

static void expect_served(struct hosting *hosting, uint32_t shard)
{
    hosting->shard = shard;
    uint64_t put = hosting_send_put(hosting, "new", "1");
    hosting_settle(hosting);
    cr_expect_eq(hosting_err(hosting, put), NK_OK);
}

static void expect_quarantined(struct hosting *hosting, uint32_t shard)
{
    hosting->shard = shard;
    uint64_t get = hosting_send_get(hosting, "k0", "");
    uint64_t put = hosting_send_put(hosting, "k0", "new");
    hosting_settle(hosting);
    cr_expect_neq(hosting_err(hosting, get), NK_OK);
    cr_expect_neq(hosting_err(hosting, put), NK_OK);
    cr_expect_not_null(strstr(hosting_reply(hosting, get)->message, "damaged"));
    cr_expect_not_null(strstr(hosting_reply(hosting, put)->message, "damaged"));
}

static int is_quarantined(struct hosting *hosting, uint32_t shard)
{
    hosting->shard = shard;
    uint64_t get = hosting_send_get(hosting, "k0", "");
    hosting_settle(hosting);
    if (hosting_err(hosting, get) == NK_OK || hosting_err(hosting, get) == NK_NOT_FOUND) {
        return 0;
    }
    cr_expect_not_null(strstr(hosting_reply(hosting, get)->message, "damaged"));
    return 1;
}

static void must_start(struct hosting *hosting)
{
    const char *reason;
    cr_assert_eq(hosting_try_start(hosting, &reason), NK_OK, "%s", reason);
    hosting_meet(hosting);
}

Test(shardhost_recovery, data_whose_log_is_gone_is_refused)
{
    struct hosting hosting;
    open_with_data(&hosting);
    remove_log(&hosting);
    expect_refused(&hosting, NK_INVALID, "raft log");
    char name[128];
    cr_expect(!find_file(&hosting, "raft", ".", name, sizeof name), "no new log was made");
    expect_refused(&hosting, NK_INVALID, "raft log"); /* the next start too */
    fake_env_close(&hosting.fake);
}

Test(shardhost_recovery, a_log_that_never_held_a_shard_may_not_be_gone_either)
{
    struct hosting hosting;
    hosting_open(&hosting);
    hosting_kill(&hosting);
    remove_log(&hosting);
    expect_refused(&hosting, NK_INVALID, "raft log");
    fake_env_close(&hosting.fake);
}

Test(shardhost_recovery, data_without_its_identity_is_refused)
{
    struct hosting hosting;
    open_with_data(&hosting);
    const struct nk_meta *meta = &hosting.fake.env.meta;
    cr_assert_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("identity")), NK_OK);
    expect_refused(&hosting, NK_INVALID, "identity");
    remove_log(&hosting); /* tables alone are data, too */
    expect_refused(&hosting, NK_INVALID, "identity");
    fake_env_close(&hosting.fake);
}

Test(shardhost_recovery, data_of_another_node_is_refused_with_both_names)
{
    struct hosting hosting;
    open_with_data(&hosting);
    hosting.fake.config.node_id = "n2";
    expect_refused(&hosting, NK_INVALID, "the data belongs to node n1, the configuration says n2");
    hosting.fake.config.node_id = "n1";
    must_start(&hosting);
    hosting_close(&hosting);
}

Test(shardhost_recovery, an_identity_with_a_flipped_byte_or_of_a_wrong_size_is_corrupt)
{
    struct hosting hosting;
    open_with_data(&hosting);
    struct nk_buf image = {0};
    get_identity(&hosting, &image);
    for (size_t i = 0; i < image.size; i++) {
        image.data[i] ^= 1;
        set_identity(&hosting, nk_buf_bytes(&image));
        expect_refused(&hosting, NK_CORRUPT, "identity");
        image.data[i] ^= 1;
        if (i != 20) {
            set_identity(&hosting, nk_bytes_of(image.data, i));
            expect_refused(&hosting, NK_CORRUPT, "identity");
        }
    }
    nk_buf_deinit(&image);
    fake_env_close(&hosting.fake);
}

static void seal(struct nk_buf *image)
{
    nk_put_u32(image->data + image->size - 4, nk_crc32c(nk_bytes_of(image->data, image->size - 4)));
}

/* As releases 0.1.0 (version 2) and 0.2.0 (version 3) wrote it. */
static void set_earlier_identity(struct hosting *hosting, uint32_t version)
{
    struct nk_buf image = {0};
    get_identity(hosting, &image);
    nk_put_u32(image.data, version);
    memmove(image.data + 26, image.data + 54, image.size - 54); /* they had no store */
    image.size -= 28;
    seal(&image);
    set_identity(hosting, nk_buf_bytes(&image));
    nk_buf_deinit(&image);
}

Test(shardhost_recovery, an_identity_of_a_later_version_stops_the_node)
{
    struct hosting hosting;
    open_with_data(&hosting);
    struct nk_buf image = {0};
    get_identity(&hosting, &image);
    nk_put_u32(image.data, 6);
    seal(&image);
    set_identity(&hosting, nk_buf_bytes(&image));
    nk_buf_deinit(&image);
    expect_refused(&hosting, NK_FORMAT_TOO_NEW, "written by a newer version");
    fake_env_close(&hosting.fake);
}

static struct identity stored_identity(struct hosting *hosting)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct identity identity;
    cr_assert_eq(identity_read(&hosting->fake.context, &identity, &reason), NK_OK, "%s", memory);
    return identity;
}

/* The earlier release refuses the data from then on. */
Test(shardhost_recovery, an_identity_of_an_earlier_version_gets_a_store_and_keeps_its_cluster)
{
    for (uint32_t version = 1; version <= 3; version++) {
        struct hosting hosting;
        open_with_data(&hosting);
        cr_assert_eq(nk_fs_remove(&hosting.fake.env.fs, REGISTRY_FILE), NK_OK);
        struct identity before = stored_identity(&hosting);
        if (version == 1) {
            struct nk_buf image = {0};
            get_identity(&hosting, &image);
            set_identity(&hosting, nk_bytes_of(image.data + 4, 20));
            nk_buf_deinit(&image);
        } else {
            set_earlier_identity(&hosting, version);
        }
        cr_assert_eq(stored_identity(&hosting).store, 0);
        must_start(&hosting);
        expect_served(&hosting, HOSTING_SHARD);
        hosting_kill(&hosting);
        struct identity after = stored_identity(&hosting);
        cr_expect_arr_eq(after.cluster_id, before.cluster_id, sizeof after.cluster_id);
        cr_expect_neq(after.store, 0);
        cr_expect(after.log_made);
        fake_env_close(&hosting.fake);
    }
}

/* It cannot say that there was a log, but the tables can. */
Test(shardhost_recovery, data_of_version_1_whose_log_is_gone_is_refused)
{
    struct hosting hosting;
    open_with_data(&hosting);
    struct nk_buf image = {0};
    get_identity(&hosting, &image);
    set_identity(&hosting, nk_bytes_of(image.data + 4, 20));
    nk_buf_deinit(&image);
    remove_log(&hosting);
    expect_refused(&hosting, NK_INVALID, "raft log");
    fake_env_close(&hosting.fake);
}

Test(shardhost_recovery, each_start_is_another_incarnation_of_the_same_store)
{
    struct hosting hosting;
    hosting_open(&hosting);
    struct identity first = stored_identity(&hosting);
    cr_expect_eq(first.incarnation, 1);
    hosting_kill(&hosting);
    must_start(&hosting);
    struct identity second = stored_identity(&hosting);
    cr_expect_eq(second.store, first.store);
    cr_expect_eq(second.incarnation, first.incarnation + 1);
    hosting_close(&hosting);
}

/* A peer may still count on what an earlier start promised with another setting. */
Test(shardhost_recovery, the_longest_support_counts_until_it_has_passed)
{
    struct hosting hosting;
    hosting_open(&hosting);
    uint32_t longer = hosting.fake.config.raft.election_timeout_min_ms;
    hosting_kill(&hosting);
    uint32_t shorter = longer / 2;
    hosting.fake.config.raft.election_timeout_min_ms = shorter;
    hosting.fake.config.raft.lease_ms = shorter * 9 / 10;
    hosting.fake.config.raft.heartbeat_ms = shorter / 5;
    must_start(&hosting);
    hosting_settle(&hosting);
    cr_expect_eq(stored_identity(&hosting).support_ms, longer);
    uint64_t by_loop = hosting.fake.loop_calls[FAKE_ENV_META_PUT];
    fake_env_advance(&hosting.fake, 1000 + longer);
    hosting_settle(&hosting);
    cr_expect_eq(stored_identity(&hosting).support_ms, shorter);
    cr_expect_eq(hosting.fake.loop_calls[FAKE_ENV_META_PUT], by_loop);
    hosting_close(&hosting);
}

static void remove_tree(struct hosting *hosting, const char *directory)
{
    char name[128];
    while (find_file(hosting, directory, "", name, sizeof name)) {
        cr_assert_eq(nk_fs_remove(&hosting->fake.env.fs, name), NK_OK);
    }
    cr_assert_eq(nk_fs_remove(&hosting->fake.env.fs, directory), NK_OK);
}

/* A tree that was flushed long ago: of its shard the log has nothing but term and vote, and that
 * there was more. */
static void open_with_cold_data(struct hosting *hosting)
{
    hosting_open(hosting);
    hosting_kill(hosting);
    hosting->fake.config.raft.segment_bytes = 64 * NK_KIB;
    must_start(hosting);
    put_many(hosting, 12);
    expect_served(hosting, 5);
    hosting->shard = 7;
    put_many(hosting, 100);
    for (size_t i = 0; i < 10; i++) { /* the log asks for cold shards to be flushed, one by one */
        fake_env_advance(&hosting->fake, 1000);
        hosting_settle(hosting);
        put_many(hosting, 20);
    }
    cr_assert(!sim_fs_exists(hosting->fake.fs, "raft/0000000000000001.log"));
    hosting_kill(hosting);
}

/* Damages the manifest of shard 3, or removes a table; *out_whole is what `name` had. */
static void damage_tree(struct hosting *hosting, const char *file, char *name, size_t size,
                        struct nk_buf *out_whole)
{
    cr_assert(find_file(hosting, "lsm/shard-3", file, name, size));
    sim_fs_read(hosting->fake.fs, name, out_whole);
    if (strcmp(file, "manifest") != 0) {
        cr_assert_eq(nk_fs_remove(&hosting->fake.env.fs, name), NK_OK);
        return;
    }
    for (size_t at = 0; at < out_whole->size; at++) { /* one byte alone may be of no account */
        sim_fs_flip(hosting->fake.fs, name, at, 1);
    }
}

static const char *const tree_files[] = {"manifest", ".sst"};

/* A damaged manifest or a missing table is one shard's: the others are served, and when the file is
 * whole again nothing is lost, since the log has kept what it had. */
Test(shardhost_recovery, damage_of_one_shards_files_quarantines_it_and_no_other)
{
    for (size_t i = 0; i < NK_COUNT_OF(tree_files); i++) {
        struct hosting hosting;
        open_with_cold_data(&hosting);
        must_start(&hosting);
        hosting.shard = 3;
        uint64_t put = hosting_send_put(&hosting, "last", "only in the log");
        hosting_settle(&hosting);
        cr_assert_eq(hosting_err(&hosting, put), NK_OK);
        hosting_kill(&hosting);
        char name[128];
        struct nk_buf whole = {0};
        damage_tree(&hosting, tree_files[i], name, sizeof name, &whole);
        uint64_t errors = hosting.fake.log_counts[NK_LOG_ERROR];
        must_start(&hosting);
        cr_expect_eq(hosting.fake.log_counts[NK_LOG_ERROR], errors + 1);
        expect_quarantined(&hosting, 3);
        expect_served(&hosting, 5);
        hosting.shard = 7;
        put_many(&hosting, 1500); /* segments are filled and would be dropped */
        fake_env_advance(&hosting.fake, 1000);
        hosting_settle(&hosting); /* housekeeping passes it over */
        expect_quarantined(&hosting, 3);
        hosting_kill(&hosting);
        sim_fs_put(hosting.fake.fs, name, nk_buf_bytes(&whole));
        nk_buf_deinit(&whole);
        must_start(&hosting);
        hosting.shard = 3;
        uint64_t get = hosting_send_get(&hosting, "last", "");
        hosting_settle(&hosting);
        cr_expect_str_eq(hosting_value(&hosting, get), "only in the log", "%s", tree_files[i]);
        hosting_close(&hosting);
    }
}

/* As long as the log has every entry, no backup is needed. */
Test(shardhost_recovery, damaged_tables_are_made_again_from_a_log_that_has_every_entry)
{
    for (size_t i = 0; i < NK_COUNT_OF(tree_files); i++) {
        struct hosting hosting;
        hosting_open(&hosting);
        put_many(&hosting, 12);
        uint64_t put = hosting_send_put(&hosting, "last", "1");
        hosting_settle(&hosting);
        cr_assert_eq(hosting_err(&hosting, put), NK_OK);
        hosting_kill(&hosting);
        char name[128];
        struct nk_buf whole = {0};
        damage_tree(&hosting, tree_files[i], name, sizeof name, &whole);
        nk_buf_deinit(&whole);
        for (size_t start = 0; start < 3; start++) {
            must_start(&hosting);
            hosting.shard = 3;
            uint64_t first = hosting_send_get(&hosting, "k0", "");
            uint64_t last = hosting_send_get(&hosting, "last", "");
            hosting_settle(&hosting);
            cr_expect_eq(strlen(hosting_value(&hosting, first)), 3999, "start %zu", start);
            cr_expect_str_eq(hosting_value(&hosting, last), "1", "start %zu", start);
            put_many(&hosting, 4); /* tables are flushed, and the log gives entries up */
            hosting_kill(&hosting);
        }
        cr_expect_eq(hosting.fake.log_counts[NK_LOG_ERROR], 0);
        fake_env_close(&hosting.fake);
    }
}

/* Gateways ask the replicas that gossip knows, so they learn of the damage. */
static void expect_replica_reported(struct hosting *hosting, uint32_t shard)
{
    hosting_register(hosting);
    const Norikv__Internal__V1__ShardReport *report =
        (const Norikv__Internal__V1__ShardReport *)fake_env_sent(&hosting->fake,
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

Test(shardhost_recovery, a_tree_that_is_gone_with_what_the_log_gave_up_quarantines_its_shard)
{
    struct hosting hosting;
    open_with_cold_data(&hosting);
    remove_tree(&hosting, "lsm/shard-3");
    for (size_t start = 0; start < 2; start++) { /* the first one leaves an empty tree */
        must_start(&hosting);
        cr_expect_str_eq(hosting.fake.log_message,
                         "the shard is quarantined: its data cannot be trusted");
        expect_quarantined(&hosting, 3);
        expect_replica_reported(&hosting, 3);
        expect_served(&hosting, 5);
        expect_served(&hosting, 7);
        put_many(&hosting, 100); /* its records are carried over again */
        expect_quarantined(&hosting, 3);
        hosting_kill(&hosting);
    }
    fake_env_close(&hosting.fake);
}

/* Nothing is gone as long as the log has it all. */
Test(shardhost_recovery, a_tree_that_is_gone_is_made_again_from_a_log_that_gave_up_nothing)
{
    struct hosting hosting;
    open_with_data(&hosting);
    remove_tree(&hosting, "lsm/shard-3");
    must_start(&hosting);
    uint64_t get = hosting_send_get(&hosting, "k0", "");
    hosting_settle(&hosting);
    cr_expect_eq(strlen(hosting_value(&hosting, get)), 3999);
    hosting_close(&hosting);
}

/* Each call of the start fails in turn: a fault of the log ends the start, one of the shard
 * quarantines the shard, and the next start finds everything as it was. */
Test(shardhost_recovery, a_tree_that_cannot_be_read_quarantines_its_shard_and_no_other)
{
    struct hosting hosting;
    open_with_data(&hosting);
    must_start(&hosting);
    expect_served(&hosting, 5);
    hosting_kill(&hosting);
    size_t quarantined = 0;
    bool failed = true;
    for (uint64_t operation = 1; failed; operation++) {
        uint64_t errors = hosting.fake.log_counts[NK_LOG_ERROR];
        uint64_t faults = sim_fs_io_faults(hosting.fake.fs);
        sim_fs_fail_at(hosting.fake.fs, operation, NK_IO);
        const char *reason;
        enum nk_err err = hosting_try_start(&hosting, &reason);
        failed = sim_fs_io_faults(hosting.fake.fs) > faults;
        sim_fs_fail_at(hosting.fake.fs, UINT64_MAX, NK_IO);
        if (err != NK_OK) {
            cr_expect_null(strstr(reason, "shard-"), "%s", reason);
            continue;
        }
        size_t told = hosting.fake.log_counts[NK_LOG_ERROR] - errors;
        hosting_meet(&hosting);
        const struct host *host = hosting.role; /* the role begins with it */
        size_t found = host->by_id[host->total_shards]->state == REPLICA_QUARANTINED;
        for (uint32_t id = 0; id < host->total_shards; id++) {
            found += (size_t)is_quarantined(&hosting, id);
        }
        cr_expect_eq(found, told);
        quarantined += told;
        hosting_kill(&hosting);
    }
    cr_expect_gt(quarantined, 3);
    must_start(&hosting);
    hosting.shard = 3;
    uint64_t get = hosting_send_get(&hosting, "k0", "");
    hosting_settle(&hosting);
    cr_expect_eq(strlen(hosting_value(&hosting, get)), 3999);
    hosting_close(&hosting);
}

/* A program of an earlier version must leave the data alone. */
Test(shardhost_recovery, a_tree_of_a_later_version_stops_the_node)
{
    struct hosting hosting;
    open_with_data(&hosting);
    struct nk_buf manifest = {0};
    sim_fs_read(hosting.fake.fs, "lsm/shard-3/manifest", &manifest);
    nk_put_u32(manifest.data + 8, 99); /* version and checksum of the first slot */
    uint32_t crc = nk_crc32c(nk_bytes_of(manifest.data, 12));
    nk_put_u32(manifest.data + 12, nk_crc32c_extend(crc, nk_bytes_of(manifest.data + 16, 16)));
    cr_assert_eq(nk_fs_remove(&hosting.fake.env.fs, "lsm/shard-3/manifest"), NK_OK);
    sim_fs_put(hosting.fake.fs, "lsm/shard-3/manifest", nk_buf_bytes(&manifest));
    nk_buf_deinit(&manifest);
    expect_refused(&hosting, NK_FORMAT_TOO_NEW, "shard 3 cannot be opened");
    expect_refused(&hosting, NK_FORMAT_TOO_NEW, "written by a newer version");
    fake_env_close(&hosting.fake);
}

Test(shardhost_recovery, a_log_whose_newest_segment_is_gone_is_refused)
{
    struct hosting hosting;
    hosting_open(&hosting);
    expect_served(&hosting, 5); /* its entries hold the oldest one */
    hosting.shard = 3;
    put_many(&hosting, 1500);
    hosting_kill(&hosting);
    char name[128];
    cr_assert(find_file(&hosting, "raft", ".top", name, sizeof name));
    (void)memcpy(strrchr(name, '.'), ".log", 4);
    cr_assert_eq(nk_fs_remove(&hosting.fake.env.fs, name), NK_OK);
    expect_refused(&hosting, NK_CORRUPT, "the newest segment is missing");
    expect_refused(&hosting, NK_CORRUPT, name);
    fake_env_close(&hosting.fake);
}

static void ignore(void *visitor, const struct raftlog_record *record)
{
    (void)visitor;
    (void)record;
}

/* Another log stands in the place of the one that belongs to the tables. */
static void replace_log(struct hosting *hosting, const struct raftlog_record *records, size_t count)
{
    remove_log(hosting);
    struct raftlog_options options = {.segment_bytes = 4 * NK_MIB, .recycled_max = 0};
    struct raftlog *log;
    cr_assert_eq(raftlog_open(&hosting->fake.env.fs, "raft", &options, ignore, NULL, &log, NULL),
                 NK_OK);
    for (size_t i = 0; i < count; i++) {
        if (records[i].kind == RAFTLOG_FORGET) {
            raftlog_forget(log, records[i].shard);
        } else {
            raftlog_stage(log, &records[i]);
        }
    }
    if (raftlog_begin(log)) {
        cr_assert_eq(raftlog_write(log), NK_OK);
        raftlog_end(log);
    }
    raftlog_close(&log);
    /* Clears the replica IDs of the other shards, which the rewritten log does not contain. */
    const struct nk_meta *meta = &hosting->fake.env.meta;
    const struct nk_bytes key = nk_bytes_of_string("replica-ids/0");
    struct nk_buf ids = {0};
    if (meta->ops->get(meta->ctx, key, &ids) == NK_OK) {
        for (size_t id = 0; id <= hosting->fake.config.cluster.total_shards; id++) {
            if (id != HOSTING_SHARD) {
                nk_put_u64(ids.data + 4 + 8 * id, 0);
            }
        }
        seal(&ids);
        cr_assert_eq(meta->ops->put(meta->ctx, key, nk_buf_bytes(&ids)), NK_OK);
    }
    nk_buf_deinit(&ids);
}

Test(shardhost_recovery, a_log_that_contradicts_the_tables_quarantines_the_shard)
{
    const struct raftlog_record state_0 = {.kind = RAFTLOG_STATE, .shard = 3, .term = 0};
    const struct raftlog_record state = {.kind = RAFTLOG_STATE, .shard = 3, .term = 9};
#define ENTRY(t, i, k)                                                                             \
    {                                                                                              \
        .kind = RAFTLOG_ENTRY, .shard = 3, .term = (t), .index = (i), .entry_kind = (k)            \
    }
    const struct {
        struct raftlog_record records[3];
        size_t count;
    } cases[] = {
        {{{0}}, 0},                                    /* it knows nothing of the shard */
        {{state_0}, 1},                                /* a term behind that of the tables */
        {{state, ENTRY(1, 1, RAFT_ENTRY_NOOP)}, 2},    /* it ends before the tables do */
        {{state, ENTRY(9, 1000, RAFT_ENTRY_NOOP)}, 2}, /* a gap */
        {{ENTRY(1, 1, RAFT_ENTRY_NOOP)}, 1},           /* an entry without a term */
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct hosting hosting;
        open_with_data(&hosting);
        replace_log(&hosting, cases[i].records, cases[i].count);
        must_start(&hosting);
        expect_quarantined(&hosting, 3);
        expect_served(&hosting, 5);
        hosting_close(&hosting);
    }
}

Test(shardhost_recovery, entries_that_raft_cannot_take_quarantine_the_shard)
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
        struct hosting hosting;
        hosting_open(&hosting);
        hosting_kill(&hosting);
        replace_log(&hosting, cases[i].records, NK_COUNT_OF(cases[i].records));
        must_start(&hosting);
        expect_quarantined(&hosting, 3);
        hosting_close(&hosting);
    }
}

Test(shardhost_recovery, an_entry_of_a_later_version_stops_the_node)
{
    const struct raftlog_record records[] = {{.kind = RAFTLOG_STATE, .shard = 3, .term = 4},
                                             ENTRY(2, 1, 77)};
    struct hosting hosting;
    hosting_open(&hosting);
    hosting_kill(&hosting);
    replace_log(&hosting, records, NK_COUNT_OF(records));
    expect_refused(&hosting, NK_FORMAT_TOO_NEW, "a shard's state cannot be read");
    fake_env_close(&hosting.fake);
}
#undef ENTRY

static void take_state(void *visitor, const struct raftlog_record *record)
{
    if (record->kind == RAFTLOG_STATE && record->shard == 3) {
        *(struct raftlog_record *)visitor = *record;
    }
}

/* Up to release 0.2.0 all replicas of a node had one id, which the log did not say. */
Test(shardhost_recovery, replicas_of_earlier_versions_get_an_id)
{
    const struct raftlog_record states[] = {
        {.kind = RAFTLOG_STATE, .shard = 3, .term = 4, .index = UINT64_C(0x123456789ABCDEF1)},
    };
    struct hosting hosting;
    hosting_open_unformed(&hosting);
    hosting_kill(&hosting);
    replace_log(&hosting, states, 1);
    must_start(&hosting);
    expect_served(&hosting, 3);
    hosting_kill(&hosting);
    struct raftlog_options options = {.segment_bytes = 4 * NK_MIB};
    struct raftlog_record last = {0};
    struct raftlog *log;
    cr_assert_eq(
        raftlog_open(&hosting.fake.env.fs, "raft", &options, take_state, &last, &log, NULL), NK_OK);
    cr_expect_eq(last.index, 1, "its own vote");
    cr_expect_eq(last.state.replica, 1);
    struct raft_configuration configuration;
    cr_assert(raft_configuration_decode(raftlog_configuration(log, 3, 0), &configuration));
    cr_expect_eq(configuration.count, 1);
    cr_expect_eq(configuration.members[0].id, 1);
    cr_expect_eq(configuration.members[0].store, stored_identity(&hosting).store);
    cr_expect_eq(configuration.members[0].after, RAFT_VOTER);
    raftlog_close(&log);
    fake_env_close(&hosting.fake);
}

/* Its shard has moved to other nodes, so a group that begins anew here would be a second one. */
Test(shardhost_recovery, a_replica_that_was_deleted_does_not_begin_anew)
{
    const struct raftlog_record records[] = {
        {.kind = RAFTLOG_STATE, .shard = 3, .term = 4, .state = {.replica = 1}},
        {.kind = RAFTLOG_FORGET, .shard = 3},
        {.kind = RAFTLOG_STATE, .shard = 4, .term = 4, .state = {.replica = 1}},
    };
    struct hosting hosting;
    hosting_open(&hosting);
    hosting_kill(&hosting);
    replace_log(&hosting, records, 3);
    must_start(&hosting);
    const struct host *host = hosting.role;
    cr_expect_null(host->by_id[3]);
    cr_expect_not_null(host->by_id[4]);
    hosting_close(&hosting);
}

static uint64_t highest_id(struct hosting *hosting, uint32_t shard)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct replica_ids ids;
    cr_assert_eq(replica_ids_open(&hosting->fake.context, &ids, &reason), NK_OK, "%s", memory);
    uint64_t highest = ids.highest[shard];
    replica_ids_close(&ids);
    return highest;
}

/* Stops at the moment when the registry is known and no data shard has a replica yet. */
static void open_before_shard_exists(struct hosting *hosting)
{
    hosting_open_unformed(hosting);
    while (membership_registry(hosting->role) == NULL) {
        hosting_tick(hosting);
        cr_assert_gt(fake_env_run_jobs(&hosting->fake), 0);
    }
}

/* Its vote makes it the leader, so it waits for that. */
Test(shardhost_recovery, a_new_replica_votes_once_its_id_is_written)
{
    struct hosting hosting;
    open_before_shard_exists(&hosting);
    fake_env_fail_from(&hosting.fake, FAKE_ENV_META_PUT, 1, NK_NO_SPACE);
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_NO_SPACE);
    cr_expect_eq(highest_id(&hosting, 3), 0);
    fake_env_mend(&hosting.fake, FAKE_ENV_META_PUT);
    fake_env_advance(&hosting.fake, 999);
    put = hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_NO_SPACE, "it is tried again each second");
    fake_env_advance(&hosting.fake, 1);
    hosting_settle(&hosting);
    expect_served(&hosting, 3);
    cr_expect_eq(highest_id(&hosting, 3), 1);
    hosting_close(&hosting);
}

Test(shardhost_recovery, the_loop_does_not_write_the_ids_of_new_replicas)
{
    struct hosting hosting;
    open_before_shard_exists(&hosting);
    uint64_t by_loop = hosting.fake.loop_calls[FAKE_ENV_META_PUT];
    expect_served(&hosting, 3);
    cr_expect_eq(hosting.fake.loop_calls[FAKE_ENV_META_PUT], by_loop);
    cr_expect_eq(highest_id(&hosting, 3), 1);
    hosting_close(&hosting);
}

/* A log that does not know the shard was lost, and the vote of the old replica with it. */
Test(shardhost_recovery, a_replica_never_gets_the_id_of_one_before_it)
{
    struct hosting hosting;
    hosting_open(&hosting);
    expect_served(&hosting, 3);
    hosting_kill(&hosting);
    replace_log(&hosting, NULL, 0);
    must_start(&hosting);
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_NOT_LEADER);
    cr_expect_null(((const struct host *)hosting.role)->by_id[3]);
    hosting_close(&hosting);
}

Test(shardhost_recovery, a_node_that_cannot_write_the_id_of_a_replica_ends)
{
    struct hosting hosting;
    open_before_shard_exists(&hosting);
    fake_env_fail_from(&hosting.fake, FAKE_ENV_META_PUT, 1, NK_IO);
    (void)hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    const char *reason;
    cr_expect_eq(hosting_fault(&hosting, &reason), NK_IO);
    cr_expect_not_null(strstr(reason, "id of a new replica"), "%s", reason);
    hosting_close(&hosting);
}

Test(shardhost_recovery, a_cut_end_of_the_log_is_told)
{
    struct hosting hosting;
    hosting_open(&hosting);
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    cr_assert_eq(hosting_err(&hosting, put), NK_OK);
    hosting_kill(&hosting);
    uint64_t warnings = hosting.fake.log_counts[NK_LOG_WARN];
    must_start(&hosting);
    cr_expect_eq(hosting.fake.log_counts[NK_LOG_WARN], warnings, "the log is whole");
    hosting_kill(&hosting);
    struct nk_buf log = {0};
    sim_fs_read(hosting.fake.fs, "raft/0000000000000001.log", &log);
    size_t end = log.size;
    while (log.data[end - 1] == 0) {
        end--;
    }
    nk_buf_deinit(&log);
    end = (end + 511) / 512 * 512; /* where the next group commit would begin */
    sim_fs_flip(hosting.fake.fs, "raft/0000000000000001.log", end, 1);
    warnings = hosting.fake.log_counts[NK_LOG_WARN];
    must_start(&hosting);
    cr_expect_eq(hosting.fake.log_counts[NK_LOG_WARN], warnings + 1);
    hosting_close(&hosting);
}
