#include "services/gateway/etcd/usage_counters.h"

#include "common/base/units.h"
#include "services/gateway/etcd/messages.h"

#define OUTCOME_COUNT ((size_t)USAGE_STATUS_COUNT * USAGE_KIND_COUNT)

static_assert(USAGE_COUNTER(LATENCY_BUCKETS) + USAGE_BOUND_COUNT + 1 == USAGE_COUNTER(OUTCOMES),
              "the buckets must match usage.proto");
static_assert(USAGE_COUNTER(OUTCOMES) + OUTCOME_COUNT == USAGE_COUNTER(END),
              "the kinds and statuses must match usage.proto");

const uint64_t usage_latency_bounds_us[USAGE_BOUND_COUNT] = {1000,   4000,    16000,  64000,
                                                             250000, 1000000, 4000000};

enum usage_kind usage_kind_of(enum gateway_op op)
{
    switch (op) {
    case GATEWAY_OP_ETCD_RANGE:
    case GATEWAY_OP_ETCD_RANGE_STREAM:
    case GATEWAY_OP_ETCD_SNAPSHOT:
        return USAGE_RANGE;
    case GATEWAY_OP_ETCD_PUT:
        return USAGE_PUT;
    case GATEWAY_OP_ETCD_DELETE_RANGE:
        return USAGE_DELETE_RANGE;
    case GATEWAY_OP_ETCD_TXN:
        return USAGE_TXN;
    case GATEWAY_OP_ETCD_COMPACT:
        return USAGE_COMPACT;
    case GATEWAY_OP_ETCD_WATCH:
        return USAGE_WATCH;
    case GATEWAY_OP_ETCD_LEASE_GRANT:
        return USAGE_LEASE_GRANT;
    case GATEWAY_OP_ETCD_LEASE_REVOKE:
        return USAGE_LEASE_REVOKE;
    case GATEWAY_OP_ETCD_LEASE_KEEP_ALIVE:
        return USAGE_LEASE_KEEP_ALIVE;
    case GATEWAY_OP_ETCD_LEASE_TIME_TO_LIVE:
    case GATEWAY_OP_ETCD_LEASE_LEASES:
        return USAGE_LEASE_READ;
    default:
        return gateway_operation_of(op)->handler == GATEWAY_HANDLER_ELECTIONS ? USAGE_LOCK
                                                                              : USAGE_OTHER;
    }
}

const char *usage_kind_name(enum usage_kind kind)
{
    static const char *const names[USAGE_KIND_COUNT] = {
        [USAGE_RANGE] = "range",
        [USAGE_PUT] = "put",
        [USAGE_DELETE_RANGE] = "delete_range",
        [USAGE_TXN] = "txn",
        [USAGE_COMPACT] = "compact",
        [USAGE_WATCH] = "watch",
        [USAGE_LEASE_GRANT] = "lease_grant",
        [USAGE_LEASE_REVOKE] = "lease_revoke",
        [USAGE_LEASE_KEEP_ALIVE] = "lease_keep_alive",
        [USAGE_LEASE_READ] = "lease_read",
        [USAGE_LOCK] = "lock",
        [USAGE_OTHER] = "other",
    };
    return names[kind];
}

const char *usage_status_name(unsigned status)
{
    return status == USAGE_OVER_QUOTA ? "over_quota" : gateway_outcome_name(status);
}

/* The status is the major index, so that the counters of successful requests are followed by zeros,
 * which a message omits. */
void usage_counters_add_request(struct usage_counters *counters, enum usage_kind kind,
                                unsigned status)
{
    counters->values[USAGE_COUNTER(OUTCOMES) + status * USAGE_KIND_COUNT + kind]++;
    counters->values[USAGE_COUNTER(REQUESTS)]++;
    counters->values[USAGE_COUNTER(ERRORS)] += status != GATEWAY_OUTCOME_SUCCESS &&
                                               status != GATEWAY_OUTCOME_CONFLICT &&
                                               status != GATEWAY_OUTCOME_CANCELLED;
}

void usage_counters_add_latency(struct usage_counters *counters, uint64_t duration_us)
{
    size_t bucket = 0;
    while (bucket < USAGE_BOUND_COUNT && duration_us > usage_latency_bounds_us[bucket]) {
        bucket++;
    }
    counters->values[USAGE_COUNTER(LATENCY_BUCKETS) + bucket]++;
    counters->values[USAGE_COUNTER(LATENCY_SUM_US)] += duration_us;
}

void usage_counters_add(struct usage_counters *counters,
                        const Norikv__Internal__V1__UsageEntry *entry)
{
    for (size_t i = 0; i < nk_min_size(entry->n_counters, USAGE_COUNTER(END)); i++) {
        counters->values[i] += entry->counters[i];
    }
}

Norikv__V1__UsageCounters *usage_counters_message(const struct usage_counters *counters,
                                                  struct nk_arena *arena)
{
    const uint64_t *values = counters->values;
    Norikv__V1__UsageCounters *message = nk_arena_alloc(arena, sizeof *message);
    norikv__v1__usage_counters__init(message);
    message->request_count = values[USAGE_COUNTER(REQUESTS)];
    message->error_count = values[USAGE_COUNTER(ERRORS)];
    message->time_us = values[USAGE_COUNTER(TIME_US)];
    message->read_bytes = values[USAGE_COUNTER(READ_BYTES)];
    message->written_bytes = values[USAGE_COUNTER(WRITTEN_BYTES)];
    message->latency_sum_us = values[USAGE_COUNTER(LATENCY_SUM_US)];
    message->n_latency_buckets = USAGE_BOUND_COUNT + 1;
    size_t size = message->n_latency_buckets * sizeof *values;
    message->latency_buckets =
        memcpy(nk_arena_alloc(arena, size), &values[USAGE_COUNTER(LATENCY_BUCKETS)], size);

    Norikv__V1__RequestCount *items[OUTCOME_COUNT + 1] = {};
    for (unsigned i = 0; i < OUTCOME_COUNT; i++) {
        if (values[USAGE_COUNTER(OUTCOMES) + i] > 0) {
            Norikv__V1__RequestCount *item = nk_arena_alloc(arena, sizeof *item);
            norikv__v1__request_count__init(item);
            item->kind = etcd_string(usage_kind_name(i % USAGE_KIND_COUNT));
            item->status = etcd_string(usage_status_name(i / USAGE_KIND_COUNT));
            item->count = values[USAGE_COUNTER(OUTCOMES) + i];
            items[message->n_requests++] = item;
        }
    }
    size = (message->n_requests + 1) * sizeof(void *);
    message->requests = memcpy(nk_arena_alloc(arena, size), items, size);
    return message;
}
