#include "outcome.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"

#include "state.h"

/* Version 2 consists of the header. Version 3 appends the results of the operations, and version
 * 4 is used if one of them is a touch. */
#define OUTCOME_VERSION_SINGLE 2
#define OUTCOME_VERSION_OPS    3
#define OUTCOME_VERSION_TOUCH  4
#define OUTCOME_HEADER_BYTES   ((size_t)76)
#define OUTCOME_TOMBSTONED     0x01
#define FINGERPRINT_OFFSET     ((size_t)4)
#define FINGERPRINT_BYTES      ((size_t)16)
#define KEY_HASH_OFFSET        ((size_t)68)
#define OP_RESULT_BYTES_MAX    ((size_t)18)

static_assert(OUTCOME_HEADER_BYTES + NK_TXN_OPS_MAX * OP_RESULT_BYTES_MAX < KV_READ_VALUE_BYTES_MAX,
              "kv_read must not truncate an outcome");

/* Distinguishes a transaction of one operation from the corresponding single command. */
#define FINGERPRINT_IN_TXN 0x80

static void put_version(uint8_t *out, struct lsm_sequence version)
{
    nk_put_u64(out, version.term);
    nk_put_u64(out + 8, version.index);
}

static struct lsm_sequence get_version(const uint8_t *in)
{
    struct lsm_sequence version = {nk_get_u64(in), nk_get_u64(in + 8)};
    return version;
}

/* Computes the fingerprint of a request. It hashes the decoded fields rather than the bytes,
 * because a client may encode the same request with a different field order. */
static void compute_fingerprint(const struct kv_command *command,
                                uint8_t out[static FINGERPRINT_BYTES])
{
    for (uint64_t seed = 0; seed < FINGERPRINT_BYTES / 8; seed++) {
        uint64_t hash = seed;
        for (size_t i = 0; i < command->op_count; i++) {
            const struct kv_key_op *op = &command->ops[i];
            uint8_t fields[66];
            fields[0] = (uint8_t)(op->type | (command->op == KV_OP_TXN ? FINGERPRINT_IN_TXN : 0));
            fields[1] = (uint8_t)(op->has_if_match | op->keep_ttl << 1);
            put_version(fields + 2, op->if_match);
            nk_put_u64(fields + 18, op->ttl_ms);
            nk_put_u64(fields + 26, op->key.size);
            nk_put_u64(fields + 34, nk_xxh64(op->key, seed));
            nk_put_u64(fields + 42, op->value.size);
            nk_put_u64(fields + 50, nk_xxh64(op->value, seed));
            nk_put_u64(fields + 58, (uint64_t)op->delta);
            hash = nk_xxh64(nk_bytes_of(fields, op->type == KV_KEY_INCREMENT ? 66 : 58), hash);
        }
        nk_put_u64(out + 8 * seed, hash);
    }
}

static void encode_op_result(const struct kv_op_result *op, bool succeeded, struct nk_buf *out)
{
    uint8_t *head = nk_buf_extend(out, 2);
    head[0] = (uint8_t)op->type;
    head[1] = succeeded ? op->tombstoned : (uint8_t)op->status;
    if (!succeeded || op->type == KV_KEY_TOUCH) {
        put_version(nk_buf_extend(out, 16), op->found);
    } else if (op->type == KV_KEY_INCREMENT) {
        nk_put_u64(nk_buf_extend(out, 8), (uint64_t)op->counter);
        nk_put_u64(nk_buf_extend(out, 8), op->ttl_ms);
    }
}

/* Returns false if the result is malformed. */
static bool decode_op_result(struct nk_reader *reader, bool succeeded, struct kv_op_result *out_op)
{
    uint8_t type = nk_read_u8(reader);
    uint8_t detail = nk_read_u8(reader);
    struct kv_op_result op = {.type = (enum kv_key_op_type)type};
    if (!succeeded || type == KV_KEY_TOUCH) {
        op.status = (enum kv_op_status)detail;
        op.found.term = nk_read_u64(reader);
        op.found.index = nk_read_u64(reader);
    } else if (type == KV_KEY_INCREMENT) {
        op.counter = (int64_t)nk_read_u64(reader);
        op.ttl_ms = nk_read_u64(reader);
    } else {
        op.tombstoned = detail != 0;
    }
    *out_op = op;
    uint8_t status_max = type == KV_KEY_TOUCH ? KV_STATUS_TOO_LARGE : KV_STATUS_OVERFLOW;
    return !reader->failed && type >= KV_KEY_PUT && type <= KV_KEY_TOUCH &&
           detail <= (succeeded ? type == KV_KEY_DELETE : status_max);
}

/* Returns the version that an outcome needs after the result of an operation has been added. */
static uint8_t raise_version(uint8_t version, const struct kv_op_result *op)
{
    return version == OUTCOME_VERSION_TOUCH || op->type == KV_KEY_TOUCH ? OUTCOME_VERSION_TOUCH
                                                                        : OUTCOME_VERSION_OPS;
}

void kv_outcome_encode(const struct kv_command *command, const struct kv_result *result,
                       struct nk_buf *out)
{
    uint8_t *header = nk_buf_extend(out, OUTCOME_HEADER_BYTES);
    header[0] = OUTCOME_VERSION_SINGLE;
    for (size_t i = 0; i < result->op_count; i++) {
        header[0] = raise_version(header[0], &result->ops[i]);
    }
    header[1] = result->tombstoned ? OUTCOME_TOMBSTONED : 0;
    nk_put_u16(header + 2, (uint16_t)result->err);
    compute_fingerprint(command, header + FINGERPRINT_OFFSET);
    put_version(header + 20, result->version);
    put_version(header + 36, result->found);
    put_version(header + 52, result->expected);
    struct nk_bytes routing_key = nk_routing_key(command->ops[0].key);
    nk_put_u64(header + KEY_HASH_OFFSET, nk_xxh64(routing_key, 0));
    for (size_t i = 0; i < result->op_count; i++) {
        encode_op_result(&result->ops[i], result->err == NK_OK, out);
    }
}

static struct nk_reader op_results_of(struct nk_bytes record)
{
    return nk_reader_of(
        nk_bytes_of(record.data + OUTCOME_HEADER_BYTES, record.size - OUTCOME_HEADER_BYTES));
}

/* Validates an outcome, and decodes everything except the results of the operations. */
static enum nk_err decode_header(struct nk_bytes record, struct kv_result *out_result)
{
    if (record.size > 0 && record.data[0] > OUTCOME_VERSION_TOUCH) {
        return NK_FORMAT_TOO_NEW;
    }
    if (record.size < OUTCOME_HEADER_BYTES || (record.data[1] & ~OUTCOME_TOMBSTONED) != 0) {
        return NK_CORRUPT;
    }
    struct kv_result result = {
        .err = (enum nk_err)nk_get_u16(record.data + 2),
        .replayed = true,
        .tombstoned = (record.data[1] & OUTCOME_TOMBSTONED) != 0,
        .version = get_version(record.data + 20),
        .found = get_version(record.data + 36),
        .expected = get_version(record.data + 52),
    };
    bool valid = result.err == NK_OK || result.err == NK_CONFLICT || result.err == NK_EXISTS;
    struct nk_reader reader = op_results_of(record);
    uint8_t version = OUTCOME_VERSION_SINGLE;
    while (valid && nk_reader_remaining(&reader) > 0) {
        struct kv_op_result op;
        valid = decode_op_result(&reader, result.err == NK_OK, &op) &&
                ++result.op_count <= NK_TXN_OPS_MAX;
        version = raise_version(version, &op);
    }
    if (!valid || record.data[0] != version) {
        return NK_CORRUPT;
    }
    *out_result = result;
    return NK_OK;
}

enum nk_err kv_outcome_decode(struct nk_bytes record, const struct kv_command *command,
                              struct kv_result *out_result)
{
    struct kv_result result;
    enum nk_err err = decode_header(record, &result);
    if (err != NK_OK) {
        return err;
    }

    /* The count is compared too, because a client can construct a collision of fingerprints. */
    uint8_t fingerprint[FINGERPRINT_BYTES];
    compute_fingerprint(command, fingerprint);
    if (memcmp(fingerprint, record.data + FINGERPRINT_OFFSET, sizeof fingerprint) != 0 ||
        result.op_count != (kv_has_op_results(command) ? command->op_count : 0)) {
        return NK_INVALID;
    }
    struct nk_reader reader = op_results_of(record);
    for (size_t i = 0; i < result.op_count; i++) {
        bool valid = decode_op_result(&reader, result.err == NK_OK, &command->results[i]);
        NK_ASSERT(valid);
        command->results[i].expected = command->ops[i].if_match;
    }
    result.ops = result.op_count > 0 ? command->results : NULL;
    *out_result = result;
    return NK_OK;
}

bool kv_outcome_check(struct nk_bytes record, uint64_t *out_key_hash)
{
    struct kv_result result;
    if (decode_header(record, &result) != NK_OK) {
        return false;
    }
    *out_key_hash = nk_get_u64(record.data + KEY_HASH_OFFSET);
    return true;
}

bool kv_outcome_needs_0_11(struct nk_bytes record)
{
    return record.data[0] >= OUTCOME_VERSION_TOUCH;
}
