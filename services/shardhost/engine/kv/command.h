#pragma once

/* Decodes commands. FORMAT.md specifies the encoding. */

#include "common/base/arena.h"
#include "common/base/limits.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/engine/kv/kv.h"

#include "sweep_request.h"

/* An operation on one key. Fields that do not apply to the operation are zero. */
struct kv_key_op {
    enum kv_key_op_type type;
    struct nk_bytes key;
    struct nk_bytes value;
    int64_t delta;

    /* Zero if the key never expires. */
    uint64_t ttl_ms;

    /* If set, a put applies `ttl_ms` only if it creates the key. */
    bool keep_ttl;
    bool has_if_match;

    /* The expected version. {0,0} means that the key must not exist. */
    struct lsm_sequence if_match;
};

/* A decoded command. All pointers point into the arena. */
struct kv_command {
    enum kv_op op;
    struct kv_stamp stamp;

    /* The operations of a transaction, or the only operation of any other client write.
     * `results` provides the memory for their results, so that applying a decoded command cannot
     * exceed the limit of the arena. */
    struct kv_key_op *ops;
    struct kv_op_result *results;
    size_t op_count;

    /* Empty if the request has no idempotency key. */
    struct nk_bytes idempotency_key;
    uint64_t retry_until_ms;

    /* NULL unless the operation is KV_OP_RESTORE. */
    const Norikv__Internal__V1__RestoreCommand *restore;

    /* Valid only if the operation is KV_OP_SWEEP. It points into the payload. */
    struct kv_sweep_request sweep;

    /* The request, if the operation is KV_OP_DIVERGENCE. It points into the payload. */
    struct nk_bytes divergence;

    /* The request of KV_OP_KEYSPACE, or the chunk that a restore imports, and its encoding. */
    const Norikv__Internal__V1__KeyspaceWrite *keyspace;
    struct nk_bytes packed_keyspace;
};

#define KV_RESTORE_STEP(name)      NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__##name

/* The maximum number of records in one restore command. */
#define KV_RESTORE_RECORDS_MAX     ((size_t)1024)

/* The memory limit for decoding a request. It allows for a copy of the request and for unknown
 * fields. */
#define KV_REQUEST_ARENA_BYTES_MAX ((size_t)(2 * NK_REQUEST_BYTES_MAX))

/* Decodes a command. Returns NK_CORRUPT if the payload is malformed, or NK_FORMAT_TOO_NEW if a
 * newer version wrote it. The command may point into `payload`. */
enum nk_err kv_command_decode(struct nk_bytes payload, struct nk_arena *arena,
                              struct kv_command *out_command);

/* Decodes a client request into the request fields of *command. Returns false if it is
 * malformed. The fields may point into `request`. */
bool kv_command_decode_request(enum kv_op op, struct nk_bytes request, struct nk_arena *arena,
                               struct kv_command *command);

/* Returns whether the result of an operation depends on the key's current record. */
static inline bool kv_depends_on_record(const struct kv_key_op *op)
{
    return op->type != KV_KEY_PUT || op->has_if_match || op->keep_ttl;
}

/* Returns whether the command's result includes the results of its operations (kv_result.ops). */
static inline bool kv_has_op_results(const struct kv_command *command)
{
    return command->op == KV_OP_INCREMENT || command->op == KV_OP_TXN;
}

/* Returns whether the request is within the size limits of common/base/limits.h and writes no key
 * twice. */
bool kv_request_within_limits(const struct kv_command *command);

/* Returns whether a request follows the header in commands of this type. */
static inline bool kv_op_has_request(enum kv_op op)
{
    return op != KV_OP_CLOCK && op != KV_OP_RESTART_DIGEST;
}

/* Returns the packed request of a command without validating the command. It may be empty. */
struct nk_bytes kv_command_peek_request(struct nk_bytes payload);

/* Extracts the key of a command on a single key, and the idempotency key of a put, without
 * validating the command. The results are only hints, and may be empty. */
void kv_command_peek_keys(struct nk_bytes payload, struct nk_bytes *out_key,
                          struct nk_bytes *out_idempotency_key);
