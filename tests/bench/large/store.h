#pragma once

/* The interface between the load generator (main.c) and a store (norikv.c or rocksdb.c). */

#include "common/base/buf.h"
#include "tests/bench/large/dataset.h"

enum request_kind {
    REQUEST_PUT,
    REQUEST_DELETE,
    REQUEST_GET,
    REQUEST_SCAN,
};

struct request {
    enum request_kind kind;

    /* A put, delete or get addresses `count` records, from number `first` in steps of `stride`. */
    uint64_t first;
    uint32_t count;
    uint32_t stride;

    /* A scan reads the keys from `start` on that share its first `prefix_bytes` bytes. It ends
     * after `count` keys, unless `count` is 0. */
    char start[DATASET_KEY_BYTES + 1];
    size_t prefix_bytes;

    /* If `segment_count` is above 1, a scan reads only one segment of NoriKV's shards. */
    uint32_t segment;
    uint32_t segment_count;

    /* The store's position in an unfinished scan, which is empty otherwise. */
    struct nk_buf page_token;

    /* The number of records that the store has returned so far. */
    uint64_t returned;

    /* The reason why the last attempt failed, or an empty string. */
    char error[128];
};

/* The size of a page of a scan. */
#define STORE_PAGE_KEYS 1000

/* Opens the store at `target`, which is a list of addresses or a directory. Exits on failure.
 * Returns how many of `callers` concurrent requests the store supports. */
uint32_t store_open(const char *target, const struct dataset *dataset, uint32_t callers);

/* Closes the store. An embedded store first finishes its compactions if it was written to. */
void store_close(void);

/* Starts a request, or the next page of a scan. */
void store_send(struct request *request);

/* Returns a request whose attempt has ended, or NULL after the timeout. By then, the store has
 * either set its `error` or passed its records to request_receive_record. */
struct request *store_receive(uint64_t timeout_us);

/* Verifies a record that a get or scan has returned. The load generator defines this function. */
void request_receive_record(struct request *request, struct nk_bytes key, struct nk_bytes value);
