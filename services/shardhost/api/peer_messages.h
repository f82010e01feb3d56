#pragma once

/* Between the shards of this host and their replicas on others: carries out what the links say
 * (peers.h), and lets appends leave.  Loop thread. */

#include "services/shardhost/replica/replica.h"

/* A frame of another shardhost. */
void peer_messages_receive(struct host *host, nk_peer from, struct nk_bytes content);

/* Connects to the shardhosts of this cluster that the cluster's state names, if it has changed, and
 * lets support end and heartbeats leave.  After all frames that had come. */
void peer_messages_tick(struct host *host);
uint64_t peer_messages_next_tick_us(const struct host *host);

/* Whether replicas that do not lead get ticks, and so may campaign: not while the host stops, nor
 * while its log has waited for a sync for a second (P7). */
bool replication_may_campaign(const struct host *host);

/* An ordered stop: leaders hand over, so that no client waits for an election.  It is over when
 * another replica of each group leads, or after election_timeout_max_ms. */
void replication_stop(struct host *host);
bool replication_stopped(const struct host *host);

/* Whether another host has a replica of a shard that is here. */
bool replication_has_others(const struct host *host);

/* The end of a turn: the appends that are due leave, and with them all that was said to peers.
 * Entries in memory that are kept for other replicas shrink to raft.snapshot_log_bytes. */
void replication_flush(struct host *host);
