#pragma once

/* Connects the local replicas to the peer transport (peers.h). It delivers incoming messages and
 * liveness events to the Raft groups, and sends their appends. All functions must be called on the
 * event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Processes a frame from another shardhost. */
void peer_messages_receive(struct host *host, nk_peer from, struct nk_bytes content);

/* Connects to newly discovered shardhosts, expires store liveness support and sends the heartbeats
 * that are due. Must be called after the received frames have been processed. */
uint64_t peer_messages_tick(struct host *host);
uint64_t peer_messages_next_tick_us(const struct host *host);

/* Returns whether followers receive ticks and can therefore start elections. Ticks are suspended
 * during shutdown, and while a log sync has been in progress for a second or more. */
bool peer_messages_may_campaign(const struct host *host);

/* Starts transferring the leadership of all shards for a graceful shutdown, so that clients do not
 * have to wait for elections. This phase is complete when every group has another leader, or after
 * election_timeout_max_ms. */
void peer_messages_begin_shutdown(struct host *host);
bool peer_messages_shutdown_complete(const struct host *host);

/* Returns whether any local shard also has a replica on another host. */
bool peer_messages_has_remote_replicas(const struct host *host);

/* Sends the pending appends and all other queued peer messages, and trims the entries cached for
 * followers to raft.snapshot_log_bytes. Call it at the end of each event loop iteration. */
uint64_t peer_messages_flush(struct host *host);
