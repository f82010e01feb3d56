#include "test_host.h"

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/hash.h"
#include "common/base/limits.h"
#include "proto/binary.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/shardhost/control/bootstrap/bootstrap.h"
#include "services/shardhost/shardhost.h"
#include "services/shardhost/replica/replica.h"

static const struct nk_role_ops *const ops = &shardhost_role_ops;

static char reason_memory[512];

enum nk_err test_host_try_start(struct test_host *node, const char **out_reason)
{
    struct nk_text reason;
    nk_text_init(&reason, reason_memory, sizeof reason_memory);
    *out_reason = reason_memory;
    enum nk_err err = ops->init(&node->fake.context, &node->role, &reason);
    if (err != NK_OK) {
        fake_env_restart(&node->fake);
    }
    return err;
}

enum nk_err test_host_fault(struct test_host *node, const char **out_reason)
{
    struct nk_text reason;
    nk_text_init(&reason, reason_memory, sizeof reason_memory);
    *out_reason = reason_memory;
    return ops->fault(node->role, &reason);
}

static void start_role(struct test_host *node)
{
    const char *reason;
    cr_assert_eq(test_host_try_start(node, &reason), NK_OK, "%s", reason);
    test_host_connect_gateway(node);
}

void test_host_connect_gateway(struct test_host *node)
{
    node->gateway = fake_env_inbound_peer(&node->fake);
    node->incarnation = node->fake.context.incarnation;
}

/* Bootstraps a single-node cluster directly, so that the test does not have to wait for gossip. */
static void bootstrap_store(struct test_host *node)
{
    struct nk_prng prng;
    struct identity identity;
    struct nk_text reason;
    nk_text_init(&reason, reason_memory, sizeof reason_memory);
    nk_prng_init(&prng, 1);
    identity_init(&identity, &prng);
    cr_assert_eq(
        bootstrap_new_cluster(&node->fake.context, &identity, &identity.store, 1, &prng, &reason),
        NK_OK, "%s", reason_memory);
}

/* Creates the environment and the store, but does not start the role. */
static void create_store(struct test_host *node)
{
    *node = (struct test_host){.id_next = 1, .shard = TEST_HOST_SHARD};
    fake_env_open(&node->fake);
    node->fake.config.raft.segment_bytes = 4 * NK_MIB;
    node->fake.config.disk.reserve_bytes = 0;
    node->fake.config.lsm.memtable_bytes = 8 * NK_KIB;
    bootstrap_store(node);
}

void test_host_open_without_groups(struct test_host *node)
{
    create_store(node);
    start_role(node);
}

void test_host_open(struct test_host *node)
{
    test_host_open_without_groups(node);
    test_host_settle(node);
}

void test_host_open_leading(struct test_host *node)
{
    test_host_open(node);
    for (uint32_t i = 0; i < node->fake.config.cluster.total_shards; i++) {
        node->shard = i;
        uint64_t put = test_host_send_put(node, "first", "1");
        test_host_settle(node);
        cr_assert_eq(test_host_err(node, put), NK_OK);
    }
}

/* ---- Table read interception ---- */

static struct test_host *intercepted_host;

static void record_table_call(void)
{
    *(intercepted_host->fake.in_job ? &intercepted_host->tables.worker_calls
                                    : &intercepted_host->tables.loop_calls) += 1;
    if (intercepted_host->tables.on_read != NULL) {
        intercepted_host->tables.on_read(intercepted_host);
    }
}

static enum nk_err tables_open(void *ctx, const char *name, enum nk_fs_open mode,
                               struct nk_file **out_file)
{
    if (strstr(name, ".sst") != NULL) {
        record_table_call();
    }
    return intercepted_host->tables.inner->open(ctx, name, mode, out_file);
}

static enum nk_err tables_pread(void *ctx, struct nk_file *file, uint64_t offset, void *out_data,
                                size_t size, size_t *out_read)
{
    record_table_call();
    if (intercepted_host->tables.failure == NK_IO) {
        return NK_IO;
    }
    enum nk_err err =
        intercepted_host->tables.inner->pread(ctx, file, offset, out_data, size, out_read);
    if (intercepted_host->tables.failure == NK_CORRUPT && size > 0) {
        ((uint8_t *)out_data)[0] ^= 0xff;
    }
    return err;
}

void test_host_open_tables(struct test_host *node)
{
    create_store(node);
    intercepted_host = node;
    node->tables.inner = node->fake.env.fs.ops;
    node->tables.ops = *node->tables.inner;
    node->tables.ops.open = tables_open;
    node->tables.ops.pread = tables_pread;
    node->fake.env.fs.ops = &node->tables.ops;
    start_role(node);
    test_host_settle(node);
}

void test_host_restart_cold(struct test_host *node)
{
    test_host_restart(node);
    (void)test_host_send_get(node, "none", "");
    test_host_settle(node);
    node->tables.loop_calls = 0;
    node->tables.worker_calls = 0;
}

void test_host_open_cold(struct test_host *node)
{
    test_host_open_tables(node);
    cr_assert_eq(test_host_put_many(node, 8), 8);
    test_host_restart_cold(node);
}

/* ---- Shutdown and restart ---- */

void test_host_close(struct test_host *node)
{
    (void)fake_env_run_jobs(&node->fake);
    ops->deinit(&node->role);
    fake_env_close(&node->fake);
}

void test_host_kill(struct test_host *node)
{
    sim_fs_cut_power_after(node->fake.fs, 0);
    (void)fake_env_run_jobs(&node->fake);
    ops->deinit(&node->role);
    sim_fs_kill(node->fake.fs);
    fake_env_restart(&node->fake);
}

void test_host_restart(struct test_host *node)
{
    (void)fake_env_run_jobs(&node->fake);
    ops->deinit(&node->role);
    sim_fs_kill(node->fake.fs);
    fake_env_restart(&node->fake);
    start_role(node);
}

void test_host_open_windows(struct test_host *node)
{
    NK_LIST_FOR_EACH (struct replica, replica, &((struct host *)node->role)->replicas, link) {
        replica->log.window.bytes = replica->log.window.bytes_max;
    }
}

uint64_t test_host_count_entries(const struct test_host *node)
{
    uint64_t count = 0;
    for (uint32_t id = 0; id <= node->fake.context.config->cluster.total_shards; id++) {
        struct shardhost_replica replica;
        count += shardhost_inspect(node->role, id, &replica) ? replica.last : 0;
    }
    return count;
}

void test_host_deliver_registration(struct test_host *node)
{
    nk_peer link = fake_env_link(&node->fake, "ipc://run/gossip.bus");
    cr_assert_neq(link, 0);
    Norikv__Internal__V1__Registered registered;
    norikv__internal__v1__registered__init(&registered);
    registered.incarnation = node->fake.context.incarnation;
    registered.publisher = 50;
    registered.lease_ms = 600000;
    registered.publish_address = (char *)(uintptr_t)"fake://gossip.pub";
    fake_env_deliver(&shardhost_role_ops, node->role, link, NK_FRAME_REGISTERED, &registered.base);
}

void test_host_register(struct test_host *node)
{
    test_host_deliver_registration(node);
    test_host_settle(node);
}

uint64_t test_host_send(struct test_host *node, Norikv__Internal__V1__ShardOp op,
                        struct nk_bytes request)
{
    Norikv__Internal__V1__ShardRequest message = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    message.id = node->id_next++;
    message.shard = node->shard;
    message.op = op;
    message.request.data = (uint8_t *)request.data;
    message.request.len = request.size;
    message.timeout_ms = node->timeout_ms != 0 ? node->timeout_ms : 1000;
    Norikv__Internal__V1__ShardRequest *list[] = {&message};
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = node->incarnation;
    batch.requests = list;
    batch.n_requests = 1;
    fake_env_deliver(ops, node->role, node->gateway, NK_FRAME_SHARD_REQUESTS, &batch.base);
    return message.id;
}

void test_host_cancel(struct test_host *node, uint64_t *ids, size_t count)
{
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = node->incarnation;
    batch.cancelled = ids;
    batch.n_cancelled = count;
    fake_env_deliver(ops, node->role, node->gateway, NK_FRAME_SHARD_REQUESTS, &batch.base);
}

uint64_t test_host_send_message(struct test_host *node, Norikv__Internal__V1__ShardOp op,
                                const ProtobufCMessage *message)
{
    struct nk_buf packed = {0};
    size_t size = protobuf_c_message_get_packed_size(message);
    (void)protobuf_c_message_pack(message, nk_buf_extend(&packed, size));
    uint64_t id = test_host_send(node, op, nk_buf_bytes(&packed));
    nk_buf_deinit(&packed);
    return id;
}

uint32_t test_host_owner_of(const struct test_host *node, struct nk_bytes key)
{
    const struct nk_config *config = &node->fake.config;
    return nk_shard_of_key(nk_routing_key(key), config->cluster.total_shards);
}

ProtobufCBinaryData test_host_key(struct test_host *node, const char *name)
{
    if (node->sends_exact_keys || node->shard >= node->fake.config.cluster.total_shards) {
        return nk_binary_of(nk_bytes_of_string(name));
    }
    cr_assert_null(strchr(name, '{'), "a suffix cannot move a key that has a hash tag");
    size_t capacity = strlen(name) + sizeof "#4294967295";
    char *key = nk_arena_alloc(&node->fake.unpacked, capacity);
    unsigned number = 0;
    do {
        (void)snprintf(key, capacity, "%s%c%u", name, TEST_HOST_KEY_SEPARATOR, number++);
    } while (test_host_owner_of(node, nk_bytes_of_string(key)) != node->shard);
    return nk_binary_of(nk_bytes_of_string(key));
}

const char *test_host_long_value(void)
{
    static char value[4000];
    memset(value, 'v', sizeof value - 1);
    return value;
}

uint64_t test_host_send_put(struct test_host *node, const char *key, const char *value)
{
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = test_host_key(node, key);
    put.value = nk_binary_of(nk_bytes_of_string(value));
    return test_host_send_message(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT, &put.base);
}

uint64_t test_host_send_put_with_ttl(struct test_host *node, const char *key, uint64_t ttl_ms)
{
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = test_host_key(node, key);
    put.value = nk_binary_of(nk_bytes_of_string("for a while"));
    put.ttl_ms = ttl_ms;
    return test_host_send_message(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT, &put.base);
}

uint64_t test_host_send_delete(struct test_host *node, const char *key)
{
    Norikv__V1__DeleteRequest message = NORIKV__V1__DELETE_REQUEST__INIT;
    message.key = test_host_key(node, key);
    return test_host_send_message(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE,
                                  &message.base);
}

uint64_t test_host_send_get(struct test_host *node, const char *key, const char *consistency)
{
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    get.key = test_host_key(node, key);
    get.consistency = (char *)(uintptr_t)consistency;
    return test_host_send_message(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET, &get.base);
}

const char *test_host_large_value(void)
{
    static char value[NK_VALUE_BYTES_MAX];
    memset(value, 'v', sizeof value - 1);
    return value;
}

void test_host_tick(struct test_host *node)
{
    (void)ops->tick(node->role);
}

size_t test_host_run_jobs_on_full_disk(struct test_host *node)
{
    sim_fs_limit_space(node->fake.fs, 0);
    size_t count = fake_env_run_jobs(&node->fake);
    sim_fs_limit_space(node->fake.fs, UINT64_MAX);
    return count;
}

void test_host_settle(struct test_host *node)
{
    fake_env_settle(&node->fake, ops, node->role);
}

const Norikv__Internal__V1__ShardReply *test_host_reply(struct test_host *node, uint64_t id)
{
    struct fake_env *fake = &node->fake;
    for (size_t i = 0; i < fake->frame_count; i++) {
        if (fake->frames[i].type != NK_FRAME_SHARD_REPLIES) {
            continue;
        }
        const Norikv__Internal__V1__ShardReplies *replies =
            (const Norikv__Internal__V1__ShardReplies *)fake_env_message(fake, &fake->frames[i]);
        for (size_t j = 0; j < replies->n_replies; j++) {
            if (replies->replies[j]->id == id) {
                return replies->replies[j];
            }
        }
    }
    return NULL;
}

enum nk_err test_host_err(struct test_host *node, uint64_t id)
{
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(node, id);
    cr_assert_not_null(reply, "request %llu has no response", (unsigned long long)id);
    return (enum nk_err)reply->err;
}

size_t test_host_put_many(struct test_host *node, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "k%zu", i);
        uint64_t put = test_host_send_put(node, key, test_host_long_value());
        test_host_settle(node);
        if (test_host_reply(node, put) == NULL || test_host_err(node, put) != NK_OK) {
            return i;
        }
    }
    return count;
}

const Norikv__V1__GetResponse *test_host_get_response(struct test_host *node, uint64_t id)
{
    cr_assert_eq(test_host_err(node, id), NK_OK);
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(node, id);
    const Norikv__V1__GetResponse *response = (const Norikv__V1__GetResponse *)nk_unpack(
        &norikv__v1__get_response__descriptor,
        nk_bytes_of(reply->response.data, reply->response.len), &node->fake.unpacked);
    cr_assert_not_null(response);
    return response;
}

const char *test_host_value(struct test_host *node, uint64_t id)
{
    const Norikv__V1__GetResponse *response = test_host_get_response(node, id);
    char *text = nk_arena_alloc(&node->fake.unpacked, response->value.len + 1);
    if (response->value.len > 0) {
        memcpy(text, response->value.data, response->value.len);
    }
    text[response->value.len] = '\0';
    return text;
}
