#pragma once

/* Which stores hold the replicas of each shard, as recorded when the shard is first used.
 *
 * The record is a key of the system shard: "shard/<number>", the configuration that the group
 * begins with.  It is written by compare-and-set before a replica is created: two hosts with
 * different views of the cluster would otherwise create two groups for one shard.  From then on the
 * members change only through the group itself.
 *
 * On a single node the next entry of the system shard is certain as soon as it is proposed: it
 * comes before the first record of the new replica in the same log.  So the first use of a shard
 * waits for nothing there.  Loop thread. */

#include "services/shardhost/shard.h"

void assignments_open(struct host *host);
void assignments_close(struct host *host); /* drops the requests that wait */

/* A request for a shard that has no replica here: it waits until the shard's stores are known.
 * Then it goes on in host->ready, or is answered with the node to ask. */
void assignments_await(struct host *host, uint32_t shard, const struct request *request);

/* Goes on with what waits; returns when it wants to be called again at the latest. */
uint64_t assignments_tick(struct host *host);

/* Answers of the system shard's leader.  False: the frame is not from it. */
bool assignments_receive(struct host *host, nk_peer from, struct nk_bytes message);

/* Whether the system shard has a record of all shards that are in use here.  Data of a release
 * before 0.3 has none, and gets them before other nodes hear of this one. */
bool assignments_complete(const struct host *host);

/* Drops requests whose deadline has passed, and closes a link that is not needed any more. */
void assignments_expire(struct host *host, uint64_t now_us);
