/* A write in ten files (/README.md): ../group_commit.c -> this file -> ../lsm/write.c.
 *
 * One command: move log time, answer a retry from its session, else decide the precondition against
 * the key's live version, write, and remember the outcome.  All records of a command carry its
 * version and become visible and durable with one lsm_commit.
 *
 * Everything that may be on the disk is read before anything is written, so an apply that cannot
 * read has changed nothing.
 *
 * The decision uses nothing but the tree and log time; the same commands give the same records. */

#include "services/shardhost/kv/kv.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"

#include "command.h"
#include "expire.h"
#include "restore.h"
#include "session.h"
#include "state.h"

static enum nk_err execute_once(struct kv *kv, struct lsm_sequence version,
                                const struct kv_command *command, struct kv_result *result);
static enum nk_err execute(struct kv *kv, struct lsm_sequence version,
                           const struct kv_command *command, struct kv_result *result);
static enum nk_err live_version(struct kv *kv, const struct kv_key *key, bool *out_lives,
                                struct lsm_sequence *out_version);
static bool precondition_holds(const struct kv_command *command, bool lives,
                               struct lsm_sequence current, struct kv_result *result);
static void digest(struct kv *kv, struct lsm_sequence version, struct nk_bytes payload,
                   const struct kv_result *result);

enum nk_err kv_apply(struct kv *kv, struct lsm_sequence version, struct nk_bytes payload,
                     struct nk_buf *out_names, struct kv_result *out_result)
{
    struct kv_result result = {.err = NK_OK, .version = version};
    kv->missing = out_names;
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
        digest(kv, version, payload, &result);
        kv_commit(kv, version);
    } else {
        kv_skip_to(kv, version);
    }
    *out_result = result;
    return NK_OK;
}

/* The digest starts at the first command, so that it is the same on replicas that applied the
 * preceding entries and on replicas that skipped them. */
void kv_skip_to(struct kv *kv, struct lsm_sequence position)
{
    NK_ASSERT(!kv->written);
    kv->digest = (struct kv_digest){.first = position.index + 1};
    kv_commit(kv, position);
}

/* A retry gets the answer of the first attempt and has no effect.  On entry *result is success at
 * `version`. */
static enum nk_err execute_once(struct kv *kv, struct lsm_sequence version,
                                const struct kv_command *command, struct kv_result *result)
{
    if (command->op == KV_OP_CLOCK) {
        return NK_OK;
    }
    if (!kv_request_within_limits(command)) {
        struct kv_result refused = {.err = NK_INVALID};
        *result = refused;
        return NK_OK;
    }
    if (command->op == KV_OP_RESTORE) {
        return kv_restore_execute(kv, version, command, result);
    }
    if (kv->restore.phase != KV_PHASE_OPEN) {
        *result = (struct kv_result){.err = NK_RESTORING};
        return NK_OK;
    }
    if (!kv_session_wanted(command)) {
        return execute(kv, version, command, result);
    }
    enum nk_err err = kv_session_find(kv, command, result);
    if (err == NK_INVALID) {
        struct kv_result refused = {.err = NK_INVALID};
        *result = refused;
        return NK_OK;
    }
    if (err != NK_NOT_FOUND) {
        return err; /* the first answer, or a fault */
    }
    struct kv_eviction eviction;
    err = kv_session_plan(kv, command, &eviction);
    if (err == NK_OK) {
        err = execute(kv, version, command, result);
    }
    if (err == NK_OK) {
        kv_session_remember(kv, version, command, result, &eviction);
    }
    return err;
}

static enum nk_err execute(struct kv *kv, struct lsm_sequence version,
                           const struct kv_command *command, struct kv_result *result)
{
    struct kv_key key;
    kv_key_make(&key, KV_SPACE_USER, command->key);
    bool is_delete = command->op == KV_OP_DELETE;
    bool lives = false;
    if (kv_depends_on_record(command)) {
        struct lsm_sequence current;
        enum nk_err err = live_version(kv, &key, &lives, &current);
        if (err != NK_OK) {
            return err;
        }
        if (!precondition_holds(command, lives, current, result)) {
            return NK_OK;
        }
    }
    if (is_delete && !lives) {
        return NK_OK; /* nothing to delete */
    }
    struct lsm_record record = {
        .key = kv_key_bytes(&key),
        .value = command->value,
        .sequence = version,
        .tombstone = is_delete,
    };
    if (command->ttl_ms > 0) {
        record.expire_at_ms = kv_expire_at(kv->time.log_ms, command->ttl_ms);
    }
    kv_write(kv, &record);
    result->tombstoned = is_delete;
    return NK_OK;
}

/* *out_version is {0,0} when the key is missing, deleted or expired. */
static enum nk_err live_version(struct kv *kv, const struct kv_key *key, bool *out_lives,
                                struct lsm_sequence *out_version)
{
    struct lsm_sequence none = {0, 0};
    struct lsm_entry entry;
    enum nk_err err = kv_read(kv, key, &entry, NULL);
    if (err != NK_OK && err != NK_NOT_FOUND) {
        return err;
    }
    *out_lives = err == NK_OK && kv_entry_lives(&entry, kv->time.log_ms);
    *out_version = *out_lives ? entry.sequence : none;
    return NK_OK;
}

/* Whether the command may write; if not, *result says why. */
static bool precondition_holds(const struct kv_command *command, bool lives,
                               struct lsm_sequence current, struct kv_result *result)
{
    struct lsm_sequence expected = command->if_match;
    if (!command->has_if_match) {
        return true;
    }
    if (expected.term == 0 && expected.index == 0) {
        if (lives) {
            struct kv_result refused = {.err = NK_EXISTS, .found = current};
            *result = refused;
        }
        return !lives;
    }
    bool matches = lives && current.term == expected.term && current.index == expected.index;
    if (!matches) {
        struct kv_result refused = {.err = NK_CONFLICT, .found = current, .expected = expected};
        *result = refused;
    }
    return matches;
}

/* Adds an entry and its outcome to the digest (FORMAT.md, state image). */
static void digest(struct kv *kv, struct lsm_sequence version, struct nk_bytes payload,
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
    uint8_t bytes[sizeof words];
    for (size_t i = 0; i < NK_COUNT_OF(words); i++) {
        nk_put_u64(bytes + 8 * i, words[i]);
    }
    kv->digest.hash = nk_xxh64(payload, nk_xxh64(nk_bytes_of(bytes, sizeof bytes), 0));
}
