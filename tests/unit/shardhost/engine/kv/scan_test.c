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

    /* The log time against which scans check expiry, and the sources of the last scan. */
    uint64_t now_ms;
    struct kv_scan_source *sources[SHARDS];
    struct model_key keys[KEYS];
    struct nk_arena arena;
};

static void open_fixture(struct fixture *fixture)
{
    memset(fixture, 0, sizeof *fixture);
    fixture->now_ms = 1000;
    for (size_t i = 0; i < SHARDS; i++) {
        store_start(&fixture->stores[i]);
    }
    for (size_t i = 0; i < KEYS; i++) {
        (void)snprintf(fixture->keys[i].name, sizeof fixture->keys[i].name, "k%03zu", i);
    }
    nk_arena_init(&fixture->arena, 64 * NK_KIB, 0);
}

static struct kv_scan *open_scan(struct fixture *fixture, const struct kv_scan_options *options)
{
    struct kv_scan *scan;
    kv_scan_open(options, SHARDS, &scan);
    struct kv *kvs[SHARDS];
    for (size_t i = 0; i < SHARDS; i++) {
        kvs[i] = fixture->stores[i].kv;
    }
    kv_scan_add(scan, kvs, SHARDS, fixture->sources);
    for (size_t i = 0; i < SHARDS; i++) {
        if (fixture->sources[i] != NULL) {
            fixture->sources[i]->now_ms = fixture->now_ms;
        }
    }
    return scan;
}

static void close_fixture(struct fixture *fixture)
{
    for (size_t i = 0; i < SHARDS; i++) {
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
                                    .iterator_bytes_max = SIZE_MAX,
                                    .probed_runs_max = SIZE_MAX};
}

/* Runs a scan in slices of `work`, after trying it in memory, and returns its items. */
static const Norikv__V1__ScanResponse *read_page(struct fixture *fixture, struct kv_scan *scan,
                                                 size_t work)
{
    enum nk_err err = kv_scan_run_in_memory(scan, work) ? NK_OK : NK_WOULD_BLOCK;
    while (err == NK_WOULD_BLOCK) {
        err = kv_scan_run(scan, work);
    }
    cr_assert_eq(err, NK_OK);
    nk_arena_reset(&fixture->arena);
    const ProtobufCMessage *page = nk_unpack(&norikv__v1__scan_response__descriptor,
                                             kv_scan_page(scan).items, &fixture->arena);
    cr_assert_not_null(page);
    return (const Norikv__V1__ScanResponse *)page;
}

static bool equals(ProtobufCBinaryData data, const char *text)
{
    return nk_bytes_equal(nk_bytes_of(data.data, data.len), nk_bytes_of_string(text));
}

/* Checks that a page has exactly the live keys of the range up to its last key. Returns the
 * counts of the page. */
static struct kv_scan_page check_page(struct fixture *fixture,
                                      const struct kv_scan_options *options, size_t work)
{
    struct kv_scan *scan = open_scan(fixture, options);
    const Norikv__V1__ScanResponse *page = read_page(fixture, scan, work);
    struct nk_bytes last_key = kv_scan_page(scan).last_key;
    uint64_t now_ms = fixture->now_ms;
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
    struct kv_scan_page counts = kv_scan_page(scan);
    counts.items = counts.last_key = (struct nk_bytes){0};
    kv_scan_close(&scan);
    return counts;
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

/* Advances the log time of all shards. */
static void advance_time(struct fixture *fixture, uint64_t by_ms)
{
    fixture->now_ms += by_ms;
    for (size_t i = 0; i < SHARDS; i++) {
        store_clock(&fixture->stores[i], fixture->now_ms);
    }
}

static void change_randomly(struct fixture *fixture, struct nk_prng *prng)
{
    size_t number = (size_t)nk_prng_below(prng, KEYS);
    if (nk_prng_below(prng, 2) == 0) {
        delete_key(fixture, number);
    } else {
        put_key(fixture, number, nk_prng_below(prng, 2) * nk_prng_below(prng, 100));
    }
    if (nk_prng_below(prng, 60) == 0) {
        store_flush(&fixture->stores[number % SHARDS]);
    }
}

/* The writes between the scans invalidate the empty ranges that earlier scans have reported. */
Test(kv_scan, random_pages_match_the_model)
{
    static struct fixture fixture;
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    open_fixture(&fixture);
    for (size_t i = 0; i < 3000; i++) {
        change_randomly(&fixture, &prng);
        if (nk_prng_below(&prng, 100) == 0) {
            advance_time(&fixture, 10);
        } else if (nk_prng_below(&prng, 100) == 0) {
            fixture.now_ms += 10;
        }
        struct kv_scan_options options = {
            .probed_runs_max = SIZE_MAX,
            .range = {random_bound(&fixture, &prng), random_bound(&fixture, &prng)},
            .reverse = nk_prng_below(&prng, 2) == 0,
            .keys_only = nk_prng_below(&prng, 4) == 0,
            .continued = i % 2 == 0,
            .items_max = random_limit(&prng, 50),
            .bytes_max = random_limit(&prng, 2000),
            .work_max = random_limit(&prng, 200),
            .iterator_bytes_max = random_limit(&prng, 30000),
        };
        (void)check_page(&fixture, &options, (size_t)nk_prng_between(&prng, 1, 100));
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
    struct kv_scan_options options = unlimited_options();
    options.work_max = 10;
    struct kv_scan *scan = open_scan(&fixture, &options);
    cr_expect_eq(read_page(&fixture, scan, 100)->n_items, 0);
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
    fixture.now_ms = 1010;
    struct kv_scan_options options = unlimited_options();

    /* The key of shard 1 must not be remembered as dead, so the second scan reports it again. */
    for (int round = 0; round < 2; round++) {
        struct kv_scan *scan = open_scan(&fixture, &options);
        cr_expect_eq(read_page(&fixture, scan, 100)->n_items, 1);
        for (size_t i = 0; i < SHARDS; i++) {
            bool omitted = fixture.sources[i] != NULL && fixture.sources[i]->omitted_live_key;
            cr_expect_eq(omitted, i == 1, "shard %zu", i);
        }
        kv_scan_close(&scan);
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

    /* This shard is waiting for a prefetched block when the other one fails. */
    store_flush(&fixture.stores[1]);
    struct kv_scan_options options = unlimited_options();
    struct kv_scan *scan = open_scan(&fixture, &options);
    cr_expect_not(kv_scan_run_in_memory(scan, 1000));
    cr_expect_eq(kv_scan_run(scan, 1000), NK_BUSY);
    for (size_t i = 0; i < SHARDS; i++) {
        cr_expect_eq(fixture.sources[i]->failed, i == 3, "shard %zu", i);
    }
    kv_scan_close(&scan);
    close_fixture(&fixture);
}

Test(kv_scan, later_writes_are_not_visible)
{
    static struct fixture fixture;
    open_fixture(&fixture);
    put_key(&fixture, 0, 0);
    struct kv_scan_options options = unlimited_options();
    struct kv_scan *scan = open_scan(&fixture, &options);
    put_key(&fixture, SHARDS, 0);
    cr_expect_eq(read_page(&fixture, scan, 100)->n_items, 1);
    kv_scan_close(&scan);
    close_fixture(&fixture);
}

/* ---- Disk reads ---- */

/* A 'p' for each prefetch and an 'r' for each read, in the order of the calls. */
static struct nk_buf disk_calls;
static const struct nk_fs_ops *real_ops;

static void trace_prefetch(void *, struct nk_file *, uint64_t, size_t)
{
    nk_buf_append_u8(&disk_calls, 'p');
}

static enum nk_err trace_pread(void *ctx, struct nk_file *file, uint64_t offset, void *out_data,
                               size_t size, size_t *out_read)
{
    nk_buf_append_u8(&disk_calls, 'r');
    return real_ops->pread(ctx, file, offset, out_data, size, out_read);
}

Test(kv_scan, the_seeks_of_all_shards_and_runs_are_concurrent)
{
    static struct fixture fixture;
    static struct nk_fs_ops ops;
    open_fixture(&fixture);
    for (size_t i = 0; i < 2 * SHARDS; i++) {
        lsm_hold_compactions(fixture.stores[i % SHARDS].db, true);
        put_key(&fixture, i, 0);
        store_flush(&fixture.stores[i % SHARDS]);
    }
    real_ops = fixture.stores[0].handle.ops;
    ops = *real_ops;
    ops.prefetch = trace_prefetch;
    ops.pread = trace_pread;
    for (size_t i = 0; i < SHARDS; i++) {
        fixture.stores[i].handle.ops = &ops;
    }
    struct kv_scan_options options = unlimited_options();
    (void)check_page(&fixture, &options, 1000);
    (void)check_page(&fixture, &options, 1);
    nk_buf_append_u8(&disk_calls, 0);
    cr_expect_str_eq((const char *)disk_calls.data, "pppppppppprrrrrrrrrr");
    nk_buf_deinit(&disk_calls);
    close_fixture(&fixture);
}

#define RUNS     60
#define RUN_KEYS 100

/* The blocks at which a page ends fill a quarter of the cache, which is more than scans may use for
 * blocks that they have passed. */
Test(kv_scan, a_long_scan_reads_each_block_about_once)
{
    static struct fixture fixture;
    static char value[401];
    memset(value, 'v', sizeof value - 1);
    for (int reverse = 0; reverse <= 1; reverse++) {
        open_fixture(&fixture);
        struct store *store = &fixture.stores[0];
        lsm_hold_compactions(store->db, true);
        char key[16];
        for (unsigned run = 0; run < RUNS; run++) {
            for (unsigned i = 0; i < RUN_KEYS; i++) {
                (void)snprintf(key, sizeof key, "k/%05u", i * RUNS + run);
                (void)store_put(store, key, value);
            }
            store_flush(store);
        }
        struct lsm_stats *stats = lsm_engine_stats(store->engine);
        uint64_t block_count = nk_counter_get(&stats->flushed_bytes) / 4096;

        /* Fill the cache with popular blocks, so that it has no free space. */
        for (unsigned i = 0; i < 3 * 400; i++) {
            struct lsm_entry entry;
            (void)snprintf(key, sizeof key, "kk/%05u", i / 3 / RUNS * 10 * RUNS + i / 3 % RUNS);
            cr_assert_eq(lsm_get(store->db, nk_bytes_of_string(key), LSM_DISK, &entry, NULL),
                         NK_OK);
        }
        uint64_t before = nk_counter_get(&stats->read_blocks);
        struct kv_scan_options options = unlimited_options();
        options.items_max = RUNS;
        options.reverse = reverse;
        for (unsigned page = 0; page < RUN_KEYS; page++) {
            struct kv_scan *scan = open_scan(&fixture, &options);
            cr_assert_eq(read_page(&fixture, scan, 100)->n_items, RUNS);
            kv_scan_close(&scan);
            (void)snprintf(key, sizeof key, "k/%05u",
                           (reverse ? RUN_KEYS - 1 - page : page + 1) * RUNS);
            *(reverse ? &options.range.end : &options.range.start) = nk_bytes_of_string(key);
            options.continued = true;
        }
        cr_expect_leq(nk_counter_get(&stats->read_blocks) - before, block_count + RUNS);
        close_fixture(&fixture);
    }
}

/* ---- The cost of repeated scans ---- */

Test(kv_scan, shards_without_keys_in_the_range_get_no_cursor)
{
    static struct fixture fixture;
    open_fixture(&fixture);
    for (size_t i = 0; i < SHARDS; i++) {
        put_key(&fixture, i, 0);
        put_key(&fixture, 190 + i, 0);
    }
    put_key(&fixture, 100, 0);
    struct kv_scan_options options = unlimited_options();
    options.range = (struct nk_key_range){nk_bytes_of_string("k10"), nk_bytes_of_string("k11")};
    cr_expect_eq(check_page(&fixture, &options, 100).searched_count, 1);

    /* After a flush, the first scan has to load the blocks. */
    for (size_t i = 0; i < SHARDS; i++) {
        put_key(&fixture, 180 + i, 0);
        store_flush(&fixture.stores[i]);
    }
    cr_expect_eq(check_page(&fixture, &options, 100).searched_count, SHARDS);
    cr_expect_eq(check_page(&fixture, &options, 100).searched_count, 1);
    put_key(&fixture, 101, 0);
    cr_expect_eq(check_page(&fixture, &options, 100).searched_count, 2);

    /* A range need not have been scanned before. */
    options.range = (struct nk_key_range){nk_bytes_of_string("k15"), nk_bytes_of_string("k16")};
    cr_expect_eq(check_page(&fixture, &options, 100).searched_count, 0);
    options.probed_runs_max = 0;
    cr_expect_eq(check_page(&fixture, &options, 100).searched_count, SHARDS);
    close_fixture(&fixture);
}

Test(kv_scan, dead_keys_at_the_head_of_a_queue_are_skipped_once)
{
    static struct fixture fixture;
    for (int reverse = 0; reverse <= 1; reverse++) {
        open_fixture(&fixture);
        for (size_t i = 0; i < KEYS; i++) {
            put_key(&fixture, i, 0);
        }
        struct kv_scan_options options = unlimited_options();
        options.items_max = 1;
        options.reverse = reverse;
        for (size_t i = 0; i < KEYS; i++) {
            size_t head = reverse ? KEYS - 1 - i : i;
            if (i % 2 == 0) {
                delete_key(&fixture, head);
            } else {
                put_key(&fixture, head, 1);
                advance_time(&fixture, 1);
            }
            cr_assert_eq(check_page(&fixture, &options, 100).skipped_count, 1, "job %zu", i);
        }
        close_fixture(&fixture);
    }
}

static void run_background_work(struct store *store)
{
    struct lsm_db *db;
    while ((db = lsm_engine_pick(store->engine, 0)) != NULL) {
        for (bool more = true; more;) {
            cr_assert_eq(lsm_work(db, SIZE_MAX, &more), NK_OK);
        }
        lsm_work_ended(db, 0);
    }
}

Test(kv_scan, dead_keys_between_live_keys_are_compacted)
{
    static struct fixture fixture;
    for (int expires = 0; expires <= 1; expires++) {
        open_fixture(&fixture);
        for (size_t i = 0; i < KEYS; i++) {
            bool survives = i < SHARDS || i >= KEYS - SHARDS;
            put_key(&fixture, i, expires && !survives ? 10 : 0);
            if (i == KEYS / 2) {
                store_flush(&fixture.stores[0]);
            }
        }
        for (size_t i = SHARDS; !expires && i < KEYS - SHARDS; i++) {
            delete_key(&fixture, i);
        }
        advance_time(&fixture, 10);
        for (size_t i = 0; i < SHARDS; i++) {
            store_sweep(&fixture.stores[i]);
        }
        struct kv_scan_options options = unlimited_options();
        size_t scan_count = 0;
        for (; check_page(&fixture, &options, 100).skipped_count > 0; scan_count++) {
            cr_assert_lt(scan_count, 1000);
            for (size_t i = 0; i < SHARDS; i++) {
                run_background_work(&fixture.stores[i]);
            }
        }
        cr_expect_gt(scan_count, 10, "a few cheap scans must not cause a compaction");
        close_fixture(&fixture);
    }
}
