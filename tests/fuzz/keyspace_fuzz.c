/* Splits the input into requests, each with a one-byte kind and a one-byte length, and runs them
 * against a new state machine. Whatever passes validation must be applied without an error and
 * preserve the invariants of keyspaces. The input is also decoded as each type of record. */

#include "common/base/assert.h"
#include "proto/frame.h"
#include "services/shardhost/engine/kv/keyspace/records.h"
#include "tests/sim/env/fs.h"

enum request_kind {
    REQUEST_WRITE,
    REQUEST_READ,
    REQUEST_RESTORE,

    /* Advances the clocks by the length in seconds, and applies the commands of a review. */
    REQUEST_REVIEW,
    REQUEST_KIND_COUNT,
};

struct shard {
    struct kv *kv;
    struct kv_stamp stamp;
    uint64_t index;
};

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void pack_response(struct kv_query **query)
{
    struct nk_buf packed = {0};
    nk_pack(&kv_query_response(*query)->base, &packed);
    nk_buf_deinit(&packed);
    kv_query_close(query);
}

/* Returns false if the request is invalid. */
static bool apply_request(struct shard *shard, enum kv_op op, struct nk_bytes request)
{
    if (kv_request_check(shard->kv, op, request) != NK_OK) {
        return false;
    }
    struct nk_buf payload = {0};
    kv_command_encode(op, &shard->stamp, request, &payload);
    struct kv_result result;
    enum nk_err err = kv_apply(shard->kv, (struct lsm_sequence){1, ++shard->index},
                               nk_buf_bytes(&payload), NULL, &result);
    NK_ASSERT(err == NK_OK);
    if (op == KV_OP_KEYSPACE && result.err == NK_OK) {
        struct kv_query *query = kv_query_of_write(shard->kv, result.keyspace);
        pack_response(&query);
    }
    nk_buf_deinit(&payload);
    return true;
}

static void run_query(struct shard *shard, struct nk_bytes request)
{
    struct kv_query *query;
    if (kv_query_open(request, &query) != NK_OK) {
        return;
    }
    struct kv_reader reader;
    kv_reader_acquire(shard->kv, &reader);
    enum nk_err err = kv_query_run(query, &reader, LSM_MEMORY);
    while (err == NK_WOULD_BLOCK) {
        err = kv_query_run(query, &reader, LSM_DISK);
    }
    NK_ASSERT(err == NK_OK);
    pack_response(&query);
    kv_reader_release(&reader);
}

static void run_review(struct shard *shard, uint64_t elapsed_ms)
{
    shard->stamp.time.log_ms += elapsed_ms;
    shard->stamp.time.wall_ms += elapsed_ms;
    struct kv_keyspace_review review = {.now_ms = shard->stamp.time.log_ms, .history_ms = 100000};
    struct kv_reader reader;
    kv_reader_acquire(shard->kv, &reader);
    enum nk_err err = kv_reader_review_keyspaces(&reader, &review);
    NK_ASSERT(err == NK_OK);
    kv_reader_release(&reader);
    for (size_t i = 0; i < review.command_count; i++) {
        bool applied =
            apply_request(shard, KV_OP_KEYSPACE, nk_buf_bytes(&review.commands[i].request));
        NK_ASSERT(applied);
        nk_buf_deinit(&review.commands[i].request);
    }
}

static void run_requests(struct shard *shard, struct nk_bytes input)
{
    for (struct nk_reader reader = nk_reader_of(input); nk_reader_remaining(&reader) >= 2;) {
        enum request_kind kind = nk_read_u8(&reader) % REQUEST_KIND_COUNT;
        size_t length = nk_read_u8(&reader);
        if (kind == REQUEST_REVIEW) {
            run_review(shard, length * NK_MS_PER_SEC);
            continue;
        }
        struct nk_bytes request =
            nk_read_bytes(&reader, nk_min_size(length, nk_reader_remaining(&reader)));
        if (kind == REQUEST_READ) {
            run_query(shard, request);
        } else {
            (void)apply_request(shard, kind == REQUEST_WRITE ? KV_OP_KEYSPACE : KV_OP_RESTORE,
                                request);
        }
    }
}

static void decode_records(struct nk_bytes input)
{
    (void)keyspace_meta_decode(input, &(struct keyspace_meta){0});
    (void)keyspace_head_decode(input, &(struct keyspace_head){0}, &(struct nk_bytes){0});
    (void)keyspace_event_decode(input, &(struct keyspace_event){0});
    (void)keyspace_lease_decode(nk_bytes_of("12345678", 8), input, &(struct keyspace_lease){0});
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    decode_records(nk_bytes_of(data, size));
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    struct lsm_options options = {.memtable_bytes = 64 * NK_MIB,
                                  .write_buffer_total_bytes = 64 * NK_MIB};
    struct lsm_engine *engine;
    struct lsm_db *db;
    struct nk_arena arena;
    struct shard shard = {0};
    kv_arena_init(&arena);
    lsm_engine_open(&fs, &options, &engine);
    lsm_open_new(engine, "s", &db);
    enum nk_err err = kv_open(db, &(struct kv_options){.arena = &arena}, &shard.kv);
    NK_ASSERT(err == NK_OK);

    run_requests(&shard, nk_bytes_of(data, size));
    char memory[128];
    struct nk_text problem;
    nk_text_init(&problem, memory, sizeof memory);
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(db);
    err = kv_check_keyspaces(snapshot, &problem);
    NK_ASSERT(err == NK_OK);
    lsm_snapshot_release(&snapshot);

    kv_close(&shard.kv);
    nk_arena_deinit(&arena);
    lsm_close(&db);
    lsm_engine_close(&engine);
    sim_fs_free(&sim);
    return 0;
}
