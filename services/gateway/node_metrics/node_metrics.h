#pragma once

/* GET /metrics for a whole node: the gateway's own metrics and those of the node's other processes
 * on one page, so that one scrape of the node's HTTP port has everything.  Used where norikv-server
 * has started the processes (--as-child).
 *
 * The other processes are asked at the same time, over HTTP, by a thread that does nothing else.
 * A process that has not answered after NODE_METRICS_TIMEOUT_MS is missing on that page, and
 * norikv_role_up{role} is 0 for it. */

#include "common/env/http.h"
#include "common/observe/observe.h"
#include "services/gateway/gateway.h"

#define NODE_METRICS_TIMEOUT_MS  ((long)500)

/* Pages that are made at the same time; beyond them 429. */
#define NODE_METRICS_SCRAPES_MAX ((size_t)16)

struct node_metrics;

/* Adds norikv_role_up to `metrics` and starts the thread.  `metrics` is borrowed until close.
 * `token` is shown to the other processes; NULL: none. */
void node_metrics_open(struct nk_registry *metrics, const char *token,
                       struct node_metrics **out_front);

/* Serves /metrics, and everything else by `others`.  At most once; `gateway` is borrowed until
 * close.  The handler is valid until close. */
struct nk_http_handler node_metrics_handler(struct node_metrics *front, struct gateway *gateway,
                                            struct nk_http_handler others);

/* Answers what is still waiting and ends the thread.  Later requests are answered by 503 at once.
 * NULL is a no-op. */
void node_metrics_stop(struct node_metrics *front);

/* Ends the thread if it still runs, and releases.  The handler is not called any more.  *front
 * becomes NULL; NULL is a no-op. */
void node_metrics_close(struct node_metrics **front);
