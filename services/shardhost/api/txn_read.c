/* A read-only transaction follows the rules of read.h. All keys are read from one snapshot, and
 * their expiry is checked against one clock reading that is taken together with the snapshot.
 *
 * The keys are first looked up on the event loop thread. If any key needs the disk, a worker reads
 * all keys again from a snapshot, because the values that were already found might be overwritten
 * in the meantime.
 *
 * A lookup reads a plan and produces a list of values. Both are flat buffers, which a table_read
 * carries to the worker and back:
 *
 *   plan     a struct read_clock, followed by a size_t and the bytes of each key
 *   values   a struct found_value and the bytes of the value for each key */

#include "services/shardhost/api/txn_read.h"

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/injected_bug.h"
#include "proto/frame.h"
#include "services/shardhost/api/get.h"
#include "services/shardhost/api/ownership.h"
#include "services/shardhost/api/read.h"
#include "services/shardhost/replica/table_read.h"

struct found_value {
    bool exists;
    struct lsm_sequence version;

    /* The remaining lifetime, or 0 if the key never expires. */
    uint64_t ttl_ms;
    size_t size;
};

/* An OpResult and the storage for the fields that it points to. */
struct get_result {
    Norikv__V1__OpResult result;
    struct get_response response;
};

static const char too_large_text[] =
    "the response to the transaction would exceed 4 MiB; read fewer keys at a time";

static void read_struct(struct nk_reader *reader, void *out, size_t size)
{
    memcpy(out, nk_read_bytes(reader, size).data, size);
}

/* Looks up the keys of a plan in `snapshot` or, if it is NULL, in the memory of `kv`, and appends
 * their values to `out_values`. Returns NK_EXPIRED if the read must wait for a CLOCK command,
 * NK_RESPONSE_FULL if the values are too large, or an error of kv_get. */
static enum nk_err look_up_keys(struct kv *kv, const struct kv_reader *snapshot,
                                struct nk_bytes plan, struct nk_buf *out_values)
{
    struct nk_reader reader = nk_reader_of(plan);
    struct read_clock clock;
    read_struct(&reader, &clock, sizeof clock);
    struct nk_buf bytes = {0};
    size_t total_bytes = 0;
    enum nk_err err = NK_OK;
    while (err == NK_OK && nk_reader_remaining(&reader) > 0) {
        size_t key_size;
        read_struct(&reader, &key_size, sizeof key_size);
        struct nk_bytes key = nk_read_bytes(&reader, key_size);
        struct kv_value value;
        struct found_value found = {.exists = false};
        err = snapshot != NULL ? kv_reader_get(snapshot, key, &value, &bytes)
                               : kv_get(kv, key, LSM_MEMORY, &value, &bytes);
        if (err == NK_OK && (value.expire_at_ms == 0 || value.expire_at_ms > clock.now_ms)) {
            found = (struct found_value){
                .exists = true,
                .version = value.version,
                .ttl_ms = value.expire_at_ms != 0 ? value.expire_at_ms - clock.now_ms : 0,
                .size = bytes.size,
            };
            total_bytes += bytes.size;
            err = total_bytes <= NK_RESPONSE_BYTES_MAX ? NK_OK : NK_RESPONSE_FULL;
        } else if (err == NK_OK && !clock.stale) {
            err = NK_EXPIRED;
        } else if (err == NK_NOT_FOUND) {
            err = NK_OK;
        }
        if (err == NK_OK) {
            nk_buf_append(out_values, nk_bytes_of(&found, sizeof found));
            nk_buf_append(out_values, nk_bytes_of(bytes.data, found.size));
        }
    }
    nk_buf_deinit(&bytes);
    return err;
}

static void respond_with_values(const struct request *txn, struct nk_bytes values)
{
    struct get_result *storage = nk_alloc(NK_TXN_OPS_MAX * sizeof *storage);
    Norikv__V1__OpResult *results[NK_TXN_OPS_MAX];
    Norikv__V1__TxnResponse response = NORIKV__V1__TXN_RESPONSE__INIT;
    response.succeeded = true;
    response.results = results;
    for (struct nk_reader reader = nk_reader_of(values); nk_reader_remaining(&reader) > 0;) {
        struct get_result *get = &storage[response.n_results];
        struct found_value found;
        read_struct(&reader, &found, sizeof found);
        get_response_init(&get->response, found.exists ? &found.version : NULL,
                          nk_read_bytes(&reader, found.size), found.ttl_ms);
        norikv__v1__op_result__init(&get->result);
        get->result.result_case = NORIKV__V1__OP_RESULT__RESULT_GET;
        get->result.get = &get->response.message;
        results[response.n_results++] = &get->result;
    }
    if (protobuf_c_message_get_packed_size(&response.base) <= NK_RESPONSE_BYTES_MAX) {
        replies_add(txn->replica->host->replies, txn->caller, NK_OK, NULL, &response.base);
    } else {
        read_reject(txn, NK_RESPONSE_FULL, too_large_text);
    }
    nk_free(storage);
}

/* Completes a transaction with the result of look_up_keys. */
static void complete_txn_read(const struct request *txn, enum nk_err err, struct nk_bytes values)
{
    if (err == NK_OK) {
        respond_with_values(txn, values);
    } else if (err == NK_EXPIRED) {
        read_await_expiry(txn);
    } else if (err == NK_RESPONSE_FULL) {
        read_reject(txn, err, too_large_text);
    } else {
        read_fail(txn, err);
    }
}

static void txn_read_run(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    read->err = look_up_keys(NULL, &read->reader, nk_buf_bytes(&read->keys), &read->value);
}

static void txn_read_done(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    const struct request *txn = table_read_request(read);
    if (txn != NULL) {
        complete_txn_read(txn, read->err, nk_buf_bytes(&read->value));
    }
    table_read_end(read);
}

static void read_keys(const struct request *txn, const Norikv__V1__TxnRequest *request,
                      enum nk_consistency mode)
{
    struct nk_buf plan = {0};
    struct read_clock clock = read_clock_of_snapshot(txn->replica, mode, txn->received_us);
    nk_buf_append(&plan, nk_bytes_of(&clock, sizeof clock));
    for (size_t i = 0; i < request->n_ops; i++) {
        const ProtobufCBinaryData *key = &request->ops[i]->get->key;
        nk_buf_append(&plan, nk_bytes_of(&key->len, sizeof key->len));
        nk_buf_append(&plan, nk_bytes_of(key->data, key->len));
    }
    struct nk_buf values = {0};
    enum nk_err err = look_up_keys(txn->replica->kv, NULL, nk_buf_bytes(&plan), &values);
    if (err != NK_WOULD_BLOCK) {
        complete_txn_read(txn, err, nk_buf_bytes(&values));
    } else if (table_read_begin(txn, nk_buf_bytes(&plan), txn_read_run, txn_read_done) != NK_OK) {
        read_reject(txn, NK_BUSY, "OVERLOADED: too many pending disk reads");
    }
    nk_buf_deinit(&values);
    nk_buf_deinit(&plan);
}

/* Finds the strongest consistency level of a transaction. Returns false unless the transaction
 * consists of 1 to NK_TXN_OPS_MAX valid gets. */
static bool find_strongest_mode(const Norikv__V1__TxnRequest *request,
                                enum nk_consistency *out_mode)
{
    *out_mode = NK_CONSISTENCY_STALE;
    for (size_t i = 0; i < request->n_ops; i++) {
        const Norikv__V1__Op *op = request->ops[i];
        enum nk_consistency mode;
        if (op->op_case != NORIKV__V1__OP__OP_GET ||
            !nk_consistency_parse(nk_bytes_of_string(op->get->consistency), &mode)) {
            return false;
        }
        *out_mode = mode < *out_mode && !NK_BUG_INJECTED(txn_read_uses_weakest_consistency)
                        ? mode
                        : *out_mode;
    }
    return request->n_ops >= 1 && request->n_ops <= NK_TXN_OPS_MAX;
}

static bool require_own_keys(const struct request *txn, const Norikv__V1__TxnRequest *request)
{
    struct nk_bytes keys[NK_TXN_OPS_MAX];
    for (size_t i = 0; i < request->n_ops; i++) {
        keys[i] = nk_bytes_of(request->ops[i]->get->key.data, request->ops[i]->get->key.len);
    }
    return ownership_require_keys(txn, keys, request->n_ops);
}

void txn_read_serve(const struct request *txn)
{
    struct nk_arena *arena = &txn->replica->host->decode;
    nk_arena_reset(arena);
    const Norikv__V1__TxnRequest *request = (const Norikv__V1__TxnRequest *)nk_unpack(
        &norikv__v1__txn_request__descriptor, txn->bytes, arena);
    enum nk_consistency mode;
    if (request == NULL || !find_strongest_mode(request, &mode)) {
        read_reject(txn, NK_INVALID, "malformed read-only TxnRequest");
    } else if (read_ensure_consistent(txn, mode) && read_ensure_open(txn) &&
               require_own_keys(txn, request)) {
        read_keys(txn, request, mode);
    }
}
