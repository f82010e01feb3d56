#pragma once

/* Defines the meaning of the counters in usage.proto. This module performs no I/O, and all
 * functions are thread-safe. */

#include "common/base/arena.h"
#include "proto/norikv/internal/v1/usage.pb-c.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/request/operations.h"
#include "services/gateway/request/outcome.h"

#define USAGE_COUNTER(name) ((size_t)NORIKV__INTERNAL__V1__USAGE_COUNTER__USAGE_COUNTER_##name)

/* The numbers are part of usage.proto, so they must not change. */
enum usage_kind {
    USAGE_RANGE,
    USAGE_PUT,
    USAGE_DELETE_RANGE,
    USAGE_TXN,
    USAGE_COMPACT,
    USAGE_WATCH,
    USAGE_LEASE_GRANT,
    USAGE_LEASE_REVOKE,
    USAGE_LEASE_KEEP_ALIVE,
    USAGE_LEASE_READ,
    USAGE_LOCK,
    USAGE_OTHER,
    USAGE_KIND_COUNT,
};

/* A status is a value of enum gateway_outcome, or this value. */
#define USAGE_OVER_QUOTA   ((unsigned)GATEWAY_OUTCOME_COUNT)
#define USAGE_STATUS_COUNT (USAGE_OVER_QUOTA + 1)

/* The upper bounds of the latency buckets. The last bucket has no bound. */
#define USAGE_BOUND_COUNT  ((size_t)7)
extern const uint64_t usage_latency_bounds_us[USAGE_BOUND_COUNT];

struct usage_counters {
    uint64_t values[USAGE_COUNTER(END)];
};

/* Returns the kind of an operation of the etcd API. */
enum usage_kind usage_kind_of(enum gateway_op op);

/* These functions return static strings. */
const char *usage_kind_name(enum usage_kind kind);
const char *usage_status_name(unsigned status);

void usage_counters_add_request(struct usage_counters *counters, enum usage_kind kind,
                                unsigned status);
void usage_counters_add_latency(struct usage_counters *counters, uint64_t duration_us);

/* Adds the list of counters in an entry. */
void usage_counters_add(struct usage_counters *counters,
                        const Norikv__Internal__V1__UsageEntry *entry);

/* Returns the public form of the counters, which is allocated in `arena`. */
Norikv__V1__UsageCounters *usage_counters_message(const struct usage_counters *counters,
                                                  struct nk_arena *arena);
