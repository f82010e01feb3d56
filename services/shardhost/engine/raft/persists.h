#pragma once

/* Tracks the writes that the host has not yet reported as durable. Each write has a persist ID and
 * covers the log up to some index. IDs increase and the host persists in order, so reporting an ID
 * also completes all smaller IDs. */

#include "types.h"

#define RAFT_PERSISTS_MAX ((size_t)16)

struct raft_persist {
    uint64_t id;

    /* The last index that this write makes durable. It is lowered if the log is truncated. */
    raft_index last;
};

struct raft_persists {
    /* The highest IDs that have been issued and reported, respectively. done <= issued. */
    uint64_t issued;
    uint64_t done;

    /* A ring buffer of the pending writes, in ascending ID order. */
    size_t first;
    size_t count;
    struct raft_persist ring[RAFT_PERSISTS_MAX];
};

/* Returns a new ID for a write that covers the log up to `last`. If the ring is full, the write is
 * merged with the newest pending write, whose entries are then considered durable slightly
 * later. */
uint64_t raft_persists_issue(struct raft_persists *persists, raft_index last);

/* Completes all writes up to `id`, which must have been issued. Returns the highest index that they
 * cover, or 0 if they were already complete. */
raft_index raft_persists_report(struct raft_persists *persists, uint64_t id);

/* Excludes the entries at and after `first` from all pending writes after the log has been
 * truncated. Otherwise, the completion of those writes would wrongly mark the replacement entries
 * as durable. */
void raft_persists_truncate(struct raft_persists *persists, raft_index first);
