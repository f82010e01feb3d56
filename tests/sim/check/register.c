/* Expiration is irreversible. Once an operation has observed that a value expired, the value is
 * missing for all later operations. */

#include "tests/sim/check/register.h"

#include <string.h>

#include "common/base/hash.h"

/* Returns whether `version` is consistent with the register's version. If the register's version is
 * unknown, it is set to `version`. */
static bool observe_version(struct history_register *state, struct history_version version)
{
    if (!history_version_is_zero(state->version)) {
        return history_same_version(state->version, version);
    }
    if (version.index <= state->max_index) {
        return false;
    }
    state->version = version;
    state->max_index = version.index;
    return true;
}

static void clear_register(struct history_register *state)
{
    state->value = 0;
    state->version = (struct history_version){0, 0};
    state->earliest_expiry_ms = 0;
    state->latest_expiry_ms = 0;
    state->expired = false;
}

/* Returns whether the key is missing or may have expired by the end of the operation. */
static bool is_missing(struct history_register *state, const struct history_op *op)
{
    if (state->value == 0) {
        return true;
    }
    if (state->earliest_expiry_ms == 0 || op->returned_ms < state->earliest_expiry_ms) {
        return false;
    }
    state->expired = true;
    return true;
}

static bool is_present(const struct history_register *state, const struct history_op *op)
{
    return state->value != 0 && !state->expired &&
           !(state->earliest_expiry_ms != 0 && op->invoked_ms >= state->latest_expiry_ms);
}

static bool advance_version(struct history_register *state, const struct history_op *op)
{
    if (history_version_is_zero(op->version)) {
        /* The version is unknown. */
        return true;
    }
    if (op->version.index <= state->max_index) {
        return false;
    }
    state->max_index = op->version.index;
    return true;
}

static bool write_value(struct history_register *state, const struct history_op *op)
{
    state->value = op->value;
    state->version = op->version;
    state->earliest_expiry_ms = op->earliest_expiry_ms;
    state->latest_expiry_ms = op->earliest_expiry_ms != 0 ? op->latest_expiry_ms : 0;
    state->expired = false;
    return advance_version(state, op);
}

static bool apply_get(struct history_register *state, const struct history_op *op)
{
    if (op->value == 0) {
        return is_missing(state, op);
    }
    return is_present(state, op) && state->value == op->value &&
           observe_version(state, op->version);
}

/* Applies a conditional write that failed because of a version mismatch. */
static bool apply_mismatch(struct history_register *state, const struct history_op *op)
{
    if (history_version_is_zero(op->found)) {
        return is_missing(state, op);
    }
    return is_present(state, op) && observe_version(state, op->found) &&
           !history_same_version(op->found, op->expected);
}

static bool apply_cas(struct history_register *state, const struct history_op *op)
{
    if (op->outcome == HISTORY_MISMATCH) {
        return apply_mismatch(state, op);
    }
    return is_present(state, op) && observe_version(state, op->expected) && write_value(state, op);
}

static bool apply_create(struct history_register *state, const struct history_op *op)
{
    if (op->outcome == HISTORY_EXISTS) {
        return is_present(state, op) && observe_version(state, op->found);
    }
    return is_missing(state, op) && write_value(state, op);
}

static bool apply_delete(struct history_register *state, const struct history_op *op)
{
    if (op->outcome == HISTORY_MISMATCH) {
        return apply_mismatch(state, op);
    }
    if (!history_version_is_zero(op->expected) &&
        !(is_present(state, op) && observe_version(state, op->expected))) {
        return false;
    }
    if (op->outcome == HISTORY_OK &&
        (op->tombstoned ? !is_present(state, op) : !is_missing(state, op))) {
        return false;
    }
    clear_register(state);
    return advance_version(state, op);
}

static bool apply_operation(struct history_register *state, const struct history_op *op)
{
    switch (op->kind) {
    case HISTORY_GET:
        return apply_get(state, op);
    case HISTORY_PUT:
        return write_value(state, op);
    case HISTORY_CAS:
        return apply_cas(state, op);
    case HISTORY_CREATE:
        return apply_create(state, op);
    case HISTORY_DELETE:
        return apply_delete(state, op);
    }
    return false;
}

bool history_apply(const struct history_register *state, const struct history_op *op,
                   struct history_register *out_after)
{
    *out_after = *state;
    return apply_operation(out_after, op);
}

bool history_registers_equal(const struct history_register *a, const struct history_register *b)
{
    return a->value == b->value && history_same_version(a->version, b->version) &&
           a->max_index == b->max_index && a->earliest_expiry_ms == b->earliest_expiry_ms &&
           a->latest_expiry_ms == b->latest_expiry_ms && a->expired == b->expired;
}

uint64_t history_register_hash(const struct history_register *state, uint64_t seed)
{
    uint64_t parts[7] = {state->value,     state->version.term,       state->version.index,
                         state->max_index, state->earliest_expiry_ms, state->latest_expiry_ms,
                         state->expired};
    return nk_xxh64(nk_bytes_of(parts, sizeof parts), seed);
}
