/* Tests the merge of several shards against a model. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"

#include "store.h"

TestSuite(kv_scan, .timeout = 60);

#define SHARDS 5
#define KEYS   200

struct model_key {
    char name[8];
    char value[16];
    bool present;
    uint64_t index;
    uint64_t expire_at_ms;
};

/* Key i belongs to shard i % SHARDS, and the keys are in bytewise order. */
struct fixture {
    struct store stores[SHARDS];
    struct kv_scan_source sources[SHARDS];
    struct model_key keys[KEYS];
    struct nk_arena arena;
};

static void open_fixture(struct fixture *fixture)
{
    memset(fixture, 0, sizeof *fixture);
    for (size_t i = 0; i < SHARDS; i++) {
        store_start(&fixture->stores[i]);
    }
    for (size_t i = 0; i < KEYS; i++) {
        (void)snprintf(fixture->keys[i].name, sizeof fixture->keys[i].name, "k%03zu", i);
    }
    nk_arena_init(&fixture->arena, 64 * NK_KIB, 0);
}

static void acquire_sources(struct fixture *fixture, uint64_t now_ms)
{
    for (size_t i = 0; i < SHARDS; i++) {
        fixture->sources[i] = (struct kv_scan_source){.now_ms = now_ms};
        kv_reader_acquire(fixture->stores[i].kv, &fixture->sources[i].reader);
    }
}

static void close_fixture(struct fixture *fixture)
{
    for (size_t i = 0; i < SHARDS; i++) {
        kv_reader_release(&fixture->sources[i].reader);
        store_stop(&fixture->stores[i]);
    }
    nk_arena_deinit(&fixture->arena);
}

/* Each put has an idempotency key, so that the tree also has records that are not user keys. */
static void put_key(struct fixture *fixture, size_t number, uint64_t ttl_ms)
{
    struct store *store = &fixture->stores[number % SHARDS];
    struct model_key *key = &fixture->keys[number];
    (void)snprintf(key->value, sizeof key->value, "v%zu", store->entry_count);
    struct request put = {.op = KV_OP_PUT,
                          .key = key->name,
                          .value = key->value,
                          .idempotency_key = key->value,
                          .ttl_ms = ttl_ms};
    key->index = store_apply(store, &put).version.index;
    key->present = true;
    key->expire_at_ms = ttl_ms > 0 ? store->stamp.time.log_ms + ttl_ms : 0;
}

static void delete_key(struct fixture *fixture, size_t number)
{
    (void)store_delete(&fixture->stores[number % SHARDS], fixture->keys[number].name);
    fixture->keys[number].present = false;
}

static struct kv_scan_options unlimited_options(void)
{
    return (struct kv_scan_options){.items_max = SIZE_MAX,
                                    .bytes_max = SIZE_MAX,
                                    .work_max = SIZE_MAX,
                                    .iterator_bytes_max = SIZE_MAX};
}

/* Runs a scan in slices of `work`, and returns its items. The caller closes *out_scan. */
static const Norikv__V1__ScanResponse *read_page(struct fixture *fixture,
                                                 const struct kv_scan_options *options, size_t work,
                                                 struct kv_scan **out_scan)
{
    kv_scan_open(options, fixture->sources, SHARDS, out_scan);
    enum nk_err err;
    do {
        err = kv_scan_run(*out_scan, work);
    } while (err == NK_WOULD_BLOCK);
    cr_assert_eq(err, NK_OK);
    nk_arena_reset(&fixture->arena);
    const ProtobufCMessage *page = nk_unpack(&norikv__v1__scan_response__descriptor,
                                             kv_scan_page(*out_scan).items, &fixture->arena);
    cr_assert_not_null(page);
    return (const Norikv__V1__ScanResponse *)page;
}

static bool equals(ProtobufCBinaryData data, const char *text)
{
    return nk_bytes_equal(nk_bytes_of(data.data, data.len), nk_bytes_of_string(text));
}

/* Checks that a page has exactly the live keys of the range up to its last key. */
static void check_page(struct fixture *fixture, const struct kv_scan_options *options, size_t work)
{
    struct kv_scan *scan;
    const Norikv__V1__ScanResponse *page = read_page(fixture, options, work, &scan);
    struct nk_bytes last_key = kv_scan_page(scan).last_key;
    uint64_t now_ms = fixture->sources[0].now_ms;
    size_t count = 0;
    bool ended = false;
    for (size_t i = 0; i < KEYS && !ended; i++) {
        const struct model_key *key = &fixture->keys[options->reverse ? KEYS - 1 - i : i];
        if (!nk_key_range_contains(options->range, nk_bytes_of_string(key->name))) {
            continue;
        }
        ended = nk_bytes_equal(last_key, nk_bytes_of_string(key->name));
        if (key->present && (key->expire_at_ms == 0 || key->expire_at_ms > now_ms)) {
            cr_assert_lt(count, page->n_items, "%s is missing", key->name);
            const Norikv__V1__KeyValue *item = page->items[count++];
            cr_assert(equals(item->key, key->name), "expected %s", key->name);
            cr_assert(equals(item->value, options->keys_only ? "" : key->value));
            cr_assert_eq(item->version->index, key->index);
            cr_assert_eq(item->ttl_ms, key->expire_at_ms > 0 ? key->expire_at_ms - now_ms : 0);
        }
    }
    cr_assert_eq(count, page->n_items);
    cr_assert_leq(count, options->items_max);
    cr_assert_eq(ended, last_key.size > 0, "the last key must be in the range");
    kv_scan_close(&scan);
}

static struct nk_bytes random_bound(const struct fixture *fixture, struct nk_prng *prng)
{
    return nk_bytes_of(fixture->keys[nk_prng_below(prng, KEYS)].name,
                       nk_prng_below(prng, 2) * nk_prng_between(prng, 3, 5));
}

static size_t random_limit(struct nk_prng *prng, size_t limit)
{
    return nk_prng_below(prng, 2) == 0 ? SIZE_MAX : (size_t)nk_prng_between(prng, 1, limit);
}

Test(kv_scan, random_pages_match_the_model)
{
    static struct fixture fixture;
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    open_fixture(&fixture);
    for (size_t i = 0; i < 4 * KEYS; i++) {
        size_t number = (size_t)nk_prng_below(&prng, KEYS);
        if (nk_prng_below(&prng, 4) == 0) {
            delete_key(&fixture, number);
        } else {
            put_key(&fixture, number, nk_prng_below(&prng, 2) * nk_prng_below(&prng, 100));
        }
        if (nk_prng_below(&prng, 60) == 0) {
            store_flush(&fixture.stores[number % SHARDS]);
        }
    }
    acquire_sources(&fixture, 1050);

    /* Later writes are not visible in the snapshots. */
    (void)store_put(&fixture.stores[0], "k100a", "late");
    for (size_t i = 0; i < 1000; i++) {
        struct kv_scan_options options = {
            .range = {random_bound(&fixture, &prng), random_bound(&fixture, &prng)},
            .reverse = nk_prng_below(&prng, 2) == 0,
            .keys_only = nk_prng_below(&prng, 4) == 0,
            .items_max = random_limit(&prng, 50),
            .bytes_max = random_limit(&prng, 2000),
            .work_max = random_limit(&prng, 200),
            .iterator_bytes_max = random_limit(&prng, 30000),
        };
        check_page(&fixture, &options, (size_t)nk_prng_between(&prng, 1, 50));
    }
    close_fixture(&fixture);
}

Test(kv_scan, tombstones_end_a_page_without_items)
{
    static struct fixture fixture;
    open_fixture(&fixture);
    for (size_t i = 0; i < KEYS; i++) {
        put_key(&fixture, i, 0);
        delete_key(&fixture, i);
    }
    acquire_sources(&fixture, 1000);
    struct kv_scan_options options = unlimited_options();
    options.work_max = 10;
    struct kv_scan *scan;
    cr_expect_eq(read_page(&fixture, &options, 100, &scan)->n_items, 0);
    cr_expect_eq(kv_scan_page(scan).record_count, 10);
    cr_expect(nk_bytes_equal(kv_scan_page(scan).last_key, nk_bytes_of_string("k009")));
    kv_scan_close(&scan);
    close_fixture(&fixture);
}

Test(kv_scan, reports_only_expirations_that_are_not_replicated)
{
    static struct fixture fixture;
    open_fixture(&fixture);
    put_key(&fixture, 0, 10);
    put_key(&fixture, 1, 10);
    put_key(&fixture, 2, 11);
    store_clock(&fixture.stores[0], 1010);
    acquire_sources(&fixture, 1010);
    struct kv_scan_options options = unlimited_options();
    check_page(&fixture, &options, 100);
    for (size_t i = 0; i < SHARDS; i++) {
        cr_expect_eq(fixture.sources[i].omitted_live_key, i == 1, "shard %zu", i);
    }
    close_fixture(&fixture);
}

Test(kv_scan, a_read_error_identifies_its_shard)
{
    static struct fixture fixture;
    open_fixture(&fixture);
    for (size_t i = 0; i < SHARDS; i++) {
        put_key(&fixture, i, 0);
    }
    store_flush(&fixture.stores[3]);
    store_close(&fixture.stores[3]);
    store_recover(&fixture.stores[3]);
    sim_fs_exhaust_descriptors(fixture.stores[3].fs, true);
    acquire_sources(&fixture, 1000);
    struct kv_scan_options options = unlimited_options();
    struct kv_scan *scan;
    kv_scan_open(&options, fixture.sources, SHARDS, &scan);
    cr_expect_eq(kv_scan_run(scan, 1000), NK_BUSY);
    for (size_t i = 0; i < SHARDS; i++) {
        cr_expect_eq(fixture.sources[i].failed, i == 3, "shard %zu", i);
    }
    kv_scan_close(&scan);
    close_fixture(&fixture);
}
