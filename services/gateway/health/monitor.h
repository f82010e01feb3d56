#pragma once

/* Publishes this gateway's view of the cluster's health: /health, /readyz, the cluster_* metrics
 * and the log events about redundancy. It stores the shardhosts' reports
 * (health_reports.h), and derives the status and its reason from the problems (problems.h).
 *
 * A gateway is not ready if it is cut off from most of the cluster, but an unavailable shard does
 * not affect its readiness. All functions must be called on the event loop thread. */

#include "common/service/service.h"
#include "common/registry/health_reports.h"
#include "common/registry/problem_list.h"
#include "services/gateway/routing/router.h"

struct health_monitor;

/* The context is borrowed until health_monitor_close. Its metrics must not be rendered after that
 * call. */
void health_monitor_open(const struct nk_service_context *context,
                         struct health_monitor **out_monitor);
void health_monitor_close(struct health_monitor **monitor);

/* Copies the nodes and the routes after either has changed, and discards the reports of shardhosts
 * that no longer respond. Returns the number of shardhosts that do respond. */
size_t health_monitor_update_routes(struct health_monitor *monitor,
                                    const struct nk_cluster *cluster,
                                    const struct gateway_router *router);

/* Stores an untrusted, packed ShardPositions from the shardhost of a node. Returns false if it is
 * malformed. */
bool health_monitor_add_report(struct health_monitor *monitor, const char *node_id,
                               struct nk_bytes message, uint64_t now_us);

/* Returns the stored reports. The pointer is valid until health_monitor_close. */
const struct nk_health_reports *health_monitor_reports(const struct health_monitor *monitor);

/* Records the longest round-trip time to a shardhost. Some timeouts are extended in proportion to
 * this value. */
void health_monitor_set_round_trip(struct health_monitor *monitor, uint64_t round_trip_us);

/* Records the extra time to allow for congested links. Reports remain valid for longer while this
 * value is nonzero. */
void health_monitor_set_congestion(struct health_monitor *monitor, uint64_t congestion_us);

/* Records whether the cluster has bootstrapped. Before bootstrap, /health and /readyz list the
 * missing seed nodes. */
void health_monitor_update_bootstrap(struct health_monitor *monitor,
                                     const struct nk_cluster *cluster);

/* Records whether the gRPC port is accepting connections. */
void health_monitor_set_port_healthy(struct health_monitor *monitor, bool healthy);
void health_monitor_set_users_current(struct health_monitor *monitor, bool current);
void health_monitor_set_pending_users(struct health_monitor *monitor, size_t unbound_count,
                                      size_t unconfirmed_count);
void health_monitor_stop(struct health_monitor *monitor);

/* Reevaluates the cluster's health if the reports have changed or the last evaluation is too old,
 * and publishes the result. `registered` is true if the gateway is registered with gossip. Must be
 * called on every tick. */
void health_monitor_publish(struct health_monitor *monitor, bool registered, uint64_t now_us);

/* Adds the problems of the cluster (problems.h) to an empty list. `placement` and `backup` are the
 * responses of the active admin process, and may be NULL. Pending changes are published first, so
 * that /health agrees with the list. */
void health_monitor_find_problems(struct health_monitor *monitor,
                                  const Norikv__V1__Placement *placement,
                                  const Norikv__V1__BackupStatus *backup, uint64_t now_us,
                                  struct nk_problem_list *list);

/* Implements gateway_inspect_problems (gateway.h). */
bool health_monitor_inspect(const struct health_monitor *monitor, struct nk_problem_list *list);

/* Sets the short cluster ID, to which the commands of the remedies are bound. */
void health_monitor_set_cluster(struct health_monitor *monitor, uint64_t short_id);
