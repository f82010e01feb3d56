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

/* Sends the pending appends and all other queued peer messages, and trims the entry cache. Call
 * it at the end of each event loop iteration. */
uint64_t peer_messages_flush(struct host *host);
