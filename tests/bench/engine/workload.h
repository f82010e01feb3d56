#pragma once

/* The benchmark's workloads and their results. */

#include "tests/bench/engine/engine.h"
#include "services/ctl/loadgen/latency.h"

enum workload_op {
    /* Writes every key once, in order. */
    WORKLOAD_FILL_SEQUENTIAL,
    /* Writes every key once, in random order. */
    WORKLOAD_FILL_SHUFFLED,
    /* Writes random keys. */
    WORKLOAD_PUT_ANY,
    /* Reads every key once, in random order. */
    WORKLOAD_GET_ALL,
    WORKLOAD_GET_ANY,
    WORKLOAD_GET_MISSING,
    /* Scans SCAN_RECORDS records from a random key. */
    WORKLOAD_SCAN,
    WORKLOAD_SETTLE,
};

struct workload {
    const char *name;
    enum workload_op op;

    /* Whether the workload starts with an empty store. */
    bool fresh;

    /* Whether the workload runs for a fixed time rather than once per key. */
    bool timed;

    /* Whether each put is synced before it returns. */
    bool sync;

    /* The number of concurrent clients that perform `op`. */
    unsigned clients;

    /* Whether an additional client overwrites keys in the background. */
    bool writer;

    /* The background writer's maximum puts per second, or 0 for no limit. */
    uint64_t writer_rate;
};

/* Returns the workload with the given name, or NULL. */
const struct workload *workload_find(const char *name);

/* Returns the names of all workloads, separated by commas. */
const char *workload_names(void);

struct workload_result {
    double seconds;

    /* The number of operations, excluding those of the background writer. */
    uint64_t ops;
    uint64_t writer_ops;
    struct latency latency;
    struct latency writer_latency;
};

/* Runs a workload. An incorrect read terminates the program. */
void workload_run(const struct workload *workload, const struct engine_ops *ops,
                  struct engine *engine, uint64_t key_count, double seconds, uint64_t seed,
                  struct workload_result *out_result);
