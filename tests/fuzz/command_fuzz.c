/* Splits the input into log entries with two-byte length prefixes and applies them to a new state
 * machine. kv_apply must either produce a result or reject the entry as corrupt or too new. It must
 * never reject a request that kv_request_decode accepts.
 *
 * At the end, the expiration index is swept. Every planned sweep must be a valid request. */

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/units.h"
#include "services/shardhost/engine/kv/kv.h"
#include "tests/sim/env/fs.h"

/* The size of the command header in each format version (see
 * services/shardhost/engine/kv/FORMAT.md). */
static const size_t header_bytes[] = {SIZE_MAX, SIZE_MAX, SIZE_MAX, 26, 26};

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static bool validate_request(struct kv *kv, struct nk_bytes payload)
{
    size_t version = payload.size > 0 ? payload.data[0] : 0;
    if (version >= NK_COUNT_OF(header_bytes) || payload.size < header_bytes[version]) {
        return false;
    }
    enum kv_op op = (enum kv_op)payload.data[1];
    struct nk_bytes request =
        nk_bytes_of(payload.data + header_bytes[version], payload.size - header_bytes[version]);
    struct kv_request decoded;
    if (kv_request_decode(kv, op, request, &decoded) != NK_OK) {
        return false;
    }
    for (size_t i = 0; i < decoded.key_count; i++) {
        NK_ASSERT(decoded.keys[i].size >= 1 && decoded.keys[i].size <= NK_KEY_BYTES_MAX);
    }
    NK_ASSERT(kv_rewrite_bytes(kv, &decoded) <= KV_TOUCHED_BYTES_MAX);

    /* All data is in the memtable, so the prefetch cannot block. */
    struct nk_buf cold = {0};
    enum nk_err err = kv_prefetch(kv, &decoded, kv_time(kv).log_ms, &cold);
    NK_ASSERT(err == NK_OK);
    nk_buf_deinit(&cold);
    return true;
}

/* Applies an entry. Returns false if the entry is rejected, which stops the replica. */
static bool apply_entry(struct kv *kv, uint64_t index, struct nk_bytes payload)
{
    bool checked = validate_request(kv, payload);
    struct kv_result result = {0};
    enum nk_err err = kv_apply(kv, (struct lsm_sequence){1, index}, payload, NULL, &result);
    if (err != NK_OK) {
        NK_ASSERT(err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW);
        NK_ASSERT(!checked);
        return false;
    }
    NK_ASSERT(result.err == NK_OK || result.err == NK_CONFLICT || result.err == NK_EXISTS ||
              result.err == NK_INVALID);
    return true;
}

static void apply_sweep(struct kv *kv, uint64_t index, enum kv_sweep_goal goal)
{
    struct kv_sweep sweep = {.goal = goal, .now_ms = UINT64_MAX};
    kv_sweep_begin(kv, &sweep);
    enum nk_err err = kv_sweep_plan(&sweep);
    NK_ASSERT(err == NK_OK);
    if (sweep.request.size > 0) {
        struct nk_buf payload = {0};
        struct kv_stamp stamp = {.time.log_ms = sweep.now_ms};
        kv_command_encode(KV_OP_SWEEP, &stamp, nk_buf_bytes(&sweep.request), &payload);
        bool applied = apply_entry(kv, index, nk_buf_bytes(&payload));
        NK_ASSERT(applied);
        nk_buf_deinit(&payload);
    }
    kv_sweep_end(&sweep);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    struct lsm_options options = {
        .memtable_bytes = 4 * NK_MIB,
        .write_buffer_total_bytes = 4 * NK_MIB,
        .block_cache_bytes = NK_MIB,
    };
    struct lsm_engine *engine;
    struct lsm_db *db;
    struct kv *kv;
    struct nk_arena arena;
    kv_arena_init(&arena);
    struct kv_options kv_options = {.shard = 1, .arena = &arena};
    lsm_engine_open(&fs, &options, &engine);
    enum nk_err err = lsm_open(engine, "s", &db, NULL);
    NK_ASSERT(err == NK_OK);
    err = kv_open(db, &kv_options, &kv);
    NK_ASSERT(err == NK_OK);

    struct nk_reader reader = nk_reader_of(nk_bytes_of(data, size));
    bool running = true;
    uint64_t index = 1;
    for (; running && nk_reader_remaining(&reader) >= 2; index++) {
        size_t length = nk_read_u16(&reader);
        length = nk_min_size(length, nk_reader_remaining(&reader));
        running = apply_entry(kv, index, nk_read_bytes(&reader, length));
    }
    apply_sweep(kv, index, KV_SWEEP_PRUNE);
    apply_sweep(kv, index + 1, KV_SWEEP_EXPIRE);
    kv_close(&kv);
    nk_arena_deinit(&arena);
    lsm_close(&db);
    lsm_engine_close(&engine);
    sim_fs_free(&sim);
    return 0;
}
