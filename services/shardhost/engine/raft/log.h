#pragma once

/* The in-memory part of the Raft log, which holds the entries from base + 1 to last. Terms never
 * decrease along the log, and the following invariants hold:
 *
 *   base <= applied <= commit <= last
 *   base <= applied <= persisted <= submitted <= last
 *
 * `commit` may exceed `persisted`, because the other replicas can form a quorum on their own.
 *
 * Pointers to entries are valid until the log is next modified. A payload is valid until its entry
 * is truncated or released. Committed entries are never truncated, and unapplied entries are never
 * released. */

#include "common/base/list.h"

#include "types.h"

struct raft_log {
    /* The index and term of the entry that precedes the first entry in memory. Both are 0 if there
     * is no such entry. */
    raft_index base;
    raft_term base_term;

    /* The entries are stored in slots[head .. head + count). `slots` is NULL if `capacity` is 0. */
    struct raft_entry *slots;
    size_t head;
    size_t count;
    size_t capacity;

    /* The payload blocks, one per batch, in ascending index order. */
    struct nk_list blocks;

    /* The last entry that was passed to the host for persisting, and the last entry that the host
     * has reported as durable. */
    raft_index submitted;
    raft_index persisted;
    raft_index commit;
    raft_index applied;

    /* The sizes of the entries after `applied` and up to `applied`, respectively, including
     * RAFT_ENTRY_BYTES of overhead per entry. */
    size_t unapplied_bytes;
    size_t retained_bytes;
};

/* Initializes an empty log. All entries up to `base` must already have been applied. */
void raft_log_init(struct raft_log *log, raft_index base, raft_term base_term);
void raft_log_deinit(struct raft_log *log);

static inline raft_index raft_log_last(const struct raft_log *log)
{
    return log->base + log->count;
}

static inline size_t raft_entry_bytes(const struct raft_entry *entry)
{
    return RAFT_ENTRY_BYTES + entry->payload.size;
}

/* Returns the entry at `index`. Requires base < index <= last. */
const struct raft_entry *raft_log_at(const struct raft_log *log, raft_index index);

/* Returns the term of the entry at `index`. Requires base <= index <= last. */
raft_term raft_log_term(const struct raft_log *log, raft_index index);
raft_term raft_log_last_term(const struct raft_log *log);

/* Returns the highest index <= min(limit, last) whose term is at most `term`. If that index is no
 * longer in memory, returns an upper bound for it that is below `base`. */
raft_index raft_log_last_not_after(const struct raft_log *log, raft_index limit, raft_term term);

/* Appends one entry in `term` for each payload. The payloads are copied. */
void raft_log_append_payloads(struct raft_log *log, raft_term term, enum raft_entry_kind kind,
                              const struct nk_bytes *payloads, size_t count);

/* Appends copies of `entries`. Their indexes must continue the log, and their terms must not
 * decrease. */
void raft_log_append_entries(struct raft_log *log, const struct raft_entry *entries, size_t count);

/* Removes the entries at and after `first`, which must not be committed. */
void raft_log_truncate(struct raft_log *log, raft_index first);

/* Returns the last entry that may be applied. It must be both committed and locally persisted,
 * because the state machine could otherwise flush changes that the log loses in a crash. */
static inline raft_index raft_log_appliable(const struct raft_log *log)
{
    return log->commit < log->persisted ? log->commit : log->persisted;
}

/* Advances `applied` to `index`. Requires applied <= index <= raft_log_appliable(log). */
void raft_log_set_applied(struct raft_log *log, raft_index index);

/* Updates the log after a snapshot that ends at `index` has been installed, marking all entries up
 * to `index` as persisted and applied. If the log contains an entry with this index and term, keeps
 * the later entries and returns true. Otherwise, empties the log and returns false. Requires base
 * <= index. */
bool raft_log_install(struct raft_log *log, raft_index index, raft_term term);

/* Releases the applied entries up to `unneeded`, and then further applied entries, oldest first,
 * until at most `retained_bytes_max` remain. */
void raft_log_release(struct raft_log *log, raft_index unneeded, size_t retained_bytes_max);

/* Returns how many entries starting at `first` fit into one append. The first entry is included
 * even if it exceeds the limits. */
size_t raft_log_batch(const struct raft_log *log, raft_index first, size_t count_max,
                      size_t bytes_max);

/* Returns whether all invariants hold. Takes time linear in the number of entries. */
bool raft_log_check(const struct raft_log *log);
