/* A put, a delete, an increment and a touch are executed as transactions of one operation.
 * Execution has two phases. The first phase reads the keys and decides the result of every
 * operation without writing anything, so it can be repeated after a record has been fetched from
 * disk. The second phase writes the keys and cannot fail. */

#include "key_ops.h"

#include <inttypes.h>
#include <stdckdint.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "common/base/text.h"

#include "change.h"
#include "expire.h"

/* The length of "-9223372036854775808". */
#define COUNTER_BYTES_MAX ((size_t)20)

static_assert(COUNTER_BYTES_MAX < KV_READ_VALUE_BYTES_MAX,
              "a truncated value must not be mistaken for a counter");

static_assert(NK_VALUE_BYTES_MAX <= KV_TOUCHED_BYTES_MAX, "a single touch must never be too large");

/* The current record of a key that a command touches. */
struct touched_record {
    struct lsm_entry entry;
    struct nk_buf value;
};

/* Parses an optional minus sign and decimal digits. Returns false for any other text, and for a
 * number outside the range of int64_t. */
static bool parse_counter(struct nk_bytes text, int64_t *out_counter)
{
    if (text.size == 0 || text.size > COUNTER_BYTES_MAX) {
        return false;
    }
    size_t sign_bytes = text.data[0] == '-' ? 1 : 0;
    uint64_t magnitude;
    if (!nk_text_parse_u64(nk_bytes_of(text.data + sign_bytes, text.size - sign_bytes),
                           &magnitude)) {
        return false;
    }
    return sign_bytes > 0 ? !ckd_sub(out_counter, 0, magnitude)
                          : !ckd_add(out_counter, 0, magnitude);
}

/* A key is live exactly if it has a version, because log indexes start at 1. */
static bool was_live(const struct kv_op_result *result)
{
    return result->found.index != 0;
}

enum kv_op_status kv_evaluate_condition(const struct kv_op_result *result, bool has_if_match)
{
    if (!has_if_match) {
        return result->type == KV_KEY_CHECK && !was_live(result) ? KV_STATUS_MISSING : KV_STATUS_OK;
    }
    if (result->expected.term == result->found.term &&
        result->expected.index == result->found.index) {
        return KV_STATUS_OK;
    }
    bool must_not_exist = result->expected.term == 0 && result->expected.index == 0;
    return must_not_exist ? KV_STATUS_EXISTS : KV_STATUS_MISMATCH;
}

/* Returns the remaining lifetime of a live record, or 0 if it does not expire. */
static uint64_t remaining_ttl_ms(const struct kv *kv, const struct lsm_entry *entry)
{
    return entry->expire_at_ms != 0 ? entry->expire_at_ms - kv->time.log_ms : 0;
}

/* Computes the value and the lifetime of a counter after an increment. If the key is live, `entry`
 * and `value` describe its record. */
static enum kv_op_status add_to_counter(const struct kv *kv, const struct kv_key_op *op,
                                        const struct lsm_entry *entry, struct nk_bytes value,
                                        struct kv_op_result *result)
{
    if (!was_live(result)) {
        result->counter = op->delta;
        result->ttl_ms = op->ttl_ms;
        return KV_STATUS_OK;
    }
    int64_t counter;
    if (!parse_counter(value, &counter)) {
        return KV_STATUS_NOT_INTEGER;
    }
    if (ckd_add(&result->counter, counter, op->delta)) {
        return KV_STATUS_OVERFLOW;
    }
    result->ttl_ms = remaining_ttl_ms(kv, entry);
    return KV_STATUS_OK;
}

/* Reads the key of an operation and decides the operation's result. */
static enum nk_err evaluate_op(struct kv *kv, const struct kv_stamp *stamp,
                               const struct kv_key_op *op, struct kv_op_result *result)
{
    struct kv_key key;
    struct lsm_entry entry = {0};
    bool is_increment = op->type == KV_KEY_INCREMENT;
    kv_key_make(&key, KV_SPACE_USER, op->key);
    enum nk_err err = kv_read(kv, &key, &entry, is_increment ? &kv->scratch : NULL);
    if (err != NK_OK && err != NK_NOT_FOUND) {
        return err;
    }
    if (err == NK_OK && kv_entry_is_live(&entry, kv->time.log_ms)) {
        result->found = lsm_entry_version(&entry);
    }
    if (op->keep_ttl) {
        result->ttl_ms = was_live(result) ? remaining_ttl_ms(kv, &entry) : op->ttl_ms;
    }
    result->status = is_increment
                         ? add_to_counter(kv, op, &entry, nk_buf_bytes(&kv->scratch), result)
                         : kv_evaluate_condition(result, op->has_if_match);

    /* An update that arrives after its key has expired must not create a key that never expires.
     * A put with a condition that holds has asked to create the key. */
    if (op->keep_ttl && op->ttl_ms == 0 && !op->has_if_match && !was_live(result) &&
        !stamp->uses_0_10_format) {
        result->status = KV_STATUS_MISSING;
    }
    return NK_OK;
}

/* Evaluates the operations for which kv_depends_on_record returns `dependent`. Continues after
 * NK_WOULD_BLOCK so that a single fetch can load all required blocks. */
static enum nk_err evaluate_ops(struct kv *kv, const struct kv_command *command, bool dependent)
{
    enum nk_err outcome = NK_OK;
    for (size_t i = 0; i < command->op_count; i++) {
        if (kv_depends_on_record(&command->ops[i]) != dependent) {
            continue;
        }
        enum nk_err err = evaluate_op(kv, &command->stamp, &command->ops[i], &command->results[i]);
        if (err == NK_WOULD_BLOCK) {
            outcome = err;
        } else if (err != NK_OK) {
            return err;
        }
    }
    return outcome;
}

static bool has_failed(const struct kv_command *command)
{
    bool failed = false;
    for (size_t i = 0; i < command->op_count; i++) {
        failed |= command->results[i].status != KV_STATUS_OK;
    }
    return failed;
}

static bool touches_live_key(const struct kv_op_result *result)
{
    return result->type == KV_KEY_TOUCH && was_live(result);
}

/* Reads the record of each live key that the command touches into records[i], where `i` is the
 * number of the operation. If the values are too large, all of these touches fail, so that the
 * result does not depend on which records were in memory. */
static enum nk_err read_touched_records(struct kv *kv, const struct kv_command *command,
                                        struct touched_record *records)
{
    enum nk_err outcome = NK_OK;
    size_t bytes = 0;
    for (size_t i = 0; i < command->op_count && bytes <= KV_TOUCHED_BYTES_MAX; i++) {
        if (!touches_live_key(&command->results[i])) {
            continue;
        }
        struct kv_key key;
        kv_key_make(&key, KV_SPACE_USER, command->ops[i].key);
        enum nk_err err = kv_read_whole(kv, &key, &records[i].entry, &records[i].value);
        if (err == NK_WOULD_BLOCK) {
            outcome = err;
        } else if (err != NK_OK) {
            return err == NK_NOT_FOUND ? NK_CORRUPT : err;
        }
        bytes += records[i].value.size;
    }
    if (bytes <= KV_TOUCHED_BYTES_MAX) {
        return outcome;
    }
    for (size_t i = 0; i < command->op_count; i++) {
        if (touches_live_key(&command->results[i])) {
            command->results[i].status = KV_STATUS_TOO_LARGE;
        }
    }
    return NK_OK;
}

/* Executes the touches of a command whose conditions hold, unless their values are too large. This
 * is the last step that can fail, and it has then written nothing. */
static enum nk_err execute_touches(struct kv *kv, struct lsm_sequence version,
                                   const struct kv_command *command, struct kv_result *result)
{
    size_t count = 0;
    for (size_t i = 0; i < command->op_count; i++) {
        count = touches_live_key(&command->results[i]) ? i + 1 : count;
    }
    if (count == 0) {
        return NK_OK;
    }
    struct touched_record *records = nk_alloc_zero(count, sizeof *records);
    enum nk_err err = read_touched_records(kv, command, records);
    bool writes = err == NK_OK && !has_failed(command);
    for (size_t i = 0; i < count; i++) {
        const struct kv_key_op *op = &command->ops[i];
        uint64_t expire_at_ms = op->ttl_ms > 0 ? kv_expire_at(kv->time.log_ms, op->ttl_ms) : 0;
        if (writes && touches_live_key(&command->results[i]) &&
            expire_at_ms != records[i].entry.expire_at_ms) {
            kv_touch_key(kv, version, op->key, command->results[i].found,
                         nk_buf_bytes(&records[i].value), expire_at_ms);
            result->rewritten_bytes += op->key.size + records[i].value.size;
        }
        nk_buf_deinit(&records[i].value);
    }
    nk_free(records);
    return err;
}

/* Writes a key with the lifetime in `result`. A live key keeps its expiration time, and therefore
 * its record in the expiration index. */
static void write_keeping_ttl(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                              struct nk_bytes value, const struct kv_op_result *result)
{
    if (was_live(result)) {
        uint64_t expire_at_ms = result->ttl_ms != 0 ? kv->time.log_ms + result->ttl_ms : 0;
        kv_update_key(kv, version, key, value, expire_at_ms);
    } else {
        kv_put_key(kv, version, key, value, result->ttl_ms);
    }
}

static void write_counter(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                          const struct kv_op_result *result)
{
    char digits[COUNTER_BYTES_MAX + 1];
    (void)snprintf(digits, sizeof digits, "%" PRId64, result->counter);
    write_keeping_ttl(kv, version, key, nk_bytes_of_string(digits), result);
}

static void write_op(struct kv *kv, struct lsm_sequence version, const struct kv_key_op *op,
                     struct kv_op_result *result)
{
    switch (op->type) {
    case KV_KEY_PUT:
        if (op->keep_ttl) {
            write_keeping_ttl(kv, version, op->key, op->value, result);
        } else {
            kv_put_key(kv, version, op->key, op->value, op->ttl_ms);
        }

        /* The stored outcome of a put has no lifetime. */
        result->ttl_ms = 0;
        break;
    case KV_KEY_DELETE:
        result->tombstoned = was_live(result);
        if (result->tombstoned) {
            kv_delete_key(kv, version, op->key);
        }
        break;
    case KV_KEY_INCREMENT:
        write_counter(kv, version, op->key, result);
        break;
    case KV_KEY_CHECK:
        break;
    case KV_KEY_TOUCH:
        /* execute_touches has written the key, whose version remains in the result. */
        return;
    }

    /* A stored outcome omits the previous version of a key, and a retry must get the same
     * result. */
    result->found = (struct lsm_sequence){0, 0};
}

/* Reports a failed command. A put, a delete or a touch uses the fields of *result itself. */
static void report_failure(const struct kv_command *command, struct kv_result *result)
{
    *result = (struct kv_result){.err = NK_CONFLICT};
    for (size_t i = 0; i < command->op_count; i++) {
        command->results[i].counter = 0;
        command->results[i].ttl_ms = 0;
    }
    if (!kv_has_op_results(command)) {
        const struct kv_op_result *only = &command->results[0];
        result->err = only->status == KV_STATUS_EXISTS ? NK_EXISTS : NK_CONFLICT;
        result->found = only->found;
        result->expected = only->expected;
    }
}

enum nk_err kv_key_ops_execute(struct kv *kv, struct lsm_sequence version,
                               const struct kv_command *command, struct kv_result *result)
{
    enum nk_err err = evaluate_ops(kv, command, true);
    if (err == NK_OK && !has_failed(command)) {
        err = execute_touches(kv, version, command, result);
    }
    if (err != NK_OK) {
        return err;
    }
    if (has_failed(command)) {
        /* The keys of unconditional puts are read only now, to report their versions. */
        err = evaluate_ops(kv, command, false);
        if (err != NK_OK) {
            return err;
        }
        for (size_t i = 0; NK_BUG_INJECTED(failed_txn_partly_applied) &&
                           command->results[i].status == KV_STATUS_OK;
             i++) {
            write_op(kv, version, &command->ops[i], &command->results[i]);
        }
        report_failure(command, result);
    } else {
        for (size_t i = 0; i < command->op_count; i++) {
            write_op(kv, version, &command->ops[i], &command->results[i]);
        }
    }
    if (kv_has_op_results(command)) {
        result->ops = command->results;
        result->op_count = command->op_count;
    } else if (command->op == KV_OP_TOUCH && result->err == NK_OK) {
        result->version = command->results[0].found;
    } else {
        result->tombstoned = command->results[0].tombstoned;
    }
    return NK_OK;
}
