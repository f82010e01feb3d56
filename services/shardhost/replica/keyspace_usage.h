#pragma once

/* Keeps the cumulative counters of keyspaces (usage.proto). The section "Usage" of
 * services/gateway/etcd/README.md explains the design. All functions must be called on the event
 * loop thread. */

#include "services/shardhost/replica/replica.h"

/* The recent increases cover the current window and the previous one. The watches of a gateway
 * that has sent no update for one window are no longer counted. */
#define KEYSPACE_USAGE_WINDOW_US (5 * NK_US_PER_SEC)

/* Counters that have not changed for this long are discarded. That removes the keyspaces whose
 * deletion this host has not applied, for example because its replica has moved. */
#define KEYSPACE_USAGE_IDLE_US   (24 * 3600 * NK_US_PER_SEC)

void keyspace_usage_open(struct host *host);
void keyspace_usage_close(struct host *host);

/* Discards idle counters. Returns UINT64_MAX, because that needs no timer. */
uint64_t keyspace_usage_tick(struct host *host);

/* Adds time that this host has spent on a keyspace. */
void keyspace_usage_add_time(struct host *host, struct nk_bytes name, uint64_t instance,
                             uint64_t duration_us);

/* Discards the counters of all instances of a name. */
void keyspace_usage_forget(struct host *host, struct nk_bytes name);

/* These functions respond to SHARD_OP_USAGE_UPDATE and SHARD_OP_USAGE_REPORT. */
void keyspace_usage_serve_update(struct host *host, struct caller caller,
                                 const Norikv__Internal__V1__ShardRequest *request);
void keyspace_usage_serve_report(struct host *host, struct caller caller,
                                 const Norikv__Internal__V1__ShardRequest *request);
