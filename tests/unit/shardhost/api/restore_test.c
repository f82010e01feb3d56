/* Tests how a shardhost serves a shard that is being restored. */

#include <criterion/criterion.h>

#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "proto/norikv/internal/v1/scan.pb-c.h"
#include "services/shardhost/engine/kv/command.h"
#include "services/shardhost/replica/replica.h"
#include "tests/unit/shardhost/test_host.h"

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

static struct test_host node;

static void setup(void)
{
    test_host_open_leading(&node);
}

static void teardown(void)
{
    test_host_close(&node);
}

TestSuite(shardhost_restore, .init = setup, .fini = teardown, .timeout = 60);

static enum nk_err result_of(uint64_t id)
{
    test_host_settle(&node);
    return test_host_err(&node, id);
}

/* Closes the shard for a restore whose backup has versions below the term `term_min`. */
static enum nk_err close_shard(uint64_t term_min)
{
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = KV_RESTORE_STEP(CLOSE);
    command.operation = 1;
    command.term_min = term_min;
    return result_of(test_host_send_message(&node, OP(RESTORE), &command.base));
}

Test(shardhost_restore, a_closed_shard_serves_no_read)
{
    cr_assert_eq(close_shard(0), NK_OK);
    cr_expect_eq(result_of(test_host_send_get(&node, "first", "")), NK_RESTORING);
    cr_expect_eq(result_of(test_host_send_get(&node, "first", "stale_ok")), NK_RESTORING);
    Norikv__Internal__V1__ShardScanRequest scan = NORIKV__INTERNAL__V1__SHARD_SCAN_REQUEST__INIT;
    scan.shards = &node.shard;
    scan.n_shards = 1;
    scan.items_max = 100;
    scan.bytes_max = NK_MIB;
    cr_expect_eq(result_of(test_host_send_message(&node, OP(SCAN), &scan.base)), NK_RESTORING);
}

Test(shardhost_restore, a_closed_shard_is_accepted_after_waiting_for_the_log)
{
    cr_assert_eq(close_shard(0), NK_OK);
    struct replica *replica = ((struct host *)node.role)->by_shard[node.shard];
    replica->log.entry_bytes += REPLICA_ENTRY_BYTES_MAX;
    uint64_t accept = test_host_send(&node, OP(ACCEPT), (struct nk_bytes){0});
    cr_assert_eq(replica->requests.native_writes.queue.count, 1);
    replica->log.entry_bytes -= REPLICA_ENTRY_BYTES_MAX;
    cr_expect_eq(result_of(accept), NK_OK);
    cr_expect_eq(result_of(test_host_send_get(&node, "first", "")), NK_OK);
}

Test(shardhost_restore, the_term_advances_beyond_the_versions_of_the_backup_first)
{
    cr_expect_eq(close_shard(1000), NK_NOT_LEADER);
    cr_expect_eq(close_shard(1000), NK_OK);
    cr_expect_geq(((struct host *)node.role)->by_shard[node.shard]->term, 1000);
}

static enum nk_err import_range(void)
{
    Norikv__Internal__V1__RestoredRecord record = NORIKV__INTERNAL__V1__RESTORED_RECORD__INIT;
    Norikv__Internal__V1__RestoredRecord *records[] = {&record};
    record.key = test_host_key(&node, "key");
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.records = records;
    command.n_records = 1;
    return result_of(test_host_send_message(&node, OP(RESTORE), &command.base));
}

Test(shardhost_restore, a_range_restore_fails_only_if_new_measurements_confirm_a_full_disk)
{
    sim_fs_limit_space(node.fake.fs, sim_fs_used_bytes(node.fake.fs));
    disk_measure_space(&((struct host *)node.role)->disk);
    cr_expect_eq(import_range(), NK_BUSY);
    fake_env_advance(&node.fake, 2000);
    cr_expect_eq(import_range(), NK_CONFLICT);
    sim_fs_limit_space(node.fake.fs, UINT64_MAX);
    cr_expect_eq(import_range(), NK_BUSY);
    fake_env_advance(&node.fake, 2000);
    test_host_settle(&node);
    cr_expect_eq(import_range(), NK_OK);
}
