#pragma once

/* The gossip client, which every role except gossip uses. It registers with a gossip process,
 * renews its lease, reports shards and follows the cluster state. If that gossip process fails, the
 * client searches for another. All functions must be called on the event loop thread. */

#include "common/cluster/cluster.h"
#include "common/service/service.h"
#include "proto/frame.h"

struct nk_member;

/* Creates a client. `self` is copied and advertised through gossip. `context` is borrowed, and its
 * metrics must not be rendered after nk_member_close.
 *
 * `context` must come from nk_bus_context. The client passes the cluster ID and the cluster version
 * to the bus, and calls nk_bus_tick. */
void nk_member_open(const struct nk_service_context *context, const struct nk_cluster_member *self,
                    struct nk_member **out_client);
void nk_member_close(struct nk_member **client);

const struct nk_cluster_member *nk_member_self(const struct nk_member *client);

/* Replaces the advertised record with a copy of `self`. The node ID, role and incarnation must not
 * change. */
void nk_member_change(struct nk_member *client, const struct nk_cluster_member *self);

/* Handles a received frame. Returns false if the frame is not intended for the gossip client. */
bool nk_member_receive(struct nk_member *client, nk_peer from, enum nk_frame_type type,
                       struct nk_bytes message);

/* Sends the messages that are due. Returns the time of the next tick on the nk_mono_us clock. */
uint64_t nk_member_tick(struct nk_member *client);

/* Queues a report that a local shard is new or has a new leader or term. Reports are sent in
 * batches on the next tick. */
void nk_member_report_shard(struct nk_member *client, const struct nk_cluster_shard *shard);

/* Returns whether this process holds an unexpired lease from gossip. */
bool nk_member_registered(const struct nk_member *client);

const struct nk_cluster *nk_member_cluster(const struct nk_member *client);

/* Returns a counter that increases whenever the cluster state changes. */
uint64_t nk_member_generation(const struct nk_member *client);

/* Returns NK_CONFLICT if another live process has the same node ID and role, in which case this
 * process must exit. Otherwise, returns NK_OK. */
enum nk_err nk_member_fault(const struct nk_member *client);
