#pragma once

/* Serves GET /metrics for a whole node by merging the gateway's metrics with those of the node's
 * other processes, so that a single scrape covers the node. It is used when norikv-server starts
 * the processes (--as-child).
 *
 * A dedicated thread scrapes the other processes concurrently over HTTP. If a process does not
 * respond within NODE_METRICS_TIMEOUT_MS, its metrics are omitted and its norikv_role_up{role}
 * gauge is 0. */

#include "common/env/http.h"
#include "common/observe/observe.h"
#include "services/gateway/gateway.h"

#define NODE_METRICS_TIMEOUT_MS  ((long)500)

/* The maximum number of concurrent scrapes. Additional requests receive status 429. */
#define NODE_METRICS_SCRAPES_MAX ((size_t)16)

struct node_metrics;

/* Registers norikv_role_up and starts the scrape thread. `metrics` is borrowed until
 * node_metrics_close. `token` is the bearer token sent to the other processes, or NULL. */
void node_metrics_open(struct nk_registry *metrics, const char *token,
                       struct node_metrics **out_scraper);

/* Returns a handler that serves /metrics and delegates all other paths to `fallback`. Call it at
 * most once. The handler is valid, and `gateway` is borrowed, until node_metrics_close. */
struct nk_http_handler node_metrics_handler(struct node_metrics *scraper, struct gateway *gateway,
                                            struct nk_http_handler fallback);

/* Completes the pending scrapes and stops the thread. Later requests receive status 503. Accepts
 * NULL. */
void node_metrics_stop(struct node_metrics *scraper);

/* Stops the thread if necessary, frees *scraper and sets it to NULL. The handler must no longer be
 * in use. Does nothing if *scraper is NULL. */
void node_metrics_close(struct node_metrics **scraper);
