#include "model.h"

#include <criterion/criterion.h>
#include <stdio.h>
#include <stdlib.h>

const char *const model_key_names[MODEL_KEYS] = {"a", "b", "ba", "c", "k", "q", "s", "zz"};
const char *const model_session_names[MODEL_SESSIONS] = {"1", "2", "3", "4", "5",  "6",
                                                         "7", "8", "9", "s", "ss", "a"};

bool model_key_is_live(const struct model *model, size_t i)
{
    const struct model_key *key = &model->keys[i];
    return key->is_live && (key->expire_at_ms == 0 || key->expire_at_ms > model->time_ms);
}

static bool text_equal(const char *a, const char *b)
{
    return strcmp(a == NULL ? "" : a, b == NULL ? "" : b) == 0;
}

static bool op_equal(const struct request *a, const struct request *b)
{
    return a->op == b->op && a->is_check == b->is_check && a->delta == b->delta &&
           text_equal(a->key, b->key) && text_equal(a->value, b->value) && a->ttl_ms == b->ttl_ms &&
           a->keep_ttl == b->keep_ttl && a->has_if_match == b->has_if_match &&
           (!a->has_if_match || version_equal(a->if_match, b->if_match));
}

static bool request_equal(const struct request *a, const struct request *b)
{
    bool equal = op_equal(a, b) && a->op_count == b->op_count;
    for (size_t i = 0; equal && i < a->op_count; i++) {
        equal = op_equal(&a->ops[i], &b->ops[i]);
    }
    return equal;
}

static struct model_session *find_session(struct model *model, const char *name)
{
    for (size_t i = 0; i < model->session_count; i++) {
        struct model_session *session = &model->sessions[i];
        if (text_equal(session->request.idempotency_key, name) &&
            session->expire_at_ms > model->time_ms) {
            return session;
        }
    }
    return NULL;
}

static struct model_key *find_key(struct model *model, const char *name)
{
    for (size_t i = 0; i < MODEL_KEYS; i++) {
        if (text_equal(model_key_names[i], name)) {
            return &model->keys[i];
        }
    }
    cr_assert(false, "unknown model key");
    return NULL;
}

static bool lacks_key_to_update(const struct model *model, const struct request *op, bool is_live)
{
    return !model->uses_0_10_format && op->keep_ttl && op->ttl_ms == 0 && !op->has_if_match &&
           !is_live;
}

static struct kv_result execute_single(struct model *model, const struct request *request,
                                       struct lsm_sequence version)
{
    struct kv_result result = {.err = NK_OK, .version = version};
    struct model_key *key = find_key(model, request->key);
    bool is_live = model_key_is_live(model, (size_t)(key - model->keys));
    bool create_only = request->if_match.term == 0 && request->if_match.index == 0;
    if (request->has_if_match && create_only && is_live) {
        return (struct kv_result){.err = NK_EXISTS, .found = key->version};
    }
    if (request->has_if_match && !create_only &&
        !(is_live && version_equal(key->version, request->if_match))) {
        struct kv_result conflict = {.err = NK_CONFLICT, .expected = request->if_match};
        if (is_live) {
            conflict.found = key->version;
        }
        return conflict;
    }
    if (lacks_key_to_update(model, request, is_live)) {
        return (struct kv_result){.err = NK_CONFLICT};
    }
    if (request->op == KV_OP_TOUCH) {
        if (is_live) {
            key->expire_at_ms = request->ttl_ms == 0 ? 0 : model->time_ms + request->ttl_ms;
        }
        result.version = is_live ? key->version : (struct lsm_sequence){0, 0};
        return result;
    }
    if (request->op == KV_OP_DELETE) {
        result.tombstoned = is_live;
        key->is_live = false;
        return result;
    }
    key->is_live = true;
    (void)strcpy(key->value, request->value);
    key->version = version;
    if (!is_live || !request->keep_ttl) {
        key->expire_at_ms = request->ttl_ms == 0 ? 0 : model->time_ms + request->ttl_ms;
    }
    return result;
}

/* Evaluates one operation of a transaction without changing the model. */
static struct kv_op_result evaluate(struct model *model, const struct request *op)
{
    const struct model_key *key = find_key(model, op->key);
    bool is_live = model_key_is_live(model, (size_t)(key - model->keys));
    struct kv_op_result result = {
        .type = op->is_check             ? KV_KEY_CHECK
                : op->op == KV_OP_PUT    ? KV_KEY_PUT
                : op->op == KV_OP_DELETE ? KV_KEY_DELETE
                : op->op == KV_OP_TOUCH  ? KV_KEY_TOUCH
                                         : KV_KEY_INCREMENT,
        .expected = op->if_match,
        .found = is_live ? key->version : (struct lsm_sequence){0, 0},
    };
    if (op->has_if_match && !version_equal(op->if_match, result.found)) {
        result.status = op->if_match.index == 0 ? KV_STATUS_EXISTS : KV_STATUS_MISMATCH;
    } else if ((op->is_check && !op->has_if_match && !is_live) ||
               lacks_key_to_update(model, op, is_live)) {
        result.status = KV_STATUS_MISSING;
    } else if (result.type == KV_KEY_INCREMENT && is_live) {
        char *end;
        int64_t counter = strtoll(key->value, &end, 10);
        if (end == key->value) {
            result.status = KV_STATUS_NOT_INTEGER;
        } else if (op->delta > 0 ? counter > INT64_MAX - op->delta
                                 : counter < INT64_MIN - op->delta) {
            result.status = KV_STATUS_OVERFLOW;
        }
    }
    return result;
}

static void increment(struct model *model, const struct request *op, struct lsm_sequence version,
                      struct kv_op_result *result)
{
    struct model_key *key = find_key(model, op->key);
    if (!model_key_is_live(model, (size_t)(key - model->keys))) {
        *key = (struct model_key){
            .is_live = true,
            .expire_at_ms = op->ttl_ms == 0 ? 0 : model->time_ms + op->ttl_ms,
        };
    }
    result->counter = strtoll(key->value, NULL, 10) + op->delta;
    result->ttl_ms = key->expire_at_ms == 0 ? 0 : key->expire_at_ms - model->time_ms;
    (void)snprintf(key->value, sizeof key->value, "%lld", (long long)result->counter);
    key->version = version;
}

static struct kv_result execute_ops(struct model *model, const struct request *ops, size_t count,
                                    struct lsm_sequence version)
{
    struct kv_op_result *results = &model->results[model->result_count];
    model->result_count += count;
    cr_assert_leq(model->result_count, MODEL_OPS);
    bool failed = false;
    for (size_t i = 0; i < count; i++) {
        results[i] = evaluate(model, &ops[i]);
        failed |= results[i].status != KV_STATUS_OK;
    }
    if (failed) {
        return (struct kv_result){.err = NK_CONFLICT, .ops = results, .op_count = count};
    }
    for (size_t i = 0; i < count; i++) {
        results[i].found = (struct lsm_sequence){0, 0};
        if (results[i].type == KV_KEY_INCREMENT) {
            increment(model, &ops[i], version, &results[i]);
        } else if (results[i].type == KV_KEY_TOUCH) {
            results[i].found = execute_single(model, &ops[i], version).version;
        } else if (results[i].type != KV_KEY_CHECK) {
            results[i].tombstoned = execute_single(model, &ops[i], version).tombstoned;
        }
    }
    return (struct kv_result){.err = NK_OK, .version = version, .ops = results, .op_count = count};
}

static struct kv_result execute(struct model *model, const struct request *request,
                                struct lsm_sequence version)
{
    if (request->op == KV_OP_TXN) {
        return execute_ops(model, request->ops, request->op_count, version);
    }
    return request->op == KV_OP_INCREMENT ? execute_ops(model, request, 1, version)
                                          : execute_single(model, request, version);
}

struct kv_result model_apply(struct model *model, const struct request *request,
                             const struct kv_stamp *stamp, struct lsm_sequence version)
{
    model->uses_0_10_format = stamp->uses_0_10_format;
    if (stamp->time.log_ms > model->time_ms) {
        model->time_ms = stamp->time.log_ms;
    }
    if (request->op == KV_OP_CLOCK) {
        return (struct kv_result){.err = NK_OK, .version = version};
    }
    if (request->idempotency_key == NULL) {
        return execute(model, request, version);
    }
    const struct model_session *session = find_session(model, request->idempotency_key);
    if (session != NULL && !request_equal(&session->request, request)) {
        return (struct kv_result){.err = NK_INVALID};
    }
    if (session != NULL) {
        struct kv_result replayed_result = session->result;
        replayed_result.replayed = true;
        return replayed_result;
    }
    struct kv_result result = execute(model, request, version);
    cr_assert_lt(model->session_count, MODEL_RECORDS);
    struct model_session created = {
        .request = *request,
        .result = result,
        .expire_at_ms = model->time_ms + stamp->session_ttl_ms,
    };
    model->sessions[model->session_count++] = created;
    return result;
}
