/* Compares random command sequences with the reference model, interleaved with flushes, restarts
 * and crashes. Also verifies that two trees with different crash histories end up with the same
 * records. Failure messages include the seed. */

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/prng.h"
#include "common/base/units.h"

#include "model.h"
#include "store.h"

TestSuite(kv_model, .timeout = 240);

#define SEEDS 300
#define STEPS 500

static const char *const values[] = {"", "1", "2", "three"};
static const int64_t deltas[] = {1, 1, -3, 0, INT64_MAX, INT64_MIN};

/* Generates an operation on key number `key`. Preconditions often use the key's latest version so
 * that they can succeed. */
static struct request random_op(struct nk_prng *prng, const struct model *model, size_t key,
                                bool is_check)
{
    static const enum kv_op kinds[] = {KV_OP_PUT, KV_OP_PUT, KV_OP_DELETE, KV_OP_INCREMENT,
                                       KV_OP_TOUCH};
    struct request op = {.key = model_key_names[key], .is_check = is_check};
    if (!is_check) {
        op.op = kinds[nk_prng_below(prng, NK_COUNT_OF(kinds) - model->uses_0_10_format)];
    }
    if (op.op == KV_OP_PUT || op.op == KV_OP_INCREMENT || op.op == KV_OP_TOUCH) {
        op.ttl_ms = nk_prng_chance(prng, 400000) ? nk_prng_between(prng, 1, 300) : 0;
    }
    if (op.op == KV_OP_INCREMENT) {
        op.delta = deltas[nk_prng_below(prng, NK_COUNT_OF(deltas))];
        return op;
    }
    if (op.op == KV_OP_PUT) {
        op.value = values[nk_prng_below(prng, NK_COUNT_OF(values))];
        op.keep_ttl = nk_prng_chance(prng, 300000);
    }
    op.has_if_match = nk_prng_chance(prng, 400000);
    if (op.has_if_match && nk_prng_chance(prng, 600000)) {
        op.if_match = model->keys[key].version;
    } else if (op.has_if_match && nk_prng_chance(prng, 300000)) {
        op.if_match = (struct lsm_sequence){3, nk_prng_between(prng, 1, 50)};
    }
    return op;
}

/* Generates a transaction that writes distinct keys, and that may check any key. */
static struct request random_txn(struct nk_prng *prng, struct model *model)
{
    struct request txn = {.op = KV_OP_TXN,
                          .ops = &model->ops[model->op_count],
                          .op_count = (size_t)nk_prng_between(prng, 1, 4)};
    size_t first_key = (size_t)nk_prng_below(prng, MODEL_KEYS);
    cr_assert_leq(model->op_count + txn.op_count, MODEL_OPS);
    for (size_t i = 0; i < txn.op_count; i++) {
        bool is_check = nk_prng_chance(prng, 250000);
        size_t offset = is_check ? (size_t)nk_prng_below(prng, txn.op_count) : i;
        model->ops[model->op_count++] =
            random_op(prng, model, (first_key + offset) % MODEL_KEYS, is_check);
    }
    return txn;
}

static struct request random_request(struct nk_prng *prng, struct model *model)
{
    struct request request =
        nk_prng_chance(prng, 300000)
            ? random_txn(prng, model)
            : random_op(prng, model, (size_t)nk_prng_below(prng, MODEL_KEYS), false);
    if (nk_prng_chance(prng, 600000)) {
        request.idempotency_key = model_session_names[nk_prng_below(prng, MODEL_SESSIONS)];
    }
    if (request.idempotency_key != NULL && nk_prng_chance(prng, 500000)) {
        /* Turn the request into a retry of an earlier one. */
        for (size_t i = 0; i < model->session_count; i++) {
            if (model->sessions[i].request.idempotency_key == request.idempotency_key) {
                request = model->sessions[i].request;
            }
        }
    }
    return request;
}

static void advance_stamp(struct nk_prng *prng, struct kv_stamp *stamp)
{
    if (nk_prng_chance(prng, 50000)) {
        stamp->time.log_ms -= nk_min_u64(stamp->time.log_ms, nk_prng_below(prng, 500));
    } else {
        stamp->time.log_ms += nk_prng_below(prng, 60);
    }

    /* Most sequences include an upgrade of the cluster version. */
    stamp->uses_0_10_format &= !nk_prng_chance(prng, 10000);
    if (nk_prng_chance(prng, 30000)) {
        stamp->session_ttl_ms = nk_prng_between(prng, 1, 2000);
    }
}

/* Performs an event that must not affect results: a flush, a restart, a crash, or a crash during a
 * flush. */
static void inject_event(struct store *store, struct nk_prng *prng)
{
    switch (nk_prng_below(prng, 4)) {
    case 0:
        store_flush(store);
        break;
    case 1:
        store_close(store);
        store_recover(store);
        break;
    case 2:
        store_crash(store, prng);
        break;
    default:
        store_cut_flush(store, nk_prng_between(prng, 0, 12));
        store_crash(store, prng);
        break;
    }
}

static void expect_same_keys(struct store *store, const struct model *model, uint64_t seed)
{
    for (size_t i = 0; i < MODEL_KEYS; i++) {
        const char *expected = model_key_is_live(model, i) ? model->keys[i].value : "";
        cr_assert_str_eq(store_get(store, model_key_names[i]), expected, "seed %llu, key %s",
                         (unsigned long long)seed, model_key_names[i]);
        struct kv_value value;
        if (kv_get(store->kv, nk_bytes_of_string(model_key_names[i]), LSM_DISK, &value, NULL) ==
            NK_OK) {
            cr_assert(version_equal(value.version, model->keys[i].version) &&
                          value.expire_at_ms == model->keys[i].expire_at_ms,
                      "seed %llu, key %s", (unsigned long long)seed, model_key_names[i]);
        }
    }
    cr_assert_eq(kv_time(store->kv).log_ms, model->time_ms);
}

static void run_against_model(uint64_t seed)
{
    struct nk_prng prng;
    nk_prng_init(&prng, seed);
    struct store store;
    store_start(&store);
    store.stamp.uses_0_10_format = true;
    struct model *model = nk_alloc_zero(1, sizeof *model);
    for (size_t step = 0; step < STEPS; step++) {
        advance_stamp(&prng, &store.stamp);
        store.term += nk_prng_chance(&prng, 20000);
        struct request request = {.op = KV_OP_CLOCK};
        if (!nk_prng_chance(&prng, 50000)) {
            request = random_request(&prng, model);
        }
        struct lsm_sequence version = {store.term, store.entry_count + 1};
        struct kv_stamp stamp = store.stamp;
        struct kv_result expected = model_apply(model, &request, &stamp, version);
        struct kv_result result = store_apply(&store, &request);
        cr_assert(result_equal(&result, &expected), "seed %llu, step %zu: %s, expected %s",
                  (unsigned long long)seed, step, nk_err_name(result.err),
                  nk_err_name(expected.err));
        if (nk_prng_chance(&prng, 40000)) {
            inject_event(&store, &prng);
            expect_same_keys(&store, model, seed);
        }
    }
    expect_same_keys(&store, model, seed);
    nk_free(model);
    store_stop(&store);
}

Test(kv_model, random_commands_match_model)
{
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        run_against_model(seed);
    }
}

Test(kv_model, crashes_do_not_change_records)
{
    for (uint64_t seed = 1; seed <= 20; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct model *model = nk_alloc_zero(1, sizeof *model);
        struct store stable;
        struct store crashing;
        store_start(&stable);
        store_start(&crashing);
        stable.stamp.uses_0_10_format = true;
        for (size_t step = 0; step < STEPS; step++) {
            advance_stamp(&prng, &stable.stamp);
            crashing.stamp = stable.stamp;
            struct request request = random_request(&prng, model);
            struct lsm_sequence version = {stable.term, stable.entry_count + 1};
            (void)model_apply(model, &request, &stable.stamp, version);
            (void)store_apply(&stable, &request);
            (void)store_apply(&crashing, &request);
            if (nk_prng_chance(&prng, 40000)) {
                inject_event(&crashing, &prng);
            }
        }
        struct nk_buf stable_dump = {0};
        struct nk_buf crashing_dump = {0};
        store_dump(&stable, &stable_dump);
        store_dump(&crashing, &crashing_dump);
        cr_expect(nk_bytes_equal(nk_buf_bytes(&stable_dump), nk_buf_bytes(&crashing_dump)),
                  "seed %llu", (unsigned long long)seed);
        nk_buf_deinit(&stable_dump);
        nk_buf_deinit(&crashing_dump);
        nk_free(model);
        store_stop(&stable);
        store_stop(&crashing);
    }
}
