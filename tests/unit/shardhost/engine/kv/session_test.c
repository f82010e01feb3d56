/* Tests idempotency keys. */

#include <assert.h>
#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/assert.h"
#include "common/base/limits.h"

#include "store.h"

TestSuite(kv_session, .timeout = 30);

static struct request keyed_put(const char *session, const char *key, const char *value)
{
    struct request request = {
        .op = KV_OP_PUT, .key = key, .value = value, .idempotency_key = session};
    return request;
}

static struct kv_result put_keyed(struct store *store, const char *session, const char *value)
{
    struct request request = keyed_put(session, "a", value);
    return store_apply(store, &request);
}

/* Checks that `again` is the result of the first attempt, marked as replayed. */
static void expect_replay(const struct kv_result *first, const struct kv_result *again)
{
    struct kv_result expected = *first;
    expected.replayed = true;
    cr_expect(result_equal(&expected, again));
}

Test(kv_session, retry_returns_original_result_without_effect)
{
    struct store store;
    store_start(&store);
    struct kv_result first = put_keyed(&store, "x", "1");
    cr_expect_not(first.replayed);
    (void)store_put(&store, "a", "2");
    struct kv_result again = put_keyed(&store, "x", "1");
    expect_replay(&first, &again);
    cr_expect_str_eq(store_get(&store, "a"), "2");
    store_stop(&store);
}

Test(kv_session, retried_delete_reports_original_result)
{
    struct store store;
    store_start(&store);
    (void)store_put(&store, "a", "1");
    struct request request = {.op = KV_OP_DELETE, .key = "a", .idempotency_key = "x"};
    struct kv_result first = store_apply(&store, &request);
    cr_expect(first.tombstoned);
    (void)store_put(&store, "a", "2");
    struct kv_result again = store_apply(&store, &request);
    expect_replay(&first, &again);
    cr_expect_str_eq(store_get(&store, "a"), "2");
    store_stop(&store);
}

Test(kv_session, stores_failed_preconditions)
{
    struct store store;
    store_start(&store);
    struct request create = keyed_put("x", "a", "2");
    create.has_if_match = true;
    struct lsm_sequence found = store_put(&store, "a", "1").version;
    struct kv_result exists = store_apply(&store, &create);
    cr_expect_eq(exists.err, NK_EXISTS);
    struct request match = keyed_put("y", "a", "3");
    match.has_if_match = true;
    match.if_match = (struct lsm_sequence){1, 1};
    struct kv_result conflict = store_apply(&store, &match);
    cr_expect_eq(conflict.err, NK_CONFLICT);
    cr_expect(version_equal(conflict.found, found));

    /* After this delete, the create would succeed if it were executed again. */
    (void)store_delete(&store, "a");
    struct kv_result again = store_apply(&store, &create);
    expect_replay(&exists, &again);
    again = store_apply(&store, &match);
    expect_replay(&conflict, &again);
    cr_expect_str_eq(store_get(&store, "a"), "");
    store_stop(&store);
}

Test(kv_session, rejects_reused_key_with_different_request)
{
    struct store store;
    store_start(&store);
    struct request first = keyed_put("x", "a", "1");
    first.ttl_ms = 5;
    first.has_if_match = true;
    cr_assert_eq(store_apply(&store, &first).err, NK_OK);
    struct request other[7];
    for (size_t i = 0; i < NK_COUNT_OF(other); i++) {
        other[i] = first;
    }
    other[0].key = "b";
    other[1].value = "2";
    other[2].ttl_ms = 6;
    other[3].has_if_match = false;
    other[4].if_match.index = 1;
    other[5].if_match.term = 1;
    other[6].op = KV_OP_DELETE;
    for (size_t i = 0; i < NK_COUNT_OF(other); i++) {
        struct kv_result result = store_apply(&store, &other[i]);
        cr_expect_eq(result.err, NK_INVALID, "case %zu", i);
        cr_expect_not(result.replayed);
    }
    cr_expect_str_eq(store_get(&store, "a"), "1");
    cr_expect(store_apply(&store, &first).replayed, "the original result must be retained");
    store_stop(&store);
}

Test(kv_session, fingerprint_separates_key_from_value)
{
    struct store store;
    store_start(&store);
    struct request first = keyed_put("x", "ab", "c");
    struct request other = keyed_put("x", "a", "bc");
    (void)store_apply(&store, &first);
    cr_expect_eq(store_apply(&store, &other).err, NK_INVALID);
    store_stop(&store);
}

Test(kv_session, fingerprint_ignores_field_order)
{
    struct store store;
    store_start(&store);
    struct kv_result first = put_keyed(&store, "x", "1");
    /* Encode the fields in reverse order, and add an explicit TTL of 0 and an unknown field. */
    static const uint8_t request[] = {0x22, 1, 'x', 0x12, 1, '1', 0x0a, 1, 'a', 0x18, 0, 0x78, 1};
    struct nk_buf payload = {0};
    kv_command_encode(KV_OP_PUT, &store.stamp, nk_bytes_of(request, sizeof request), &payload);
    struct kv_result again = store_apply_payload(&store, nk_buf_bytes(&payload));
    expect_replay(&first, &again);
    nk_buf_deinit(&payload);
    store_stop(&store);
}

Test(kv_session, accepts_longest_idempotency_key)
{
    struct store store;
    store_start(&store);
    char session[NK_IDEMPOTENCY_KEY_BYTES_MAX + 1] = {0};
    memset(session, 's', sizeof session - 1);
    (void)put_keyed(&store, session, "1");
    cr_expect(put_keyed(&store, session, "1").replayed);
    session[sizeof session - 2] = 'z';
    cr_expect_not(put_keyed(&store, session, "1").replayed);
    store_stop(&store);
}

/* ---- Bounds ---- */

Test(kv_session, ignores_expired_session)
{
    struct store store;
    store_start(&store);
    (void)put_keyed(&store, "x", "1");
    store.stamp.time.log_ms = 1499;
    cr_expect(put_keyed(&store, "x", "1").replayed);
    store.stamp.time.log_ms = 1500;
    struct kv_result other = put_keyed(&store, "x", "2");
    cr_expect_eq(other.err, NK_OK);
    cr_expect_not(other.replayed);
    cr_expect_str_eq(store_get(&store, "a"), "2");
    cr_expect(put_keyed(&store, "x", "2").replayed, "the new session must replace the expired one");
    store_stop(&store);
}

Test(kv_session, other_sessions_do_not_shorten_a_session)
{
    struct store store;
    store_start(&store);
    (void)put_keyed(&store, "x", "1");
    store.stamp.session_ttl_ms = 1;
    char session[16];
    for (int i = 0; i < 400; i++) {
        (void)snprintf(session, sizeof session, "s%d", i);
        store.stamp.time.log_ms++;
        (void)put_keyed(&store, session, "2");
    }
    cr_expect(put_keyed(&store, "x", "1").replayed);
    store_stop(&store);
}

Test(kv_session, retry_does_not_refresh_session)
{
    struct store store;
    store_start(&store);
    (void)put_keyed(&store, "x", "1");
    store.stamp.time.log_ms = 1499;
    cr_expect(put_keyed(&store, "x", "1").replayed);
    store.stamp.time.log_ms = 1500;
    cr_expect_not(put_keyed(&store, "x", "1").replayed);
    store_stop(&store);
}

static struct lsm_shape shape_of(const struct store *store)
{
    struct lsm_shape shape;
    lsm_get_shape(store->db, &shape);
    return shape;
}

Test(kv_session, sessions_are_reported_separately_from_keys)
{
    struct store store;
    store_start(&store);
    (void)put_keyed(&store, "x", "1");
    (void)put_keyed(&store, "y", "2");
    for (int restarts = 0; restarts < 2; restarts++) {
        struct lsm_shape shape = shape_of(&store);
        cr_expect_eq(kv_user_key_count(store.kv, &shape), 1);
        cr_expect_eq(shape.ephemeral_count, 2);
        cr_expect(shape.ephemeral_bytes > 2 * 76 && shape.ephemeral_bytes < 4 * 76);
        store_flush(&store);
        store_close(&store);
        store_recover(&store);
    }
    store_stop(&store);
}

Test(kv_session, compaction_removes_sessions_without_changing_the_digest)
{
    struct store stores[2];
    for (size_t i = 0; i < NK_COUNT_OF(stores); i++) {
        struct store *store = &stores[i];
        store_start(store);
        (void)put_keyed(store, "x", "1");
        store->stamp.session_ttl_ms = 24 * 3600 * 1000;
        (void)put_keyed(store, "y", "2");
        store_clock(store, 1500);
        if (i == 0) {
            store_flush(store);
            lsm_request_compaction(store->db);
            store_flush(store);
        }
        cr_expect_eq(shape_of(store).ephemeral_count, i == 0 ? 1 : 2);
        cr_expect_not(put_keyed(store, "x", "1").replayed);
        cr_expect(put_keyed(store, "y", "2").replayed);
    }
    cr_expect_eq(kv_digest(stores[0].kv).hash, kv_digest(stores[1].kv).hash);
    store_stop(&stores[0]);
    store_stop(&stores[1]);
}

Test(kv_session, session_ttl_overflow_saturates)
{
    struct store store;
    store_start(&store);
    store.stamp.session_ttl_ms = UINT64_MAX;
    (void)put_keyed(&store, "x", "1");
    store.stamp.time.log_ms = UINT64_MAX - 1;
    cr_expect(put_keyed(&store, "x", "1").replayed);
    store_stop(&store);
}

/* ---- Durability ---- */

Test(kv_session, retry_is_recognized_after_restart_and_leader_change)
{
    struct store store;
    store_start(&store);
    struct kv_result first = put_keyed(&store, "x", "1");
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    store.term++;
    struct kv_result again = put_keyed(&store, "x", "1");
    expect_replay(&first, &again);
    cr_expect_eq(put_keyed(&store, "x", "2").err, NK_INVALID);
    store_stop(&store);
}

/* ---- On-disk format ---- */

static void expect_record(struct store *store, struct nk_bytes key, struct nk_bytes value,
                          uint64_t expire_at_ms)
{
    struct lsm_entry entry;
    struct nk_buf found = {0};
    cr_assert_eq(lsm_get(store->db, key, LSM_DISK, &entry, &found), NK_OK);
    cr_expect_eq(found.size, value.size);
    for (size_t i = 0; i < value.size && i < found.size; i++) {
        cr_expect_eq(found.data[i], value.data[i], "byte %zu: %#x", i, found.data[i]);
    }
    cr_expect_eq(entry.expire_at_ms, expire_at_ms);
    nk_buf_deinit(&found);
}

Test(kv_session, records_match_format)
{
    /* The lines are the header (version 2, NK_CONFLICT), the fingerprint, the empty write
     * version,
     * the found version 3.1, the expected version 9.7 and the hash of the
     * key. */
    static const char outcome[] = "\x02\0\x03\0"
                                  "\x57\x53\x10\xef\x75\x4c\x35\x61\x0d\x23\x63\x22\x28\xf1\x10\x89"
                                  "\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0"
                                  "\x03\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0"
                                  "\x09\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0"
                                  "\x5b\x6e\x8c\xa9\xf1\xc4\x4e\xd2";
    static_assert(sizeof outcome == 77, "76 and a NUL");
    struct store store;
    store_start(&store);
    (void)store_put(&store, "a", "1");
    struct request request = keyed_put("xy", "a", "2");
    request.has_if_match = true;
    request.if_match = (struct lsm_sequence){9, 7};
    cr_assert_eq(store_apply(&store, &request).err, NK_CONFLICT);
    expect_record(&store, nk_bytes_of_string("sxy"), nk_bytes_of(outcome, sizeof outcome - 1),
                  1500);
    store_stop(&store);
}
