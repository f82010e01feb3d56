#pragma once

/* Publishes this gateway's view of the cluster's health: /health, /readyz, the cluster_* metrics
 * and the log events about redundancy. It stores the shardhosts' reports as evidence (evidence.h)
 * and derives everything from cluster_health_evaluate.
 *
 * The gateway is ready while any shardhost responds (README.md, D4), whatever the state of the
 * cluster. All functions must be called on the event loop thread. */

#include "common/service/service.h"
#include "services/gateway/evidence.h"
#include "services/gateway/router.h"

struct gateway_report;

/* The context is borrowed until gateway_report_close. Its metrics must not be rendered after that
 * call. */
void gateway_report_open(const struct nk_service_context *context,
                         struct gateway_report **out_report);
void gateway_report_close(struct gateway_report **report);

/* Copies the nodes and the routes after either has changed, and discards the reports of shardhosts
 * that no longer respond. Returns the number of shardhosts that do respond. */
size_t gateway_report_follow(struct gateway_report *report, const struct nk_cluster *cluster,
                             const struct gateway_router *router);

/* Stores an untrusted, packed ShardPositions from the shardhost of a node. Returns false if it is
 * malformed. */
bool gateway_report_positions(struct gateway_report *report, const char *node_id,
                              struct nk_bytes message, uint64_t now_us);

/* Returns the stored evidence. The pointer is valid until gateway_report_close. */
const struct evidence *gateway_report_evidence(const struct gateway_report *report);

/* Returns whether the cluster has no registry because an upgrade from 0.5.0 is in progress. */
bool gateway_report_upgrading(const struct gateway_report *report);

/* Records the longest round-trip time to a shardhost, by which some time limits are extended. */
void gateway_report_round_trip(struct gateway_report *report, uint64_t round_trip_us);

/* Records the allowance for congested links, by which reports remain valid for longer. */
void gateway_report_congestion(struct gateway_report *report, uint64_t congestion_us);

void gateway_report_port(struct gateway_report *report, bool answers); /* the gRPC port */
void gateway_report_users(struct gateway_report *report, bool current);
void gateway_report_stop(struct gateway_report *report);

/* Evaluates the evidence if it has changed or aged, and publishes the result. `registered` says
 * whether the gateway is registered with gossip. Call it on every tick. */
void gateway_report_show(struct gateway_report *report, bool registered, uint64_t now_us);
