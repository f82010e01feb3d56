#pragma once

/* A fixture with a single real replica, which has ID 1, and the liveness state of its store. The
 * test plays the roles of the other replicas, the disk and the state machine. Each call leaves the
 * output of its last step in `ready`. */

#include "services/shardhost/engine/liveness/liveness.h"
#include "services/shardhost/engine/raft/raft.h"

/* The store that holds replica `id`. */
#define SOLO_STORE(id)       ((uint64_t)100 + (id))

/* The epoch in which the other stores support this store. */
#define SOLO_EPOCH           ((uint64_t)7)

#define SOLO_HEARTBEAT_MS    ((uint64_t)100)
#define SOLO_TIMEOUT_MIN_MS  ((uint64_t)400)
#define SOLO_TIMEOUT_MAX_MS  ((uint64_t)600)
#define SOLO_LEASE_MS        ((uint64_t)360)

/* An upper bound on the delay before the first campaign. */
#define SOLO_CAMPAIGN_MS_MAX (SOLO_TIMEOUT_MAX_MS - SOLO_TIMEOUT_MIN_MS + SOLO_HEARTBEAT_MS / 4)

/* The highest replica ID whose store is registered as a peer. */
#define SOLO_PEERS_MAX       ((raft_id)9)

struct solo {
    struct raft_options options;

    /* The last heartbeat sent to each replica's store, indexed by replica ID. */
    struct liveness_heartbeat heartbeats[SOLO_PEERS_MAX + 1];
    struct liveness *liveness;
    struct raft_node *node;
    uint64_t now_ms;
    struct raft_ready ready;
};

struct raft_options solo_options(void);

/* Returns a configuration in which replicas 1 to `voter_count` are voters. */
struct raft_configuration solo_voters(size_t voter_count);

/* Opens the replica as a member of a new group. */
void solo_open(struct solo *solo, size_t voter_count);
void solo_open_with(struct solo *solo, const struct raft_options *options,
                    const struct raft_restore *restore);
/* Opens the replica with `count` persisted but unapplied entries that have the given terms. */
void solo_open_log(struct solo *solo, size_t voter_count, raft_term term, const raft_term *terms,
                   size_t count);
void solo_close(struct solo *solo);

enum nk_err solo_step(struct solo *solo, const struct raft_event *event);

/* Delivers an event that has no arguments. */
void solo_event(struct solo *solo, enum raft_event_type type);

/* Reports that the state machine is corrupt and was durable up to the given index. */
void solo_corrupt(struct solo *solo, raft_index snapshot_min_index);

/* Delivers a liveness event for the store of replica `id`. */
void solo_store_event(struct solo *solo, enum raft_event_type type, raft_id id);
void solo_tick(struct solo *solo, uint64_t after_ms);
void solo_receive(struct solo *solo, struct raft_message message);

/* Reports the write in the last ready as durable. */
void solo_persisted(struct solo *solo);

/* Applies all entries that raft_committed_entries returns. */
void solo_apply(struct solo *solo);

/* Proposes `count` payloads of `size_bytes` bytes each, filled with 'x'. */
enum nk_err solo_propose(struct solo *solo, size_t count, size_t size_bytes);

/* Produces and returns the pending append for replica `id`, or NULL if no append is pending. */
const struct raft_message *solo_append_to(struct solo *solo, raft_id id);
bool solo_is_due(const struct solo *solo, raft_id id, bool now);

/* Sends a heartbeat to the store of replica `id` and delivers the reply immediately. */
void solo_supported_by(struct solo *solo, raft_id id);

/* Makes the replica win an election and persist the first entry of its term. */
void solo_lead(struct solo *solo);

/* Like solo_lead, but also obtains the support of all followers, and commits and applies the
 * log. */
void solo_establish(struct solo *solo);

/* Delivers an append from leader `from`, with entries of the given terms following index
 * `previous`. */
void solo_append(struct solo *solo, raft_id from, raft_term term, raft_index previous,
                 raft_term previous_term, const raft_term *terms, size_t count, raft_index commit);

/* Delivers an append reply that acknowledges the entries up to `index` as durable. */
void solo_acked(struct solo *solo, raft_id from, raft_index index);

/* Delivers an append reply that rejects an append and carries the given hint. */
void solo_rejected(struct solo *solo, raft_id from, raft_index rejected_index, raft_index hint,
                   raft_term hint_term);

struct raft_status solo_status(const struct solo *solo);

/* Returns the first message of the given type to `to` in the last ready, or NULL. */
const struct raft_message *solo_sent(const struct solo *solo, enum raft_message_type type,
                                     raft_id to);
