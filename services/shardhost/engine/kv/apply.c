/* Applies commands to the LSM tree.
 *
 * replica/apply.c calls kv_apply for each committed entry, and kv_write passes the records to
 * lsm/write.c. A session is the stored result of a command that has an idempotency key.
 *
 * Applying a command advances log time and then checks for a session. A retry returns the stored
 * result. A new request is evaluated and written (key_ops.c), and has its result stored in a
 * session. All records of a command carry the command's version, and become visible and durable
 * with a single lsm_commit.
 *
 * All reads happen before the first write, so a command that fails to read changes no record.
 *
 * The result depends only on the contents of the tree and on log time, so the same commands produce
 * the same records on every replica. */

#include "services/shardhost/engine/kv/kv.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "services/shardhost/engine/kv/keyspace/execute.h"

#include "command.h"
#include "divergence.h"
#include "expiration_index.h"
#include "expire.h"
#include "key_ops.h"
#include "restore.h"
#include "session.h"
#include "state.h"

#define DIGEST_WORDS_MAX ((size_t)11)

static enum nk_err execute_once(struct kv *kv, struct lsm_sequence version,
                                const struct kv_command *command, struct kv_result *result);
static void update_digest(struct kv *kv, struct lsm_sequence version, struct nk_bytes payload,
                          const struct kv_result *result);

enum nk_err kv_apply(struct kv *kv, struct lsm_sequence version, struct nk_bytes payload,
                     struct nk_buf *out_keys, struct kv_result *out_result)
{
    struct kv_result result = {.err = NK_OK, .version = version};
    kv->missing = out_keys;
    if (payload.size > 0) {
        struct kv_command command;
        nk_arena_reset(kv->arena);
        enum nk_err err = kv_command_decode(payload, kv->arena, &command);
        if (err != NK_OK) {
            return err;
        }
        struct kv_time before = kv->time;
        kv_time_raise(&kv->time, command.stamp.time);
        err = execute_once(kv, version, &command, &result);
        if (err != NK_OK) {
            NK_ASSERT(nk_err_is_fault(err) || err == NK_BUSY || err == NK_WOULD_BLOCK);
            kv->time = before;
            return err;
        }
        kv->written = true;
    }
    if (kv->written) {
        update_digest(kv, version, payload, &result);
        kv_commit(kv, version);
    } else {
        kv_skip_to(kv, version);
    }
    *out_result = result;
    return NK_OK;
}

/* The digest starts at the first command. This makes it identical on all replicas, regardless of
 * whether they applied or skipped the entries before that command. */
void kv_skip_to(struct kv *kv, struct lsm_sequence position)
{
    NK_ASSERT(!kv->written);
    kv->digest = (struct kv_digest){.first = position.index + 1};
    kv_commit(kv, position);
}

void kv_divergence_follow(const struct kv *kv, uint64_t index, struct nk_bytes payload,
                          struct kv_divergence *divergence)
{
    struct kv_command command;
    if (kv_command_has_op(payload, KV_OP_DIVERGENCE) &&
        kv_command_decode(payload, kv->arena, &command) == NK_OK) {
        (void)kv_divergence_execute(kv, index, command.divergence, divergence);
    }
}

/* Executes a command unless it is a retry, in which case the result of the first attempt is
 * returned. The caller initializes *result to success at `version`. */
static enum nk_err execute_once(struct kv *kv, struct lsm_sequence version,
                                const struct kv_command *command, struct kv_result *result)
{
    if (command->op == KV_OP_CLOCK) {
        return NK_OK;
    }
    if (command->op == KV_OP_RESTART_DIGEST) {
        kv->digest = (struct kv_digest){.first = version.index};
        return NK_OK;
    }
    if (command->op == KV_OP_DIVERGENCE) {
        result->err =
            kv_divergence_execute(kv, version.index, command->divergence, &kv->divergence);
        return NK_OK;
    }
    if (!kv_request_within_limits(command)) {
        struct kv_result rejected = {.err = NK_INVALID};
        *result = rejected;
        return NK_OK;
    }
    if (command->op == KV_OP_SWEEP) {
        return kv_sweep_execute(kv, version, &command->sweep, result);
    }
    if (command->op == KV_OP_RESTORE) {
        return kv_restore_execute(kv, version, command, result);
    }
    if (kv->restore.phase != KV_PHASE_OPEN) {
        *result = (struct kv_result){.err = kv_phase_error(kv->restore.phase)};
        return NK_OK;
    }
    if (command->op == KV_OP_KEYSPACE) {
        keyspace_raise_omitted_floor(kv, version, command->stamp.time.wall_ms);
        return keyspace_execute(kv, version, command->keyspace, command->packed_keyspace, result);
    }
    if (command->idempotency_key.size == 0) {
        return kv_key_ops_execute(kv, version, command, result);
    }
    enum nk_err err = kv_session_find(kv, command, result);
    if (err == NK_INVALID) {
        struct kv_result rejected = {.err = NK_INVALID};
        *result = rejected;
        return NK_OK;
    }
    if (err != NK_NOT_FOUND) {
        /* Return the stored result of the first attempt, or a read error. */
        return err;
    }
    err = kv_key_ops_execute(kv, version, command, result);
    if (err == NK_OK) {
        kv_session_store(kv, version, command, result);
    }
    return err;
}

static uint64_t hash_words(const uint64_t *words, size_t count, uint64_t seed)
{
    uint8_t bytes[DIGEST_WORDS_MAX * 8];
    NK_ASSERT(count <= DIGEST_WORDS_MAX);
    for (size_t i = 0; i < count; i++) {
        nk_put_u64(bytes + 8 * i, words[i]);
    }
    return nk_xxh64(nk_bytes_of(bytes, 8 * count), seed);
}

/* Adds a log entry and its result to the digest (FORMAT.md, "State image"). */
static void update_digest(struct kv *kv, struct lsm_sequence version, struct nk_bytes payload,
                          const struct kv_result *result)
{
    const uint64_t words[] = {
        kv->digest.hash,
        version.term,
        version.index,
        (uint64_t)result->err,
        result->version.term,
        result->version.index,
        result->found.term,
        result->found.index,
        result->expected.term,
        result->expected.index,
        (result->tombstoned ? 1 : 0) | (result->replayed ? 2 : 0),
    };
    uint64_t seed = hash_words(words, NK_COUNT_OF(words), 0);
    for (size_t i = 0; i < result->op_count; i++) {
        const struct kv_op_result *op = &result->ops[i];
        const uint64_t op_words[] = {op->status,     op->found.term,        op->found.index,
                                     op->tombstoned, (uint64_t)op->counter, op->ttl_ms};
        seed = hash_words(op_words, NK_COUNT_OF(op_words), seed);
    }
    if (result->keyspace != NULL) {
        seed = hash_words(&(uint64_t){keyspace_outcome_hash(result->keyspace)}, 1, seed);
    }
    kv->digest.hash = nk_xxh64(payload, seed);
}
