#pragma once

/* SHARD_OP_TRANSFER (Admin.TransferShard) moves a replica of a shard, its leadership, or both to a
 * node.
 *
 * The handler never waits. While work remains, the leader performs the next step and returns
 * NK_NOT_LEADER with the node at which the gateway should retry. Each step is derived from the
 * group's configuration alone, so the request is idempotent and any leader can continue the
 * transfer.
 *
 * raft/leader.c implements the leadership transfer itself, and manual_move.c moves the replica. */

#include "services/shardhost/replica/replica.h"

/* Handles SHARD_OP_TRANSFER. Responds with NK_INVALID or NK_CONFLICT if the group's current
 * configuration does not allow the transfer. */
void leader_transfer_serve_shard(const struct request *request);

/* Handles SHARD_OP_TRANSFER_NODE (Admin.TransferNode), which either moves the leadership of all
 * shards away from this host or allows the host to lead shards again. evacuation.c performs the
 * transfers. */
void leader_transfer_serve_node(struct host *host, struct caller caller, struct nk_bytes message);

/* Returns true if this host runs on the node `node_id`. Otherwise, redirects the caller to that
 * node, or responds with NK_CONFLICT if the node is unknown or down. */
bool leader_transfer_require_node(struct host *host, struct caller caller, const char *node_id);
