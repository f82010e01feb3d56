#pragma once

/* The gossip client, which every role except gossip uses. It registers with a gossip process,
 * renews its lease, reports shards and follows the cluster state. If that gossip process fails, the
 * client searches for another. All functions must be called on the event loop thread. */

#include "common/view/cluster.h"
#include "common/service/service.h"
#include "proto/frame.h"

struct nk_gossip_client;

/* Creates a client. `self` is copied and advertised through gossip. `context` is borrowed, and its
 * metrics must not be rendered after nk_gossip_client_close.
 *
 * `context` must come from nk_bus_context. The client passes the cluster ID and the cluster version
 * to the bus, and calls nk_bus_tick. */
void nk_gossip_client_open(const struct nk_service_context *context,
                           const struct nk_cluster_member *self,
                           struct nk_gossip_client **out_client);
void nk_gossip_client_close(struct nk_gossip_client **client);

const struct nk_cluster_member *nk_gossip_client_self(const struct nk_gossip_client *client);

/* Replaces the advertised record with a copy of `self`. The node ID, role and incarnation must not
 * change. */
void nk_gossip_client_set_self(struct nk_gossip_client *client,
                               const struct nk_cluster_member *self);

/* Handles a received frame. Returns false if the frame is not intended for the gossip client. */
bool nk_gossip_client_receive(struct nk_gossip_client *client, nk_peer from,
                              enum nk_frame_type type, struct nk_bytes message);

/* Sends the messages that are due. Returns the time of the next tick on the nk_mono_us clock. */
uint64_t nk_gossip_client_tick(struct nk_gossip_client *client);

/* Queues a report that a local shard is new or has a new leader or term. Reports are sent in
 * batches on the next tick. */
void nk_gossip_client_report_shard(struct nk_gossip_client *client,
                                   const struct nk_cluster_shard *shard);

/* Returns whether this process holds an unexpired lease from gossip. */
bool nk_gossip_client_registered(const struct nk_gossip_client *client);

const struct nk_cluster *nk_gossip_client_cluster(const struct nk_gossip_client *client);

/* Returns a counter that increases whenever the cluster state changes. */
uint64_t nk_gossip_client_generation(const struct nk_gossip_client *client);

/* Returns NK_CONFLICT if another live process has the same node ID and role, in which case this
 * process must exit. Otherwise, returns NK_OK. */
enum nk_err nk_gossip_client_fault(const struct nk_gossip_client *client);

/* Applies nk_cluster_check_releases to the highest version that this process has seen in its own
 * cluster. A later view may show a lower version, if it lists only shardhosts that have missed the
 * advance. */
enum nk_err nk_gossip_client_check_version(const struct nk_gossip_client *client,
                                           struct nk_text *reason);
