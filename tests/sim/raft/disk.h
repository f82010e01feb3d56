#pragma once

/* Models the durable state of a replica, which consists of its records in the shared log and its
 * flushed state machine.
 *
 * Syncs complete in order. A crash preserves all synced writes and a random prefix of the
 * others. */

#include "common/base/prng.h"
#include "tests/sim/raft/invariants.h"

/* A log, stored as the term of each entry at position index - 1. The entries themselves are in the
 * invariant checker. A term at or below an installed snapshot may be unknown, which is stored as
 * 0. */
struct disk_log {
    raft_term *terms;
    raft_index last;
    size_t capacity;
};

/* The state machine after a given entry has been applied. */
struct disk_state {
    raft_index index;
    raft_term term;
    uint64_t hash;
    struct raft_configuration configuration;
};

/* The writes of one raft_ready that have not been synced yet. */
struct disk_sync {
    struct disk_sync *next;

    /* The persist_id of the raft_ready. */
    uint64_t id;
    uint64_t started_ms;
    uint64_t done_ms;
    raft_term term;
    raft_id voted_for;

    /* The index of terms[0], or 0 if there are no entries. */
    raft_index first;
    raft_term *terms;
    size_t count;
};

struct disk {
    raft_term term;
    raft_id voted_for;
    struct disk_log log;

    /* The last index of a snapshot whose last entry was not in the log. Log entries up to this
     * index are invalid. */
    raft_index skipped;

    /* The state at the start of the log. */
    struct disk_state base;

    /* The last flushed state. The invariant is base.index <= state.index. */
    struct disk_state state;

    /* Set if `state` is corrupt. */
    bool corrupt;

    /* The syncs in progress, oldest first. */
    struct disk_sync *syncs;
};

void disk_init(struct disk *disk, const struct raft_configuration *configuration);
void disk_deinit(struct disk *disk);

/* Returns the term of an entry, or 0 if the entry is missing or its term is unknown. */
raft_term disk_log_term(const struct disk_log *log, raft_index index);

/* Stores the term of an entry and discards all later entries. */
void disk_log_put(struct disk_log *log, raft_index index, raft_term term);
void disk_log_truncate(struct disk_log *log, raft_index last);

/* Starts persisting a raft_ready. The sync completes at `done_ms`. */
void disk_sync_begin(struct disk *disk, const struct raft_ready *ready, uint64_t now_ms,
                     uint64_t done_ms);

/* Completes the oldest sync if it is due at `now_ms`. Returns its persist_id, or 0 if no sync is
 * due. */
uint64_t disk_sync_end(struct disk *disk, uint64_t now_ms);
void disk_crash(struct disk *disk, struct nk_prng *prng);

/* Makes `state` durable. The previously flushed state becomes the start of the log. */
void disk_flush(struct disk *disk, const struct disk_state *state);

/* Replaces the state machine with a snapshot. Later log entries are preserved. */
void disk_install(struct disk *disk, const struct disk_state *state);

/* Returns the state with which a replica is opened. The caller frees out_restore->entries. */
void disk_restore(const struct disk *disk, const struct invariants *invariants,
                  struct raft_restore *out_restore);
