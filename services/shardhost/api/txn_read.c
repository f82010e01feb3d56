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
 *   plan     a struct read_clock, followed by a struct planned_key and the bytes of each key
 *   values   a struct found_value and the bytes of the value for each key */

#include "services/shardhost/api/txn_read.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "services/shardhost/api/get.h"
#include "services/shardhost/api/ownership.h"
#include "services/shardhost/api/read.h"
#include "services/shardhost/replica/table_read.h"
#include "services/shardhost/replica/write_response.h"

struct planned_key {
    size_t size;
    bool is_check;
    bool has_if_match;
    struct lsm_sequence if_match;
};

struct found_value {
    struct planned_key key;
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

/* An upper bound on the encoded size of a result, excluding its value. */
#define RESULT_OVERHEAD_BYTES ((size_t)96)

static const char too_large_text[] =
    "the response to the transaction would exceed 4 MiB; read fewer keys at a time";

static void read_struct(struct nk_reader *reader, void *out, size_t size)
{
    struct nk_bytes bytes = nk_read_bytes(reader, size);
    NK_ASSERT(bytes.size == size);
    memcpy(out, bytes.data, size);
}

/* Looks up the keys of a plan in `snapshot` or, if it is NULL, in the memory of `kv`, and appends
 * their values to `out_values`. Returns NK_EXPIRED if the read must wait for a CLOCK command,
 * NK_RESPONSE_FULL if the values are too large, or an error of kv_get.
 *
 * If the values exceed a nonzero `bytes_max`, they are only measured, and *out_discarded_bytes is
 * set to an upper bound on the size of the response. Otherwise, it is set to 0. */
static enum nk_err look_up_keys(struct kv *kv, const struct kv_reader *snapshot,
                                struct nk_bytes plan, size_t bytes_max, struct nk_buf *out_values,
                                size_t *out_discarded_bytes)
{
    struct nk_reader reader = nk_reader_of(plan);
    struct read_clock clock;
    read_struct(&reader, &clock, sizeof clock);
    struct nk_buf bytes = {0};
    size_t total_bytes = 0;
    size_t count = 0;
    bool discards = false;
    enum nk_err err = NK_OK;
    while (err == NK_OK && nk_reader_remaining(&reader) > 0) {
        struct planned_key planned;
        read_struct(&reader, &planned, sizeof planned);
        struct nk_bytes key = nk_read_bytes(&reader, planned.size);
        struct nk_buf *out_bytes = planned.is_check ? NULL : &bytes;
        struct kv_value value;
        struct found_value found = {.exists = false};
        err = snapshot != NULL ? kv_reader_get(snapshot, key, &value, out_bytes)
                               : kv_get(kv, key, LSM_MEMORY, &value, out_bytes);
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
        count++;
        discards = bytes_max != 0 && total_bytes > bytes_max;
        if (err == NK_OK && !discards) {
            found.key = planned;
            nk_buf_append(out_values, nk_bytes_of(&found, sizeof found));
            nk_buf_append(out_values, nk_bytes_of(bytes.data, found.size));
        }
    }
    nk_buf_deinit(&bytes);
    *out_discarded_bytes = discards ? total_bytes + count * RESULT_OVERHEAD_BYTES : 0;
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

static void respond_to_checks(const struct request *txn, struct nk_bytes values)
{
    struct kv_op_result checks[NK_TXN_OPS_MAX];
    struct kv_result result = {.err = NK_OK, .ops = checks};
    for (struct nk_reader reader = nk_reader_of(values); nk_reader_remaining(&reader) > 0;) {
        struct found_value found;
        read_struct(&reader, &found, sizeof found);
        struct kv_op_result *check = &checks[result.op_count++];
        *check = (struct kv_op_result){
            .type = KV_KEY_CHECK, .expected = found.key.if_match, .found = found.version};
        check->status = kv_evaluate_condition(check, found.key.has_if_match);
        if (check->status != KV_STATUS_OK) {
            result.err = NK_CONFLICT;
        }
    }
    write_response_send_txn(txn, &result);
}

/* Completes a transaction with the result of look_up_keys. */
static void complete_txn_read(const struct request *txn, enum nk_err err, struct nk_bytes values,
                              size_t discarded_bytes)
{
    if (err == NK_OK && discarded_bytes > 0) {
        replies_withhold(txn->replica->host->replies, txn->caller, discarded_bytes);
    } else if (err == NK_OK) {
        struct found_value first;
        NK_ASSERT(values.size >= sizeof first);
        memcpy(&first, values.data, sizeof first);
        (first.key.is_check ? respond_to_checks : respond_with_values)(txn, values);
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
    read->err = look_up_keys(NULL, &read->reader, nk_buf_bytes(&read->keys),
                             read->response_bytes_max, &read->value, &read->discarded_bytes);
}

static void txn_read_done(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    const struct request *txn = table_read_request(read);
    if (txn != NULL) {
        complete_txn_read(txn, read->err, nk_buf_bytes(&read->value), read->discarded_bytes);
    }
    table_read_end(read);
}

static struct nk_bytes key_of_op(const Norikv__V1__Op *op)
{
    return nk_bytes_of_binary(op->op_case == NORIKV__V1__OP__OP_CHECK ? op->check->key
                                                                      : op->get->key);
}

static void add_to_plan(struct nk_buf *plan, const Norikv__V1__Op *op)
{
    struct nk_bytes key = key_of_op(op);
    struct planned_key planned = {.size = key.size,
                                  .is_check = op->op_case == NORIKV__V1__OP__OP_CHECK};
    if (planned.is_check && op->check->if_match != NULL) {
        planned.has_if_match = true;
        planned.if_match =
            (struct lsm_sequence){op->check->if_match->term, op->check->if_match->index};
    }
    nk_buf_append(plan, nk_bytes_of(&planned, sizeof planned));
    nk_buf_append(plan, key);
}

static void read_keys(const struct request *txn, const Norikv__V1__TxnRequest *request,
                      enum nk_consistency mode)
{
    struct nk_buf plan = {0};
    struct read_clock clock = read_clock_of_snapshot(txn->replica, mode, txn->received_us);
    nk_buf_append(&plan, nk_bytes_of(&clock, sizeof clock));
    for (size_t i = 0; i < request->n_ops; i++) {
        add_to_plan(&plan, request->ops[i]);
    }
    struct nk_buf values = {0};
    size_t discarded_bytes;
    enum nk_err err = look_up_keys(txn->replica->kv, NULL, nk_buf_bytes(&plan),
                                   txn->caller.response_bytes_max, &values, &discarded_bytes);
    if (err != NK_WOULD_BLOCK) {
        complete_txn_read(txn, err, nk_buf_bytes(&values), discarded_bytes);
    } else if (table_read_begin(txn, nk_buf_bytes(&plan), request->n_ops, txn_read_run,
                                txn_read_done) != NK_OK) {
        read_reject(txn, NK_BUSY, "OVERLOADED: too many pending disk reads");
    }
    nk_buf_deinit(&values);
    nk_buf_deinit(&plan);
}

/* Finds the strongest consistency level of a transaction. Returns false unless the transaction
 * consists of 1 to NK_TXN_OPS_MAX valid gets, or of as many checks. */
static bool find_strongest_mode(const Norikv__V1__TxnRequest *request,
                                enum nk_consistency *out_mode)
{
    *out_mode = NK_CONSISTENCY_STALE;
    for (size_t i = 0; i < request->n_ops; i++) {
        const Norikv__V1__Op *op = request->ops[i];
        enum nk_consistency mode = NK_CONSISTENCY_LINEARIZABLE;
        bool is_valid = op->op_case == NORIKV__V1__OP__OP_GET
                            ? nk_consistency_parse(nk_bytes_of_string(op->get->consistency), &mode)
                            : op->op_case == NORIKV__V1__OP__OP_CHECK;
        if (!is_valid || op->op_case != request->ops[0]->op_case) {
            return false;
        }
        *out_mode = mode < *out_mode ? mode : *out_mode;
    }
    return request->n_ops >= 1 && request->n_ops <= NK_TXN_OPS_MAX;
}

static bool require_own_keys(const struct request *txn, const Norikv__V1__TxnRequest *request)
{
    struct nk_bytes keys[NK_TXN_OPS_MAX];
    for (size_t i = 0; i < request->n_ops; i++) {
        keys[i] = key_of_op(request->ops[i]);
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
