#include "services/gateway/metrics.h"

#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/request/validation.h"

static void add_duration(struct nk_registry *registry, struct nk_histogram *histogram,
                         const char *operation, const char *status, const char *result);

static void add_budget_metrics(struct nk_registry *registry, struct nk_budget_metrics *budget)
{
    nk_registry_gauge(registry, "gateway_budget_bytes",
                      "Memory that is charged to the gateway's clients, in bytes.",
                      &budget->used[NK_RESOURCE_BYTES]);
    nk_registry_gauge(registry, "gateway_budget_limit_bytes",
                      "Size of the budget for the gateway's clients, in bytes.",
                      &budget->limit[NK_RESOURCE_BYTES]);
    nk_registry_gauge(registry, "gateway_probation_bytes",
                      "Part of gateway_budget_bytes that belongs to connections on probation.",
                      &budget->on_probation[NK_RESOURCE_BYTES]);
    nk_registry_gauge(registry, "gateway_connections", "Number of open gRPC and HTTP connections.",
                      &budget->used[NK_RESOURCE_CONNECTIONS]);
    nk_registry_gauge(registry, "gateway_connections_limit",
                      "Number of gRPC and HTTP connections that the limit on open files allows.",
                      &budget->limit[NK_RESOURCE_CONNECTIONS]);
    nk_registry_gauge(registry, "gateway_probation_connections",
                      "Number of open connections that do not belong to a user yet.",
                      &budget->on_probation[NK_RESOURCE_CONNECTIONS]);
    nk_registry_gauge(registry, "gateway_reads_waiting_for_memory",
                      "Number of reads that are waiting for memory for their responses.",
                      &budget->waiting);
    nk_registry_counter(registry, "gateway_budget_rejected_total",
                        "Total number of times that new work did not fit into the budget.",
                        &budget->rejected);
    nk_registry_counter(registry, "gateway_budget_reclaimed_total",
                        "Total number of connections, requests and watches that the gateway ended "
                        "because it needed their memory or their client had stalled.",
                        &budget->reclaimed);
    nk_registry_counter(registry, "gateway_input_pauses_total",
                        "Total number of times that the gateway paused reading from a connection, "
                        "because many connections of its tenant were losing packets.",
                        &budget->paced);
}

void gateway_metrics_init(struct gateway_metrics *metrics, struct nk_registry *registry,
                          struct nk_budget_metrics *budget)
{
    *metrics = (struct gateway_metrics){0};
    add_budget_metrics(registry, budget);
    for (enum gateway_op op = GATEWAY_OP_FIRST; op < GATEWAY_OP_END; op++) {
        const struct gateway_operation *operation = gateway_operation_of(op);
        if (operation->metric_label == NULL) {
            continue;
        }
        for (enum gateway_outcome outcome = 0; outcome < GATEWAY_OUTCOME_COUNT; outcome++) {
            struct nk_metric metric = {
                .name = "kv_requests_total",
                .help = "Total number of completed requests, by operation and status. A batch is "
                        "counted once, and each of its operations is also counted.",
                .labels = {{"operation", operation->metric_label},
                           {"status", gateway_outcome_name(outcome)}},
            };
            nk_registry_add_counter(registry, &metric, &metrics->requests[op][outcome]);
        }
    }
    for (enum gateway_op op = GATEWAY_OP_FIRST; op < GATEWAY_OP_END; op++) {
        const struct gateway_operation *operation = gateway_operation_of(op);
        if (operation->metric_label == NULL) {
            continue;
        }
        bool reports_found = operation->found_field != 0;
        add_duration(registry, &metrics->found[op], operation->metric_label, "success",
                     reports_found ? "found" : "stored");
        if (reports_found) {
            add_duration(registry, &metrics->not_found[op], operation->metric_label, "success",
                         "not_found");
        }
        add_duration(registry, &metrics->failed[op], operation->metric_label, "error", "none");
    }
    struct nk_metric epoch = {
        .name = "cluster_view_epoch",
        .help = "Epoch of the cluster view known to this process. The epoch increases whenever the "
                "view changes.",
        .labels = {{"role", "gateway"}},
    };
    (void)nk_registry_add_gauge(registry, &epoch, &metrics->epoch);
    nk_registry_gauge(registry, "gateway_inflight_requests",
                      "Number of requests that the gateway is currently processing.",
                      &metrics->inflight_requests);
    nk_registry_counter(registry, "gateway_admission_rejected_total",
                        "Total number of requests that were rejected because they were unlikely to "
                        "complete before their deadlines.",
                        &metrics->deadline_rejections);
    nk_registry_counter(registry, "gateway_pipeline_messages_total",
                        "Total number of messages received on Pipeline streams.",
                        &metrics->pipeline_messages);
    nk_registry_counter(registry, "gateway_pipeline_calls_total",
                        "Total number of calls received on Pipeline streams.",
                        &metrics->pipeline_calls);
    nk_registry_gauge(registry, "gateway_heartbeat_streams", "Number of open Heartbeat streams.",
                      &metrics->heartbeat_streams);
    nk_registry_gauge(
        registry, "gateway_watches",
        "Number of open client streams that are watching the cluster view for changes.",
        &metrics->watches);
    nk_registry_gauge(registry, "gateway_requests_waiting_for_users",
                      "Number of requests and watches that are waiting for the user list to load.",
                      &metrics->waiting_for_users);
    nk_registry_gauge(registry, "gateway_shardhosts",
                      "Number of shardhosts that this gateway can reach.", &metrics->shardhosts);
    nk_registry_gauge(registry, "gateway_shardhosts_relayed",
                      "Number of shardhosts that this gateway can reach only by relaying through "
                      "another shardhost.",
                      &metrics->relayed);
    nk_registry_counter(registry, "gateway_rate_limited_total",
                        "Total number of requests that were rejected because their user exceeded "
                        "limits.user_requests_per_s.",
                        &metrics->rate_limited);
    nk_registry_dropped_frames(registry, "invalid", &metrics->invalid_frames);
}

void gateway_metrics_count(struct gateway_metrics *metrics, const struct gateway_request *request,
                           uint64_t duration_us)
{
    enum gateway_op op = request->op;
    NK_ASSERT(gateway_operation_of(op)->metric_label != NULL);
    gateway_metrics_count_status(metrics, op, request->err);
    struct nk_histogram *histogram = &metrics->failed[op];
    if (request->err == NK_OK) {
        histogram = gateway_response_found(request->op, request->response)
                        ? &metrics->found[op]
                        : &metrics->not_found[op];
    }
    nk_histogram_observe(histogram, duration_us);
}

void gateway_metrics_count_status(struct gateway_metrics *metrics, enum gateway_op op,
                                  enum nk_err err)
{
    nk_counter_add(&metrics->requests[op][gateway_outcome_of(err)], 1);
}

static void add_duration(struct nk_registry *registry, struct nk_histogram *histogram,
                         const char *operation, const char *status, const char *result)
{
    nk_histogram_init(histogram, nk_latency_bounds_us, NK_LATENCY_BOUND_COUNT);
    struct nk_metric metric = {
        .name = "kv_request_duration_ms",
        .help = "Request latency in milliseconds, from arrival to response.",
        .scale = NK_SCALE_US_AS_MS,
        .labels = {{"operation", operation}, {"status", status}, {"result", result}},
    };
    nk_registry_add_histogram(registry, &metric, histogram);
}
