#pragma once

/* What gossip processes of different nodes tell each other about the processes that are registered
 * with them.
 *
 * Each one has a link to each live other one, and asks over it once a second for what is registered
 * there.  The answer is the whole, once; from then on each change comes at once.  A request says
 * what has come, so a lost change is made up for with the next one.  SWIM says who is there and
 * where (swim/). */

#include "common/service/service.h"
#include "services/gossip/swim/swim.h"

#include "epoch.h"
#include "processes.h"
#include "resolver.h"

struct gossip_peers;

/* All are borrowed until close. */
void gossip_peers_open(const struct nk_service_context *context, struct gossip_processes *processes,
                       struct gossip_epoch *epoch, struct gossip_resolver *resolver,
                       struct gossip_peers **out_peers);
void gossip_peers_close(struct gossip_peers **peers);

/* An event of SWIM about another gossip process. */
void gossip_peers_changed(struct gossip_peers *peers, const struct swim_member *member,
                          uint64_t now_us);

/* Requests the full state from every peer again. Call it after joining a cluster, because a process
 * without a cluster ignores the shards that the members of a cluster report. */
void gossip_peers_refetch(struct gossip_peers *peers);

/* Returns whether the first update from a live peer is still expected over a new link. */
bool gossip_peers_connecting(const struct gossip_peers *peers, uint64_t now_us);

/* Returns true, and reports the rejection, if `member` belongs to another cluster. */
bool gossip_peers_reject_foreign(struct gossip_peers *peers,
                                 const struct nk_cluster_member *member);

/* False: not from the gossip process of another node, or senseless. */
bool gossip_peers_receive_request(struct gossip_peers *peers, nk_peer from, struct nk_bytes message,
                                  uint64_t now_us);
bool gossip_peers_receive_update(struct gossip_peers *peers, nk_peer from, struct nk_bytes message,
                                 uint64_t now_us);

/* Sends requests, and what has changed here.  Returns when it wants to be called again. */
uint64_t gossip_peers_tick(struct gossip_peers *peers, uint64_t now_us);
