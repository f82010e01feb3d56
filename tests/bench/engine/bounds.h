#pragma once

/* Workloads that check the resource bounds of the storage engine (see tests/bench/README.md). Each
 * one prints its measurements as a JSON object and returns whether the bounds were met. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct bounds_options {
    /* An empty directory for the store, which is removed afterward. */
    const char *directory;

    /* The amount of data in MiB. Its meaning depends on the workload. */
    uint64_t mib;
    size_t databases;

    /* The memory budget for all memtables. */
    size_t write_buffer_bytes;
    size_t cache_bytes;
    double seconds;
    uint64_t seed;
};

/* Measures the memory usage of an empty database, and the peak usage while `mib` of puts are spread
 * randomly over many databases. */
bool bounds_instances(const struct bounds_options *options);

/* Measures write stalls and read latency while a writer continuously updates a store of size `mib`
 * for `seconds`. */
bool bounds_storm(const struct bounds_options *options);

/* Measures the time to checkpoint `mib` of tables during writes, and to open a database of half
 * that size. */
bool bounds_checkpoint(const struct bounds_options *options);
