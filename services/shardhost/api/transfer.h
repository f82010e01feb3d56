#pragma once

/* SHARD_OP_TRANSFER: a node gets a replica of the shard, or leads it, or both
 * (Admin.TransferShard).
 *
 * Nothing waits here.  As long as something is to be done, the leader does the next step and
 * answers NK_NOT_LEADER with the node to ask next, where the gateway goes on asking.  Each step
 * follows from the members of the group alone, so a request that is sent again changes nothing,
 * and any leader goes on with it. */

#include "services/shardhost/replica/replica.h"

/* NK_INVALID, NK_CONFLICT: it cannot be done as the replicas are. */
void transfer_serve_shard(const struct request *request);

/* SHARD_OP_TRANSFER_NODE: this host is to lead nothing, which leader_balance.c carries out, or may
 * lead again (Admin.TransferNode). */
void transfer_serve_node(struct host *host, struct caller caller, struct nk_bytes message);
