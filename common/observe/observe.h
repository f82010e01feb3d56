#pragma once

/* The metrics registry, which attaches names, help text and labels to the counters, gauges and
 * histograms of common/env/meter.h and renders them for Prometheus. Updating a metric does not
 * involve the registry, so it costs one atomic operation.
 *
 * A family is a metric name with its help text, type and scale. A series is one combination of
 * label values within a family. Families and series cannot be removed, but a series can be hidden.
 *
 * Only one thread at a time may add series. Any number of threads may concurrently render the
 * registry, update metrics, and show or hide series. No locks are used.
 *
 * Names, help text and labels are copied. Counters, gauges and histograms must remain valid until
 * nk_registry_close. A component that shuts down earlier must hide its series and must not free
 * their memory. */

#include "common/base/buf.h"
#include "common/env/meter.h"
#include "common/env/process.h"

struct nk_registry;
struct nk_series;

/* The conversion from the recorded value to the rendered value. */
enum nk_metric_scale {
    /* No conversion. */
    NK_SCALE_ONE,
    /* Microseconds are rendered as milliseconds. The metric name ends in _ms. */
    NK_SCALE_US_AS_MS,
    /* Microseconds are rendered as seconds. The metric name ends in _seconds. */
    NK_SCALE_US_AS_SECONDS,
};

#define NK_METRIC_LABELS_MAX ((size_t)4)

struct nk_metric_label {
    /* Must match [a-zA-Z_][a-zA-Z0-9_]* and must not be "le". NULL terminates the list. */
    const char *name;

    /* A UTF-8 string. To bound cardinality, never use keys, clients or addresses as values. */
    const char *value;
};

/* Describes a series. All series of a family must have the same type, scale and help text, and must
 * differ in their labels. */
struct nk_metric {
    /* Must match [a-zA-Z_:][a-zA-Z0-9_:]*. The name of a counter must end in "_total". */
    const char *name;

    /* The help text, which must not contain quotes, backslashes or newlines. */
    const char *help;
    enum nk_metric_scale scale;
    struct nk_metric_label labels[NK_METRIC_LABELS_MAX];
};

/* The bucket bounds of the latency histograms, in microseconds. They are the powers of two from
 * 0.125 ms to 512 ms. */
#define NK_LATENCY_BOUND_COUNT ((size_t)13)
extern const uint64_t nk_latency_bounds_us[NK_LATENCY_BOUND_COUNT];

void nk_registry_open(struct nk_registry **out_registry);
void nk_registry_close(struct nk_registry **registry);

/* Add a series, which is visible immediately. The returned handle is valid until the registry is
 * closed, and can be used to hide the series. */
struct nk_series *nk_registry_add_counter(struct nk_registry *registry,
                                          const struct nk_metric *metric,
                                          struct nk_counter *counter);
struct nk_series *nk_registry_add_gauge(struct nk_registry *registry,
                                        const struct nk_metric *metric, struct nk_gauge *gauge);
struct nk_series *nk_registry_add_histogram(struct nk_registry *registry,
                                            const struct nk_metric *metric,
                                            struct nk_histogram *histogram);

/* Add a series without labels. nk_registry_latency also initializes the histogram with
 * nk_latency_bounds_us. It records microseconds and is rendered in milliseconds. */
void nk_registry_counter(struct nk_registry *registry, const char *name, const char *help,
                         struct nk_counter *counter);
void nk_registry_gauge(struct nk_registry *registry, const char *name, const char *help,
                       struct nk_gauge *gauge);
void nk_registry_latency(struct nk_registry *registry, const char *name, const char *help,
                         struct nk_histogram *latency);

/* Adds the series of norikv_frames_dropped_total with the label `reason`. The help text in
 * metrics.c must describe every reason. */
void nk_registry_dropped_frames(struct nk_registry *registry, const char *reason,
                                struct nk_counter *counter);

/* Shows or hides a series. A family with no visible series is omitted. May be called on any
 * thread. */
void nk_series_show(struct nk_series *series, bool shown);

/* Adds the standard process_* metrics, which are refreshed on every render. `process` must remain
 * valid until the registry is closed. May be called only once. */
void nk_registry_add_process(struct nk_registry *registry, const struct nk_process *process);

/* Adds norikv_build_info{version,role}. Must be called at most once, before any other series is
 * added. Later series whose names start with process_ or norikv_ automatically get a `role` label,
 * because every process exports them. */
void nk_registry_add_build_info(struct nk_registry *registry, const char *version,
                                const char *role);

/* ---- Rendering ---- */

enum nk_metrics_format {
    /* Prometheus text format 0.0.4. */
    NK_METRICS_TEXT,
    /* OpenMetrics 1.0.0. */
    NK_METRICS_OPENMETRICS,
};

/* Returns the format that an HTTP Accept header prefers. `accept` may be NULL. OpenMetrics is
 * chosen only if it is listed with at least the weight of the text format. */
enum nk_metrics_format nk_metrics_format_of_accept(const char *accept);

/* Returns the Content-Type of a format as a static string. */
const char *nk_metrics_content_type(enum nk_metrics_format format);

/* Appends all visible series to `out`, grouped by family in the order of registration. A
 * histogram's buckets are always consistent with its count, but the output is not an atomic
 * snapshot, so sums and separate series may differ by a few events. */
void nk_registry_render(struct nk_registry *registry, enum nk_metrics_format format,
                        struct nk_buf *out);

/* ---- Merging the metrics of several processes ---- */

/* Returns whether `page` is complete and has the structure that nk_registry_render produces. It is
 * safe to call on untrusted input. */
bool nk_metrics_page_valid(struct nk_bytes page, enum nk_metrics_format format);

/* Appends the union of several valid pages to `out`. Each family appears once, in order of first
 * appearance, with the samples from all pages. If pages disagree on a family's type, the first one
 * wins and the conflicting samples are dropped. Series from different pages must differ in a label,
 * which is usually `role`. */
void nk_metrics_merge(const struct nk_bytes *pages, size_t page_count,
                      enum nk_metrics_format format, struct nk_buf *out);
