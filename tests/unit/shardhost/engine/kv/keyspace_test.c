/* Tests keyspaces in the state machine. Every command is also applied to a second replica, which
 * has no block cache and applies as the shardhost does. The digests must remain equal. */

#include <criterion/criterion.h>
#include <inttypes.h>
#include <stdio.h>

#include "common/base/keyspace_instance.h"
#include "common/etcd_file/etcd_file.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/engine/kv/keyspace/commands.h"
#include "tests/unit/shardhost/test_keyspace.h"

#include "store.h"

#define STEP(name)         NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__##name
#define WRITE(...)         test_write_txn(TEST_OPS(__VA_ARGS__))
#define READ(...)          test_read_txn(TEST_OPS(__VA_ARGS__))
#define COMMAND(name, n)   test_write_number(KEYSPACE_COMMAND(name), n)
#define READ_ALL(at)       READ({.get = "a", .end = "", .revision = (at)})
#define EXPECT_WRITE(r, s) cr_expect_str_eq(test_keyspace_format(apply_write(r)), s)
#define EXPECT_READ(r, s)  cr_expect_str_eq(test_keyspace_format(run_read(r)), s)

static struct store store;
static struct store follower;

/* The number of plans that the follower has deferred, and of the slices of the last read. */
static size_t deferred_count;
static size_t slice_count;

/* The work of the last command that the follower has applied. */
static size_t command_work;

/* The size of the smallest range whose count the follower remembers. */
static size_t remembered_count_min = INT64_MAX;

static void start_stores(void)
{
    store_start(&store);
    store.stamp.time.wall_ms = 1800000000000;
    store_start(&follower);
    store_close(&follower);
    follower.options.block_cache_bytes = 0;
    store_recover(&follower);
}

static enum nk_err check_invariants(char problem[static 128])
{
    struct nk_text text;
    nk_text_init(&text, problem, 128);
    struct kv_reader reader;
    kv_reader_acquire(store.kv, &reader);
    enum nk_err err = kv_check_keyspaces(reader.snapshot, &text);
    kv_reader_release(&reader);
    return err;
}

static void expect_invariants(void)
{
    char problem[128];
    cr_assert_eq(check_invariants(problem), NK_OK, "%s", problem);
    cr_assert_eq(store.kv->keyspaces.record_count,
                 store_count(&store, 'c') + store_count(&store, 'e') + store_count(&store, 'g') +
                     store_count(&store, 'm'));
}

static void stop_stores(void)
{
    expect_invariants();
    store_stop(&store);
    store_stop(&follower);
}

TestSuite(kv_keyspace, .timeout = 120);

#define KEYSPACE_TEST(name)                                                                        \
    static void name(void);                                                                        \
    Test(kv_keyspace, name)                                                                        \
    {                                                                                              \
        start_stores();                                                                            \
        name();                                                                                    \
        stop_stores();                                                                             \
    }                                                                                              \
    static void name(void)

static void apply_on_follower(struct nk_bytes payload)
{
    struct lsm_sequence version = store.entries[store.entry_count - 1].version;
    struct nk_buf request = {0};
    struct nk_buf plan = {0};
    struct kv_result result;
    enum nk_err err = kv_apply(follower.kv, version, payload, &request, &result);
    if (err == NK_WOULD_BLOCK) {
        deferred_count++;
        struct kv_reader reader;
        kv_reader_acquire(follower.kv, &reader);
        cr_assert_eq(kv_reader_copy(&reader, nk_buf_bytes(&request), &plan), NK_OK);
        kv_reader_release(&reader);
        kv_provide_records(follower.kv, &plan);
        nk_buf_clear(&request);
        err = kv_apply(follower.kv, version, payload, &request, &result);
    }
    cr_assert_eq(err, NK_OK);
    cr_assert_eq(kv_digest(follower.kv).hash, kv_digest(store.kv).hash);
    command_work = result.keyspace != NULL ? result.keyspace->work : 0;
    nk_buf_deinit(&request);
    nk_buf_deinit(&plan);
}

static struct kv_result apply_request(enum kv_op op, struct nk_bytes request)
{
    cr_assert_eq(kv_request_check(store.kv, op, request), NK_OK);
    struct nk_buf payload = {0};
    kv_command_encode(op, &store.stamp, request, &payload);
    struct kv_result result = store_apply_payload(&store, nk_buf_bytes(&payload));
    apply_on_follower(nk_buf_bytes(&payload));
    nk_buf_deinit(&payload);
    return result;
}

static response_message *take_response(struct kv_query *query)
{
    response_message *copy = test_keyspace_unpack(test_keyspace_pack(kv_query_response(query)));
    kv_query_close(&query);
    return copy;
}

static response_message *apply_write(const write_message *request)
{
    struct kv_result result = apply_request(KV_OP_KEYSPACE, test_keyspace_pack(request));
    cr_assert_eq(result.err, NK_OK);
    return take_response(kv_query_of_write(store.kv, result.keyspace));
}

static enum nk_err run_slice(struct kv_query *query, enum lsm_reach reach)
{
    struct kv_reader reader;
    kv_reader_acquire(follower.kv, &reader);
    enum nk_err err = kv_query_run(query, &reader, reach);
    kv_reader_release(&reader);
    return err;
}

/* Calls `between_slices`, unless it is NULL, after each slice that has left the read unfinished. */
static response_message *run_interrupted_read(const read_message *request,
                                              void (*between_slices)(void))
{
    struct kv_query *query;
    cr_assert_eq(kv_query_open(test_keyspace_pack(request), &query), NK_OK);
    kv_query_recall_count(query, follower.kv);
    enum nk_err err = run_slice(query, LSM_MEMORY);
    for (slice_count = 0; err == NK_WOULD_BLOCK; slice_count++) {
        err = run_slice(query, LSM_DISK);
        if (err == NK_WOULD_BLOCK && between_slices != NULL) {
            between_slices();
        }
    }
    cr_assert_eq(err, NK_OK, "%s", nk_err_name(err));
    kv_query_remember_count(query, follower.kv, remembered_count_min);
    return take_response(query);
}

static response_message *run_read(const read_message *request)
{
    return run_interrupted_read(request, NULL);
}

static int64_t put(const char *key, const char *value)
{
    return apply_write(WRITE({.put = key, .value = value}))->revision;
}

/* Puts `count` keys that start with "n", in one revision for every thousand. */
static void put_many(size_t count, int64_t lease)
{
    static struct test_op ops[1000];
    for (size_t i = 0; i < count; i++) {
        ops[i % 1000] = (struct test_op){
            .put = test_keyspace_printf("n%05zu", i), .value = "v", .lease = lease};
        if (i % 1000 == 999 || i == count - 1) {
            cr_assert_eq(apply_write(test_write_txn(ops, i % 1000 + 1))->error, 0);
        }
    }
}

/* Advances log time, and applies the commands of reviews until none is due. Returns their
 * number. */
static size_t maintain(uint64_t elapsed_ms, uint64_t history_ms)
{
    store.stamp.time.log_ms += elapsed_ms;
    for (size_t count = 0;;) {
        struct kv_keyspace_review review = {.now_ms = store.stamp.time.log_ms,
                                            .history_ms = history_ms};
        struct kv_reader reader;
        kv_reader_acquire(store.kv, &reader);
        cr_assert_eq(kv_reader_review_keyspaces(&reader, &review), NK_OK);
        kv_reader_release(&reader);
        if (review.command_count == 0) {
            cr_assert(review.history_due_ms > review.now_ms);
            return count;
        }
        for (size_t i = 0; i < review.command_count; i++, count++) {
            (void)apply_request(KV_OP_KEYSPACE, nk_buf_bytes(&review.commands[i].request));
            nk_buf_deinit(&review.commands[i].request);
        }
    }
}

static void flush_follower(void)
{
    cr_assert_eq(store_flush_some(&follower), NK_OK);
}

/* ---- Transactions ---- */

KEYSPACE_TEST(revisions_count_the_commands_that_change_keys)
{
    EXPECT_READ(READ_ALL(0), "1: []");
    EXPECT_WRITE(WRITE({.remove = "a"}), "1:");
    cr_expect_not(kv_has_keyspaces(store.kv));
    EXPECT_WRITE(WRITE({.put = "a", .value = "1"}, {.put = "b", .value = "2"}), "2:");
    EXPECT_WRITE(WRITE({.put = "a", .prev_kv = true}), "3: [a=1@2]");
    EXPECT_WRITE(WRITE({.remove = "b", .prev_kv = true}), "4: -1 [b=2@2]");
    EXPECT_WRITE(WRITE({.put = "b"}), "KEY_NOT_FOUND");
    EXPECT_READ(READ_ALL(0), "4: [a=1@3]");
    EXPECT_READ(READ_ALL(2), "4: [a=1@2 b=2@2]");
    EXPECT_READ(READ_ALL(1), "4: []");
    EXPECT_READ(READ_ALL(5), "FUTURE_REVISION");
    const Mvccpb__KeyValue *kv = test_page_key(run_read(READ({.get = "a"}))->results[0]->page, 0);
    cr_expect(kv->create_revision == 2 && kv->version == 2);
    cr_expect_str_eq(store_get(&store, "a"), "");
}

KEYSPACE_TEST(keyspaces_are_independent)
{
    (void)put("a", "1");
    write_message *other = WRITE({.put = "b", .value = "2"}, {.get = "a", .end = ""});
    other->keyspace = nk_binary_of(nk_bytes_of_string("other"));
    EXPECT_WRITE(other, "2: [b=2@2]");
    EXPECT_READ(READ_ALL(0), "2: [a=1@2]");
}

KEYSPACE_TEST(conditions_see_the_old_state_and_ranges_see_earlier_writes)
{
    (void)put("a", "1");
    EXPECT_WRITE(WRITE({.compare = "a", .revision = 2}, {.guard = 1, .get = "a"},
                       {.guard = 1, .put = "a", .value = "2"},
                       {.guard = 1, .compare = "a", .value = "1"}, {.guard = 4, .get = "a"},
                       {.guard = -4, .remove = "x"}, {.guard = -1, .compare = "a", .value = "x"},
                       {.guard = -7, .put = "b", .value = "3"}),
                 "3: then [a=1@2] then [a=2@3]");
    EXPECT_READ(READ({.compare = "missing", .revision = 0}), "3: then");
    EXPECT_READ(READ({.compare = "missing", .value = ""}), "3:");
    (void)put("b", "2");
    EXPECT_READ(READ({.compare = "a", .end = "c", .value = "2"}), "4: then");
    EXPECT_READ(READ({.compare = "a", .end = "c", .revision = 3}), "4:");
}

KEYSPACE_TEST(a_failed_transaction_has_no_effect)
{
    (void)put("a", "1");
    EXPECT_WRITE(WRITE({.put = "b", .value = "2"}, {.put = "c", .value = "3", .lease = 7}),
                 "LEASE_NOT_FOUND");
    EXPECT_WRITE(WRITE({.remove = "a"}, {.get = "a", .revision = 3}), "FUTURE_REVISION");
    EXPECT_WRITE(WRITE({.remove = "a", .end = ""}, {.put = "a", .value = "2"}), "DUPLICATE_KEY");
    EXPECT_WRITE(WRITE({.put = "a", .value = "2"}, {.remove = "a", .end = ""}), "DUPLICATE_KEY");
    EXPECT_READ(READ_ALL(0), "2: [a=1@2]");
    EXPECT_WRITE(WRITE({.remove = "a"}, {.remove = "a", .end = "", .prev_kv = true}), "3: -1 []");
}

KEYSPACE_TEST(invalid_requests_are_not_proposed)
{
    const write_message *requests[] = {
        WRITE({.put = "", .value = "1"}),
        WRITE({.put = test_keyspace_printf("%04097d", 0), .value = "1"}),
        WRITE({.guard = 1, .compare = "a"}),
        WRITE({.get = "a"}, {.guard = -1, .get = "a"}),
        WRITE({.guard = INT32_MIN, .get = "a"}),
        test_write_grant(0, 1),
        test_write_grant(1, 0),
        COMMAND(_NOT_SET, 0),
    };
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        cr_expect_eq(kv_request_check(store.kv, KV_OP_KEYSPACE, test_keyspace_pack(requests[i])),
                     NK_INVALID, "request %zu", i);
    }
    struct kv_query *query;
    cr_expect_eq(kv_query_open(test_keyspace_pack(READ({.remove = "a"})), &query), NK_INVALID);
}

KEYSPACE_TEST(bounds_may_be_longer_than_any_key)
{
    const char *key = test_keyspace_printf("%04096d", 0);
    const char *longer = test_keyspace_printf("%05000d", 0);
    (void)put(key, "1");
    cr_expect_eq(run_read(READ({.get = "0", .end = longer}))->results[0]->page->count, 1);
    EXPECT_READ(READ({.get = longer}, {.get = longer, .end = ""}, {.get = "b", .end = "a"}),
                "2: [] [] []");
}

KEYSPACE_TEST(a_write_reads_a_limited_number_of_live_keys)
{
    put_many(NK_KEYSPACE_READ_KEYS_MAX + 1, 0);
    EXPECT_WRITE(WRITE({.remove = "n", .end = ""}), "TOO_MANY_KEYS");
    EXPECT_WRITE(WRITE({.remove = "n00000"}), "13: -1");
    deferred_count = 0;
    EXPECT_WRITE(WRITE({.remove = "n", .end = "", .prev_kv = true}), "14: -10000");
    cr_expect_eq(deferred_count, 1);
}

KEYSPACE_TEST(only_puts_and_grants_fail_above_the_quota)
{
    (void)put("a", "1");
    write_message *requests[] = {
        WRITE({.put = "b", .value = "2"}),
        test_write_grant(1, 1),
        WRITE({.compare = "a", .value = "1"}, {.guard = 1, .remove = "a"},
              {.guard = -1, .put = "b", .value = "2"}),
    };
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        requests[i]->quota_bytes = 65;
        EXPECT_WRITE(requests[i], i < 2 ? "NO_SPACE" : "3: then -1");
    }

    /* No further revision is needed to free the space of the deleted key. */
    (void)maintain(1000, 1000);
    (void)maintain(KV_COLLECTION_DELAY_MS, 1000);
    EXPECT_WRITE(requests[0], "4:");
}

/* ---- Pages and events ---- */

KEYSPACE_TEST(later_pages_continue_at_the_same_position)
{
    (void)apply_write(WRITE({.put = "a", .value = "1"}, {.put = "b", .value = "2"},
                            {.put = "c", .value = "3"}, {.put = "d", .value = "4"}));
    read_message *first = READ({.get = "a", .end = "", .limit = 3}, {.get = "d"});
    first->page_bytes = 1;
    const response_message *response = run_read(first);
    cr_expect_str_eq(test_keyspace_format(response), "2: [a=1@2 ...]");
    cr_expect_eq(response->results[0]->page->count, 4);
    cr_expect_eq(response->results[0]->page->remaining_bytes, 2 * keyspace_event_bytes(1, 1));

    (void)apply_write(WRITE({.remove = "b"}, {.put = "bb", .value = "5"}));
    EXPECT_WRITE(COMMAND(COMPACT, 3), "3:");
    EXPECT_READ(READ_ALL(2), "COMPACTED");
    read_message *rest = READ({.get = "b", .end = "", .limit = 2});
    rest->txn->ops[0]->position = response->results[0]->position;
    rest->txn->ops[0]->skip_count = true;
    (void)maintain(KV_COLLECTION_DELAY_MS - 1, 0);
    EXPECT_READ(rest, "3: [b=2@2 c=3@2 more]");
    (void)maintain(1, 0);
    EXPECT_READ(rest, "COMPACTED");
}

static void change_keys(void)
{
    (void)apply_write(
        WRITE({.remove = test_keyspace_printf("n0%zu", 8 - slice_count % 8), .end = "n09"},
              {.put = "n09999", .value = "later"}, {.put = "n09999x", .value = "new"}));
}

static void collect_history(void)
{
    (void)apply_write(test_write_number(KEYSPACE_COMMAND(COMPACT), put("a", "1")));
    (void)maintain(KV_COLLECTION_DELAY_MS, 0);
}

static void replace_keyspace(void)
{
    write_message *drop = WRITE({.put = "a"});
    drop->command_case = KEYSPACE_COMMAND(DROP);
    drop->drop = true;
    (void)apply_write(drop);
    (void)put("n09999", "successor");
}

KEYSPACE_TEST(a_long_read_keeps_its_position_across_snapshots)
{
    put_many(10000, 0);
    const response_message *response =
        run_interrupted_read(READ({.get = "n", .end = ""}), change_keys);
    cr_expect_geq(slice_count, 3);
    cr_expect_eq(response->revision, 11);
    const page_message *page = response->results[0]->page;
    cr_expect_eq(page->count, 10000);
    cr_assert_eq(page->n_kvs, 10000);
    for (size_t i = 0; i < page->n_kvs; i++) {
        cr_assert(nk_bytes_equal(nk_bytes_of_binary(test_page_key(page, i)->key),
                                 nk_bytes_of_string(test_keyspace_printf("n%05zu", i))));
        cr_assert_eq(test_page_key(page, i)->version, 1);
    }
}

KEYSPACE_TEST(a_long_read_fails_as_compacted_if_its_position_is_gone)
{
    put_many(10000, 0);
    const read_message *request = READ({.get = "n", .end = ""});
    cr_expect_eq(run_interrupted_read(request, collect_history)->error, KEYSPACE_ERROR(COMPACTED));
    cr_expect_eq(run_interrupted_read(request, replace_keyspace)->error, KEYSPACE_ERROR(COMPACTED));
}

KEYSPACE_TEST(a_page_of_events_may_end_within_a_revision)
{
    (void)apply_write(WRITE({.put = "a", .value = "1"}, {.put = "b", .value = "2"}));
    (void)apply_write(WRITE({.remove = "a"}));
    read_message *request = test_read_events(1, 0);
    request->page_bytes = 1;
    const char *pages[] = {"3: a=1@2", "3: b=2@2", "3: a@3<a=1@2", "3:"};
    for (size_t i = 0; i < NK_COUNT_OF(pages); i++) {
        const response_message *response = run_read(request);
        cr_expect_str_eq(test_keyspace_format(response), pages[i]);
        request->events->start = response->events->next;
        cr_expect_eq(request->events->start->event, i == 0);
    }
    cr_expect_eq(request->events->start->revision, 4);
    request = test_read_events(1, 0);
    request->events->key = nk_binary_of(nk_bytes_of_string("b"));
    EXPECT_READ(request, "3: b=2@2");
}

/* ---- History ---- */

KEYSPACE_TEST(collection_leaves_only_the_state_and_the_events_of_its_revision)
{
    put_many(3000, 0);
    (void)apply_write(WRITE({.remove = "n", .end = ""}));
    (void)put("a", "1");
    (void)put("b", "2");
    EXPECT_WRITE(WRITE({.remove = "b"}), "8: -1");
    flush_follower();
    EXPECT_WRITE(COMMAND(COMPACT, 9), "FUTURE_REVISION");
    EXPECT_WRITE(COMMAND(COMPACT, 8), "8:");
    EXPECT_WRITE(COMMAND(COMPACT, 8), "COMPACTED");

    /* Six commands are needed. After the first, each review proposes four. */
    cr_expect_eq(maintain(KV_COLLECTION_DELAY_MS, 0), 1 + 4 + 4);
    EXPECT_READ(test_read_events(7, 0), "COMPACTED");
    EXPECT_READ(test_read_events(8, 0), "8: b@8");
    EXPECT_READ(READ_ALL(8), "8: [a=1@6]");
    cr_expect_eq(store_count(&store, 'e'), 4);
    EXPECT_WRITE(COMMAND(COMPACT, put("a", "2")), "9:");
    (void)maintain(KV_COLLECTION_DELAY_MS, 0);
    cr_expect_eq(store_count(&store, 'e'), 2);
}

static write_message *fenced_put(int64_t revision)
{
    static Norikv__Internal__V1__KeyspaceFence fence = NORIKV__INTERNAL__V1__KEYSPACE_FENCE__INIT;
    fence.key = nk_binary_of(nk_bytes_of_string("a"));
    fence.revision = revision;
    write_message *request = WRITE({.put = "a", .value = "1"});
    request->fence = &fence;
    return request;
}

KEYSPACE_TEST(a_fenced_put_never_takes_effect_again)
{
    (void)put("b", "1");
    EXPECT_WRITE(fenced_put(1), "3:");
    EXPECT_WRITE(fenced_put(1), "FENCED");
    EXPECT_WRITE(fenced_put(3), "4:");
    (void)apply_write(WRITE({.remove = "a"}));
    EXPECT_WRITE(fenced_put(4), "FENCED");

    /* The collection leaves only the head and the event of the other key. */
    (void)apply_write(COMMAND(COMPACT, put("b", "2")));
    (void)maintain(2 * KV_COLLECTION_DELAY_MS, 0);
    cr_expect_eq(store_count(&store, 'e'), 2);
    EXPECT_WRITE(fenced_put(4), "FENCED");
    EXPECT_WRITE(fenced_put(6), "7:");
}

KEYSPACE_TEST(frequent_compactions_do_not_postpone_collection)
{
    for (size_t i = 0; i < 20; i++) {
        (void)apply_write(COMMAND(COMPACT, put("a", "1")));
        (void)maintain(KV_COLLECTION_DELAY_MS / 2, 0);
    }
    cr_expect_leq(store_count(&store, 'e'), 6);
}

KEYSPACE_TEST(old_history_is_compacted_automatically)
{
    for (size_t i = 0; i < 10; i++) {
        (void)put("a", "1");
        cr_expect_eq(maintain(100, 0), 0);
    }
    cr_expect_eq(maintain(0, 1001), 0);
    cr_expect_eq(maintain(0, 450), 1);
    cr_expect_eq(run_read(test_read_status())->compacted_revision, 7);
}

/* ---- Leases ---- */

/* Advances log time, and applies an expiration of the leases -1 and 1 to 3. */
static void expire_leases(uint64_t elapsed_ms)
{
    store.stamp.time.log_ms += elapsed_ms;
    Norikv__Internal__V1__KeyspaceLeaseIds ids = NORIKV__INTERNAL__V1__KEYSPACE_LEASE_IDS__INIT;
    ids.ids = (int64_t[]){1, 2, 3, -1};
    ids.n_ids = 4;
    write_message *expiration = COMMAND(EXPIRE_LEASES, 0);
    expiration->expire_leases = &ids;
    cr_assert_eq(apply_write(expiration)->error, 0);
}

static void find_lease(void *ctx, const struct kv_lease_report *report)
{
    struct kv_lease_report *wanted = ctx;
    if (report->id == wanted->id) {
        *wanted = *report;
    }
}

/* Returns the time until the stored deadline of a lease. */
static uint64_t stored_remaining_ms(int64_t id)
{
    struct kv_lease_report report = {.id = id};
    struct kv_reader reader;
    kv_reader_acquire(store.kv, &reader);
    cr_assert_eq(kv_reader_report_leases(&reader, find_lease, &report), NK_OK);
    kv_reader_release(&reader);
    return report.deadline_ms - store.stamp.time.log_ms;
}

KEYSPACE_TEST(a_lease_deletes_its_keys_in_one_revision)
{
    EXPECT_WRITE(test_write_grant(-1, 5), "1:");
    EXPECT_WRITE(test_write_grant(-1, 5), "LEASE_EXISTS");
    (void)apply_write(WRITE({.put = "c", .value = "3", .lease = -1},
                            {.put = "b", .value = "2", .lease = -1},
                            {.put = "a", .value = "1", .lease = -1}));
    (void)put("b", "detached");
    flush_follower();
    expire_leases(4999);
    const response_message *response = run_read(test_read_lease(-1));
    cr_expect(response->lease->n_keys == 2 && stored_remaining_ms(-1) == 1);
    expire_leases(1);
    EXPECT_READ(test_read_events(4, 0), "4: a@4<a=1@2 c@4<c=3@2");
    EXPECT_READ(test_read_lease(-1), "LEASE_NOT_FOUND");
    EXPECT_WRITE(COMMAND(RENEW_LEASE, -1), "LEASE_NOT_FOUND");
    EXPECT_WRITE(COMMAND(REVOKE_LEASE, -1), "LEASE_NOT_FOUND");
}

KEYSPACE_TEST(a_renewal_overrides_an_expiration_that_was_planned_earlier)
{
    (void)apply_write(test_write_grant(1, 5));
    (void)apply_write(test_write_grant(2, 5));
    store.stamp.time.log_ms += 6000;
    cr_expect_eq(apply_write(COMMAND(RENEW_LEASE, 1))->lease->granted_ttl_s, 5);
    expire_leases(0);
    cr_expect_eq(stored_remaining_ms(1), 5000);
    EXPECT_READ(test_read_lease(2), "LEASE_NOT_FOUND");
}

KEYSPACE_TEST(the_leader_finishes_the_revocation_of_a_large_lease)
{
    (void)apply_write(test_write_grant(1, 1000));
    put_many(NK_KEYSPACE_READ_KEYS_MAX + 1, 1);
    EXPECT_WRITE(COMMAND(REVOKE_LEASE, 1), "13:");
    EXPECT_READ(READ_ALL(0), "13: [n10000=v@12]");
    EXPECT_WRITE(WRITE({.put = "a", .value = "1", .lease = 1}), "LEASE_NOT_FOUND");
    expect_invariants();
    expire_leases(0);
    EXPECT_READ(READ_ALL(0), "14: []");
    cr_expect_eq(run_read(test_read_status())->status->leases, 0);
}

/* ---- Restores ---- */

static void apply_restore(int step, uint64_t operation, const struct kv_exported *chunk)
{
    Norikv__Internal__V1__RestoredRecord record = NORIKV__INTERNAL__V1__RESTORED_RECORD__INIT;
    Norikv__Internal__V1__RestoredRecord *records[] = {&record};
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = step;
    command.operation = operation;
    if (chunk != NULL) {
        record.key = nk_binary_of(chunk->key);
        record.value = nk_binary_of(chunk->value);
        record.keyspace = chunk->keyspace;
        command.records = records;
        command.n_records = 1;
    }
    cr_assert_eq(apply_request(KV_OP_RESTORE, test_keyspace_pack(&command)).err, NK_OK);
}

struct backup {
    struct kv_exported chunks[16];
    size_t count;
};

static struct backup create_backup(void)
{
    struct backup backup = {0};
    struct kv_export *export;
    struct kv_exported chunk;
    kv_export_open(store.db, (struct nk_bytes){0}, (struct nk_bytes){0}, true, &export);
    while (kv_export_next(export, 0, &chunk) == NK_OK) {
        write_message *request =
            norikv__internal__v1__keyspace_write__unpack(NULL, chunk.value.size, chunk.value.data);
        chunk.key = nk_bytes_of_string("default");
        chunk.value = test_keyspace_pack(request);
        norikv__internal__v1__keyspace_write__free_unpacked(request, NULL);
        cr_assert_lt(backup.count, NK_COUNT_OF(backup.chunks));
        backup.chunks[backup.count++] = chunk;
    }
    kv_export_close(&export);
    return backup;
}

/* Imports each chunk twice, in reverse order. */
static void restore_backup(const struct backup *backup, bool replaces)
{
    uint64_t operation = kv_restore(store.kv).operation + 1;
    apply_restore(STEP(CLOSE), operation, NULL);
    if (replaces) {
        apply_restore(STEP(CLEAR), ++operation, NULL);
    }
    for (size_t i = 2 * backup->count; i-- > 0;) {
        apply_restore(STEP(IMPORT), operation, &backup->chunks[i / 2]);
        expect_invariants();
    }
    store.stamp.time.wall_ms += 1000;
    store.stamp.time.log_ms += 1000;
    apply_restore(STEP(OPEN), operation, NULL);
}

KEYSPACE_TEST(a_restore_copies_keys_and_leases_without_history)
{
    (void)apply_write(test_write_grant(1, 10));
    (void)apply_write(test_write_grant(2, 20));
    put_many(1500, 1);
    (void)put("a", "old");
    (void)put("a", "new");
    (void)put("b", test_keyspace_printf("%01500000d", 0));
    (void)apply_write(WRITE({.remove = "n00000"}));
    struct backup backup = create_backup();
    cr_expect_gt(backup.count, 2);
    (void)put("lost", "1");
    store.stamp.time.log_ms += 5000;

    restore_backup(&backup, true);
    EXPECT_READ(READ({.get = "a"}, {.get = "lost"}), "22216320100000: [a=new@5] []");
    cr_expect_eq(test_page_key(run_read(READ({.get = "a"}))->results[0]->page, 0)->version, 2);
    cr_expect_eq(run_read(test_read_status())->status->keys, 1501);
    cr_expect_eq(run_read(test_read_lease(1))->lease->n_keys, 1499);
    cr_expect_eq(stored_remaining_ms(2), 20000);
    expire_leases(10000);
    expire_leases(0);
    cr_expect_eq(run_read(test_read_status())->status->keys, 2);
}

KEYSPACE_TEST(a_restore_does_not_merge_two_versions_of_a_keyspace)
{
    (void)put("a", "1");
    struct backup backup = create_backup();
    (void)apply_write(WRITE({.remove = "a"}));
    bool has_keys;
    struct kv_reader reader;
    kv_reader_acquire(store.kv, &reader);
    cr_expect(kv_reader_has_keys(&reader, &has_keys) == NK_OK && has_keys);
    kv_reader_release(&reader);
    restore_backup(&backup, false);
    EXPECT_READ(READ_ALL(0), "22216320100000: []");
}

KEYSPACE_TEST(no_revision_is_reused)
{
    apply_restore(STEP(RAISE_FLOOR), 0, NULL);
    EXPECT_READ(READ_ALL(0), "22216320000000: []");
    EXPECT_READ(test_read_events(2, 0), "COMPACTED");
    int64_t revision = put("a", "1");
    struct backup backup = create_backup();
    for (size_t i = 0; i < 2; i++) {
        restore_backup(&backup, true);
        EXPECT_READ(READ_ALL(revision), "COMPACTED");
        EXPECT_READ(test_read_events(revision + 1, 0), "COMPACTED");
        cr_expect_gt(run_read(test_read_status())->revision, revision);
        revision = put("a", "2");
    }
    store.stamp.time.wall_ms = 1;
    apply_restore(STEP(RAISE_FLOOR), 0, NULL);
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    cr_expect_eq(put("a", "3"), revision + 1000000001);
    (void)maintain(0, 0);
    (void)maintain(KV_COLLECTION_DELAY_MS, 0);
    cr_expect_eq(store_count(&store, 'e'), 3);
}

/* A survivor stamps the first command of a recovery before it leads, so the log time may be
 * outdated. The lost replicas may have raised their floor since the survivor's last entry. */
KEYSPACE_TEST(the_floor_follows_the_wall_clock_of_a_command_with_an_outdated_log_time)
{
    (void)put("a", "1");
    store.stamp.time.log_ms -= 1;
    store.stamp.time.wall_ms += 1000;
    apply_restore(STEP(RAISE_FLOOR), 0, NULL);
    cr_expect_eq(run_read(test_read_status())->revision, 22216320100000);
}

/* The lost replicas may have advanced the cluster version and created the keyspace. */
KEYSPACE_TEST(the_first_keyspace_after_a_recovery_at_version_0_10_starts_at_a_floor)
{
    store.term += NK_RECOVERY_TERM_MARGIN;
    cr_expect_eq(put("a", "1"), 22216320000001);
    cr_expect_eq(put("a", "2"), 22216320000002);
    EXPECT_READ(test_read_events(2, 0), "COMPACTED");
}

/* The survivor has missed the advance of the cluster version, and the creation of a keyspace. */
KEYSPACE_TEST(a_shard_with_a_floor_raises_it_at_any_cluster_version)
{
    apply_restore(STEP(RAISE_FLOOR), 0, NULL);
    store.stamp.uses_0_10_format = true;
    restore_backup(&(struct backup){0}, true);
    EXPECT_READ(READ_ALL(0), "22216320100000: []");
}

/* A restore that is abandoned also skips terms. */
KEYSPACE_TEST(a_high_term_does_not_affect_an_existing_keyspace)
{
    (void)put("a", "1");
    store.term += NK_RECOVERY_TERM_MARGIN;
    cr_expect_eq(put("a", "2"), 3);
}

/* The lost replicas may have committed other changes with the revisions of a survivor's keys. */
KEYSPACE_TEST(a_recovery_invalidates_the_revisions_of_all_keys)
{
    (void)put("a", "1");
    (void)put("b", "1");
    apply_restore(STEP(RAISE_FLOOR), 0, NULL);
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    EXPECT_READ(READ_ALL(0), "22216320000000: [a=1@22216320000000 b=1@22216320000000]");
    EXPECT_READ(READ({.compare = "a", .revision = 2}), "22216320000000:");
    EXPECT_READ(READ({.compare = "a", .revision = 22216320000000}), "22216320000000: then");
    EXPECT_READ(READ({.compare = "c", .revision = 0}), "22216320000000: then");
    (void)put("c", "1");

    /* A backup has the revisions that clients see, and its restore does not change them again. */
    struct backup backup = create_backup();
    restore_backup(&backup, true);
    EXPECT_READ(READ_ALL(0),
                "22216320100000: [a=1@22216320000000 b=1@22216320000000 c=1@22216320000001]");
}

KEYSPACE_TEST(the_state_image_of_0_10_is_used_until_a_keyspace_needs_more)
{
    store.stamp.uses_0_10_format = true;
    restore_backup(&(struct backup){0}, true);
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(store.db, &applied, &image);
    cr_expect(image.data[0] == 7 && image.size == 120);
}

/* ---- Copies and deletions ---- */

static write_message *copy_step(int command, uint64_t copy_id, bool replace, uint64_t key_count)
{
    static Norikv__Internal__V1__KeyspaceCopyOptions options;
    norikv__internal__v1__keyspace_copy_options__init(&options);
    options.replace = replace;
    options.key_count = key_count;
    write_message *request = COMMAND(COMPACT, 0);
    request->command_case = command;
    request->copy_id = copy_id;
    if (command != KEYSPACE_COMMAND(DISCARD_COPY)) {
        request->start_copy = &options;
    }
    return request;
}

#define START(id, replace)     copy_step(KEYSPACE_COMMAND(START_COPY), id, replace, 0)
#define FINISH(id, replace, n) copy_step(KEYSPACE_COMMAND(FINISH_COPY), id, replace, n)

static keyspace_error fill_copy(const struct backup *backup, uint64_t copy_id)
{
    keyspace_error error = 0;
    for (size_t i = 0; i < backup->count; i++) {
        struct nk_bytes packed = backup->chunks[i].value;
        write_message *request =
            norikv__internal__v1__keyspace_write__unpack(NULL, packed.size, packed.data);
        request->copy_id = copy_id;
        error = apply_write(request)->error;
        norikv__internal__v1__keyspace_write__free_unpacked(request, NULL);
        expect_invariants();
    }
    return error;
}

static write_message *drop(void)
{
    write_message *request = COMMAND(COMPACT, 0);
    request->command_case = KEYSPACE_COMMAND(DROP);
    return request;
}

KEYSPACE_TEST(a_copy_replaces_the_keyspace_in_one_command)
{
    (void)apply_write(test_write_grant(1, 10));
    (void)apply_write(WRITE({.put = "a", .value = "old", .lease = 1}));
    struct backup backup = create_backup();
    put_many(1500, 0);
    EXPECT_WRITE(START(7, false), "EXISTS");
    EXPECT_WRITE(START(7, true), "4:");
    cr_expect_eq(fill_copy(&backup, 7), 0);
    EXPECT_WRITE(START(7, true), "4:");
    cr_expect_eq(put("a", "new"), 5);
    EXPECT_WRITE(FINISH(7, false, 1), "EXISTS");

    store.stamp.time.log_ms += 60000;
    EXPECT_WRITE(FINISH(7, true, 1), "22216320000000:");
    EXPECT_READ(READ_ALL(0), "22216320000000: [a=old@2]");
    EXPECT_READ(test_read_events(6, 0), "COMPACTED");
    cr_expect_eq(stored_remaining_ms(1), 10000);

    /* Late duplicates change nothing. */
    (void)put("b", "1");
    (void)apply_write(START(7, true));
    cr_expect_eq(fill_copy(&backup, 7), 0);
    EXPECT_WRITE(FINISH(7, true, 1), "22216320000001:");
    expire_leases(9999);
    (void)maintain(0, 0);
    cr_expect_eq(store.kv->keyspaces.record_count, 7);
    expire_leases(1);
    cr_expect_eq(run_read(test_read_status())->status->keys, 1);
}

KEYSPACE_TEST(the_keys_of_a_copy_are_counted_once_it_is_published)
{
    put_many(600, 0);
    struct backup backup = create_backup();
    (void)put("later", "1");
    (void)apply_write(START(7, true));
    cr_expect_eq(fill_copy(&backup, 7), 0);
    cr_expect_eq(kv_added_keyspace_key_count(store.kv), 601);
    for (int i = 0; i < 2; i++) {
        cr_expect_eq(apply_write(FINISH(7, true, 600))->error, 0);
        cr_expect_eq(kv_added_keyspace_key_count(store.kv), 600);
    }
    (void)apply_write(drop());
    cr_expect_eq(kv_added_keyspace_key_count(store.kv), 0);
}

KEYSPACE_TEST(an_incomplete_or_displaced_copy_is_never_published)
{
    put_many(600, 0);
    struct backup backup = create_backup();
    uint64_t record_count = store.kv->keyspaces.record_count;
    (void)apply_write(START(7, true));
    cr_expect_eq(fill_copy(&(struct backup){{backup.chunks[0]}, 1}, 7), 0);
    EXPECT_WRITE(FINISH(7, true, 600), "COPY_LOST");
    (void)apply_write(START(8, true));
    cr_expect_eq(fill_copy(&backup, 7), KEYSPACE_ERROR(COPY_LOST));
    (void)apply_write(copy_step(KEYSPACE_COMMAND(DISCARD_COPY), 7, false, 0));
    (void)maintain(KEYSPACE_COPY_TIMEOUT_MS - 1, 0);
    cr_expect_eq(fill_copy(&backup, 8), 0);
    EXPECT_WRITE(FINISH(7, true, 600), "COPY_LOST");
    cr_expect_eq(create_backup().count, backup.count);

    (void)maintain(KEYSPACE_COPY_TIMEOUT_MS, 0);
    EXPECT_WRITE(FINISH(8, true, 600), "COPY_LOST");
    cr_expect_eq(store.kv->keyspaces.record_count, record_count);
}

KEYSPACE_TEST(a_successor_of_a_deleted_keyspace_starts_at_a_higher_revision)
{
    EXPECT_WRITE(drop(), "NOT_FOUND");
    (void)apply_write(test_write_grant(1, 10));
    put_many(1500, 1);
    EXPECT_WRITE(drop(), "5:");
    EXPECT_WRITE(drop(), "NOT_FOUND");
    EXPECT_READ(test_read_events(4, 0), "COMPACTED");
    EXPECT_READ(test_read_lease(1), "LEASE_NOT_FOUND");
    cr_expect_eq(create_backup().count, 0);
    bool has_keys;
    struct kv_reader reader;
    kv_reader_acquire(store.kv, &reader);
    cr_expect(kv_reader_has_keys(&reader, &has_keys) == NK_OK && !has_keys);
    kv_reader_release(&reader);
    cr_expect_eq(put("a", "1"), 6);
    cr_expect_gt(maintain(0, 0), 1);
    EXPECT_READ(READ_ALL(0), "6: [a=1@6]");
    cr_expect_eq(store.kv->keyspaces.record_count, 3);
}

/* ---- Costs ---- */

KEYSPACE_TEST(a_keyspace_that_cannot_shrink_is_not_above_its_quota)
{
    put_many(100, 0);
    (void)apply_write(COMMAND(COMPACT, apply_write(WRITE({.remove = "n", .end = ""}))->revision));
    write_message *request = WRITE({.put = "a", .value = "1"});
    request->quota_bytes = 1000;
    EXPECT_WRITE(request, "NO_SPACE");
    (void)maintain(KV_COLLECTION_DELAY_MS, 0);
    EXPECT_WRITE(request, "4:");
    EXPECT_WRITE(request, "NO_SPACE");
}

KEYSPACE_TEST(a_transaction_cannot_skip_the_same_deleted_keys_without_limit)
{
    put_many(10000, 0);
    (void)apply_write(WRITE({.remove = "n", .end = "o"}));
    static struct test_op ops[257];
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        ops[i] = (struct test_op){.remove = "n", .end = "o"};
    }
    cr_expect_eq(apply_write(test_write_txn(ops, 101))->error, KEYSPACE_ERROR(TOO_MANY_KEYS));
    cr_expect_eq(apply_write(test_write_txn(ops, 3))->error, 0);
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        ops[i].end = "n0";
    }
    cr_expect_eq(apply_write(test_write_txn(ops, 256))->error, 0);
    cr_expect_eq(apply_write(test_write_txn(ops, 257))->error, KEYSPACE_ERROR(TOO_MANY_KEYS));
}

/* Runs the flushes and compactions that the follower has scheduled itself. */
static void work_on_follower(void)
{
    for (struct lsm_db *db; (db = lsm_engine_pick(follower.engine, 0)) != NULL;) {
        for (bool more = true; more;) {
            cr_assert_eq(lsm_work(db, SIZE_MAX, &more), NK_OK);
        }
        lsm_work_ended(db, 0);
    }
}

/* Gives the follower a memtable that no test fills, so that only a request causes a flush. */
static void enlarge_follower_memtable(void)
{
    store_close(&follower);
    follower.options.memtable_bytes = 32 * NK_MIB;
    follower.options.write_buffer_total_bytes = 64 * NK_MIB;
    store_recover(&follower);
}

/* Leaves `count` tombstones in place of the heads from "n00000" on. */
static void leave_tombstones(size_t count)
{
    enlarge_follower_memtable();
    put_many(count, 0);
    (void)apply_write(WRITE({.remove = "n", .end = "o"}));
    (void)apply_write(COMMAND(COMPACT, put("a", "1")));
    (void)maintain(KV_COLLECTION_DELAY_MS, 0);
}

KEYSPACE_TEST(revocations_cause_the_compaction_of_the_tombstones_that_they_skip)
{
    enlarge_follower_memtable();
    (void)apply_write(test_write_grant(7, 60));
    put_many(5000, 7);
    (void)apply_write(COMMAND(REVOKE_LEASE, 7));
    size_t total_work = 0;
    for (size_t i = 0; i < 200; i++) {
        (void)apply_write(test_write_grant(7, 60));
        cr_assert_eq(apply_write(COMMAND(REVOKE_LEASE, 7))->error, 0);
        total_work += command_work;
        work_on_follower();
    }
    cr_expect_lt(command_work, 10);
    cr_expect_lt(total_work, 20 * 5000);
}

KEYSPACE_TEST(a_range_skips_tombstones_in_slices_and_causes_their_compaction)
{
    leave_tombstones(10000);
    EXPECT_READ(READ_ALL(0), "13: [a=1@13]");
    cr_expect_geq(slice_count, 3);
    for (size_t i = 0; i < 20; i++) {
        EXPECT_READ(READ_ALL(0), "13: [a=1@13]");
        work_on_follower();
    }
    cr_expect_leq(slice_count, 1);
}

KEYSPACE_TEST(a_transaction_visits_each_tombstone_and_each_deleted_key_once)
{
    leave_tombstones(6000);
    put_many(3000, 0);
    (void)apply_write(WRITE({.remove = "n", .end = "n02999"}));
    static struct test_op ops[256];
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        size_t inset = i * 37 % NK_COUNT_OF(ops);
        const char *key = test_keyspace_printf("n%05zu", inset);
        ops[i] = (struct test_op){.remove = i % 2 == 1 ? key : NULL,
                                  .compare = i % 2 == 0 ? key : NULL,
                                  .end = test_keyspace_printf("n%05zu", 6000 - inset)};
    }
    EXPECT_WRITE(test_write_txn(ops, NK_COUNT_OF(ops)), "14: -1");
    cr_expect_lt(command_work, 2 * 6000);
}

/* The outcome must be that of version 0.11.0, which visits a deleted key once for every range. */
KEYSPACE_TEST(a_deleted_key_counts_for_every_range_that_passes_it)
{
    put_many(10000, 0);
    (void)apply_write(WRITE({.remove = "n", .end = "o"}));
    (void)put("n05000x", "1");
    static struct test_op ops[104];
    for (size_t i = 0; i < 99; i++) {
        ops[i + 1] = (struct test_op){.remove = "n", .end = ""};
    }

    /* Each comparison fails at the live key. These four ranges pass 10,000 deleted keys. */
    ops[0] = (struct test_op){.compare = "n", .end = "o"};
    ops[100] = (struct test_op){.compare = "n04000", .end = "n09000"};
    ops[101] = (struct test_op){.remove = "n06000", .end = "n09997"};
    ops[102] = (struct test_op){.compare = "n00000"};
    ops[103] = ops[102];
    EXPECT_WRITE(test_write_txn(ops, 104), "TOO_MANY_KEYS");
    cr_expect_eq(apply_write(test_write_txn(ops, 103))->error, 0);
}

KEYSPACE_TEST(overlapping_ranges_of_a_transaction_find_the_same_keys_as_separate_ones)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t round = 0; round < 300; round++) {
        for (size_t i = 0; i < 4; i++) {
            const char *key = test_keyspace_printf("%c", 'a' + (int)nk_prng_below(&prng, 20));
            (void)put(key, nk_prng_below(&prng, 4) == 0 ? "x" : "v");
        }
        struct test_op ops[8];
        bool expected[NK_COUNT_OF(ops)];
        for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
            int end = (int)nk_prng_below(&prng, 24);
            ops[i] = (struct test_op){
                .compare = test_keyspace_printf("%c", 'a' + (int)nk_prng_below(&prng, 20)),
                .end = end < 20 ? test_keyspace_printf("%c", 'a' + end) : "",
                .value = "v"};
            const page_message *page =
                run_read(READ({.get = ops[i].compare, .end = ops[i].end}))->results[0]->page;
            expected[i] = page->n_kvs > 0;
            for (size_t k = 0; k < page->n_kvs; k++) {
                expected[i] &= test_page_key(page, k)->value.data[0] == 'v';
            }
        }
        const response_message *response = run_read(test_read_txn(ops, NK_COUNT_OF(ops)));
        for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
            cr_assert_eq(response->results[i]->succeeded, expected[i], "round %zu", round);
        }
        (void)apply_write(WRITE({.remove = ops[0].compare, .end = ops[0].end}));
    }
}

/* ---- Invariants ---- */

/* Writes a record directly to the tree, or deletes it if `value` is NULL. Then advances log time
 * until any collection is due. */
static void tamper_with(struct nk_bytes key, const struct nk_bytes *value)
{
    lsm_write(store.db, &(struct lsm_record){.key = key,
                                             .value = value != NULL ? *value : (struct nk_bytes){0},
                                             .sequence = {store.term, store.entry_count + 1},
                                             .tombstone = value == NULL});
    store_clock(&store, store.stamp.time.log_ms + KV_COLLECTION_DELAY_MS);
}

Test(kv_keyspace, the_check_detects_every_missing_record)
{
    for (size_t damaged = 0; damaged < 4; damaged++) {
        start_stores();
        (void)apply_write(test_write_grant(1, 10));
        (void)put("a", "1");
        (void)apply_write(WRITE({.put = "a", .value = "2", .lease = 1}));
        struct kv_key keys[4];
        keyspace_head_key(&keys[0], 1, nk_bytes_of_string("a"));
        keyspace_event_key(&keys[1], 1, (struct keyspace_position){2, 0});
        keyspace_lease_key(&keys[2], 1, 1);
        keyspace_attachment_key(&keys[3], 1, 1, nk_bytes_of_string("a"));
        tamper_with(kv_key_bytes(&keys[damaged]), NULL);
        char problem[128];
        cr_expect_eq(check_invariants(problem), NK_CORRUPT, "record %zu", damaged);
        cr_expect_not_null(strstr(problem, "keyspace default: "));
        store_stop(&store);
        store_stop(&follower);
    }
}

Test(kv_keyspace, a_record_with_revisions_out_of_order_is_corrupt)
{
    struct nk_buf record = {0};
    keyspace_meta_encode(
        &(struct keyspace_meta){.revision = 9, .compacted = 7, .collected = 3, .collecting = 5},
        &record);
    struct keyspace_meta meta;
    cr_assert_eq(keyspace_meta_decode(nk_buf_bytes(&record), &meta), NK_OK);

    /* Each field has one byte. These offsets are those of `collected` and `collecting`. */
    record.data[4] = 6;
    cr_expect_eq(keyspace_meta_decode(nk_buf_bytes(&record), &meta), NK_CORRUPT);
    record.data[5] = 8;
    cr_expect_eq(keyspace_meta_decode(nk_buf_bytes(&record), &meta), NK_CORRUPT);
    nk_buf_deinit(&record);
}

/* Applies a write to a store that may be inconsistent, and returns the error of kv_apply. */
static enum nk_err try_write(const write_message *request)
{
    struct nk_buf payload = {0};
    kv_command_encode(KV_OP_KEYSPACE, &store.stamp, test_keyspace_pack(request), &payload);
    enum nk_err err = store_try(&store, nk_buf_bytes(&payload));
    nk_buf_deinit(&payload);
    return err;
}

Test(kv_keyspace, revoking_a_lease_of_a_deleted_key_reports_corruption)
{
    start_stores();
    (void)apply_write(test_write_grant(1, 10));
    (void)apply_write(WRITE({.put = "a", .value = "1", .lease = 1}));
    struct kv_key key;
    keyspace_head_key(&key, 1, nk_bytes_of_string("a"));

    /* This head has revision 2, version 0 and lease 1. */
    tamper_with(kv_key_bytes(&key), &(struct nk_bytes){(const uint8_t *)"\2\0\0\0\1\0", 6});
    cr_expect_eq(try_write(COMMAND(REVOKE_LEASE, 1)), NK_CORRUPT);
    store_stop(&store);
    store_stop(&follower);
}

/* Deletes the record of the keyspace tables that has this number. Returns false if there are too
 * few records. */
static bool lose_record(size_t number)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(store.db);
    struct lsm_iter *iter;
    lsm_iter_open(snapshot, nk_bytes_of_string("c"), nk_bytes_of_string("n"), &iter);
    struct nk_bytes key;
    struct lsm_entry entry;
    size_t count = 0;
    while (count <= number && lsm_iter_next(iter, &key, &entry, NULL) == NK_OK) {
        count++;
    }
    if (count > number) {
        tamper_with(key, NULL);
    }
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
    return count > number;
}

/* A failed assertion would stop every replica that applies the command. */
Test(kv_keyspace, no_missing_record_fails_an_assertion)
{
    write_message *collect = COMMAND(COMPACT, 0);
    collect->command_case = KEYSPACE_COMMAND(COLLECT);
    const write_message *writes[] = {
        collect,
        WRITE({.put = "a"}, {.put = "b", .value = "5", .lease = 1}),
        WRITE({.compare = "a", .value = "2"}, {.remove = "a", .end = ""}),
        COMMAND(RENEW_LEASE, 1),
        COMMAND(REVOKE_LEASE, 1),
        START(8, true),
        FINISH(7, true, 0),
        drop(),
    };
    size_t corrupt_count = 0;
    bool is_lost = true;
    for (size_t i = 0; is_lost; i++) {
        start_stores();
        (void)apply_write(test_write_grant(1, 10));
        (void)apply_write(WRITE({.put = "a", .value = "1"}, {.put = "b", .value = "1"}));
        (void)apply_write(WRITE({.put = "a", .value = "2", .lease = 1}, {.remove = "b"}));
        (void)apply_write(COMMAND(COMPACT, put("c", "3")));
        (void)apply_write(START(7, true));
        is_lost = lose_record(i / NK_COUNT_OF(writes));
        enum nk_err err = try_write(writes[i % NK_COUNT_OF(writes)]);
        cr_expect(err == NK_OK || err == NK_CORRUPT, "case %zu: %s", i, nk_err_name(err));
        corrupt_count += err == NK_CORRUPT;
        store_stop(&store);
        store_stop(&follower);
    }
    cr_expect_gt(corrupt_count, 0);
}

/* ---- Random histories ---- */

#define MODEL_KEYS  6
#define MODEL_STEPS 3000

/* For each revision and key, the revision of the key's last put, or 0 if the key is missing. */
static int64_t model[MODEL_STEPS + 2][MODEL_KEYS];

static const char *const model_keys[MODEL_KEYS + 1] = {"a", "b", "c", "d", "e", "f", "g"};

static int64_t write_randomly(struct nk_prng *prng, int64_t revision)
{
    size_t first = nk_prng_below(prng, MODEL_KEYS);
    size_t end = nk_prng_between(prng, first + 1, MODEL_KEYS);
    bool puts = nk_prng_below(prng, 3) != 0;
    int64_t *next = memcpy(model[revision + 1], model[revision], sizeof model[0]);
    for (size_t key = first; key < (puts ? first + 1 : end); key++) {
        next[key] = puts ? revision + 1 : 0;
    }
    int64_t after =
        puts ? put(model_keys[first], test_keyspace_printf("%" PRId64, revision + 1))
             : apply_write(WRITE({.remove = model_keys[first], .end = model_keys[end]}))->revision;
    cr_assert_eq(after, revision + (memcmp(next, model[revision], sizeof model[0]) != 0));
    return after;
}

static void expect_model(int64_t at)
{
    const page_message *page = run_read(READ_ALL(at))->results[0]->page;
    size_t count = 0;
    for (size_t key = 0; key < MODEL_KEYS; key++) {
        if (model[at][key] != 0) {
            cr_assert_lt(count, page->n_kvs);
            const Mvccpb__KeyValue *kv = test_page_key(page, count++);
            const char *value = test_keyspace_printf("%" PRId64, model[at][key]);
            cr_assert_eq(kv->mod_revision, model[at][key]);
            cr_assert(nk_bytes_equal(nk_bytes_of_binary(kv->value), nk_bytes_of_string(value)));
        }
    }
    cr_assert(page->n_kvs == count && page->count == (int64_t)count);
}

KEYSPACE_TEST(every_revision_remains_readable_until_it_is_compacted)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    int64_t revision = 1;
    int64_t compacted = 1;
    for (size_t step = 0; step < MODEL_STEPS; step++) {
        revision = write_randomly(&prng, revision);
        int64_t at = (int64_t)nk_prng_between(&prng, (uint64_t)compacted, (uint64_t)revision);
        expect_model(at);
        cr_assert_eq(run_read(test_read_events(at, 0))->events->next->revision, revision + 1);
        uint64_t choice = nk_prng_below(&prng, 100);
        if (choice < 5) {
            (void)apply_write(COMMAND(COMPACT, compacted = at));
        } else if (choice < 10) {
            (void)maintain(KV_COLLECTION_DELAY_MS / 2, 0);
            expect_invariants();
        } else if (choice < 12) {
            store_flush(&store);
            flush_follower();
        } else if (choice < 13) {
            store_crash(&store, &prng);
        }
    }
    cr_expect_gt(deferred_count, 0);
}

/* Nothing is compacted, so the chains are long enough for probes. Writes to another key separate
 * the bursts of writes. */
KEYSPACE_TEST(every_revision_of_a_long_history_is_readable)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 2);
    int64_t revision = 1;
    for (size_t step = 0; step < MODEL_STEPS; step++) {
        if (step / 300 % 3 == 1) {
            memcpy(model[revision + 1], model[revision], sizeof model[0]);
            revision = put("A", "outside of the range");
        } else {
            revision = write_randomly(&prng, revision);
        }
    }
    for (int64_t at = 1; at <= revision; at++) {
        expect_model(at);
    }
}

/* ---- Keys that are written often ---- */

/* Puts the keys "h00" to "h99" in each of `count` revisions. */
static void overwrite_hot_keys(size_t count, const char *value)
{
    struct test_op ops[100];
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        ops[i] = (struct test_op){.put = test_keyspace_printf("h%02zu", i), .value = value};
    }
    const write_message *request = test_write_txn(ops, NK_COUNT_OF(ops));
    for (size_t i = 0; i < count; i++) {
        cr_assert_eq(apply_write(request)->error, 0);
    }
}

static void expect_first_values_of_hot_keys(void)
{
    const page_message *page =
        run_read(READ({.get = "h", .end = "i", .revision = 2}))->results[0]->page;
    cr_assert_eq(page->n_kvs, 100);
    for (size_t i = 0; i < page->n_kvs; i++) {
        cr_assert(test_page_key(page, i)->mod_revision == 2 &&
                  test_page_key(page, i)->version == 1);
        cr_assert(nk_bytes_equal(nk_bytes_of_binary(test_page_key(page, i)->value),
                                 nk_bytes_of_string("first")));
    }
}

/* A slice reads 4,096 records, so following the chains in these tests would take ten slices. */
KEYSPACE_TEST(a_read_at_an_old_revision_skips_the_later_overwrites)
{
    overwrite_hot_keys(1, "first");
    overwrite_hot_keys(400, "later");
    expect_first_values_of_hot_keys();
    cr_expect_leq(slice_count, 1);
}

KEYSPACE_TEST(a_read_at_an_old_revision_skips_overwrites_that_began_much_later)
{
    overwrite_hot_keys(1, "first");
    put_many(20000, 0);
    overwrite_hot_keys(400, "later");
    expect_first_values_of_hot_keys();
    cr_expect_leq(slice_count, 2);
}

KEYSPACE_TEST(keys_that_are_only_counted_are_not_rewound)
{
    put_many(10000, 0);
    (void)apply_write(WRITE({.remove = "n05000"}, {.remove = "n05001"}));
    put_many(10000, 0);
    (void)apply_write(WRITE({.remove = "n06000"}, {.put = "n07000x", .value = "new"}));
    (void)run_read(READ({.get = "n", .end = "o", .limit = 1}));
    size_t current_slice_count = slice_count;
    for (int64_t revision = 11; revision <= 12; revision++) {
        const response_message *response =
            run_read(READ({.get = "n", .end = "o", .limit = 1, .revision = revision}));
        cr_expect_str_eq(test_keyspace_format(response), "23: [n00000=v@2 more]");
        cr_expect_eq(response->results[0]->page->count, revision == 11 ? 10000 : 9998);
        cr_expect_leq(slice_count, current_slice_count + 1);
    }
}

static void overwrite_many_keys(void)
{
    put_many(3000, 0);
}

KEYSPACE_TEST(a_rewind_continues_in_later_snapshots)
{
    for (size_t i = 0; i < 9; i++) {
        overwrite_many_keys();
    }
    const page_message *page =
        run_interrupted_read(READ({.get = "n", .end = "o", .revision = 4}), overwrite_many_keys)
            ->results[0]
            ->page;
    cr_expect_geq(slice_count, 3);
    cr_assert_eq(page->n_kvs, 3000);
    for (size_t i = 0; i < page->n_kvs; i++) {
        cr_assert(test_page_key(page, i)->mod_revision == 2 + (int64_t)i / 1000 &&
                  test_page_key(page, i)->version == 1);
    }
}

/* ---- Large deletions ---- */

static write_message *in_steps(write_message *request, uint32_t step_keys)
{
    request->step_keys = step_keys;
    return request;
}

/* Only unlimited space admits a deletion. */
static struct kv_result apply_step(uint32_t step_keys, uint64_t space_bytes)
{
    write_message *step = in_steps(COMMAND(CONTINUE_DELETION, 0), step_keys);
    Norikv__Internal__V1__KeyspaceDeletionStep admission =
        NORIKV__INTERNAL__V1__KEYSPACE_DELETION_STEP__INIT;
    admission.space_bytes = space_bytes;
    admission.is_admitted = space_bytes == UINT64_MAX;
    step->continue_deletion = &admission;
    return apply_request(KV_OP_KEYSPACE, test_keyspace_pack(step));
}

/* Applies the remaining steps of a deletion, and returns the completed `response`. Calls
 * `between_steps` before each step, unless it is NULL. */
static const char *finish_deletion(response_message *response, uint32_t step_keys,
                                   uint64_t space_bytes, void (*between_steps)(void))
{
    for (;;) {
        cr_assert_eq(kv_deletion_count(store.kv), 1);
        if (between_steps != NULL) {
            between_steps();
        }
        struct kv_result result = apply_step(step_keys, space_bytes);
        if (result.keyspace_progress == KV_KEYSPACE_DELETION_ENDED) {
            cr_assert_eq(kv_deletion_count(store.kv) + kv_deletion_bytes(store.kv), 0);
            return kv_complete_deletion_response(result.keyspace, response)
                       ? test_keyspace_format(response)
                       : "unknown";
        }
    }
}

static size_t count_backup_keys(void)
{
    struct backup backup = create_backup();
    size_t count = 0;
    for (size_t i = 0; i < backup.count; i++) {
        count += backup.chunks[i].keyspace_key_count;
    }
    return count;
}

/* The writer of a snapshot verifies the order, the revisions and the measured size of the keys. */
static size_t count_exported_keys(void)
{
    read_message *request = test_read_status();
    request->query_case = KEYSPACE_QUERY(EXPORT_CURSOR);
    request->export_cursor = &(Norikv__V1__ExportCursor)NORIKV__V1__EXPORT_CURSOR__INIT;
    request->page_bytes = 2000;
    struct etcd_snapshot_writer *writer = etcd_snapshot_writer_new();
    struct nk_buf file = {};
    size_t count = 0;
    while (request->export_cursor != nullptr) {
        const Norikv__V1__ExportKeyspaceResponse *page = run_read(request)->export_page;
        cr_assert_eq(etcd_snapshot_writer_add(writer, page, &file), NK_OK);
        count += page->n_keys;
        request->export_cursor = page->cursor;
    }
    nk_buf_deinit(&file);
    etcd_snapshot_writer_free(&writer);
    return count;
}

static void expect_revision_3_with_101_keys(void)
{
    expect_invariants();
    const response_message *range = run_read(READ_ALL(0));
    cr_assert_eq(range->revision, 3);
    cr_assert_eq(range->results[0]->page->n_kvs, 101);
    cr_assert_eq(run_read(test_read_status())->status->keys, 101);
    cr_assert_eq(count_backup_keys(), 101);
    cr_assert_eq(count_exported_keys(), 101);
    const response_message *poll = run_read(test_read_events(3, 0));
    cr_assert_eq(poll->events->n_events, 1);
    cr_assert_eq(poll->events->next->revision, 4);
    cr_assert_eq(poll->events->next->event, 0);
    const char *compared =
        test_keyspace_format(run_read(READ({.compare = "n00000", .value = "v"})));
    cr_assert(strcmp(compared, "3: then") == 0 || strcmp(compared, "DELETING") == 0, "%s",
              compared);
    const response_message *lease = run_read(test_read_lease(1));
    cr_assert(lease->error == KEYSPACE_ERROR(DELETING) || lease->lease->n_keys == 100);

    write_message *writes[] = {WRITE({.put = "n00099", .value = "2"}), COMMAND(COMPACT, 3),
                               COMMAND(REVOKE_LEASE, 1), test_write_grant(2, 5)};
    for (size_t i = 0; i < NK_COUNT_OF(writes); i++) {
        struct kv_result result = apply_request(KV_OP_KEYSPACE, test_keyspace_pack(writes[i]));
        cr_assert_eq(result.keyspace_progress, KV_KEYSPACE_POSTPONED);
        cr_assert_eq(result.rewritten_bytes, 0);
    }
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
}

static void put_101_keys(void)
{
    (void)apply_write(test_write_grant(1, 10));
    put_many(100, 1);
    (void)put("z", "1");
}

KEYSPACE_TEST(nothing_sees_a_part_of_a_deletion)
{
    put_101_keys();
    response_message *response = apply_write(
        in_steps(WRITE({.compare = "z", .value = "1"}, {.guard = 1, .remove = "n", .end = "o"},
                       {.guard = -1, .get = "z"}),
                 3));
    cr_expect_str_eq(finish_deletion(response, 3, 0, expect_revision_3_with_101_keys),
                     "4: then -100");
    EXPECT_READ(READ_ALL(0), "4: [z=1@3]");
    cr_expect_eq(run_read(test_read_events(4, 0))->events->n_events, 100);
    cr_expect_eq(apply_step(3, 0).rewritten_bytes, 0);
}

KEYSPACE_TEST(nothing_sees_a_part_of_a_revocation)
{
    put_101_keys();
    response_message *response = apply_write(in_steps(COMMAND(REVOKE_LEASE, 1), 3));
    cr_expect_str_eq(finish_deletion(response, 3, 0, expect_revision_3_with_101_keys), "4:");
    EXPECT_READ(READ_ALL(0), "4: [z=1@3]");
    EXPECT_READ(test_read_lease(1), "LEASE_NOT_FOUND");
}

KEYSPACE_TEST(an_export_has_the_keys_from_before_and_after_a_recovery)
{
    put_many(5000, 0);
    apply_restore(STEP(RAISE_FLOOR), 0, nullptr);
    put_many(100, 0);
    (void)put("z", "1");
    cr_expect_eq(count_exported_keys(), 5001);
}

KEYSPACE_TEST(a_small_deletion_needs_one_command)
{
    put_101_keys();
    EXPECT_WRITE(in_steps(WRITE({.remove = "a", .end = "b"}), 3), "3:");
    EXPECT_WRITE(in_steps(WRITE({.remove = "n00099", .end = "", .prev_kv = true}), 3),
                 "4: -2 [n00099=v@2 z=1@3]");

    /* A deletion that is not the last operation is not divided. */
    EXPECT_WRITE(in_steps(WRITE({.remove = "n", .end = ""}, {.get = "n00050"}), 3), "5: -99 []");
    cr_expect_eq(kv_deletion_count(store.kv), 0);

    /* Deleted keys are skipped in steps too, and then no revision results. */
    response_message *response = apply_write(in_steps(WRITE({.remove = "n", .end = ""}), 1));
    cr_expect_str_eq(finish_deletion(response, 1, 0, NULL), "5:");
}

KEYSPACE_TEST(a_deletion_that_does_not_fit_on_disk_changes_nothing)
{
    put_many(NK_KEYSPACE_READ_KEYS_MAX + 1, 0);
    write_message *request = in_steps(WRITE({.remove = "n", .end = ""}), 500);
    uint64_t bytes =
        (NK_KEYSPACE_READ_KEYS_MAX + 1) * (KV_DELETED_KEY_BYTES + 2 * strlen("n00000"));
    response_message *response = apply_write(request);
    (void)apply_step(500, bytes);
    (void)apply_step(500, bytes);
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    cr_expect_eq(kv_measured_bytes(store.kv), bytes);
    cr_expect_eq(kv_deletion_bytes(store.kv), 0);
    cr_expect_str_eq(finish_deletion(response, 500, bytes - 1, NULL), "NO_SPACE");
    cr_expect_eq(run_read(test_read_status())->status->keys, NK_KEYSPACE_READ_KEYS_MAX + 1);
    response = apply_write(request);
    (void)apply_step(500, UINT64_MAX);
    cr_expect_eq(kv_measured_bytes(store.kv), 0);
    cr_expect_gt(kv_deletion_bytes(store.kv), bytes / 2);
    cr_expect_str_eq(finish_deletion(response, 500, 0, NULL), "13: -10001");
}

static write_message *with_limit(write_message *request, uint64_t bytes)
{
    request->deletion_bytes_max = bytes;
    return request;
}

KEYSPACE_TEST(a_deletion_above_the_limit_of_its_command_changes_nothing)
{
    put_101_keys();
    uint64_t bytes = 100 * (KV_DELETED_KEY_BYTES + 3 * strlen("n00000"));
    write_message *requests[] = {
        in_steps(WRITE({.remove = "n", .end = "o"}), 500),
        WRITE({.remove = "n", .end = "n00050"}, {.remove = "n00050", .end = "o"}),
        in_steps(COMMAND(REVOKE_LEASE, 1), 500),
    };
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        EXPECT_WRITE(with_limit(requests[i], bytes - 1), "NO_SPACE");
    }

    /* The limit of a step applies to a deletion that is still being measured. */
    response_message *response = apply_write(in_steps(WRITE({.remove = "n", .end = "o"}), 1));
    write_message *step = in_steps(COMMAND(CONTINUE_DELETION, 0), 1);
    Norikv__Internal__V1__KeyspaceDeletionStep admission =
        NORIKV__INTERNAL__V1__KEYSPACE_DELETION_STEP__INIT;
    step->continue_deletion = &admission;
    struct kv_result result =
        apply_request(KV_OP_KEYSPACE, test_keyspace_pack(with_limit(step, bytes / 5)));
    cr_assert(kv_complete_deletion_response(result.keyspace, response));
    cr_expect_str_eq(test_keyspace_format(response), "NO_SPACE");
    cr_expect_eq(kv_deletion_count(store.kv), 0);
    expect_invariants();
    EXPECT_WRITE(with_limit(requests[0], bytes), "4: -100");
}

#define LONG_KEY_COUNT 3000

static void put_long_keys(void)
{
    (void)apply_write(test_write_grant(1, 10));
    for (int64_t i = 0; i < LONG_KEY_COUNT; i++) {
        static char key[NK_KEYSPACE_KEY_BYTES_MAX + 1];
        (void)snprintf(key, sizeof key, "n%0*" PRId64, (int)NK_KEYSPACE_KEY_BYTES_MAX - 1, i);
        (void)apply_write(WRITE({.put = key, .value = "v", .lease = 1}));
    }
}

KEYSPACE_TEST(a_deletion_of_long_keys_needs_space_for_every_copy)
{
    put_long_keys();
    write_message *request = in_steps(WRITE({.remove = "n", .end = ""}), 2048);
    uint64_t bytes = LONG_KEY_COUNT * (KV_DELETED_KEY_BYTES + 3 * NK_KEYSPACE_KEY_BYTES_MAX);
    cr_expect_str_eq(finish_deletion(apply_write(request), 2048, bytes - 1, NULL), "NO_SPACE");
    response_message *response = apply_write(request);
    (void)apply_step(2048, bytes);
    cr_expect_eq(kv_measured_bytes(store.kv), bytes);
    (void)apply_step(2048, UINT64_MAX);
    cr_expect_lt(bytes - kv_deletion_bytes(store.kv), 2 * NK_MIB);
    cr_expect_str_eq(finish_deletion(response, 2048, bytes, NULL), "3002: -3000");
}

KEYSPACE_TEST(a_revocation_without_steps_is_limited_by_the_size_of_its_keys)
{
    put_long_keys();
    (void)apply_write(COMMAND(REVOKE_LEASE, 1));
    cr_expect_gt(run_read(test_read_status())->status->keys, 0);
    (void)apply_write(COMMAND(REVOKE_LEASE, 1));
    cr_expect_eq(run_read(test_read_status())->status->keys, 0);
}

static void expect_reads_to_wait(void)
{
    expect_invariants();
    EXPECT_READ(READ_ALL(0), "DELETING");
    cr_assert_eq(count_backup_keys(), 101);
}

KEYSPACE_TEST(reads_wait_for_a_deletion_that_a_recovery_has_interrupted)
{
    put_101_keys();
    response_message *response = apply_write(in_steps(WRITE({.remove = "n", .end = "o"}), 30));
    apply_restore(STEP(RAISE_FLOOR), 0, NULL);
    cr_expect_str_eq(finish_deletion(response, 30, 0, expect_reads_to_wait), "unknown");
    EXPECT_READ(READ_ALL(0), "22216320000000: [z=1@22216320000000]");
    (void)maintain(0, 0);
    cr_expect_eq(store_count(&store, 'e'), 3);
}

/* ---- Inline values ---- */

static enum keyspace_inlining apply_inlining_step(bool is_enabled)
{
    write_message *step = COMMAND(INLINE_VALUES, 0);
    step->inline_values = is_enabled;
    return apply_request(KV_OP_KEYSPACE, test_keyspace_pack(step)).keyspace->meta.inlining;
}

/* Applies the remaining steps of a pass, and returns their number. */
static size_t finish_inlining(bool is_enabled)
{
    size_t count = 1;
    while (apply_inlining_step(is_enabled) !=
           (is_enabled ? KEYSPACE_INLINING_ALL : KEYSPACE_INLINING_NONE)) {
        expect_invariants();
        cr_assert_lt(count++, 1000);
    }
    expect_invariants();
    return count;
}

static size_t inline_size_of(const char *key)
{
    struct kv_reader reader;
    kv_reader_acquire(store.kv, &reader);
    struct keyspace_view view = {.reader = &reader, .reach = LSM_DISK};
    cr_assert_eq(keyspace_view_select(&view, nk_bytes_of_string("default")), NK_OK);
    struct keyspace_cursor cursor;
    keyspace_open_heads(&cursor, &view, nk_bytes_of_string(key), (struct nk_bytes){});
    cr_assert_eq(keyspace_next_head(&cursor, &(struct nk_bytes){}, &(struct keyspace_head){}),
                 NK_OK);
    size_t size = cursor.inline_value.size;
    keyspace_cursor_close(&cursor);
    keyspace_view_deinit(&view);
    kv_reader_release(&reader);
    return size;
}

/* Puts `count` keys that start with "n", and have the largest value that a head can contain. */
static void put_largest_inline_values(size_t count)
{
    const char *value = test_keyspace_printf("%*s", (int)KEYSPACE_INLINE_BYTES_MAX, "");
    for (size_t i = 0; i < count; i++) {
        (void)put(test_keyspace_printf("n%05zu", i), value);
    }
}

KEYSPACE_TEST(inlining_copies_only_small_values_and_changes_nothing_that_clients_see)
{
    cr_expect_eq(apply_inlining_step(true), KEYSPACE_INLINING_NONE);
    cr_expect_not(kv_has_keyspaces(store.kv));
    put_largest_inline_values(1);
    (void)put("large", test_keyspace_printf("%*s", (int)KEYSPACE_INLINE_BYTES_MAX + 1, ""));
    (void)put("a", "1");
    cr_expect_eq(inline_size_of("a"), 0);
    uint64_t bytes = run_read(test_read_status())->bytes;
    cr_expect_eq(finish_inlining(true), 1);
    cr_expect_eq(run_read(test_read_status())->bytes, bytes);
    cr_expect_eq(inline_size_of("n00000"), KEYSPACE_INLINE_BYTES_MAX);
    cr_expect_eq(inline_size_of("large"), 0);
    EXPECT_WRITE(WRITE({.put = "a", .value = "22", .prev_kv = true}), "5: [a=1@4]");
    cr_expect_eq(inline_size_of("a"), 2);
    EXPECT_READ(READ({.get = "a"}), "5: [a=22@5]");
    EXPECT_READ(READ({.get = "a", .revision = 4}), "5: [a=1@4]");
    cr_expect_eq(finish_inlining(false), 1);
    cr_expect_eq(inline_size_of("a"), 0);
    EXPECT_READ(READ({.get = "a"}), "5: [a=22@5]");
}

KEYSPACE_TEST(a_range_reads_no_events_for_inline_values)
{
    /* A slice on a worker reads about 4,000 records. */
    (void)put("a", "1");
    (void)finish_inlining(true);
    put_many(3000, 0);
    flush_follower();
    cr_expect_eq(run_read(READ_ALL(0))->results[0]->page->n_kvs, 3001);
    cr_expect_eq(slice_count, 1);
}

KEYSPACE_TEST(inlining_takes_bounded_steps_and_can_change_its_direction)
{
    put_many(4 * KV_INLINING_STEP_KEYS, 0);
    cr_expect_eq(apply_inlining_step(true), KEYSPACE_INLINING_ADDING);
    cr_expect(inline_size_of("n00255") == 1 && inline_size_of("n00256") == 0);

    /* A put writes the new form, even behind the pass. */
    (void)put("a", "1");
    cr_expect_eq(inline_size_of("a"), 1);
    cr_expect_eq(finish_inlining(true), 3);
    cr_expect_eq(apply_inlining_step(false), KEYSPACE_INLINING_REMOVING);
    (void)put("b", "2");
    cr_expect(inline_size_of("a") == 0 && inline_size_of("b") == 0);
    (void)finish_inlining(true);
    cr_expect(inline_size_of("a") == 1 && inline_size_of("b") == 1);

    /* A keyspace that is deleted during a pass leaves no record behind. */
    cr_expect_eq(apply_inlining_step(false), KEYSPACE_INLINING_REMOVING);
    cr_assert_eq(apply_write(COMMAND(DROP, 0))->error, 0);
    cr_expect_eq(apply_inlining_step(true), KEYSPACE_INLINING_NONE);
    (void)maintain(0, 0);
    cr_expect_eq(store_count(&store, 'e'), 0);
}

KEYSPACE_TEST(inline_values_count_toward_the_work_of_a_step)
{
    put_largest_inline_values(600);
    cr_expect_eq(finish_inlining(true), 3);
    cr_expect_eq(finish_inlining(false), 3);
    (void)finish_inlining(true);

    /* This step could measure 1,024 heads without values. */
    struct kv_result result = apply_request(
        KV_OP_KEYSPACE, test_keyspace_pack(in_steps(WRITE({.remove = "a", .end = ""}), 64)));
    cr_expect_eq(result.keyspace->meta.deletion.key_count, 64);
    cr_expect_eq(apply_inlining_step(false), KEYSPACE_INLINING_ALL);
}

Test(kv_keyspace, the_check_detects_a_wrong_inline_value)
{
    const char *values[] = {"", "2"};
    for (size_t i = 0; i < NK_COUNT_OF(values); i++) {
        start_stores();
        (void)put("a", "1");
        (void)finish_inlining(true);
        const struct keyspace_head head = {
            .position = {2, 0}, .create_revision = 2, .version = 1, .value_size = 1};
        struct nk_buf record = {};
        keyspace_head_encode(&head, nk_bytes_of_string(values[i]), &record);
        struct kv_key key;
        keyspace_head_key(&key, 1, nk_bytes_of_string("a"));
        tamper_with(kv_key_bytes(&key), (struct nk_bytes[]){nk_buf_bytes(&record)});
        char problem[128];
        cr_expect_eq(check_invariants(problem), NK_CORRUPT);
        cr_expect_not_null(strstr(problem, "inline value"), "%s", problem);

        /* An inline value must have the size that the head states. */
        nk_buf_append_string(&record, "34");
        cr_expect_eq(keyspace_head_decode(nk_buf_bytes(&record), &(struct keyspace_head){},
                                          &(struct nk_bytes){}),
                     NK_CORRUPT);
        nk_buf_deinit(&record);
        store_stop(&store);
        store_stop(&follower);
    }
}

/* ---- Random reads of long histories ---- */

#define HISTORY_KEYS_MAX 1200

/* The state of a key after an event. The value is the decimal number `serial`, followed by spaces
 * if the number is a multiple of 64. */
struct key_state {
    struct keyspace_position position;
    int64_t mod_revision;
    int64_t create_revision;
    int64_t version;
    size_t serial;
};

static struct {
    struct nk_prng prng;
    size_t key_count;
    const char *keys[HISTORY_KEYS_MAX + 1];

    /* The states of each key, oldest first, including those of a deletion in progress. */
    struct nk_buf states[HISTORY_KEYS_MAX];
    size_t serial;
    int64_t revision;
    int64_t compacted;

    /* The keys that receive most writes. */
    size_t hot_first;
    size_t hot_count;
} history;

static size_t random_below(size_t bound)
{
    return nk_prng_below(&history.prng, bound);
}

static int64_t random_revision(int64_t first, int64_t last)
{
    return first + (int64_t)random_below((size_t)(last - first + 1));
}

static struct key_state state_before(size_t key, struct keyspace_position position)
{
    const struct key_state *states = (const void *)history.states[key].data;
    size_t count = history.states[key].size / sizeof *states;
    while (count > 0 && !keyspace_is_before(states[count - 1].position, position)) {
        count--;
    }
    return count > 0 ? states[count - 1] : (struct key_state){};
}

static const char *value_of(size_t serial)
{
    return test_keyspace_printf("%-*zu", serial % 64 == 0 ? 5000 : 1, serial);
}

/* Records a put or a deletion at *next, and advances *next unless there is nothing to delete. */
static void record_event(size_t key, bool is_put, struct keyspace_position *next)
{
    struct key_state old = state_before(key, *next);
    struct key_state state = {.position = *next, .mod_revision = next->revision};
    if (is_put) {
        state.create_revision = old.version != 0 ? old.create_revision : next->revision;
        state.version = old.version + 1;
        state.serial = ++history.serial;
    }
    if (is_put || old.version != 0) {
        nk_buf_append(&history.states[key], nk_bytes_of(&state, sizeof state));
        next->event++;
    }
}

/* Applies a transaction, or the first or next step of a large deletion. */
static void extend_history(void)
{
    if (kv_deletion_count(store.kv) > 0) {
        (void)apply_step(4, UINT64_MAX);
        history.revision = run_read(test_read_status())->revision;
        return;
    }
    bool is_hot = random_below(10) != 0;
    size_t first = is_hot ? history.hot_first : random_below(history.key_count);
    size_t end = nk_min_size(first + (is_hot ? history.hot_count : 100), history.key_count);
    struct keyspace_position next = {history.revision + 1, 0};
    static struct test_op ops[HISTORY_KEYS_MAX];
    size_t count = 0;
    bool is_large_deletion = random_below(50) == 0;
    for (size_t key = first; key < end; key++) {
        size_t choice = is_large_deletion ? 0 : random_below(20);
        if (choice < 15) {
            record_event(key, choice != 0, &next);
            ops[count++] = choice != 0 ? (struct test_op){.put = history.keys[key],
                                                          .value = value_of(history.serial)}
                                       : (struct test_op){.remove = history.keys[key]};
        }
    }
    if (count > 0) {
        const response_message *response = apply_write(
            is_large_deletion
                ? in_steps(WRITE({.remove = history.keys[first], .end = history.keys[end]}), 4)
                : test_write_txn(ops, count));
        cr_assert_eq(response->error, 0);
        history.revision = run_read(test_read_status())->revision;
    }
}

/* Changes the keyspace, or compacts it up to at most `readable_revision`, or collects one batch, or
 * adds or removes some inline values. */
static void disturb_history(int64_t readable_revision)
{
    size_t choice = kv_deletion_count(store.kv) > 0 ? 3 : random_below(60);
    if (choice == 0 && readable_revision > history.compacted) {
        history.compacted = random_revision(history.compacted + 1, readable_revision);
        cr_assert_eq(apply_write(COMMAND(COMPACT, history.compacted))->error, 0);
    } else if (choice == 1) {
        store.stamp.time.log_ms += KV_COLLECTION_DELAY_MS;
        (void)apply_write(COMMAND(COLLECT, 0));
    } else if (choice == 2) {
        store_flush(&store);
        flush_follower();
    } else if (choice == 4 || choice == 5) {
        (void)apply_inlining_step(random_below(4) != 0);
    } else {
        extend_history();
    }
}

/* Starts a new history with the same keys, as a recovery or a restore does. */
static void restart_history(bool is_recovery)
{
    while (kv_deletion_count(store.kv) > 0) {
        extend_history();
    }
    if (is_recovery) {
        apply_restore(STEP(RAISE_FLOOR), 0, nullptr);
    } else {
        struct backup backup = create_backup();
        uint64_t key_count = run_read(test_read_status())->status->keys;
        uint64_t id = (uint64_t)history.revision;
        (void)apply_write(START(id, true));
        cr_assert_eq(fill_copy(&backup, id), 0);
        cr_assert_eq(apply_write(FINISH(id, true, key_count))->error, 0);
    }
    history.revision = history.compacted = run_read(test_read_status())->revision;
    for (size_t key = 0; is_recovery && key < history.key_count; key++) {
        struct key_state state = state_before(key, (struct keyspace_position){history.revision, 0});
        state.mod_revision = history.revision;
        nk_buf_append(&history.states[key], nk_bytes_of(&state, sizeof state));
    }
}

/* Reads from the replica with or without a block cache, and disturbs the read after each slice. */
static const page_message *run_disturbed_read(const read_message *request, int64_t revision)
{
    struct kv *kv = random_below(2) == 0 ? store.kv : follower.kv;
    struct kv_query *query;
    cr_assert_eq(kv_query_open(test_keyspace_pack(request), &query), NK_OK);
    kv_query_recall_count(query, kv);
    enum nk_err err = NK_WOULD_BLOCK;
    for (size_t slice = 0; err == NK_WOULD_BLOCK; slice++) {
        cr_assert_lt(slice, 1000);
        if (slice > 0) {
            disturb_history(revision);
        }
        struct kv_reader reader;
        kv_reader_acquire(kv, &reader);
        err = kv_query_run(query, &reader, slice == 0 ? LSM_MEMORY : LSM_DISK);
        kv_reader_release(&reader);
    }
    cr_assert_eq(err, NK_OK);
    kv_query_remember_count(query, kv, 2);
    const response_message *response = take_response(query);
    cr_assert_eq(response->error, 0);
    return response->results[0]->page;
}

static void expect_state(const Mvccpb__KeyValue *kv, size_t key, struct key_state state,
                         bool has_value)
{
    cr_assert(nk_bytes_equal(nk_bytes_of_binary(kv->key), nk_bytes_of_string(history.keys[key])) &&
                  kv->mod_revision == state.mod_revision && kv->version == state.version &&
                  kv->create_revision == state.create_revision &&
                  nk_bytes_equal(nk_bytes_of_binary(kv->value),
                                 nk_bytes_of_string(has_value ? value_of(state.serial) : "")),
              "%s", history.keys[key]);
}

static void expect_random_read(void)
{
    size_t first = random_below(2) == 0 ? history.hot_first : random_below(history.key_count);
    size_t shape = random_below(4);
    first = shape == 0 ? 0 : first;
    size_t end = shape <= 1   ? history.key_count
                 : shape == 2 ? first + 1 + random_below(history.key_count - first)
                              : first + 1;
    int64_t revision = random_revision(history.compacted, history.revision);
    read_message *request = READ({.get = history.keys[first],
                                  .end = shape == 0   ? ""
                                         : shape == 3 ? nullptr
                                                      : history.keys[end],
                                  .revision = revision,
                                  .limit = random_below(2) == 0 ? random_revision(1, 50) : 0});
    op_message *op = request->txn->ops[0];
    Etcdserverpb__RangeRequest *range = op->range;
    range->keys_only = random_below(4) == 0;
    range->count_only = random_below(6) == 0;
    range->min_mod_revision = random_below(6) == 0 ? revision - 20 : 0;
    op->skip_count = random_below(6) == 0;

    /* This selection consists of the last keys. */
    if (range->limit == 0 && random_below(3) == 0) {
        range->sort_order = ETCDSERVERPB__RANGE_REQUEST__SORT_ORDER__DESCEND;
        op->select_count = 1 + (uint32_t)random_below(50);
    }
    position_message position = NORIKV__INTERNAL__V1__KEYSPACE_POSITION__INIT;
    position.revision = revision + 1;
    if (revision < history.revision && random_below(3) == 0) {
        position.event = (uint32_t)random_below(history.hot_count + 1);
        op->position = &position;
    }
    const page_message *page = run_disturbed_read(request, revision);

    static struct key_state states[HISTORY_KEYS_MAX];
    static size_t matches[HISTORY_KEYS_MAX];
    size_t match_count = 0;
    int64_t count = 0;
    for (size_t key = first; key < end; key++) {
        states[key] =
            state_before(key, (struct keyspace_position){position.revision, position.event});
        count += states[key].version != 0;
        if (states[key].version != 0 && !range->count_only &&
            states[key].mod_revision >= range->min_mod_revision) {
            matches[match_count++] = key;
        }
    }
    size_t limit = range->limit > 0 ? (size_t)range->limit : op->select_count;
    size_t returned_count = limit > 0 ? nk_min_size(limit, match_count) : match_count;
    cr_assert_eq(page->count, op->skip_count ? 0 : count);
    cr_assert_eq(page->n_kvs, returned_count);
    cr_assert_eq(page->more, range->limit > 0 && match_count > limit);
    for (size_t i = 0; i < returned_count; i++) {
        size_t key = matches[op->select_count > 0 ? match_count - returned_count + i : i];
        expect_state(test_page_key(page, i), key, states[key], !range->keys_only);
    }
}

/* Each round writes a burst to other keys, so that both kinds of probes find shortcuts. */
static void read_random_history(uint64_t seed)
{
    static const size_t key_counts[] = {8, 150, HISTORY_KEYS_MAX};
    start_stores();
    history = (typeof(history)){
        .key_count = key_counts[seed % NK_COUNT_OF(key_counts)], .revision = 1, .compacted = 1};
    nk_prng_init(&history.prng, seed);
    for (size_t key = 0; key <= history.key_count; key++) {
        history.keys[key] = test_keyspace_printf("k%04zu", key);
    }
    for (size_t round = 0; round < 12; round++) {
        history.hot_first = random_below(history.key_count);
        history.hot_count = 1 + random_below(random_below(2) == 0 ? 4 : 150);
        for (size_t i = nk_min_size(3000 / history.hot_count, 300); i > 0; i--) {
            disturb_history(history.compacted + (history.revision - history.compacted) / 10);
        }
        for (size_t i = 0; i < 40; i++) {
            expect_random_read();
        }
        expect_invariants();
        if (round % 6 == 2) {
            restart_history(random_below(2) == 0);
        }
    }
    for (size_t key = 0; key < history.key_count; key++) {
        nk_buf_deinit(&history.states[key]);
    }
    stop_stores();
}

Test(kv_keyspace, random_reads_of_long_histories_match_a_model)
{
    for (uint64_t seed = 0; seed < 3; seed++) {
        read_random_history(seed);
    }
}

/* ---- Large ranges ---- */

static const page_message *read_page(const char *start, int64_t limit, int64_t revision)
{
    return run_read(READ({.get = start, .end = "o", .limit = limit, .revision = revision}))
        ->results[0]
        ->page;
}

KEYSPACE_TEST(later_pages_derive_their_counts)
{
    put_many(30000, 0);
    remembered_count_min = 100;
    cr_expect_eq(read_page("n", 10, 0)->count, 30000);
    cr_expect_gt(slice_count, 5);
    for (int64_t i = 1; i <= 100; i++) {
        /* Keys are created and deleted on both sides of the page. */
        (void)apply_write(WRITE({.put = test_keyspace_printf("n2%04" PRId64 "x", i), .value = "1"},
                                {.put = test_keyspace_printf("n2%04" PRId64 "y", i), .value = "1"},
                                {.put = test_keyspace_printf("m%" PRId64, i), .value = "1"},
                                {.put = "n15000", .value = "2"},
                                {.remove = test_keyspace_printf("n1%04" PRId64, i)}));
        bool is_fixed = i % 3 == 0;
        const char *start = test_keyspace_printf("n%05" PRId64 "!", 10 * i - 1);
        cr_assert_eq(read_page(start, 10, is_fixed ? 31 : 0)->count,
                     30000 - 10 * i + (is_fixed ? 0 : i));
        cr_assert_leq(slice_count, 1);
    }

    /* The pages have not evicted the count of the whole range. */
    cr_expect_eq(read_page("n", 1, 0)->count, 30100);
    cr_expect_leq(slice_count, 1);
}

KEYSPACE_TEST(a_count_is_not_derived_from_collected_history_or_another_keyspace)
{
    put_many(300, 0);
    remembered_count_min = 100;
    cr_expect_eq(read_page("n", 1, 0)->count, 300);
    struct backup backup = create_backup();
    (void)apply_write(WRITE({.remove = "n00200"}));
    (void)apply_write(COMMAND(COMPACT, put("a", "1")));
    (void)maintain(KV_COLLECTION_DELAY_MS, 0);
    cr_expect_eq(read_page("n", 1, 0)->count, 299);
    restore_backup(&backup, true);
    cr_expect_eq(read_page("n", 1, 0)->count, 300);
}

static read_message *select_keys(uint32_t count, int target, int order)
{
    read_message *request = READ({.get = "n", .end = "o"});
    request->txn->ops[0]->select_count = count;
    request->txn->ops[0]->range->sort_target = target;
    request->txn->ops[0]->range->sort_order = order;
    return request;
}

#define SELECT(count, target, order)                                                               \
    select_keys(count, ETCDSERVERPB__RANGE_REQUEST__SORT_TARGET__##target,                         \
                ETCDSERVERPB__RANGE_REQUEST__SORT_ORDER__##order)

KEYSPACE_TEST(a_sorted_range_returns_only_its_first_keys)
{
    put_many(60000, 0);
    (void)put("n30000", "w");
    EXPECT_READ(SELECT(2, KEY, DESCEND), "62: [n59998=v@61 n59999=v@61]");
    EXPECT_READ(SELECT(2, MOD, DESCEND), "62: [n30000=w@62 n59000=v@61]");
    EXPECT_READ(SELECT(2, VERSION, DESCEND), "62: [n00000=v@2 n30000=w@62]");
    EXPECT_READ(SELECT(2, CREATE, ASCEND), "62: [n00000=v@2 n00001=v@2]");

    /* A selection that would need too much memory is left to the gateway. */
    for (uint32_t count = 20000; count <= 60000; count += 40000) {
        const page_message *page = run_read(SELECT(count, KEY, DESCEND))->results[0]->page;
        cr_expect_eq(page->count, 60000);
        cr_expect_eq(page->is_selection, count == 20000);
        cr_expect_eq(test_page_key(page, 0)->key.data[1], count == 20000 ? '4' : '0');
        cr_expect_eq(page->remaining_bytes, (count - page->n_kvs) * keyspace_event_bytes(6, 1));
    }
}

/* ---- Instances ---- */

static write_message *write_as(uint64_t instance, write_message *request)
{
    request->instance = instance;
    return request;
}

static read_message *read_as(uint64_t instance, read_message *request)
{
    request->instance = instance;
    return request;
}

static write_message *change_instance(write_message *request, uint64_t from, uint64_t to)
{
    request->new_instance = to;
    return write_as(from, request);
}

KEYSPACE_TEST(only_the_current_instance_is_served)
{
    EXPECT_READ(read_as(10, READ_ALL(0)), "OTHER_INSTANCE");
    EXPECT_WRITE(change_instance(COMMAND(BIND, 1), 0, 10), "1:");
    EXPECT_WRITE(change_instance(COMMAND(BIND, 1), 0, 20), "OTHER_INSTANCE");
    EXPECT_READ(read_as(10, READ_ALL(0)), "1: []");
    cr_expect_eq(apply_write(write_as(10, WRITE({.put = "a", .value = "1"})))->revision, 2);
    cr_expect_eq(apply_write(write_as(10, test_write_grant(1, 10)))->error, 0);
    EXPECT_WRITE(change_instance(COMMAND(BIND, 0), 10, 20), "EXISTS");
    for (uint64_t other = 0; other <= 20; other += 20) {
        EXPECT_WRITE(write_as(other, WRITE({.put = "a", .value = "2"})), "OTHER_INSTANCE");
        EXPECT_WRITE(write_as(other, test_write_grant(2, 10)), "OTHER_INSTANCE");
        EXPECT_WRITE(write_as(other, COMMAND(RENEW_LEASE, 1)), "OTHER_INSTANCE");
        EXPECT_WRITE(write_as(other, COMMAND(REVOKE_LEASE, 1)), "OTHER_INSTANCE");
        EXPECT_WRITE(write_as(other, COMMAND(COMPACT, 2)), "OTHER_INSTANCE");
        EXPECT_WRITE(write_as(other, drop()), "OTHER_INSTANCE");
        EXPECT_READ(read_as(other, READ_ALL(0)), "OTHER_INSTANCE");
        EXPECT_READ(read_as(other, test_read_events(2, 0)), "OTHER_INSTANCE");
        EXPECT_READ(read_as(other, test_read_lease(1)), "OTHER_INSTANCE");
        EXPECT_READ(read_as(other, test_read_status()), "OTHER_INSTANCE");
    }

    /* The leader's own commands apply to any instance. */
    (void)maintain(2000, 1000);
    cr_expect_eq(run_read(read_as(10, test_read_status()))->compacted_revision, 2);
    expire_leases(10000);
    EXPECT_READ(read_as(10, test_read_lease(1)), "LEASE_NOT_FOUND");
}

KEYSPACE_TEST(a_deleted_name_serves_nobody_and_publishes_no_earlier_copy)
{
    (void)put("a", "1");
    struct backup backup = create_backup();
    (void)apply_write(START(7, true));
    cr_expect_eq(fill_copy(&backup, 7), 0);
    EXPECT_WRITE(change_instance(drop(), 0, NK_KEYSPACE_DELETED), "4:");
    EXPECT_READ(READ_ALL(0), "OTHER_INSTANCE");
    EXPECT_WRITE(WRITE({.put = "a", .value = "2"}), "OTHER_INSTANCE");
    EXPECT_WRITE(change_instance(COMMAND(BIND, 1), NK_KEYSPACE_DELETED, 20), "4:");
    EXPECT_WRITE(change_instance(FINISH(7, true, 1), 0, 20), "COPY_LOST");
    EXPECT_READ(read_as(20, READ_ALL(0)), "4: []");
}

static void raise_floor_after_loss(void)
{
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = STEP(RAISE_FLOOR);
    command.may_lack_keyspaces = true;
    cr_assert_eq(apply_request(KV_OP_RESTORE, test_keyspace_pack(&command)).err, NK_OK);
}

static read_message *list_expecting(const char *name)
{
    static ProtobufCBinaryData expected;
    expected = nk_binary_of(nk_bytes_of_string(name));
    read_message *request = test_read_status();
    request->query_case = NORIKV__INTERNAL__V1__KEYSPACE_READ__QUERY_LIST_KEYSPACES;
    request->expected_names = &expected;
    request->n_expected_names = 1;
    return request;
}

KEYSPACE_TEST(a_shard_that_may_lack_keyspaces_serves_no_unknown_name)
{
    cr_expect_eq(run_read(list_expecting("other"))->n_keyspaces, 0);
    raise_floor_after_loss();
    cr_expect(kv_may_lack_keyspaces(store.db));
    EXPECT_READ(READ_ALL(0), "OTHER_INSTANCE");
    EXPECT_WRITE(WRITE({.put = "a", .value = "1"}), "OTHER_INSTANCE");
    cr_expect_eq(run_read(list_expecting("other"))->keyspaces[0]->id, NK_KEYSPACE_DELETED);

    cr_expect_eq(apply_write(change_instance(COMMAND(BIND, 1), NK_KEYSPACE_DELETED, 0))->error, 0);
    (void)put("a", "1");
    raise_floor_after_loss();
    cr_expect_eq(run_read(test_read_status())->status->keys, 1);
}

KEYSPACE_TEST(a_deleted_name_remains_deleted_after_a_restore)
{
    (void)put("a", "1");
    (void)apply_write(change_instance(drop(), 0, NK_KEYSPACE_DELETED));
    struct backup backup = create_backup();
    restore_backup(&backup, true);
    EXPECT_READ(READ_ALL(0), "OTHER_INSTANCE");
    cr_expect_eq(run_read(list_expecting("other"))->n_keyspaces, 0);

    /* A restore of only this keyspace finds nothing. */
    struct kv_export *export;
    kv_export_open_keyspace(store.db, nk_bytes_of_string("default"), &export);
    cr_expect_eq(kv_export_next(export, 0, &(struct kv_exported){0}), NK_NOT_FOUND);
    kv_export_close(&export);

    /* A keyspace that has been created in the meantime is not deleted, even if it is unwritten. */
    cr_expect_eq(apply_write(change_instance(COMMAND(BIND, 0), NK_KEYSPACE_DELETED, 20))->error, 0);
    restore_backup(&backup, false);
    cr_expect_eq(run_read(read_as(20, READ_ALL(0)))->error, 0);
}

KEYSPACE_TEST(restored_keys_keep_their_instance)
{
    (void)apply_write(change_instance(COMMAND(BIND, 1), 0, 10));
    struct backup unwritten = create_backup();
    (void)apply_write(write_as(10, WRITE({.put = "a", .value = "1"})));
    struct backup written = create_backup();
    (void)apply_write(change_instance(drop(), 10, 20));

    restore_backup(&written, true);
    EXPECT_READ(read_as(20, READ_ALL(0)), "OTHER_INSTANCE");
    cr_expect_eq(run_read(read_as(10, test_read_status()))->status->keys, 1);
    restore_backup(&unwritten, true);
    cr_expect_eq(run_read(read_as(10, test_read_status()))->status->keys, 0);
}
