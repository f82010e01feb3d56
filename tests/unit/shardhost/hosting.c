#include "hosting.h"

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/limits.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/shardhost/cluster/bootstrap/bootstrap.h"
#include "services/shardhost/shardhost.h"

static const struct nk_role_ops *const ops = &shardhost_role_ops;

static char reason_memory[256];

enum nk_err hosting_try_start(struct hosting *hosting, const char **out_reason)
{
    struct nk_text reason;
    nk_text_init(&reason, reason_memory, sizeof reason_memory);
    *out_reason = reason_memory;
    enum nk_err err = ops->init(&hosting->fake.context, &hosting->role, &reason);
    if (err != NK_OK) {
        fake_env_restart(&hosting->fake);
    }
    return err;
}

enum nk_err hosting_fault(struct hosting *hosting, const char **out_reason)
{
    struct nk_text reason;
    nk_text_init(&reason, reason_memory, sizeof reason_memory);
    *out_reason = reason_memory;
    return ops->fault(hosting->role, &reason);
}

static void start(struct hosting *hosting)
{
    const char *reason;
    cr_assert_eq(hosting_try_start(hosting, &reason), NK_OK, "%s", reason);
    hosting_meet(hosting);
}

void hosting_meet(struct hosting *hosting)
{
    hosting->gateway = fake_env_inbound_peer(&hosting->fake);
    hosting->incarnation = hosting->fake.context.incarnation;
}

/* Bootstraps a single-node cluster directly, so that the test does not have to wait for gossip. */
static void bootstrap_store(struct hosting *hosting)
{
    struct nk_prng prng;
    struct identity identity;
    struct nk_text reason;
    nk_text_init(&reason, reason_memory, sizeof reason_memory);
    nk_prng_init(&prng, 1);
    identity_begin(&identity, &prng);
    cr_assert_eq(bootstrap_new_cluster(&hosting->fake.context, &identity, &identity.store, 1, &prng,
                                       &reason),
                 NK_OK, "%s", reason_memory);
}

/* Creates the environment and the store, but does not start the role. */
static void prepare(struct hosting *hosting)
{
    *hosting = (struct hosting){.id_next = 1, .shard = HOSTING_SHARD};
    fake_env_open(&hosting->fake);
    hosting->fake.config.raft.segment_bytes = 4 * NK_MIB;
    hosting->fake.config.disk.reserve_bytes = 0;
    hosting->fake.config.lsm.memtable_bytes = 8 * NK_KIB;
    bootstrap_store(hosting);
}

void hosting_open_unformed(struct hosting *hosting)
{
    prepare(hosting);
    start(hosting);
}

void hosting_open(struct hosting *hosting)
{
    hosting_open_unformed(hosting);
    hosting_settle(hosting);
}

void hosting_open_leading(struct hosting *hosting)
{
    hosting_open(hosting);
    for (uint32_t i = 0; i < hosting->fake.config.cluster.total_shards; i++) {
        hosting->shard = i;
        uint64_t put = hosting_send_put(hosting, "first", "1");
        hosting_settle(hosting);
        cr_assert_eq(hosting_err(hosting, put), NK_OK);
    }
}

/* ---- Table read interception ---- */

static struct hosting *watched;

static void count(void)
{
    *(watched->fake.in_job ? &watched->tables.by_workers : &watched->tables.by_loop) += 1;
    if (watched->tables.meanwhile != NULL) {
        watched->tables.meanwhile(watched);
    }
}

static enum nk_err tables_open(void *ctx, const char *name, enum nk_fs_open mode,
                               struct nk_file **out_file)
{
    if (strstr(name, ".sst") != NULL) {
        count();
    }
    return watched->tables.inner->open(ctx, name, mode, out_file);
}

static enum nk_err tables_pread(void *ctx, struct nk_file *file, uint64_t offset, void *out_data,
                                size_t size, size_t *out_read)
{
    count();
    if (watched->tables.failure == NK_IO) {
        return NK_IO;
    }
    enum nk_err err = watched->tables.inner->pread(ctx, file, offset, out_data, size, out_read);
    if (watched->tables.failure == NK_CORRUPT && size > 0) {
        ((uint8_t *)out_data)[0] ^= 0xff;
    }
    return err;
}

void hosting_open_tables(struct hosting *hosting)
{
    prepare(hosting);
    watched = hosting;
    hosting->tables.inner = hosting->fake.env.fs.ops;
    hosting->tables.ops = *hosting->tables.inner;
    hosting->tables.ops.open = tables_open;
    hosting->tables.ops.pread = tables_pread;
    hosting->fake.env.fs.ops = &hosting->tables.ops;
    start(hosting);
    hosting_settle(hosting);
}

void hosting_restart_cold(struct hosting *hosting)
{
    hosting_restart(hosting);
    (void)hosting_send_get(hosting, "none", "");
    hosting_settle(hosting);
    hosting->tables.by_loop = 0;
    hosting->tables.by_workers = 0;
}

void hosting_open_cold(struct hosting *hosting)
{
    hosting_open_tables(hosting);
    cr_assert_eq(hosting_put_many(hosting, 8), 8);
    hosting_restart_cold(hosting);
}

/* ---- Shutdown and restart ---- */

void hosting_close(struct hosting *hosting)
{
    (void)fake_env_run_jobs(&hosting->fake);
    ops->deinit(&hosting->role);
    fake_env_close(&hosting->fake);
}

void hosting_kill(struct hosting *hosting)
{
    sim_fs_cut_power_after(hosting->fake.fs, 0);
    (void)fake_env_run_jobs(&hosting->fake);
    ops->deinit(&hosting->role);
    sim_fs_kill(hosting->fake.fs);
    fake_env_restart(&hosting->fake);
}

void hosting_restart(struct hosting *hosting)
{
    (void)fake_env_run_jobs(&hosting->fake);
    ops->deinit(&hosting->role);
    sim_fs_kill(hosting->fake.fs);
    fake_env_restart(&hosting->fake);
    start(hosting);
}

void hosting_register(struct hosting *hosting)
{
    nk_peer link = fake_env_link(&hosting->fake, "ipc:///data/run/gossip.bus");
    cr_assert_not_null(link);
    Norikv__Internal__V1__Registered answer;
    norikv__internal__v1__registered__init(&answer);
    answer.incarnation = hosting->fake.context.incarnation;
    answer.publisher = 50;
    answer.lease_ms = 600000;
    answer.publish_address = (char *)(uintptr_t) "fake://gossip.pub";
    fake_env_deliver(&shardhost_role_ops, hosting->role, link, NK_FRAME_REGISTERED, &answer.base);
    hosting_settle(hosting);
}

uint64_t hosting_send(struct hosting *hosting, Norikv__Internal__V1__ShardOp op,
                      struct nk_bytes request)
{
    Norikv__Internal__V1__ShardRequest message = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    message.id = hosting->id_next++;
    message.shard = hosting->shard;
    message.op = op;
    message.request.data = (uint8_t *)request.data;
    message.request.len = request.size;
    message.timeout_ms = 1000;
    Norikv__Internal__V1__ShardRequest *list[] = {&message};
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = hosting->incarnation;
    batch.requests = list;
    batch.n_requests = 1;
    fake_env_deliver(ops, hosting->role, hosting->gateway, NK_FRAME_SHARD_REQUESTS, &batch.base);
    return message.id;
}

void hosting_cancel(struct hosting *hosting, uint64_t *ids, size_t count)
{
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = hosting->incarnation;
    batch.cancelled = ids;
    batch.n_cancelled = count;
    fake_env_deliver(ops, hosting->role, hosting->gateway, NK_FRAME_SHARD_REQUESTS, &batch.base);
}

uint64_t hosting_send_message(struct hosting *hosting, Norikv__Internal__V1__ShardOp op,
                              const ProtobufCMessage *message)
{
    struct nk_buf packed = {0};
    size_t size = protobuf_c_message_get_packed_size(message);
    (void)protobuf_c_message_pack(message, nk_buf_extend(&packed, size));
    uint64_t id = hosting_send(hosting, op, nk_buf_bytes(&packed));
    nk_buf_deinit(&packed);
    return id;
}

static ProtobufCBinaryData data_of(const char *text)
{
    return (ProtobufCBinaryData){strlen(text), (uint8_t *)(uintptr_t)text};
}

const char *hosting_long_value(void)
{
    static char value[4000];
    memset(value, 'v', sizeof value - 1);
    return value;
}

uint64_t hosting_send_put(struct hosting *hosting, const char *key, const char *value)
{
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = data_of(key);
    put.value = data_of(value);
    return hosting_send_message(hosting, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT, &put.base);
}

uint64_t hosting_send_put_for(struct hosting *hosting, const char *key, uint64_t ttl_ms)
{
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = data_of(key);
    put.value = data_of("for a while");
    put.ttl_ms = ttl_ms;
    return hosting_send_message(hosting, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT, &put.base);
}

uint64_t hosting_send_delete(struct hosting *hosting, const char *key)
{
    Norikv__V1__DeleteRequest message = NORIKV__V1__DELETE_REQUEST__INIT;
    message.key = data_of(key);
    return hosting_send_message(hosting, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE,
                                &message.base);
}

uint64_t hosting_send_get(struct hosting *hosting, const char *key, const char *consistency)
{
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    get.key = data_of(key);
    get.consistency = (char *)(uintptr_t)consistency;
    return hosting_send_message(hosting, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET, &get.base);
}

const char *hosting_large_value(void)
{
    static char value[NK_VALUE_BYTES_MAX];
    memset(value, 'v', sizeof value - 1);
    return value;
}

void hosting_tick(struct hosting *hosting)
{
    (void)ops->tick(hosting->role);
}

size_t hosting_run_jobs_without_room(struct hosting *hosting)
{
    sim_fs_limit_space(hosting->fake.fs, 0);
    size_t count = fake_env_run_jobs(&hosting->fake);
    sim_fs_limit_space(hosting->fake.fs, UINT64_MAX);
    return count;
}

void hosting_settle(struct hosting *hosting)
{
    fake_env_settle(&hosting->fake, ops, hosting->role);
}

const Norikv__Internal__V1__ShardReply *hosting_reply(struct hosting *hosting, uint64_t id)
{
    struct fake_env *fake = &hosting->fake;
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

enum nk_err hosting_err(struct hosting *hosting, uint64_t id)
{
    const Norikv__Internal__V1__ShardReply *reply = hosting_reply(hosting, id);
    cr_assert_not_null(reply, "request %llu has no answer", (unsigned long long)id);
    return (enum nk_err)reply->err;
}

size_t hosting_put_many(struct hosting *hosting, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "k%zu", i);
        uint64_t put = hosting_send_put(hosting, key, hosting_long_value());
        hosting_settle(hosting);
        if (hosting_reply(hosting, put) == NULL || hosting_err(hosting, put) != NK_OK) {
            return i;
        }
    }
    return count;
}

const Norikv__V1__GetResponse *hosting_get_response(struct hosting *hosting, uint64_t id)
{
    cr_assert_eq(hosting_err(hosting, id), NK_OK);
    const Norikv__Internal__V1__ShardReply *reply = hosting_reply(hosting, id);
    const Norikv__V1__GetResponse *response = (const Norikv__V1__GetResponse *)nk_unpack(
        &norikv__v1__get_response__descriptor,
        nk_bytes_of(reply->response.data, reply->response.len), &hosting->fake.unpacked);
    cr_assert_not_null(response);
    return response;
}

const char *hosting_value(struct hosting *hosting, uint64_t id)
{
    const Norikv__V1__GetResponse *response = hosting_get_response(hosting, id);
    char *text = nk_arena_alloc(&hosting->fake.unpacked, response->value.len + 1);
    if (response->value.len > 0) {
        memcpy(text, response->value.data, response->value.len);
    }
    text[response->value.len] = '\0';
    return text;
}
