#pragma once

/* Implements GATEWAY_OP_GET_PROBLEMS (Admin.GetProblems).
 *
 * A query requests the placement and the backup status from the active admin process, and then
 * lists the problems (health/problems.h). It succeeds even if the admin process does not respond,
 * because the problems are needed most when the cluster has lost its quorum.
 *
 * All functions must be called on the event loop thread. */

#include "services/gateway/api/admin_proxy.h"
#include "services/gateway/health/monitor.h"

struct problem_queries;

/* The queries use an admin proxy of their own, which bounds their number. `options` configures that
 * proxy, and its `completed` callback receives the response to each query that is not canceled.
 * `monitor` and `clock` are borrowed until problem_queries_close. */
void problem_queries_open(const struct admin_proxy_options *options, struct health_monitor *monitor,
                          const struct nk_clock *clock, struct problem_queries **out_queries);

/* Frees the module and sets *queries to NULL. No query may be in progress. Canceling the calls of
 * the RPC client completes all queries. */
void problem_queries_close(struct problem_queries **queries);

/* Starts a query. The request fails immediately if it is unauthorized, or with NK_BUSY if too many
 * queries are in progress. */
void problem_queries_accept(struct problem_queries *queries, struct gateway_request *request,
                            uint64_t now_us);

/* Drops a canceled request, unless it has already completed. */
void problem_queries_cancel(struct gateway_request *request);
