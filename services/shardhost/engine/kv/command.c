/* A command consists of a header with the values that the leader chose, followed by the client's
 * request verbatim, so that a put is copied rather than encoded again. FORMAT.md specifies the
 * encoding.
 *
 * Commands persist in the Raft log across upgrades, so a release must be able to read the commands
 * of every release that it can upgrade. */

#include "command.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/limits.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/wire.h"
#include "services/shardhost/engine/kv/keyspace/request.h"

#include "divergence.h"
#include "expire.h"
#include "state.h"

#define COMMAND_VERSION_0_10  3
#define COMMAND_VERSION_0_11  4
#define COMMAND_HEADER_BYTES  ((size_t)26)

/* The field numbers of PutRequest. Every request for a single key has the same key field. */
#define FIELD_KEY             1
#define FIELD_VALUE           2
#define FIELD_IDEMPOTENCY_KEY 4
#define FIELD_RETRY_UNTIL_MS  6

void kv_command_encode(enum kv_op op, const struct kv_stamp *stamp, struct nk_bytes request,
                       struct nk_buf *out)
{
    if (!kv_op_has_request(op)) {
        NK_ASSERT(request.size == 0);
    }
    nk_buf_reserve(out, COMMAND_HEADER_BYTES + request.size);
    uint8_t *header = nk_buf_extend(out, COMMAND_HEADER_BYTES);
    header[0] = stamp->uses_0_10_format ? COMMAND_VERSION_0_10 : COMMAND_VERSION_0_11;
    header[1] = (uint8_t)op;
    nk_put_u64(header + 2, stamp->time.log_ms);
    nk_put_u64(header + 10, stamp->time.wall_ms);
    nk_put_u64(header + 18, stamp->session_ttl_ms);
    nk_buf_append(out, request);
}

static enum nk_err decode_header(struct nk_bytes payload, struct kv_command *out_command,
                                 struct nk_bytes *out_request);

enum nk_err kv_command_decode(struct nk_bytes payload, struct nk_arena *arena,
                              struct kv_command *out_command)
{
    struct kv_command command = {0};
    struct nk_bytes request;
    enum nk_err err = decode_header(payload, &command, &request);
    if (err != NK_OK) {
        return err;
    }
    if (!kv_command_decode_request(command.op, request, arena, &command)) {
        return NK_CORRUPT;
    }
    *out_command = command;
    return NK_OK;
}

bool kv_command_has_op(struct nk_bytes payload, enum kv_op op)
{
    struct kv_command command = {0};
    struct nk_bytes request;
    return decode_header(payload, &command, &request) == NK_OK && command.op == op;
}

void kv_time_follow(struct kv_time *last, struct nk_bytes payload)
{
    struct kv_command command = {0};
    struct nk_bytes request;
    if (decode_header(payload, &command, &request) == NK_OK) {
        kv_time_raise(last, command.stamp.time);
    }
}

static enum nk_err decode_header(struct nk_bytes payload, struct kv_command *out_command,
                                 struct nk_bytes *out_request)
{
    struct nk_reader reader = nk_reader_of(payload);
    uint8_t version = nk_read_u8(&reader);
    if (version > COMMAND_VERSION_0_11) {
        return NK_FORMAT_TOO_NEW;
    }
    out_command->op = (enum kv_op)nk_read_u8(&reader);
    struct kv_stamp *stamp = &out_command->stamp;
    stamp->time.log_ms = nk_read_u64(&reader);
    stamp->time.wall_ms = nk_read_u64(&reader);
    stamp->session_ttl_ms = nk_read_u64(&reader);
    stamp->uses_0_10_format = version == COMMAND_VERSION_0_10;
    *out_request = nk_read_bytes(&reader, nk_reader_remaining(&reader));
    return reader.failed || version < COMMAND_VERSION_0_10 ? NK_CORRUPT : NK_OK;
}

static struct kv_key_op conditional_op(enum kv_key_op_type type, ProtobufCBinaryData key,
                                       const Norikv__V1__Version *if_match)
{
    struct kv_key_op op = {
        .type = type, .key = nk_bytes_of_binary(key), .has_if_match = if_match != NULL};
    if (if_match != NULL) {
        op.if_match = (struct lsm_sequence){if_match->term, if_match->index};
    }
    return op;
}

static struct kv_key_op put_op(const Norikv__V1__PutRequest *put)
{
    struct kv_key_op op = conditional_op(KV_KEY_PUT, put->key, put->if_match);
    op.value = nk_bytes_of_binary(put->value);
    op.ttl_ms = put->ttl_ms;
    op.keep_ttl = put->keep_ttl;
    return op;
}

static struct kv_key_op delete_op(const Norikv__V1__DeleteRequest *delete_request)
{
    return conditional_op(KV_KEY_DELETE, delete_request->key, delete_request->if_match);
}

static struct kv_key_op increment_op(const Norikv__V1__IncrementRequest *increment)
{
    return (struct kv_key_op){.type = KV_KEY_INCREMENT,
                              .key = nk_bytes_of_binary(increment->key),
                              .delta = increment->delta,
                              .ttl_ms = increment->ttl_ms};
}

static struct kv_key_op touch_op(const Norikv__V1__TouchRequest *touch)
{
    struct kv_key_op op = conditional_op(KV_KEY_TOUCH, touch->key, touch->if_match);
    op.ttl_ms = touch->ttl_ms;
    return op;
}

/* Converts an operation of a transaction. A get or an unknown operation yields an empty key, which
 * kv_request_within_limits rejects. */
static struct kv_key_op txn_op(const Norikv__V1__Op *op)
{
    switch (op->op_case) {
    case NORIKV__V1__OP__OP_PUT:
        return put_op(op->put);
    case NORIKV__V1__OP__OP_DELETE:
        return delete_op(op->delete_);
    case NORIKV__V1__OP__OP_INCREMENT:
        return increment_op(op->increment);
    case NORIKV__V1__OP__OP_TOUCH:
        return touch_op(op->touch);
    case NORIKV__V1__OP__OP_CHECK:
        return conditional_op(KV_KEY_CHECK, op->check->key, op->check->if_match);
    default:
        return (struct kv_key_op){.type = KV_KEY_CHECK};
    }
}

/* Allocates `count` operations and their results. Returns false if the arena is exhausted. */
static bool allocate_ops(struct kv_command *command, size_t count, struct nk_arena *arena)
{
    command->op_count = count;
    command->ops = nk_arena_try(arena, count * (sizeof *command->ops + sizeof *command->results));
    command->results = command->ops != NULL ? (void *)(command->ops + count) : NULL;
    return command->ops != NULL;
}

static void set_op(struct kv_command *command, size_t i, struct kv_key_op op)
{
    command->ops[i] = op;
    command->results[i] = (struct kv_op_result){.type = op.type, .expected = op.if_match};
}

static bool set_only_op(struct kv_command *command, struct kv_key_op op, struct nk_arena *arena)
{
    if (!allocate_ops(command, 1, arena)) {
        return false;
    }
    set_op(command, 0, op);
    return true;
}

static void set_retry_fields(struct kv_command *command, const char *idempotency_key,
                             uint64_t retry_until_ms)
{
    command->idempotency_key = nk_bytes_of_string(idempotency_key);
    command->retry_until_ms = retry_until_ms;
}

/* A put that has neither a TTL nor a condition. The fields point into the request. */
struct simple_put {
    struct nk_bytes key;
    struct nk_bytes value;
    struct nk_bytes idempotency_key;
    uint64_t retry_until_ms;
};

/* Reads fields until the end of the request. Returns false if it stops earlier, at a field that
 * struct simple_put does not have. */
static bool read_simple_put(struct nk_bytes request, struct simple_put *put)
{
    size_t position = 0;
    struct wire_field field;
    while (position < request.size) {
        if (wire_next(request, &position, &field) != NK_OK) {
            return false;
        }
        if (field.type == WIRE_BYTES && field.number == FIELD_KEY) {
            put->key = field.bytes;
        } else if (field.type == WIRE_BYTES && field.number == FIELD_VALUE) {
            put->value = field.bytes;
        } else if (field.type == WIRE_BYTES && field.number == FIELD_IDEMPOTENCY_KEY) {
            /* Like protobuf-c, treat a NUL as the end of the string. */
            put->idempotency_key = nk_bytes_of(
                field.bytes.data, strnlen((const char *)field.bytes.data, field.bytes.size));
        } else if (field.type == WIRE_VARINT && field.number == FIELD_RETRY_UNTIL_MS) {
            put->retry_until_ms = field.value;
        } else {
            return false;
        }
    }
    return true;
}

struct nk_bytes kv_command_peek_request(struct nk_bytes payload)
{
    return payload.size > COMMAND_HEADER_BYTES ? nk_bytes_of(payload.data + COMMAND_HEADER_BYTES,
                                                             payload.size - COMMAND_HEADER_BYTES)
                                               : (struct nk_bytes){0};
}

void kv_command_peek_keys(struct nk_bytes payload, struct nk_bytes *out_key,
                          struct nk_bytes *out_idempotency_key)
{
    struct simple_put put = {0};
    (void)read_simple_put(kv_command_peek_request(payload), &put);
    *out_key = put.key;
    *out_idempotency_key = put.idempotency_key;
}

static bool decode_put(struct nk_bytes request, struct nk_arena *arena, struct kv_command *command)
{
    /* Most puts are simple, and their fields need not be copied. */
    struct simple_put simple = {0};
    if (read_simple_put(request, &simple)) {
        command->idempotency_key = simple.idempotency_key;
        command->retry_until_ms = simple.retry_until_ms;
        struct kv_key_op op = {.type = KV_KEY_PUT, .key = simple.key, .value = simple.value};
        return set_only_op(command, op, arena);
    }
    const Norikv__V1__PutRequest *put = (const Norikv__V1__PutRequest *)nk_unpack(
        &norikv__v1__put_request__descriptor, request, arena);
    if (put == NULL) {
        return false;
    }
    set_retry_fields(command, put->idempotency_key, put->retry_until_ms);
    return set_only_op(command, put_op(put), arena);
}

static bool decode_delete(struct nk_bytes request, struct nk_arena *arena,
                          struct kv_command *command)
{
    const Norikv__V1__DeleteRequest *delete_request = (const Norikv__V1__DeleteRequest *)nk_unpack(
        &norikv__v1__delete_request__descriptor, request, arena);
    if (delete_request == NULL) {
        return false;
    }
    set_retry_fields(command, delete_request->idempotency_key, delete_request->retry_until_ms);
    return set_only_op(command, delete_op(delete_request), arena);
}

static bool decode_increment(struct nk_bytes request, struct nk_arena *arena,
                             struct kv_command *command)
{
    const Norikv__V1__IncrementRequest *increment = (const Norikv__V1__IncrementRequest *)nk_unpack(
        &norikv__v1__increment_request__descriptor, request, arena);
    if (increment == NULL) {
        return false;
    }
    set_retry_fields(command, increment->idempotency_key, increment->retry_until_ms);
    return set_only_op(command, increment_op(increment), arena);
}

static bool decode_touch(struct nk_bytes request, struct nk_arena *arena,
                         struct kv_command *command)
{
    const Norikv__V1__TouchRequest *touch = (const Norikv__V1__TouchRequest *)nk_unpack(
        &norikv__v1__touch_request__descriptor, request, arena);
    if (touch == NULL) {
        return false;
    }
    set_retry_fields(command, touch->idempotency_key, touch->retry_until_ms);
    return set_only_op(command, touch_op(touch), arena);
}

static bool decode_txn(struct nk_bytes request, struct nk_arena *arena, struct kv_command *command)
{
    const Norikv__V1__TxnRequest *txn = (const Norikv__V1__TxnRequest *)nk_unpack(
        &norikv__v1__txn_request__descriptor, request, arena);
    if (txn == NULL || !allocate_ops(command, txn->n_ops, arena)) {
        return false;
    }
    set_retry_fields(command, txn->idempotency_key, txn->retry_until_ms);
    for (size_t i = 0; i < txn->n_ops; i++) {
        set_op(command, i, txn_op(txn->ops[i]));
    }
    return true;
}

static bool decode_keyspace(struct nk_bytes request, struct nk_arena *arena,
                            struct kv_command *command)
{
    command->packed_keyspace = request;
    command->keyspace = keyspace_request_decode(request, arena);
    return command->keyspace != NULL;
}

static bool decode_restore(struct nk_bytes request, struct nk_arena *arena,
                           struct kv_command *command)
{
    const Norikv__Internal__V1__RestoreCommand *restore =
        (const void *)nk_unpack(&norikv__internal__v1__restore_command__descriptor, request, arena);
    command->restore = restore;
    if (restore != NULL && restore->n_records == 1 && restore->records[0]->keyspace) {
        return decode_keyspace(nk_bytes_of_binary(restore->records[0]->value), arena, command);
    }
    return restore != NULL;
}

bool kv_command_decode_request(enum kv_op op, struct nk_bytes request, struct nk_arena *arena,
                               struct kv_command *command)
{
    switch (op) {
    case KV_OP_PUT:
        return decode_put(request, arena, command);
    case KV_OP_DELETE:
        return decode_delete(request, arena, command);
    case KV_OP_INCREMENT:
        return decode_increment(request, arena, command);
    case KV_OP_TOUCH:
        return decode_touch(request, arena, command);
    case KV_OP_TXN:
        return decode_txn(request, arena, command);
    case KV_OP_CLOCK:
    case KV_OP_RESTART_DIGEST:
        return request.size == 0;
    case KV_OP_SWEEP:
        return kv_sweep_request_decode(request, &command->sweep);
    case KV_OP_DIVERGENCE:
        command->divergence = request;
        return kv_divergence_request_decode(request, &(struct kv_divergence_request){0});
    case KV_OP_RESTORE:
        return decode_restore(request, arena, command);
    case KV_OP_KEYSPACE:
        return decode_keyspace(request, arena, command);
    }
    return false;
}

static bool restore_within_limits(const Norikv__Internal__V1__RestoreCommand *command)
{
    bool needs_operation =
        command->step != KV_RESTORE_STEP(IMPORT) && command->step != KV_RESTORE_STEP(AWAIT) &&
        command->step != KV_RESTORE_STEP(ACCEPT) && command->step != KV_RESTORE_STEP(RAISE_FLOOR);
    bool prepends = command->step == KV_RESTORE_STEP(IMPORT) && command->survivor != NULL;
    bool within = (uint32_t)command->step <= KV_RESTORE_STEP(RAISE_FLOOR) &&
                  (!prepends || command->n_records > 0) &&
                  (!needs_operation || command->operation > 0) &&
                  (command->step != KV_RESTORE_STEP(AWAIT) || command->survivor != NULL) &&
                  command->n_records <= KV_RESTORE_RECORDS_MAX;
    for (size_t i = 0; i < command->n_records && within; i++) {
        const Norikv__Internal__V1__RestoredRecord *record = command->records[i];
        size_t key_max = record->session ? NK_IDEMPOTENCY_KEY_BYTES_MAX : NK_KEY_BYTES_MAX;
        within = record->key.len >= 1 && record->key.len <= key_max &&
                 record->value.len <= NK_VALUE_BYTES_MAX && !record->keyspace &&
                 (!record->session || (record->ttl_ms > 0 && !prepends));
    }
    return within;
}

/* The leader checks the ownership of the record's key, so the key must name the keyspace. */
static bool imports_chunk_validly(const struct kv_command *command)
{
    const Norikv__Internal__V1__RestoreCommand *restore = command->restore;
    return restore->step == KV_RESTORE_STEP(IMPORT) && restore->operation > 0 &&
           restore->survivor == NULL && !restore->records[0]->session &&
           nk_bytes_equal(nk_bytes_of_binary(restore->records[0]->key),
                          nk_bytes_of_binary(command->keyspace->keyspace));
}

/* Returns whether operation number `i` writes a key that an earlier operation writes too. */
static bool writes_key_again(const struct kv_key_op *ops, size_t i)
{
    for (size_t j = 0; j < i && ops[i].type != KV_KEY_CHECK; j++) {
        if (ops[j].type != KV_KEY_CHECK && nk_bytes_equal(ops[j].key, ops[i].key)) {
            return true;
        }
    }
    return false;
}

bool kv_request_within_limits(const struct kv_command *command)
{
    if (command->op == KV_OP_SWEEP || command->op == KV_OP_DIVERGENCE) {
        /* The limits of these requests are part of their encodings. */
        return true;
    }
    if (command->keyspace != NULL) {
        bool in_restore = command->restore != NULL;
        return (!in_restore || imports_chunk_validly(command)) &&
               keyspace_request_is_valid(command->keyspace, command->packed_keyspace.size,
                                         in_restore);
    }
    if (command->restore != NULL) {
        return restore_within_limits(command->restore);
    }
    bool within = command->op_count >= 1 && command->op_count <= NK_TXN_OPS_MAX &&
                  command->idempotency_key.size <= NK_IDEMPOTENCY_KEY_BYTES_MAX;
    for (size_t i = 0; i < command->op_count && within; i++) {
        const struct kv_key_op *op = &command->ops[i];
        within = op->key.size >= 1 && op->key.size <= NK_KEY_BYTES_MAX &&
                 op->value.size <= NK_VALUE_BYTES_MAX && !writes_key_again(command->ops, i);
    }
    return within;
}

static void describe_request(const struct kv_command *command, struct kv_request *out_request)
{
    out_request->op = command->op;
    out_request->adds_data = command->restore != NULL && command->restore->n_records > 0;
    out_request->has_touch = false;
    out_request->touch_ttl_ms = UINT64_MAX;
    out_request->touches_name_versions = true;
    out_request->retry_until_ms = command->retry_until_ms;
    out_request->command = command;
    out_request->key_count = command->op_count;
    NK_ASSERT(command->op_count <= NK_TXN_OPS_MAX);
    for (size_t i = 0; i < command->op_count; i++) {
        const struct kv_key_op *op = &command->ops[i];
        out_request->keys[i] = op->key;
        out_request->adds_data |= op->type == KV_KEY_PUT || op->type == KV_KEY_INCREMENT;
        if (op->type == KV_KEY_TOUCH) {
            out_request->has_touch = true;
            out_request->touches_name_versions &= op->has_if_match;
            out_request->touch_ttl_ms = nk_min_u64(out_request->touch_ttl_ms, op->ttl_ms);
        }
    }
    const write_message *write = command->keyspace;
    out_request->is_chunk = write != NULL && write->command_case == KEYSPACE_COMMAND(CHUNK);
    if (write != NULL) {
        out_request->key_count = 1;
        out_request->keys[0] = nk_bytes_of_binary(write->keyspace);
    }
}

enum nk_err kv_request_decode(struct kv *kv, enum kv_op op, struct nk_bytes packed,
                              struct kv_request *out_request)
{
    nk_arena_reset(kv->arena);
    struct kv_command *command = nk_arena_alloc(kv->arena, sizeof *command);
    *command = (struct kv_command){.op = op};
    if (!kv_command_decode_request(op, packed, kv->arena, command) ||
        (kv_op_has_request(op) && !kv_request_within_limits(command))) {
        return NK_INVALID;
    }
    describe_request(command, out_request);
    return NK_OK;
}

enum nk_err kv_request_check(struct kv *kv, enum kv_op op, struct nk_bytes packed)
{
    struct kv_request request;
    return kv_request_decode(kv, op, packed, &request);
}
