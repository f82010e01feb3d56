#include "store.h"

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/engine/kv/expire.h"

static void open_all(struct store *store)
{
    lsm_engine_open(&store->handle, &store->options, &store->engine);
    struct lsm_fault fault = {0};
    enum nk_err err = lsm_open(store->engine, STORE_DIRECTORY, &store->db, &fault);
    cr_assert_eq(err, NK_OK, "lsm_open: %s %s", nk_err_name(err), fault.file);
    struct kv_options options = {.shard = STORE_SHARD, .arena = &store->arena};
    cr_assert_eq(kv_open(store->db, &options, &store->kv), NK_OK);
}

void store_start(struct store *store)
{
    memset(store, 0, sizeof *store);
    store->fs = sim_fs_new(1);
    store->handle = sim_fs_handle(store->fs);
    store->options.memtable_bytes = 256 * NK_KIB;
    store->options.write_buffer_total_bytes = NK_MIB;
    store->options.block_cache_bytes = NK_MIB;
    store->options.filter_bits_per_key = 10;
    store->options.compression = LSM_COMPRESSION_NONE;
    store->options.ephemeral_prefix = KV_SESSION_PREFIX;
    store->options.expiry_limit_ms = kv_expiry_limit_ms;
    store->term = 3;
    store->stamp.time = (struct kv_time){.log_ms = 1000, .wall_ms = 2000};
    store->stamp.session_ttl_ms = 500;
    kv_arena_init(&store->arena);
    open_all(store);
}

void store_close(struct store *store)
{
    kv_close(&store->kv);
    lsm_close(&store->db);
    lsm_engine_close(&store->engine);
}

void store_stop(struct store *store)
{
    store_close(store);
    nk_arena_deinit(&store->arena);
    sim_fs_free(&store->fs);
    for (size_t i = 0; i < store->entry_count; i++) {
        nk_buf_deinit(&store->entries[i].payload);
        nk_free(store->entries[i].op_results);
    }
    nk_free(store->entries);
}

/* ---- Commands ---- */

static ProtobufCBinaryData binary(const char *text)
{
    ProtobufCBinaryData data = {text == NULL ? 0 : strlen(text), (uint8_t *)(uintptr_t)text};
    return data;
}

static void pack(const ProtobufCMessage *message, struct nk_buf *out)
{
    size_t size = protobuf_c_message_get_packed_size(message);
    protobuf_c_message_pack(message, nk_buf_extend(out, size));
}

/* A request message and the storage for the fields that it points to. */
struct packed_op {
    Norikv__V1__Op op;
    Norikv__V1__Version if_match;
    union {
        ProtobufCMessage base;
        Norikv__V1__PutRequest put;
        Norikv__V1__DeleteRequest drop;
        Norikv__V1__IncrementRequest increment;
        Norikv__V1__CheckRequest check;
        Norikv__V1__TouchRequest touch;
    };
};

static char *idempotency_key_of(const struct request *request)
{
    return (char *)(uintptr_t)(request->idempotency_key != NULL ? request->idempotency_key : "");
}

static void build_op(const struct request *request, struct packed_op *out)
{
    norikv__v1__op__init(&out->op);
    norikv__v1__version__init(&out->if_match);
    out->if_match.term = request->if_match.term;
    out->if_match.index = request->if_match.index;
    Norikv__V1__Version *if_match = request->has_if_match ? &out->if_match : NULL;
    if (request->is_check) {
        norikv__v1__check_request__init(&out->check);
        out->check.key = binary(request->key);
        out->check.if_match = if_match;
        out->op.op_case = NORIKV__V1__OP__OP_CHECK;
        out->op.check = &out->check;
    } else if (request->op == KV_OP_PUT) {
        norikv__v1__put_request__init(&out->put);
        out->put.key = binary(request->key);
        out->put.value = binary(request->value);
        out->put.ttl_ms = request->ttl_ms;
        out->put.keep_ttl = request->keep_ttl;
        out->put.idempotency_key = idempotency_key_of(request);
        out->put.if_match = if_match;
        out->op.op_case = NORIKV__V1__OP__OP_PUT;
        out->op.put = &out->put;
    } else if (request->op == KV_OP_DELETE) {
        norikv__v1__delete_request__init(&out->drop);
        out->drop.key = binary(request->key);
        out->drop.idempotency_key = idempotency_key_of(request);
        out->drop.if_match = if_match;
        out->op.op_case = NORIKV__V1__OP__OP_DELETE;
        out->op.delete_ = &out->drop;
    } else if (request->op == KV_OP_TOUCH) {
        norikv__v1__touch_request__init(&out->touch);
        out->touch.key = binary(request->key);
        out->touch.ttl_ms = request->ttl_ms;
        out->touch.idempotency_key = idempotency_key_of(request);
        out->touch.if_match = if_match;
        out->op.op_case = NORIKV__V1__OP__OP_TOUCH;
        out->op.touch = &out->touch;
    } else {
        cr_assert_eq(request->op, KV_OP_INCREMENT);
        norikv__v1__increment_request__init(&out->increment);
        out->increment.key = binary(request->key);
        out->increment.delta = request->delta;
        out->increment.ttl_ms = request->ttl_ms;
        out->increment.idempotency_key = idempotency_key_of(request);
        out->op.op_case = NORIKV__V1__OP__OP_INCREMENT;
        out->op.increment = &out->increment;
    }
}

static void pack_txn(const struct request *request, struct nk_buf *out)
{
    struct packed_op storage[NK_TXN_OPS_MAX + 1];
    Norikv__V1__Op *ops[NK_COUNT_OF(storage)];
    cr_assert_leq(request->op_count, NK_COUNT_OF(storage));
    for (size_t i = 0; i < request->op_count; i++) {
        build_op(&request->ops[i], &storage[i]);
        ops[i] = &storage[i].op;
    }
    Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
    txn.ops = ops;
    txn.n_ops = request->op_count;
    txn.idempotency_key = idempotency_key_of(request);
    pack(&txn.base, out);
}

void request_pack(const struct request *request, struct nk_buf *out)
{
    if (request->op == KV_OP_TXN) {
        pack_txn(request, out);
    } else if (request->op != KV_OP_CLOCK) {
        struct packed_op op;
        build_op(request, &op);
        pack(&op.base, out);
    }
}

static struct lsm_sequence next_version(const struct store *store)
{
    struct lsm_sequence version = {store->term, store->entry_count + 1};
    return version;
}

struct kv_result store_apply_payload(struct store *store, struct nk_bytes payload)
{
    store->entries =
        nk_grow(store->entries, store->entry_count, &store->entry_capacity, sizeof *store->entries);
    struct store_entry *entry = &store->entries[store->entry_count];
    memset(entry, 0, sizeof *entry);
    entry->version = next_version(store);
    nk_buf_append(&entry->payload, payload);
    store->entry_count++;
    enum nk_err err = kv_apply(store->kv, entry->version, payload, NULL, &entry->result);
    cr_assert_eq(err, NK_OK, "kv_apply: %s", nk_err_name(err));
    if (entry->result.op_count > 0) {
        size_t size = entry->result.op_count * sizeof *entry->op_results;
        entry->op_results = memcpy(nk_alloc(size), entry->result.ops, size);
        entry->result.ops = entry->op_results;
    }
    return entry->result;
}

struct kv_result store_apply(struct store *store, const struct request *request)
{
    struct nk_buf packed;
    struct nk_buf payload;
    nk_buf_init(&packed);
    nk_buf_init(&payload);
    request_pack(request, &packed);
    cr_assert_eq(kv_request_check(store->kv, request->op, nk_buf_bytes(&packed)), NK_OK);
    kv_command_encode(request->op, &store->stamp, nk_buf_bytes(&packed), &payload);
    struct kv_result result = store_apply_payload(store, nk_buf_bytes(&payload));
    nk_buf_deinit(&packed);
    nk_buf_deinit(&payload);
    return result;
}

size_t store_apply_without_blocking(struct store *store, const struct request *request,
                                    struct lsm_sequence version, struct kv_result *out_result)
{
    struct nk_buf packed = {0};
    struct nk_buf payload = {0};
    struct nk_buf keys = {0};
    request_pack(request, &packed);
    kv_command_encode(request->op, &store->stamp, nk_buf_bytes(&packed), &payload);
    size_t rounds = 0;
    enum nk_err err;
    while ((err = kv_apply(store->kv, version, nk_buf_bytes(&payload), &keys, out_result)) ==
           NK_WOULD_BLOCK) {
        rounds++;
        cr_assert_lt(rounds, 10);
        struct kv_reader reader;
        struct nk_buf records = {0};
        kv_reader_acquire(store->kv, &reader);
        cr_assert_eq(kv_reader_copy(&reader, nk_buf_bytes(&keys), &records), NK_OK);
        kv_reader_release(&reader);
        kv_provide_records(store->kv, &records);
        nk_buf_deinit(&records);
        nk_buf_clear(&keys);
    }
    cr_assert_eq(err, NK_OK);
    nk_buf_deinit(&packed);
    nk_buf_deinit(&payload);
    nk_buf_deinit(&keys);
    return rounds;
}

enum nk_err store_try(struct store *store, struct nk_bytes payload)
{
    struct kv_result result;
    return kv_apply(store->kv, next_version(store), payload, NULL, &result);
}

struct kv_result store_put(struct store *store, const char *key, const char *value)
{
    struct request request = {.op = KV_OP_PUT, .key = key, .value = value};
    return store_apply(store, &request);
}

struct kv_result store_delete(struct store *store, const char *key)
{
    struct request request = {.op = KV_OP_DELETE, .key = key};
    return store_apply(store, &request);
}

void store_clock(struct store *store, uint64_t now_ms)
{
    store->stamp.time.log_ms = now_ms;
    struct request request = {.op = KV_OP_CLOCK};
    (void)store_apply(store, &request);
}

/* ---- Durability ---- */

enum nk_err store_flush_some(struct store *store)
{
    enum nk_err err = NK_OK;
    lsm_request_flush(store->db);
    while (err == NK_OK) {
        struct lsm_db *db = lsm_engine_pick(store->engine, 0);
        if (db == NULL) {
            break;
        }
        bool more = true;
        while (err == NK_OK && more) {
            err = lsm_work(db, SIZE_MAX, &more);
        }
        lsm_work_ended(db, 0);
    }
    return err;
}

void store_flush(struct store *store)
{
    cr_assert_eq(store_flush_some(store), NK_OK);
    cr_assert_eq(lsm_durable(store->db).index, store->entry_count);
}

void store_cut_flush(struct store *store, uint64_t operations)
{
    sim_fs_cut_power_after(store->fs, operations);

    /* Ignore the result, because recovery must work whether or not the flush completed. */
    (void)store_flush_some(store);
}

void store_recover(struct store *store)
{
    open_all(store);
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(store->db, &applied, &image);
    cr_assert_leq(applied.index, store->entry_count);
    for (uint64_t i = applied.index; i < store->entry_count; i++) {
        struct store_entry *entry = &store->entries[i];
        struct kv_result again;
        cr_assert_eq(
            kv_apply(store->kv, entry->version, nk_buf_bytes(&entry->payload), NULL, &again),
            NK_OK);
        cr_assert(result_equal(&again, &entry->result), "entry %llu produced a different result",
                  (unsigned long long)i + 1);
    }
}

void store_crash(struct store *store, struct nk_prng *prng)
{
    store_close(store);
    sim_fs_crash(store->fs, prng);
    store_recover(store);
}

/* ---- Inspection ---- */

const char *store_get(struct store *store, const char *key)
{
    static char text[32 * 1024];
    struct nk_buf bytes;
    struct kv_value value;
    nk_buf_init(&bytes);
    enum nk_err err = kv_get(store->kv, nk_bytes_of_string(key), LSM_DISK, &value, &bytes);
    cr_assert(err == NK_OK || err == NK_NOT_FOUND, "kv_get: %s", nk_err_name(err));
    cr_assert_lt(bytes.size, sizeof text);
    memcpy(text, bytes.size == 0 ? (const uint8_t *)"" : bytes.data, bytes.size);
    text[err == NK_OK ? bytes.size : 0] = '\0';
    nk_buf_deinit(&bytes);
    return text;
}

static void append_number(struct nk_buf *out, uint64_t number)
{
    nk_buf_append(out, nk_bytes_of(&number, sizeof number));
}

void store_dump(struct store *store, struct nk_buf *out)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(store->db);
    struct lsm_iter *iter;
    lsm_iter_open(snapshot, nk_bytes_of(NULL, 0), nk_bytes_of(NULL, 0), &iter);
    struct nk_bytes key;
    struct nk_bytes value;
    struct lsm_entry entry;
    enum nk_err err;
    while ((err = lsm_iter_next(iter, &key, &entry, &value)) == NK_OK) {
        if (!kv_entry_is_live(&entry, kv_time(store->kv).log_ms)) {
            /* Skip dead records, because compaction may or may not have dropped them. */
            continue;
        }
        append_number(out, key.size);
        nk_buf_append(out, key);
        append_number(out, value.size);
        nk_buf_append(out, value);
        append_number(out, entry.sequence.term);
        append_number(out, entry.sequence.index);
        append_number(out, entry.origin.term);
        append_number(out, entry.origin.index);
        append_number(out, entry.expire_at_ms);
        append_number(out, entry.tombstone);
    }
    cr_assert_eq(err, NK_NOT_FOUND);
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(store->db, &applied, &image);
    append_number(out, applied.term);
    append_number(out, applied.index);
    nk_buf_append(out, image);
}

size_t store_count(struct store *store, char space)
{
    size_t count = 0;
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(store->db);
    struct lsm_iter *iter;
    lsm_iter_open(snapshot, nk_bytes_of(&space, 1), nk_bytes_of(NULL, 0), &iter);
    struct nk_bytes key;
    struct nk_bytes value;
    struct lsm_entry entry;
    while (lsm_iter_next(iter, &key, &entry, &value) == NK_OK && key.data[0] == (uint8_t)space) {
        count += !entry.tombstone;
    }
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
    return count;
}

bool version_equal(struct lsm_sequence a, struct lsm_sequence b)
{
    return a.term == b.term && a.index == b.index;
}

static bool op_result_equal(const struct kv_op_result *a, const struct kv_op_result *b)
{
    return a->type == b->type && a->status == b->status && version_equal(a->found, b->found) &&
           version_equal(a->expected, b->expected) && a->tombstoned == b->tombstoned &&
           a->counter == b->counter && a->ttl_ms == b->ttl_ms;
}

bool result_equal(const struct kv_result *a, const struct kv_result *b)
{
    bool equal = a->op_count == b->op_count;
    for (size_t i = 0; equal && i < a->op_count; i++) {
        equal = op_result_equal(&a->ops[i], &b->ops[i]);
    }
    return equal && a->err == b->err && version_equal(a->version, b->version) &&
           version_equal(a->found, b->found) && version_equal(a->expected, b->expected) &&
           a->tombstoned == b->tombstoned && a->replayed == b->replayed;
}

void store_sweep(struct store *store)
{
    while (kv_index_due_ms(store->kv) <= store->stamp.time.log_ms) {
        struct kv_sweep sweep = {.goal = KV_SWEEP_EXPIRE, .now_ms = store->stamp.time.log_ms};
        struct nk_buf payload = {0};
        kv_sweep_begin(store->kv, &sweep);
        cr_assert_eq(kv_sweep_plan(&sweep), NK_OK);
        kv_command_encode(KV_OP_SWEEP, &store->stamp, nk_buf_bytes(&sweep.request), &payload);
        kv_sweep_end(&sweep);
        cr_assert_eq(store_apply_payload(store, nk_buf_bytes(&payload)).err, NK_OK);
        nk_buf_deinit(&payload);
    }
}
