#pragma once

/* Renders the response of Admin.GetUsage for Prometheus. The series are not in the registry of
 * /metrics, because they name tenants and cover the whole cluster. This module performs no I/O. */

#include "common/base/buf.h"
#include "proto/norikv/v1/admin.pb-c.h"

#define HTTP_USAGE_METRICS_PATH "/metrics/keyspaces"

/* Appends the text format 0.0.4 to `out`. `usage` must have been requested with `by_node`. */
void http_usage_metrics_write(const Norikv__V1__Usage *usage, struct nk_buf *out);
