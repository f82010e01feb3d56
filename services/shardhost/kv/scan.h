#pragma once

/* Merges the user keys of several shards into one page, in bytewise order.
 *
 * The work is divided into slices, so that the caller can share a worker thread with other jobs. It
 * is measured in units: reading a record or seeking in a shard costs one unit, plus one unit for
 * every 2 KiB that it loads. The functions may be called on any thread, by one thread at a time. */

#include "common/base/key_range.h"
#include "services/shardhost/kv/kv.h"

/* The snapshot of one shard. */
struct kv_scan_source {
    struct kv_reader reader;

    /* The log time against which expiry is checked. It must not be less than reader.time_ms. */
    uint64_t now_ms;

    /* Set by the scan if it omitted a key that has expired at `now_ms`, but not yet at
     * reader.time_ms. Such an expiration has not been replicated. */
    bool omitted_live_key;

    /* Set by the scan if reading this shard failed. */
    bool failed;
};

struct kv_scan_options {
    /* The bounds are copied. */
    struct nk_key_range range;
    bool reverse;
    bool keys_only;

    /* The page ends with the record at which it reaches one of these limits, so it always includes
     * at least one record. The initial seeks do not count toward `work_max`. */
    size_t items_max;
    size_t bytes_max;
    size_t work_max;

    /* The memory that the open iterators may hold. Further iterators are closed, and are reopened
     * when their next key is due. */
    size_t iterator_bytes_max;
};

struct kv_scan;

/* Creates a scan without accessing the disk. `sources` is borrowed until the scan is closed. */
void kv_scan_open(const struct kv_scan_options *options, struct kv_scan_source *sources,
                  size_t source_count, struct kv_scan **out_scan);

/* Frees the scan and sets *scan to NULL. Does nothing if *scan is NULL. */
void kv_scan_close(struct kv_scan **scan);

/* Performs about `work` units of work, and blocks on disk I/O. Returns NK_OK if the page is
 * complete, or NK_WOULD_BLOCK if the function must be called again. Any other result is an error of
 * lsm_iter_next, and ends the scan. */
NK_MUST_CHECK enum nk_err kv_scan_run(struct kv_scan *scan, size_t work);

/* A complete page. The bytes belong to the scan. */
struct kv_scan_page {
    /* A packed norikv.v1.ScanResponse without a token. */
    struct nk_bytes items;

    /* The last key that was examined, or empty if the scan has reached the end of the range. */
    struct nk_bytes last_key;

    /* The number of records that were examined, including deleted and expired records. */
    size_t record_count;
};

/* Returns the page after kv_scan_run has returned NK_OK. */
struct kv_scan_page kv_scan_page(const struct kv_scan *scan);
