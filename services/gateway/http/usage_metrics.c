/* Counters have the label node_id instead of being added up. A sum would decrease whenever one node
 * restarted or did not respond, and Prometheus would then count the rest of the sum again.
 *
 * Label values need no escaping, because the names of keyspaces and nodes have been validated. */

#include "services/gateway/http/usage_metrics.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/units.h"

#define PREFIX           "norikv_keyspace_"
#define LABELS_BYTES_MAX 192

typedef Norikv__V1__KeyspaceUsage keyspace_usage;
typedef Norikv__V1__UsageCounters usage_counters;

struct family {
    const char *name;
    const char *help;

    /* The offset of the uint64_t field, unless the family has its own function. */
    size_t offset;

    /* For a counter or a histogram, appends the samples of one keyspace and node. */
    void (*write)(const struct family *family, const Norikv__V1__Usage *usage,
                  const usage_counters *counters, const char *labels, struct nk_buf *out);
};

static uint64_t field_at(const void *message, size_t offset)
{
    uint64_t value;
    memcpy(&value, (const char *)message + offset, sizeof value);
    return value;
}

static double seconds_of(uint64_t duration_us)
{
    return (double)duration_us / NK_US_PER_SEC;
}

static void write_header(const char *name, const char *help, const char *type, struct nk_buf *out)
{
    nk_buf_printf(out, "# HELP %s %s\n# TYPE %s %s\n", name, help, name, type);
}

/* ---- Counters ---- */

static void write_count(const struct family *family, const Norikv__V1__Usage *,
                        const usage_counters *counters, const char *labels, struct nk_buf *out)
{
    nk_buf_printf(out, "%s{%s} %" PRIu64 "\n", family->name, labels,
                  field_at(counters, family->offset));
}

static void write_time(const struct family *family, const Norikv__V1__Usage *,
                       const usage_counters *counters, const char *labels, struct nk_buf *out)
{
    nk_buf_printf(out, "%s{%s} %.6f\n", family->name, labels, seconds_of(counters->time_us));
}

static void write_requests(const struct family *family, const Norikv__V1__Usage *,
                           const usage_counters *counters, const char *labels, struct nk_buf *out)
{
    for (size_t i = 0; i < counters->n_requests; i++) {
        const Norikv__V1__RequestCount *item = counters->requests[i];
        nk_buf_printf(out, "%s{%s,kind=\"%s\",status=\"%s\"} %" PRIu64 "\n", family->name, labels,
                      item->kind, item->status, item->count);
    }
}

/* Omits the histogram of a node that has measured only time. */
static void write_latency(const struct family *family, const Norikv__V1__Usage *usage,
                          const usage_counters *counters, const char *labels, struct nk_buf *out)
{
    if (counters->request_count == 0) {
        return;
    }
    const char *name = family->name;
    uint64_t count = 0;
    for (size_t i = 0; i < counters->n_latency_buckets; i++) {
        count += counters->latency_buckets[i];
        if (i < usage->n_latency_bounds_us) {
            nk_buf_printf(out, "%s_bucket{%s,le=\"%g\"} %" PRIu64 "\n", name, labels,
                          seconds_of(usage->latency_bounds_us[i]), count);
        }
    }
    nk_buf_printf(out, "%s_bucket{%s,le=\"+Inf\"} %" PRIu64 "\n", name, labels, count);
    nk_buf_printf(out, "%s_sum{%s} %.6f\n", name, labels, seconds_of(counters->latency_sum_us));
    nk_buf_printf(out, "%s_count{%s} %" PRIu64 "\n", name, labels, count);
}

static const struct family counter_families[] = {
    {PREFIX "requests_total", "Total number of requests of the etcd API, by kind and status.",
     .write = write_requests},
    {PREFIX "errors_total",
     "Total number of requests with a status other than success, conflict and cancelled.",
     offsetof(usage_counters, error_count), write_count},
    {PREFIX "request_duration_seconds",
     "Request latency in seconds, from arrival at a gateway to response.", .write = write_latency},
    {PREFIX "time_seconds_total",
     "Estimated total CPU time that the keyspace has cost, in seconds.", .write = write_time},
    {PREFIX "read_bytes_total", "Total size of the responses and watch events, in bytes.",
     offsetof(usage_counters, read_bytes), write_count},
    {PREFIX "written_bytes_total", "Total size of the accepted puts and transactions, in bytes.",
     offsetof(usage_counters, written_bytes), write_count},
};

static void write_counter_family(const struct family *family, const Norikv__V1__Usage *usage,
                                 struct nk_buf *out)
{
    write_header(family->name, family->help,
                 family->write == write_latency ? "histogram" : "counter", out);
    for (size_t i = 0; i < usage->n_keyspaces; i++) {
        const keyspace_usage *keyspace = usage->keyspaces[i];
        for (size_t k = 0; k < keyspace->n_nodes; k++) {
            char labels[LABELS_BYTES_MAX];
            (void)snprintf(labels, sizeof labels, "keyspace=\"%s\",node_id=\"%s\"", keyspace->name,
                           keyspace->nodes[k]->node_id);
            family->write(family, usage, keyspace->nodes[k]->counters, labels, out);
        }
    }
}

/* ---- Gauges ---- */

static const struct family gauge_families[] = {
    {PREFIX "size_bytes", "Size of the keyspace that counts toward its quota, in bytes.",
     .offset = offsetof(keyspace_usage, bytes)},
    {PREFIX "quota_bytes", "Quota of the keyspace in bytes. Absent if it has no quota.",
     .offset = offsetof(keyspace_usage, quota_bytes)},
    {PREFIX "keys", "Number of keys.", .offset = offsetof(keyspace_usage, keys)},
    {PREFIX "leases", "Number of leases.", .offset = offsetof(keyspace_usage, leases)},
    {PREFIX "watches", "Number of open watches.", .offset = offsetof(keyspace_usage, watches)},
};

static bool has_gauge(const struct family *family, const Norikv__V1__Usage *usage,
                      const keyspace_usage *keyspace)
{
    switch (family->offset) {
    case offsetof(keyspace_usage, quota_bytes):
        return keyspace->quota_bytes != 0;
    case offsetof(keyspace_usage, watches):
        return !usage->sizes_only;
    default:
        return !keyspace->unavailable;
    }
}

static void write_gauge_family(const struct family *family, const Norikv__V1__Usage *usage,
                               struct nk_buf *out)
{
    write_header(family->name, family->help, "gauge", out);
    for (size_t i = 0; i < usage->n_keyspaces; i++) {
        const keyspace_usage *keyspace = usage->keyspaces[i];
        if (has_gauge(family, usage, keyspace)) {
            nk_buf_printf(out, "%s{keyspace=\"%s\"} %" PRIu64 "\n", family->name, keyspace->name,
                          field_at(keyspace, family->offset));
        }
    }
}

void http_usage_metrics_write(const Norikv__V1__Usage *usage, struct nk_buf *out)
{
    for (size_t i = 0; i < NK_COUNT_OF(counter_families); i++) {
        write_counter_family(&counter_families[i], usage, out);
    }
    for (size_t i = 0; i < NK_COUNT_OF(gauge_families); i++) {
        write_gauge_family(&gauge_families[i], usage, out);
    }
    write_header(PREFIX "available",
                 "Whether the data of the keyspace can be read (1 if it can, 0 otherwise).",
                 "gauge", out);
    for (size_t i = 0; i < usage->n_keyspaces; i++) {
        nk_buf_printf(out, PREFIX "available{keyspace=\"%s\"} %d\n", usage->keyspaces[i]->name,
                      !usage->keyspaces[i]->unavailable);
    }
    write_header(PREFIX "missing_nodes", "Number of nodes whose counters are not included.",
                 "gauge", out);
    nk_buf_printf(out, PREFIX "missing_nodes %zu\n", usage->n_missing_nodes);
}
