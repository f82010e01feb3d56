/* Tests the gateway's request metrics. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/gateway/metrics.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(gateway_metrics, .timeout = 10);

Test(gateway_metrics, maps_each_error_to_a_status_label)
{
    static const struct {
        enum nk_err err;
        const char *series;
    } cases[] = {
        {NK_OK, "success"},
        {NK_INVALID, "invalid"},
        {NK_TOO_LARGE, "invalid"},
        {NK_CONFLICT, "conflict"},
        {NK_EXISTS, "conflict"},
        {NK_NOT_LEADER, "not_leader"},
        {NK_UNAVAILABLE, "not_leader"},
        {NK_NO_QUORUM, "unavailable"},
        {NK_TIMEOUT, "timeout"},
        {NK_EXPIRED, "timeout"},
        {NK_BUSY, "overloaded"},
        {NK_NO_SPACE, "disk_full"},
        {NK_QUARANTINED, "unavailable"},
        {NK_CANCELLED, "cancelled"},
        {NK_IO, "error"},
        {NK_CORRUPT, "error"},
        {(enum nk_err)77, "error"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fake_env fake;
        fake_env_open(&fake);
        struct gateway_metrics metrics;
        gateway_metrics_init(&metrics, fake.context.metrics,
                             nk_budget_metrics(fake.context.budget));
        struct gateway_request request = {.op = GATEWAY_OP_DELETE, .err = cases[i].err};
        gateway_metrics_count(&metrics, &request, 1000);
        char series[128];
        (void)snprintf(series, sizeof series,
                       "kv_requests_total{operation=\"delete\",status=\"%s\"}", cases[i].series);
        cr_expect_eq(fake_env_metric(&fake, series), 1, "case %zu", i);
        fake_env_close(&fake);
    }
}

Test(gateway_metrics, labels_durations_by_result)
{
    static const struct {
        enum gateway_op op;
        enum nk_err err;
        const char *response;
        const char *labels;
    } cases[] = {
        {GATEWAY_OP_PUT, NK_OK, "", "operation=\"put\",status=\"success\",result=\"stored\""},
        {GATEWAY_OP_GET, NK_OK, "\x12",
         "operation=\"get\",status=\"success\",result=\"not_found\""},
        {GATEWAY_OP_GET, NK_OK, "\x10\x01",
         "operation=\"get\",status=\"success\",result=\"found\""},
        {GATEWAY_OP_DELETE, NK_OK, "\x08\x01",
         "operation=\"delete\",status=\"success\",result=\"found\""},
        {GATEWAY_OP_GET, NK_BUSY, "", "operation=\"get\",status=\"error\",result=\"none\""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fake_env fake;
        fake_env_open(&fake);
        struct gateway_metrics metrics;
        gateway_metrics_init(&metrics, fake.context.metrics,
                             nk_budget_metrics(fake.context.budget));
        struct gateway_request request = {.op = cases[i].op, .err = cases[i].err};
        request.response = nk_bytes_of_string(cases[i].response);
        gateway_metrics_count(&metrics, &request, 3000);
        char series[160];
        (void)snprintf(series, sizeof series, "kv_request_duration_ms_count{%s}", cases[i].labels);
        cr_expect_eq(fake_env_metric(&fake, series), 1, "case %zu", i);
        (void)snprintf(series, sizeof series, "kv_request_duration_ms_bucket{%s,le=\"2\"}",
                       cases[i].labels);
        cr_expect_eq(fake_env_metric(&fake, series), 0, "case %zu", i);
        (void)snprintf(series, sizeof series, "kv_request_duration_ms_bucket{%s,le=\"4\"}",
                       cases[i].labels);
        cr_expect_eq(fake_env_metric(&fake, series), 1, "case %zu", i);
        fake_env_close(&fake);
    }
}
