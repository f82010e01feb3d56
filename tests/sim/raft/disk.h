#pragma once

/* The disk of a replica: its records in the shared log, and the durable state of its state machine.
 *
 * Syncs end in order.  A crash keeps what was synced, and an arbitrary beginning of the rest. */

#include "common/base/prng.h"
#include "tests/sim/raft/invariants.h"

/* Terms by index - 1; truth.h has the entries.  Those at or below an installed checkpoint may be
 * unknown: 0. */
struct disk_log {
    raft_term *terms;
    raft_index last;
    size_t capacity;
};

/* A state machine at an index. */
struct disk_state {
    raft_index index;
    raft_term term;
    uint64_t hash;
    struct raft_configuration configuration;
};

/* What one ready wants to be durable. */
struct disk_sync {
    struct disk_sync *next;
    uint64_t id; /* persist_id */
    uint64_t begun_ms;
    uint64_t done_ms;
    raft_term term;
    raft_id voted_for;
    raft_index first; /* of `terms`; 0: no entries */
    raft_term *terms;
    size_t count;
};

struct disk {
    raft_term term;
    raft_id voted_for;
    struct disk_log log;
    raft_index skipped;      /* a checkpoint ended here, and the log had not that entry: what it has
                             * up to there does not count */
    struct disk_state base;  /* where the log begins */
    struct disk_state state; /* base.index <= state.index */
    bool damaged;            /* `state` is lost */
    struct disk_sync *syncs; /* under way, oldest first */
};

void disk_init(struct disk *disk, const struct raft_configuration *configuration);
void disk_deinit(struct disk *disk);

raft_term disk_log_term(const struct disk_log *log, raft_index index); /* 0: none, or unknown */
void disk_log_put(struct disk_log *log, raft_index index,
                  raft_term term); /* what follows is void */
void disk_log_cut(struct disk_log *log, raft_index last);

/* Begins to make the ready durable; it will be at `done_ms`. */
void disk_sync_begin(struct disk *disk, const struct raft_ready *ready, uint64_t now_ms,
                     uint64_t done_ms);

/* Ends the oldest sync that is due at `now_ms`; returns its persist_id, 0: none is. */
uint64_t disk_sync_end(struct disk *disk, uint64_t now_ms);
void disk_crash(struct disk *disk, struct nk_prng *prng);

/* The state machine becomes durable; the log may begin at its last durable state. */
void disk_flush(struct disk *disk, const struct disk_state *state);

/* A checkpoint takes the place of the state machine.  The log keeps what follows it (S2). */
void disk_install(struct disk *disk, const struct disk_state *state);

/* What a replica is opened with; the caller frees out_restore->entries. */
void disk_restore(const struct disk *disk, const struct truth *truth,
                  struct raft_restore *out_restore);
