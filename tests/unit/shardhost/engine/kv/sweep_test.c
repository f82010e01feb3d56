/* Tests the changes that the state machine reports, and the expiration index that produces the
 * changes of expired keys. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"

#include "store.h"

TestSuite(kv_sweep, .timeout = 120);

/* A store and the changes that it has reported, as in "PUT a;DELETE a;". */
struct observed {
    struct store store;
    struct nk_buf changes;
};

static void describe_change(void *ctx, const struct kv_change *change)
{
    static const char *const names[] = {"PUT", "DELETE", "EXPIRE", "RESET"};
    struct observed *observed = ctx;
    nk_buf_printf(&observed->changes, "%s %.*s;", names[change->type], (int)change->key.size,
                  (const char *)change->key.data);
}

static void observe(struct observed *observed)
{
    kv_set_observer(observed->store.kv,
                    (struct kv_observer){.changed = describe_change, .ctx = observed});
}

static struct store *start_observed(struct observed *observed)
{
    store_start(&observed->store);
    nk_buf_init(&observed->changes);
    observe(observed);
    return &observed->store;
}

static void stop_observed(struct observed *observed)
{
    store_stop(&observed->store);
    nk_buf_deinit(&observed->changes);
}

/* Returns the changes since the last call. The string is valid until the next change. */
static const char *take_changes(struct observed *observed)
{
    nk_buf_append_u8(&observed->changes, 0);
    nk_buf_clear(&observed->changes);
    return (const char *)observed->changes.data;
}

static struct kv_result apply_request(struct store *store, enum kv_op op, struct nk_bytes request)
{
    struct nk_buf payload = {0};
    kv_command_encode(op, &store->stamp, request, &payload);
    struct kv_result result = store_apply_payload(store, nk_buf_bytes(&payload));
    nk_buf_deinit(&payload);
    return result;
}

static void put_with_ttl(struct store *store, const char *key, uint64_t ttl_ms)
{
    struct request put = {.op = KV_OP_PUT, .key = key, .value = "1", .ttl_ms = ttl_ms};
    cr_assert_eq(store_apply(store, &put).err, NK_OK);
}

static void increment_with_ttl(struct store *store, const char *key, uint64_t ttl_ms)
{
    Norikv__V1__IncrementRequest increment = NORIKV__V1__INCREMENT_REQUEST__INIT;
    increment.key = (ProtobufCBinaryData){strlen(key), (uint8_t *)(uintptr_t)key};
    increment.delta = 1;
    increment.ttl_ms = ttl_ms;
    struct nk_buf request = {0};
    nk_pack(&increment.base, &request);
    cr_assert_eq(apply_request(store, KV_OP_INCREMENT, nk_buf_bytes(&request)).err, NK_OK);
    nk_buf_deinit(&request);
}

static void compact(struct store *store)
{
    store_flush(store);
    lsm_request_compaction(store->db);
    store_flush(store);
}

static void plan_sweep(struct store *store, enum kv_sweep_goal goal, struct kv_sweep *out_sweep)
{
    *out_sweep = (struct kv_sweep){.goal = goal, .now_ms = store->stamp.time.log_ms};
    kv_sweep_begin(store->kv, out_sweep);
    cr_assert_eq(kv_sweep_plan(out_sweep), NK_OK);
}

static enum nk_err apply_sweep(struct store *store, const struct kv_sweep *sweep)
{
    return sweep->request.size > 0
               ? apply_request(store, KV_OP_SWEEP, nk_buf_bytes(&sweep->request)).err
               : NK_OK;
}

/* Sweeps until no record is due at `now_ms`, and returns the time of the next record. */
static uint64_t sweep_at(struct store *store, uint64_t now_ms)
{
    store->stamp.time.log_ms = now_ms;
    struct kv_sweep sweep;
    do {
        plan_sweep(store, KV_SWEEP_EXPIRE, &sweep);
        cr_assert_eq(apply_sweep(store, &sweep), NK_OK);
        kv_sweep_end(&sweep);
    } while (sweep.has_more);
    return sweep.next.expire_at_ms;
}

Test(kv_sweep, commands_without_an_effect_report_no_change)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    struct request once = {.op = KV_OP_PUT, .key = "a", .value = "1", .idempotency_key = "id"};
    (void)store_apply(store, &once);
    cr_expect(store_apply(store, &once).replayed);
    struct request create = {.op = KV_OP_PUT, .key = "a", .ttl_ms = 5, .has_if_match = true};
    cr_expect_eq(store_apply(store, &create).err, NK_EXISTS);
    (void)store_delete(store, "a");
    (void)store_delete(store, "a");
    cr_expect_str_eq(take_changes(&observed), "PUT a;DELETE a;");
    cr_expect_eq(kv_index_record_count(store->kv), 0);
    stop_observed(&observed);
}

Test(kv_sweep, reports_only_keys_that_end_by_expiring)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    static const char *const keys[] = {"counter", "deleted", "late", "longer", "plain", "shorter"};
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        put_with_ttl(store, keys[i], 100);
    }
    increment_with_ttl(store, "counter", 9999);
    (void)store_delete(store, "deleted");
    put_with_ttl(store, "longer", 200);
    put_with_ttl(store, "plain", 0);
    put_with_ttl(store, "shorter", 50);
    (void)take_changes(&observed);

    size_t entry_count = store->entry_count;
    cr_expect_eq(sweep_at(store, 1049), 1050);
    cr_expect_eq(store->entry_count, entry_count);
    cr_expect_eq(sweep_at(store, 1050), 1100);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE shorter;");

    /* Deleting a key that has already expired changes nothing, so the key still expires. */
    store->stamp.time.log_ms = 1100;
    (void)store_delete(store, "late");
    cr_expect_eq(sweep_at(store, 1100), 1200);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE counter;EXPIRE late;");

    /* A compaction before the sweep does not suppress the event. */
    store_clock(store, 1200);
    compact(store);
    cr_expect_eq(sweep_at(store, 1200), UINT64_MAX);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE longer;");
    cr_expect_eq(store_count(store, 'x'), 0);
    stop_observed(&observed);
}

Test(kv_sweep, a_renewed_key_is_reported_at_most_once)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    for (uint64_t ttl_ms = 100; ttl_ms < 105; ttl_ms++) {
        put_with_ttl(store, "deleted", ttl_ms);
        put_with_ttl(store, "dropped", 100 + ttl_ms);
        put_with_ttl(store, "same time", 100);
    }
    (void)store_delete(store, "deleted");
    compact(store);
    (void)take_changes(&observed);
    store_clock(store, 1102);
    (void)sweep_at(store, 1102);
    store_clock(store, 1104);
    (void)sweep_at(store, 1104);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE same time;");
    store_clock(store, 1300);
    compact(store);
    cr_expect_eq(sweep_at(store, 1300), UINT64_MAX);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE dropped;");
    stop_observed(&observed);
}

/* The records of each key are spread over several sweeps. */
Test(kv_sweep, a_compaction_during_a_backlog_repeats_no_event)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    for (size_t i = 0; i < KV_SWEEP_RECORDS_MAX + 10; i++) {
        put_with_ttl(store, "same time", 100);
        put_with_ttl(store, "renewed", 200 + i);
        put_with_ttl(store, "deleted", 200 + i);
        (void)take_changes(&observed);
    }
    (void)store_delete(store, "deleted");
    store_clock(store, 5000);
    compact(store);
    (void)take_changes(&observed);
    cr_expect_eq(sweep_at(store, 5000), UINT64_MAX);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE same time;EXPIRE renewed;");
    stop_observed(&observed);
}

Test(kv_sweep, a_key_that_expires_much_later_does_not_hold_back_compaction)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    put_with_ttl(store, "short", 100);
    struct kv_sweep sweep = {.now_ms = 1100};
    kv_sweep_begin(store->kv, &sweep);
    cr_assert_eq(kv_sweep_plan(&sweep), NK_OK);
    put_with_ttl(store, "long", 1000000);
    store->stamp.time.log_ms = 1100;
    cr_expect_eq(apply_sweep(store, &sweep), NK_OK);
    kv_sweep_end(&sweep);

    /* The sweep has not seen the second key, so another sweep has to advance the cursor. */
    cr_expect_leq(kv_index_due_ms(store->kv), 1100);
    store_sweep(store);
    cr_expect_eq(kv_index_due_ms(store->kv), 1001000);
    put_with_ttl(store, "swept", 10);
    (void)sweep_at(store, 1110);
    compact(store);
    struct lsm_entry entry;
    cr_expect_eq(lsm_get(store->db, nk_bytes_of_string("kswept"), LSM_DISK, &entry, NULL),
                 NK_NOT_FOUND);
    stop_observed(&observed);
}

Test(kv_sweep, compaction_of_an_upper_level_retains_a_key_that_has_not_been_swept)
{
    struct observed observed;
    struct store *store = start_observed(&observed);

    /* Small tables give the tree several levels. */
    store->options.table_bytes = 64 * NK_KIB;
    store_close(store);
    store_recover(store);
    observe(&observed);
    static char value[4000];
    memset(value, 'v', sizeof value - 1);
    for (size_t i = 0; i < 1000; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "%zu", i);
        (void)store_put(store, key, value);
    }
    compact(store);
    put_with_ttl(store, "500", 100);
    store_clock(store, 1100);
    for (size_t i = 0; i < 4; i++) {
        (void)store_put(store, "400", "1");
        (void)store_put(store, "600", "1");
        store_flush(store);
    }
    struct lsm_entry entry;
    cr_assert_eq(lsm_get(store->db, nk_bytes_of_string("k500"), LSM_DISK, &entry, NULL), NK_OK);
    cr_assert_not(entry.tombstone);
    (void)take_changes(&observed);
    cr_expect_eq(sweep_at(store, 1100), UINT64_MAX);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE 500;");
    stop_observed(&observed);
}

Test(kv_sweep, index_records_are_neither_counted_nor_exported)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    put_with_ttl(store, "a", 100);
    put_with_ttl(store, "a", 200);
    struct lsm_shape shape;
    lsm_get_shape(store->db, &shape);
    cr_expect_eq(kv_user_key_count(store->kv, &shape), 1);
    struct kv_export *export;
    struct kv_exported record;
    kv_export_open(store->db, (struct nk_bytes){0}, (struct nk_bytes){0}, true, &export);
    cr_expect_eq(kv_export_next(export, 0, &record), NK_OK);
    cr_expect_eq(kv_export_next(export, 0, &record), NK_NOT_FOUND);
    kv_export_close(&export);
    stop_observed(&observed);
}

Test(kv_sweep, a_sweep_accounts_for_commands_after_its_snapshot)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    put_with_ttl(store, "renewed", 100);
    put_with_ttl(store, "expired", 100);
    struct kv_sweep sweep = {.now_ms = 1100};
    kv_sweep_begin(store->kv, &sweep);
    cr_assert_eq(kv_sweep_plan(&sweep), NK_OK);

    /* These commands were proposed before the sweep, but had not been applied. */
    put_with_ttl(store, "renewed", 500);
    put_with_ttl(store, "unseen", 1);
    (void)take_changes(&observed);
    store->stamp.time.log_ms = 1100;
    cr_expect_eq(apply_sweep(store, &sweep), NK_OK);
    cr_expect_eq(apply_sweep(store, &sweep), NK_CONFLICT);
    kv_sweep_end(&sweep);
    cr_expect_eq(sweep_at(store, 1100), 1500);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE expired;EXPIRE unseen;");
    stop_observed(&observed);
}

Test(kv_sweep, applying_reads_from_disk_only_if_a_later_write_may_have_been_flushed)
{
    for (int flushes = 0; flushes < 2; flushes++) {
        struct observed observed;
        struct store *store = start_observed(&observed);
        put_with_ttl(store, "a", 100);
        store_flush(store);
        struct kv_sweep sweep = {.now_ms = 1100};
        kv_sweep_begin(store->kv, &sweep);
        cr_assert_eq(kv_sweep_plan(&sweep), NK_OK);
        if (flushes) {
            put_with_ttl(store, "a", 500);
            store_flush(store);
        }
        struct nk_buf payload = {0};
        struct nk_buf keys = {0};
        store->stamp.time.log_ms = 1100;
        kv_command_encode(KV_OP_SWEEP, &store->stamp, nk_buf_bytes(&sweep.request), &payload);
        kv_sweep_end(&sweep);

        /* A restart empties the block cache. */
        store_close(store);
        store_recover(store);
        observe(&observed);
        (void)take_changes(&observed);
        struct kv_result result;
        struct lsm_sequence version = {store->term, store->entry_count + 1};
        cr_expect_eq(kv_apply(store->kv, version, nk_buf_bytes(&payload), &keys, &result),
                     flushes ? NK_WOULD_BLOCK : NK_OK);
        cr_expect_str_eq(take_changes(&observed), flushes ? "" : "EXPIRE a;");
        nk_buf_deinit(&payload);
        nk_buf_deinit(&keys);
        stop_observed(&observed);
    }
}

Test(kv_sweep, sweeps_are_bounded_and_skip_the_tombstones_of_earlier_sweeps)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    const size_t sweep_count = 12;
    for (size_t i = 0; i < sweep_count * KV_SWEEP_RECORDS_MAX; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "%zu", i);
        put_with_ttl(store, key, 100);
    }
    size_t entry_count = store->entry_count;
    cr_expect_eq(sweep_at(store, 1100), UINT64_MAX);
    cr_expect_eq(store->entry_count - entry_count, sweep_count);
    compact(store);
    struct lsm_shape shape;
    lsm_get_shape(store->db, &shape);
    cr_expect_eq(shape.table_bytes, 0);
    stop_observed(&observed);
}

Test(kv_sweep, pruning_leaves_one_record_for_a_renewed_key)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    for (uint64_t i = 1; i <= 10000; i++) {
        put_with_ttl(store, "a", i);
    }
    (void)take_changes(&observed);
    struct kv_sweep sweep = {.goal = KV_SWEEP_PRUNE, .now_ms = 1000};
    do {
        sweep.start = sweep.next;
        kv_sweep_begin(store->kv, &sweep);
        cr_assert_eq(kv_sweep_plan(&sweep), NK_OK);
        cr_assert_eq(apply_sweep(store, &sweep), NK_OK);
        kv_sweep_end(&sweep);
    } while (sweep.has_more);
    cr_expect_eq(kv_index_record_count(store->kv), 1);

    /* The remaining record is behind more tombstones than one plan reads. */
    cr_expect_eq(sweep_at(store, 11000), UINT64_MAX);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE a;");
    stop_observed(&observed);
}

/* ---- The model test ---- */

#define MODEL_KEYS 6

/* A leader and a follower that flush, compact and crash independently, and a watcher's copy. */
struct model {
    struct nk_prng prng;
    struct observed leader;
    struct observed follower;
    bool in_copy[MODEL_KEYS];

    /* The request of a sweep that has been planned and may be applied later, even repeatedly. */
    struct nk_buf planned;
    size_t expired_count;
};

static bool is_live(struct model *model, size_t key)
{
    const char name[] = {(char)('a' + key), '\0'};
    return store_get(&model->leader.store, name)[0] != '\0';
}

/* Applies the leader's new entries to the follower, and their changes to the copy. There may be
 * several entries only if all of them are sweeps with the same stamp. */
static void replicate(struct model *model)
{
    struct store *leader = &model->leader.store;
    struct store *follower = &model->follower.store;
    while (follower->entry_count < leader->entry_count) {
        const struct store_entry *entry = &leader->entries[follower->entry_count];
        cr_assert_eq(store_apply_payload(follower, nk_buf_bytes(&entry->payload)).err,
                     entry->result.err);
    }
    const char *changes = take_changes(&model->leader);
    cr_assert_str_eq(take_changes(&model->follower), changes);
    for (const char *end; (end = strchr(changes, ';')) != NULL; changes = end + 1) {
        size_t key = (size_t)(end[-1] - 'a');
        cr_assert(changes[0] != 'E' || model->in_copy[key], "%s", changes);
        model->in_copy[key] = changes[0] == 'P';
        model->expired_count += changes[0] == 'E';
        cr_assert_eq(model->in_copy[key], is_live(model, key), "%s", changes);
    }
}

static void disturb(struct model *model, struct observed *observed)
{
    uint64_t choice = nk_prng_below(&model->prng, 30);
    if (choice == 0) {
        compact(&observed->store);
    } else if (choice == 1) {
        store_flush(&observed->store);
    } else if (choice == 2) {
        store_crash(&observed->store, &model->prng);
        observe(observed);
    }
}

static void plan_for_later(struct model *model, enum kv_sweep_goal goal)
{
    struct kv_sweep sweep;
    plan_sweep(&model->leader.store, goal, &sweep);
    nk_buf_clear(&model->planned);
    nk_buf_append(&model->planned, nk_buf_bytes(&sweep.request));
    kv_sweep_end(&sweep);
}

static void expect_exact_copy_after_sweeping(struct model *model, uint64_t now_ms)
{
    struct store *leader = &model->leader.store;
    store_clock(leader, now_ms);
    (void)sweep_at(leader, now_ms);
    replicate(model);
    for (size_t key = 0; key < MODEL_KEYS; key++) {
        cr_assert_eq(model->in_copy[key], is_live(model, key), "key %zu", key);
    }
    cr_assert_eq(store_count(leader, 'x'), kv_index_record_count(leader->kv));
}

static void take_random_step(struct model *model)
{
    struct store *leader = &model->leader.store;
    const char key[] = {(char)('a' + nk_prng_below(&model->prng, MODEL_KEYS)), '\0'};
    uint64_t ttl_ms = nk_prng_below(&model->prng, 6) * nk_prng_between(&model->prng, 1, 8);
    uint64_t choice = nk_prng_below(&model->prng, 20);
    leader->stamp.time.log_ms += nk_prng_below(&model->prng, 3);
    if (choice < 7) {
        put_with_ttl(leader, key, ttl_ms);
    } else if (choice < 10) {
        increment_with_ttl(leader, key, ttl_ms);
    } else if (choice < 12) {
        (void)store_delete(leader, key);
    } else if (choice < 15) {
        plan_for_later(model, choice == 12 ? KV_SWEEP_PRUNE : KV_SWEEP_EXPIRE);
    } else if (choice == 15) {
        expect_exact_copy_after_sweeping(model, leader->stamp.time.log_ms);
    } else if (model->planned.size > 0) {
        (void)apply_request(leader, KV_OP_SWEEP, nk_buf_bytes(&model->planned));
    }
    replicate(model);
}

Test(kv_sweep, a_copy_built_from_changes_equals_the_live_keys)
{
    for (uint64_t seed = 1; seed <= 10; seed++) {
        struct model model = {0};
        nk_prng_init(&model.prng, seed);
        struct store *leader = start_observed(&model.leader);
        struct store *follower = start_observed(&model.follower);
        for (size_t step = 0; step < 1000; step++) {
            take_random_step(&model);
            disturb(&model, &model.leader);
            disturb(&model, &model.follower);
        }
        expect_exact_copy_after_sweeping(&model, leader->stamp.time.log_ms + 100);
        cr_assert_gt(model.expired_count, 0);
        cr_assert_eq(store_count(follower, 'x'), 0);
        cr_assert_eq(kv_digest(leader->kv).hash, kv_digest(follower->kv).hash);
        nk_buf_deinit(&model.planned);
        stop_observed(&model.leader);
        stop_observed(&model.follower);
    }
}

static void touch_with_ttl(struct store *store, const char *key, uint64_t ttl_ms)
{
    struct request touch = {.op = KV_OP_TOUCH, .key = key, .ttl_ms = ttl_ms};
    cr_assert_neq(store_apply(store, &touch).version.index, 0);
}

Test(kv_sweep, a_touch_moves_the_expiration_and_is_not_a_change)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    put_with_ttl(store, "longer", 100);
    put_with_ttl(store, "shorter", 1000);
    put_with_ttl(store, "permanent", 100);
    put_with_ttl(store, "temporary", 0);
    (void)take_changes(&observed);
    compact(store);
    touch_with_ttl(store, "longer", 300);
    touch_with_ttl(store, "shorter", 50);
    touch_with_ttl(store, "permanent", 0);
    touch_with_ttl(store, "temporary", 400);
    (void)sweep_at(store, 1200);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE shorter;");
    compact(store);
    cr_expect_str_eq(store_get(store, "longer"), "1");
    (void)sweep_at(store, 5000);
    cr_expect_str_eq(take_changes(&observed), "EXPIRE longer;EXPIRE temporary;");
    compact(store);
    cr_expect_eq(store_count(store, 'k'), 1);
    cr_expect_eq(kv_index_record_count(store->kv), 0);
    stop_observed(&observed);
}

Test(kv_sweep, a_touch_between_the_plan_and_the_sweep_prevents_the_event)
{
    struct observed observed;
    struct store *store = start_observed(&observed);
    put_with_ttl(store, "a", 100);
    compact(store);
    struct kv_sweep sweep;
    store->stamp.time.log_ms = 1100;
    plan_sweep(store, KV_SWEEP_EXPIRE, &sweep);
    store->stamp.time.log_ms = 1099;
    touch_with_ttl(store, "a", 100);
    store->stamp.time.log_ms = 1100;
    cr_expect_eq(apply_sweep(store, &sweep), NK_OK);
    kv_sweep_end(&sweep);
    cr_expect_str_eq(take_changes(&observed), "PUT a;");
    cr_expect_str_eq(store_get(store, "a"), "1");
    stop_observed(&observed);
}
