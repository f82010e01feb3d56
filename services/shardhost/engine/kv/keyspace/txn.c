/* Evaluates transactions. All conditions see the state before the transaction. So do the writes,
 * because a key is written at most once, except that deleted ranges may overlap. */

#include "commands.h"

#include <stdlib.h>

#include "common/base/alloc.h"

#include "scanner.h"

#define TARGET(name)       ETCDSERVERPB__COMPARE__COMPARE_TARGET__##name
#define RESULT(name)       ETCDSERVERPB__COMPARE__COMPARE_RESULT__##name

/* The number of ranges that a transaction may scan. Only a nested transaction can exceed it. */
#define SCANNED_RANGES_MAX ((size_t)256)

/* The values of keyspace_plan.written. Only their addresses matter. */
static const char put_marker;
static const char delete_marker;

/* ---- Reading ---- */

/* Adds to the amounts that the plan has read, and rejects the request if it exceeds any limit. Only
 * live records are counted, because the replicas have different tombstones. */
static enum nk_err charge_read(struct keyspace_plan *plan, size_t keys, size_t bytes)
{
    plan->read_keys += keys;
    plan->read_bytes += bytes;
    bool within = plan->read_keys <= NK_KEYSPACE_READ_KEYS_MAX &&
                  plan->read_bytes <= NK_KEYSPACE_READ_BYTES_MAX &&
                  plan->scanned_ranges <= SCANNED_RANGES_MAX;
    return within ? NK_OK : keyspace_reject(plan, KEYSPACE_ERROR(TOO_MANY_KEYS));
}

static void start_range(struct keyspace_plan *plan, ProtobufCBinaryData key,
                        ProtobufCBinaryData range_end)
{
    plan->scanned_ranges += range_end.len > 0;
    keyspace_scanner_start(plan->scanner, nk_bytes_of_binary(key), nk_bytes_of_binary(range_end));
}

static enum nk_err next_live_key(struct keyspace_plan *plan, struct nk_bytes *out_key,
                                 struct keyspace_head *out_head)
{
    enum nk_err err = charge_read(plan, 0, 0);
    err = err == NK_OK ? keyspace_scanner_next(plan->scanner, out_key, out_head) : err;
    return err == NK_OK ? charge_read(plan, 1, out_key->size) : err;
}

/* The value is valid until the next lookup. */
static enum nk_err read_value(struct keyspace_plan *plan, const struct keyspace_head *head,
                              struct nk_bytes *out_value)
{
    NK_ASSERT(head->version != 0);
    enum nk_err err = charge_read(plan, 0, head->value_size);
    return err == NK_OK ? keyspace_get_value(&plan->view, head, (struct nk_bytes){0}, out_value)
                        : err;
}

/* ---- Conditions ----
 *
 * Like etcd, these functions treat the operands of an unknown target as equal, and let an unknown
 * operator hold. */

static bool operator_holds(const Etcdserverpb__Compare *compare, int order)
{
    switch (compare->result) {
    case RESULT(EQUAL):
        return order == 0;
    case RESULT(NOT_EQUAL):
        return order != 0;
    case RESULT(GREATER):
        return order > 0;
    case RESULT(LESS):
        return order < 0;
    default:
        return true;
    }
}

static bool number_holds(const struct keyspace_view *view, const Etcdserverpb__Compare *compare,
                         const struct keyspace_head *head)
{
    Etcdserverpb__Compare__TargetUnionCase given = compare->target_union_case;
    int64_t left = 0;
    int64_t right = 0;
    if (compare->target == TARGET(VERSION)) {
        left = head->version;
        right = given == ETCDSERVERPB__COMPARE__TARGET_UNION_VERSION ? compare->version : 0;
    } else if (compare->target == TARGET(CREATE)) {
        left = head->create_revision;
        right = given == ETCDSERVERPB__COMPARE__TARGET_UNION_CREATE_REVISION
                    ? compare->create_revision
                    : 0;
    } else if (compare->target == TARGET(MOD)) {
        left = keyspace_mod_revision(view, head);
        right =
            given == ETCDSERVERPB__COMPARE__TARGET_UNION_MOD_REVISION ? compare->mod_revision : 0;
    } else if (compare->target == TARGET(LEASE)) {
        left = head->lease;
        right = given == ETCDSERVERPB__COMPARE__TARGET_UNION_LEASE ? compare->lease : 0;
    }
    return operator_holds(compare, (left > right) - (left < right));
}

static enum nk_err compare_key(struct keyspace_plan *plan, const Etcdserverpb__Compare *compare,
                               const struct keyspace_head *head, bool *out_holds)
{
    if (compare->target != TARGET(VALUE)) {
        *out_holds = number_holds(&plan->view, compare, head);
        return NK_OK;
    }
    struct nk_bytes operand = {0};
    if (compare->target_union_case == ETCDSERVERPB__COMPARE__TARGET_UNION_VALUE) {
        operand = nk_bytes_of_binary(compare->value);
    }
    if (operand.size != head->value_size &&
        (compare->result == RESULT(EQUAL) || compare->result == RESULT(NOT_EQUAL))) {
        *out_holds = compare->result == RESULT(NOT_EQUAL);
        return NK_OK;
    }
    struct nk_bytes value;
    enum nk_err err = read_value(plan, head, &value);
    if (err == NK_OK) {
        *out_holds = operator_holds(compare, nk_bytes_compare(value, operand));
    }
    return err;
}

static enum nk_err compare_range(struct keyspace_plan *plan, const Etcdserverpb__Compare *compare,
                                 bool *out_holds)
{
    start_range(plan, compare->key, compare->range_end);

    /* This result stands if the range has no keys. */
    struct keyspace_head head = {0};
    *out_holds = compare->target != TARGET(VALUE) && number_holds(&plan->view, compare, &head);
    enum nk_err err;
    do {
        struct nk_bytes key;
        err = next_live_key(plan, &key, &head);
        err = err == NK_OK ? compare_key(plan, compare, &head, out_holds) : err;
    } while (err == NK_OK && *out_holds);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static enum nk_err evaluate_condition(struct keyspace_plan *plan, const op_message *op,
                                      bool *out_succeeded)
{
    /* A comparison reads the current heads, which must not include a part of a revision. */
    if (op->condition->n_compare > 0 && plan->view.meta.deletion.position.event > 0) {
        return keyspace_reject(plan, KEYSPACE_ERROR(DELETING));
    }
    enum nk_err err = NK_OK;
    *out_succeeded = true;
    for (size_t i = 0; i < op->condition->n_compare && err == NK_OK && *out_succeeded; i++) {
        err = compare_range(plan, op->condition->compare[i], out_succeeded);
    }
    return err;
}

/* ---- Operations ----
 *
 * `is_alone` is set if the operation is not part of a Txn. It changes the checks as in etcd, so
 * that a request with several faults has the same error. */

static enum nk_err plan_put(struct keyspace_plan *plan, const Etcdserverpb__PutRequest *put,
                            bool is_alone)
{
    struct nk_bytes key = nk_bytes_of_binary(put->key);
    if (plan->is_full) {
        return keyspace_reject(plan, KEYSPACE_ERROR(NO_SPACE));
    }
    if (!is_alone && nk_map_put(&plan->written, key, (void *)(uintptr_t)&put_marker) != NULL) {
        return keyspace_reject(plan, KEYSPACE_ERROR(DUPLICATE_KEY));
    }
    struct keyspace_head old;
    enum nk_err err = keyspace_get_head(&plan->view, key, &old);
    if (err != NK_OK) {
        return err;
    }
    bool lacks_key = (put->ignore_value || put->ignore_lease) && old.version == 0;
    if (put->lease != 0 && (is_alone || !lacks_key)) {
        err = keyspace_require_lease(plan, put->lease, &(struct keyspace_lease){0});
    }
    if (err == NK_OK && lacks_key) {
        err = keyspace_reject(plan, KEYSPACE_ERROR(KEY_NOT_FOUND));
    }
    struct nk_bytes value = nk_bytes_of_binary(put->value);
    if (err == NK_OK && put->ignore_value) {
        err = read_value(plan, &old, &value);
    }
    if (err == NK_OK) {
        keyspace_plan_put(plan, key, &old, value, put->ignore_lease ? old.lease : put->lease);
    }
    return err;
}

static enum nk_err plan_delete_range(struct keyspace_plan *plan,
                                     const Etcdserverpb__DeleteRangeRequest *range, bool is_alone)
{
    start_range(plan, range->key, range->range_end);
    struct nk_bytes key;
    struct keyspace_head head;
    enum nk_err err;
    while ((err = next_live_key(plan, &key, &head)) == NK_OK) {
        const void *earlier =
            is_alone ? NULL : nk_map_put(&plan->written, key, (void *)(uintptr_t)&delete_marker);
        if (earlier == &put_marker) {
            err = keyspace_reject(plan, KEYSPACE_ERROR(DUPLICATE_KEY));
            break;
        }
        if (earlier == NULL) {
            uint64_t bytes = keyspace_deleted_key_bytes(key, head.lease != 0);
            if (keyspace_exceeds_deletion_limit(plan, bytes)) {
                return keyspace_reject(plan, KEYSPACE_ERROR(NO_SPACE));
            }
            plan->deletion_bytes += bytes;
            keyspace_plan_delete(plan, key, &head);
        }
    }
    return err == NK_NOT_FOUND ? NK_OK : err;
}

/* Replaces *position if the range names a revision or a position, and checks that it is readable.
 * Only a new request is subject to the compacted revision. */
static keyspace_error locate_range(const struct keyspace_view *view, const op_message *op,
                                   bool is_alone, struct keyspace_position *position)
{
    const struct keyspace_meta *meta = &view->meta;
    if (op->position != NULL) {
        struct keyspace_position end = {meta->revision + 1, 0};
        *position = (struct keyspace_position){op->position->revision, op->position->event};
        return keyspace_is_before(end, *position) ? KEYSPACE_ERROR(FUTURE_REVISION)
               : position->revision <= keyspace_oldest_revision(view) ? KEYSPACE_ERROR(COMPACTED)
                                                                      : KEYSPACE_ERROR(NONE);
    }
    int64_t revision = op->range->revision;
    if (revision > meta->revision) {
        return KEYSPACE_ERROR(FUTURE_REVISION);
    }
    if (revision > 0) {
        *position = (struct keyspace_position){revision + 1, 0};
    }
    bool is_checked = is_alone ? revision > 0 : revision != 0;
    return is_checked && revision < meta->compacted ? KEYSPACE_ERROR(COMPACTED)
                                                    : KEYSPACE_ERROR(NONE);
}

/* Returns whether the operation at `index` deletes a range in a revision of its own, so that it may
 * take several commands. `selected` has the guards of the branches that have been selected. */
static bool is_lone_deletion(const struct keyspace_plan *plan, const txn_message *txn, size_t index,
                             const int32_t *selected)
{
    const op_message *op = txn->ops[index];
    bool is_lone = op->op_case == KEYSPACE_OP(DELETE_RANGE) &&
                   op->delete_range->range_end.len > 0 && plan->step_keys > 0 &&
                   plan->event_count == 0;
    for (size_t i = index + 1; is_lone && i < txn->n_ops; i++) {
        is_lone = selected[abs(txn->ops[i]->guard)] != txn->ops[i]->guard;
    }
    return is_lone;
}

static enum nk_err plan_lone_deletion(struct keyspace_plan *plan, const op_message *op,
                                      struct keyspace_result *result)
{
    result->position = (struct keyspace_position){plan->view.meta.revision + 1, 0};
    enum nk_err err = keyspace_plan_deletion(plan, 0, nk_bytes_of_binary(op->delete_range->key),
                                             nk_bytes_of_binary(op->delete_range->range_end));
    result->deleted = plan->outcome.deletion.position.event;
    result->revision = plan->view.meta.revision;
    return keyspace_report_rejected_deletion(plan, err);
}

/* Plans one operation. The first error of a range is only recorded in *range_error, because etcd
 * checks all puts before any range. */
static enum nk_err plan_op(struct keyspace_plan *plan, const op_message *op, bool is_alone,
                           struct keyspace_result *result, keyspace_error *range_error)
{
    uint32_t first_event = plan->event_count;
    result->position = (struct keyspace_position){plan->view.meta.revision + 1, first_event};
    enum nk_err err = NK_OK;
    if (op->op_case == KEYSPACE_OP(CONDITION)) {
        err = evaluate_condition(plan, op, &result->succeeded);
    } else if (op->op_case == KEYSPACE_OP(PUT)) {
        err = plan_put(plan, op->put, is_alone);
    } else if (op->op_case == KEYSPACE_OP(DELETE_RANGE)) {
        err = plan_delete_range(plan, op->delete_range, is_alone);
        result->deleted = plan->event_count - first_event;
    } else if (*range_error == KEYSPACE_ERROR(NONE)) {
        NK_ASSERT(op->op_case == KEYSPACE_OP(RANGE));
        *range_error = locate_range(&plan->view, op, is_alone, &result->position);
    }
    result->revision = plan->view.meta.revision + (plan->event_count > 0);
    return err;
}

enum nk_err keyspace_plan_txn(struct keyspace_plan *plan, const txn_message *txn)
{
    /* For each condition that has been executed, the guard of the branch that it has selected. */
    int32_t *selected = nk_alloc_zero(txn->n_ops + 1, sizeof *selected);
    struct keyspace_scanner scanner;
    keyspace_scanner_init(&scanner, plan, txn);
    plan->scanner = &scanner;
    keyspace_error range_error = KEYSPACE_ERROR(NONE);
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < txn->n_ops && err == NK_OK; i++) {
        const op_message *op = txn->ops[i];
        size_t condition = (size_t)(op->guard < 0 ? -op->guard : op->guard);
        NK_ASSERT(condition <= i);
        if (selected[condition] != op->guard) {
            continue;
        }
        struct keyspace_result result = {.op = (uint32_t)i};
        err = is_lone_deletion(plan, txn, i, selected)
                  ? plan_lone_deletion(plan, op, &result)
                  : plan_op(plan, op, txn->n_ops == 1, &result, &range_error);
        nk_buf_append(&plan->results, nk_bytes_of(&result, sizeof result));
        int32_t number = (int32_t)i + 1;
        selected[number] = result.succeeded ? number : -number;
    }
    plan->scanner = NULL;
    keyspace_scanner_deinit(&scanner);
    nk_free(selected);
    NK_ASSERT(plan->event_count <= NK_KEYSPACE_OPS_MAX + NK_KEYSPACE_READ_KEYS_MAX);
    keyspace_plan_end_revision(plan);
    return err == NK_OK && range_error != KEYSPACE_ERROR(NONE) ? keyspace_reject(plan, range_error)
                                                               : err;
}
