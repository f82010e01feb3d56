/* Tests the lifetime of the checkpoints that backups read. */

#include <criterion/criterion.h>

#include "proto/frame.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/replica/replica.h"

#include "tests/unit/shardhost/test_host.h"

#define OP(name)  NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name
#define OPERATION 7

static struct test_host node;
static uint64_t checkpoint_id;

/* The last entry that a new checkpoint must contain. */
static uint64_t required_index;

static uint64_t send_storage_request(Norikv__Internal__V1__ShardOp op, uint64_t operation)
{
    Norikv__Internal__V1__StorageRequest request = NORIKV__INTERNAL__V1__STORAGE_REQUEST__INIT;
    request.operation = operation;
    request.index = required_index;
    return test_host_send_message(&node, op, &request.base);
}

static const Norikv__Internal__V1__PinnedCheckpoint *pin_checkpoint(uint64_t operation)
{
    uint64_t take = send_storage_request(OP(TAKE_CHECKPOINT), operation);
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, take), NK_OK);
    ProtobufCBinaryData response = test_host_reply(&node, take)->response;
    const ProtobufCMessage *checkpoint =
        nk_unpack(&norikv__internal__v1__pinned_checkpoint__descriptor,
                  nk_bytes_of(response.data, response.len), &node.fake.unpacked);
    return (const Norikv__Internal__V1__PinnedCheckpoint *)checkpoint;
}

static uint64_t take_checkpoint(uint64_t operation)
{
    return pin_checkpoint(operation)->id;
}

static uint64_t send_read(void)
{
    Norikv__Internal__V1__ReadCheckpointRequest request =
        NORIKV__INTERNAL__V1__READ_CHECKPOINT_REQUEST__INIT;
    request.checkpoint = checkpoint_id;
    request.file = (char *)"manifest";
    request.size = 100;
    return test_host_send_message(&node, OP(READ_CHECKPOINT), &request.base);
}

static enum nk_err read_after(uint64_t delay_ms)
{
    fake_env_advance(&node.fake, delay_ms);
    test_host_settle(&node);
    uint64_t read = send_read();
    test_host_settle(&node);
    return test_host_err(&node, read);
}

static void setup(void)
{
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 12), 12);
    checkpoint_id = take_checkpoint(OPERATION);
}

static void teardown(void)
{
    test_host_close(&node);
}

TestSuite(shardhost_snapshot_source, .init = setup, .fini = teardown, .timeout = 60);

Test(shardhost_snapshot_source, backup_checkpoint_expires_unless_renewed)
{
    cr_expect_eq(read_after(20000), NK_OK);
    (void)send_storage_request(OP(KEEP_CHECKPOINTS), OPERATION);
    cr_expect_eq(read_after(20000), NK_OK);
    (void)send_storage_request(OP(KEEP_CHECKPOINTS), OPERATION + 1);
    cr_expect_eq(read_after(20000), NK_NOT_FOUND);
}

Test(shardhost_snapshot_source, only_another_backup_replaces_the_checkpoint)
{
    cr_expect_eq(take_checkpoint(OPERATION), checkpoint_id);
    cr_expect_neq(take_checkpoint(OPERATION + 1), checkpoint_id);
    cr_expect_eq(read_after(0), NK_NOT_FOUND);
}

Test(shardhost_snapshot_source, backup_checkpoint_includes_the_writes_in_the_memtable)
{
    uint64_t put = test_host_send_put(&node, "unflushed", "1");
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, put), NK_OK);
    const struct replica *replica = ((struct host *)node.role)->by_shard[TEST_HOST_SHARD];
    required_index = replica_applied(replica).index;

    /* This request starts the flush, and the sender would repeat it. */
    (void)send_storage_request(OP(TAKE_CHECKPOINT), OPERATION + 1);
    test_host_settle(&node);
    cr_expect_geq(pin_checkpoint(OPERATION + 1)->index, required_index);
}

Test(shardhost_snapshot_source, release_waits_for_reads_in_progress)
{
    const struct replica *replica = ((struct host *)node.role)->by_shard[TEST_HOST_SHARD];
    uint64_t before = send_read();
    (void)send_storage_request(OP(DROP_CHECKPOINT), OPERATION);
    uint64_t after = send_read();
    cr_expect_not_null(replica->source.backup);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, before), NK_OK);
    cr_expect_eq(test_host_err(&node, after), NK_NOT_FOUND);
    cr_expect_null(replica->source.backup);
}
