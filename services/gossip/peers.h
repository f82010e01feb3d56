#pragma once

/* Replicates registrations between the gossip processes of different nodes.
 *
 * Each gossip process keeps a link to every live peer that SWIM reports, and sends a state
 * request over it once per second. The peer responds to the first request with a snapshot and then
 * pushes each change as a delta. Every request carries the last sequence number received, so the
 * peer can detect a lost delta and send a new snapshot. */

#include "common/service/service.h"
#include "services/gossip/swim/swim.h"

#include "epoch.h"
#include "processes.h"
#include "resolver.h"

struct gossip_peers;

/* Creates the peer table. All arguments are borrowed until gossip_peers_close. */
void gossip_peers_open(const struct nk_service_context *context, struct gossip_processes *processes,
                       struct gossip_epoch *epoch, struct gossip_resolver *resolver,
                       struct gossip_peers **out_peers);
void gossip_peers_close(struct gossip_peers **peers);

/* Handles a SWIM membership event for another gossip process. */
void gossip_peers_changed(struct gossip_peers *peers, const struct swim_member *member,
                          uint64_t now_us);

/* Requests a new snapshot from every peer. This must be called after joining a cluster, because the
 * shard reports of cluster members are ignored until this process has joined. */
void gossip_peers_refetch(struct gossip_peers *peers);

/* Returns whether this process has recently opened a link to a live peer and is still waiting for
 * that peer's first update. */
bool gossip_peers_connecting(const struct gossip_peers *peers, uint64_t now_us);

/* Returns true, and reports the rejection, if `member` belongs to another cluster. */
bool gossip_peers_reject_foreign(struct gossip_peers *peers,
                                 const struct nk_cluster_member *member);

/* These functions handle a state request or a state update from a peer. They return false if the
 * message is invalid or does not come from a peer. */
bool gossip_peers_receive_request(struct gossip_peers *peers, nk_peer from, struct nk_bytes message,
                                  uint64_t now_us);
bool gossip_peers_receive_update(struct gossip_peers *peers, nk_peer from, struct nk_bytes message,
                                 uint64_t now_us);

/* Sends the requests that are due and pushes local changes to subscribers. Returns the time of the
 * next tick. */
uint64_t gossip_peers_tick(struct gossip_peers *peers, uint64_t now_us);
