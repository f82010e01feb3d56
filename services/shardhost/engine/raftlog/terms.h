#pragma once

/* Records the term of each log entry of one shard, as runs of consecutive entries. An index and a
 * term identify an entry (Raft's Log Matching Property), so two logs with the same runs have the
 * same entries. It is private to raftlog and is used only on the event loop thread.
 *
 * Unlike spans.h, the runs depend only on ENTRY records, and not on segments or snapshots.
 * Appending an entry of the current term accesses no allocated memory. */

#include "services/shardhost/engine/raftlog/raftlog.h"

/* The zero value has no entries. */
struct raftlog_terms {
    /* The first entry of each run, in ascending order. A run ends before the next one. */
    struct raftlog_position *runs;
    size_t count;
    size_t capacity;

    /* The last entry of the last run. */
    struct raftlog_position last;
};

void raftlog_terms_deinit(struct raftlog_terms *terms);

/* Adds an entry, which overwrites the entries with the same or a higher index. An entry that leaves
 * a hole also discards the entries before the hole. */
void raftlog_terms_add(struct raftlog_terms *terms, struct raftlog_position entry);

/* Discards the runs that end at or before `index`, except for the last run. */
void raftlog_terms_trim(struct raftlog_terms *terms, uint64_t index);

/* Returns `hash`, extended with the entries that are live if `released` is the released position.
 * See "Checkpoints" in FORMAT.md. */
uint64_t raftlog_terms_hash(const struct raftlog_terms *terms, struct raftlog_position released,
                            uint64_t hash);
