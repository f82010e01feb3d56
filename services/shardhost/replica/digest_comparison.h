#pragma once

/* Detects replicas that have diverged, by comparing the digests of their state machines (kv.h).
 *
 * Each replica is visited once per raft.verify_interval_ms. A leader that has committed new entries
 * then starts a round, in which every member sends its digest at the leader's commit index to all
 * other members. Each member compares the digests with its own, so a mismatch remains known when
 * the leader changes. A mismatch is only reported, and the replicas continue to serve requests.
 *
 * All functions must be called on the event loop thread. */

#include "common/base/text.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"

struct host;
struct replica;

void verification_open(struct host *host);
void verification_close(struct host *host);

/* Visits the replicas that are due. Returns UINT64_MAX, because a host with peers wakes up
 * regularly to send heartbeats and therefore needs no timer. */
uint64_t verification_tick(struct host *host);

/* Handles a request or a digest from `store`. Messages from non-members are ignored. */
void verification_receive(struct host *host, uint64_t store,
                          const Norikv__Internal__V1__PeerDigest *message);

/* Sends the replica's current digest to the other members. Call it immediately after applying the
 * entry at replica->verification.requested_index. It does not step Raft. */
void verification_publish_digest(struct replica *replica);

/* Releases the state of a replica that is about to be freed. */
void verification_forget(struct replica *replica);

/* Returns the number of local replicas that differ from at least one other member. */
size_t verification_mismatch_count(const struct host *host);

/* Appends the shards of those replicas, each with the nodes from which it differs, as in
 * "1 (node0, node2), 7 (node2) and 3 more". */
void verification_list_mismatches(const struct host *host, struct nk_text *out);
