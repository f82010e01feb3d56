#pragma once

/* Defines the workloads and the data on which they operate. Workloads A to F are from Cooper et
 * al., "Benchmarking Cloud Serving Systems with YCSB", 2010. */

#include "common/base/buf.h"
#include "common/base/prng.h"

enum loadgen_operation {
    LOADGEN_GET,
    /* Overwrites a key of the data set. */
    LOADGEN_PUT,
    /* Adds a key to the data set. */
    LOADGEN_INSERT,
    /* Reads 1 to LOADGEN_SCAN_KEYS_MAX consecutive keys. */
    LOADGEN_SCAN,
    /* Reads a key and then overwrites it unconditionally. */
    LOADGEN_READ_MODIFY_WRITE,
    LOADGEN_OPERATION_COUNT,
};

#define LOADGEN_SCAN_KEYS_MAX 100

enum loadgen_distribution {
    LOADGEN_UNIFORM,
    /* A few keys, which are scattered over the data set, are much more popular than the others. */
    LOADGEN_ZIPFIAN,
    /* The most recently inserted keys are the most popular. */
    LOADGEN_LATEST,
};

struct loadgen_workload {
    const char *name;

    /* The share of each operation. The shares add up to 100. */
    uint32_t percent[LOADGEN_OPERATION_COUNT];
    enum loadgen_distribution distribution;
};

/* Returns the workload named "put", "get" or "a" to "f", ignoring case, or NULL. */
const struct loadgen_workload *loadgen_find_workload(const char *name);

const char *loadgen_operation_name(enum loadgen_operation operation);

/* A key consists of the prefix and the key's number, padded to this many decimal digits. */
#define LOADGEN_KEY_DIGITS 15

struct loadgen_dataset {
    /* The caller sets the fields up to `format_key` before loadgen_dataset_init. */
    const char *prefix;
    uint32_t value_bytes;

    /* The keys are numbered from 0. The count grows when an insert starts, so it covers every key
     * that may exist. */
    uint64_t key_count;

    /* Appends a key in a custom format. It is NULL for the standard format. */
    void (*format_key)(uint64_t number, struct nk_buf *out);

    struct nk_prng prng;
    struct nk_buf random_bytes;
    struct nk_buf key;
};

void loadgen_dataset_init(struct loadgen_dataset *dataset, uint64_t seed);
void loadgen_dataset_deinit(struct loadgen_dataset *dataset);

/* Returns the key with the given number. The key is valid until the next call. */
struct nk_bytes loadgen_dataset_key(struct loadgen_dataset *dataset, uint64_t number);

/* Returns a random value, which is valid for the lifetime of the data set. */
struct nk_bytes loadgen_dataset_value(struct loadgen_dataset *dataset);
