/* Runs the requests of the large-data benchmark on one embedded RocksDB, one at a time.
 *
 * The options resemble the defaults of a NoriKV node with 2 GiB: four memtables of 64 MiB, a block
 * cache of 256 MiB that includes the indexes and filters, 10 filter bits per key, LZ4, dynamic
 * level sizes, one background job per core, and a log that is synced for each request. */

#include <rocksdb/c.h>
#include <unistd.h>

#include "common/base/units.h"
#include "tests/bench/engine/process.h"
#include "tests/bench/large/store.h"

#define SETTLE_POLL_US (100 * NK_US_PER_MS)

static struct {
    const struct dataset *dataset;
    rocksdb_t *db;
    rocksdb_writeoptions_t *writing;
    rocksdb_readoptions_t *reading;
    bool written;

    /* The request that store_receive returns next, or NULL. */
    struct request *completed;
} store;

static void check_error(const char *error)
{
    if (error != NULL) {
        bench_fail("rocksdb: %s", error);
    }
}

uint32_t store_open(const char *target, const struct dataset *dataset, uint32_t)
{
    rocksdb_cache_t *cache = rocksdb_cache_create_lru(256 * NK_MIB);
    rocksdb_block_based_table_options_t *tables = rocksdb_block_based_options_create();
    rocksdb_block_based_options_set_block_cache(tables, cache);
    rocksdb_block_based_options_set_cache_index_and_filter_blocks(tables, 1);
    rocksdb_block_based_options_set_filter_policy(tables,
                                                  rocksdb_filterpolicy_create_bloom_full(10));
    rocksdb_options_t *options = rocksdb_options_create();
    rocksdb_options_set_block_based_table_factory(options, tables);
    rocksdb_options_set_create_if_missing(options, 1);
    rocksdb_options_set_write_buffer_size(options, 64 * NK_MIB);
    rocksdb_options_set_max_write_buffer_number(options, 4);
    rocksdb_options_set_level_compaction_dynamic_level_bytes(options, 1);
    rocksdb_options_set_compression(options, rocksdb_lz4_compression);
    rocksdb_options_set_max_background_jobs(options, (int)sysconf(_SC_NPROCESSORS_ONLN));
    char *error = NULL;
    store.db = rocksdb_open(options, target, &error);
    check_error(error);
    rocksdb_options_destroy(options);
    rocksdb_block_based_options_destroy(tables);
    rocksdb_cache_destroy(cache);
    store.dataset = dataset;
    store.reading = rocksdb_readoptions_create();
    store.writing = rocksdb_writeoptions_create();
    rocksdb_writeoptions_set_sync(store.writing, 1);
    return 1;
}

static bool has_background_work(void)
{
    static const char *const properties[] = {
        "rocksdb.mem-table-flush-pending", "rocksdb.num-running-flushes",
        "rocksdb.compaction-pending", "rocksdb.num-running-compactions"};
    for (size_t i = 0; i < NK_COUNT_OF(properties); i++) {
        uint64_t count = 0;
        if (rocksdb_property_int(store.db, properties[i], &count) == 0 && count > 0) {
            return true;
        }
    }
    return false;
}

void store_close(void)
{
    while (store.written && has_background_work()) {
        process_sleep_us(SETTLE_POLL_US);
    }
    rocksdb_close(store.db);
    rocksdb_readoptions_destroy(store.reading);
    rocksdb_writeoptions_destroy(store.writing);
}

static void write_records(const struct request *request)
{
    rocksdb_writebatch_t *batch = rocksdb_writebatch_create();
    for (uint64_t i = 0; i < request->count; i++) {
        char key[DATASET_KEY_BYTES + 1];
        uint8_t value[DATASET_VALUE_BYTES];
        uint64_t number = request->first + i * request->stride;
        (void)dataset_key(number, key);
        if (request->kind == REQUEST_PUT) {
            (void)dataset_value(store.dataset, number, value);
            rocksdb_writebatch_put(batch, key, DATASET_KEY_BYTES, (const char *)value,
                                   sizeof value);
        } else {
            rocksdb_writebatch_delete(batch, key, DATASET_KEY_BYTES);
        }
    }
    char *error = NULL;
    rocksdb_write(store.db, store.writing, batch, &error);
    check_error(error);
    rocksdb_writebatch_destroy(batch);
    store.written = true;
}

static void get_records(struct request *request)
{
    for (uint64_t i = 0; i < request->count; i++) {
        char memory[DATASET_KEY_BYTES + 1];
        struct nk_bytes key = dataset_key(request->first + i * request->stride, memory);
        char *error = NULL;
        rocksdb_pinnableslice_t *found =
            rocksdb_get_pinned(store.db, store.reading, memory, key.size, &error);
        check_error(error);
        if (found != NULL) {
            struct nk_bytes value;
            value.data = (const uint8_t *)rocksdb_pinnableslice_value(found, &value.size);
            request_receive_record(request, key, value);
            rocksdb_pinnableslice_destroy(found);
        }
    }
}

static void scan_records(struct request *request)
{
    rocksdb_iterator_t *iter = rocksdb_create_iterator(store.db, store.reading);
    for (rocksdb_iter_seek(iter, request->start, strlen(request->start));
         rocksdb_iter_valid(iter) && (request->count == 0 || request->returned < request->count);
         rocksdb_iter_next(iter)) {
        struct nk_bytes key;
        struct nk_bytes value;
        key.data = (const uint8_t *)rocksdb_iter_key(iter, &key.size);
        value.data = (const uint8_t *)rocksdb_iter_value(iter, &value.size);
        if (memcmp(key.data, request->start, request->prefix_bytes) != 0) {
            break;
        }
        request_receive_record(request, key, value);
    }
    char *error = NULL;
    rocksdb_iter_get_error(iter, &error);
    check_error(error);
    rocksdb_iter_destroy(iter);
}

void store_send(struct request *request)
{
    if (request->kind == REQUEST_SCAN) {
        scan_records(request);
    } else if (request->kind == REQUEST_GET) {
        get_records(request);
    } else {
        write_records(request);
    }
    store.completed = request;
}

struct request *store_receive(uint64_t timeout_us)
{
    struct request *request = store.completed;
    store.completed = NULL;
    if (request == NULL) {
        process_sleep_us(timeout_us);
    }
    return request;
}
