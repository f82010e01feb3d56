#pragma once

/* Which shards still need which segment, and what their next STATE has to say.  Private to raftlog;
 * loop thread.
 *
 * A segment is needed for two reasons.  A shard has unreleased entries in it: a hold.  Or the STATE
 * of a shard has to be copied to a newer segment first, because it is in this one, or because it
 * does not say yet that entries in this one were released.  There is at most one hold per shard and
 * segment, and one STATE per shard, so the ledger does not grow with the number of records.
 *
 * When an entry with a configuration is dropped, the STATE has to repeat it.  So the ledger keeps
 * those that can still be in force: the one at the released index, and later ones.
 *
 * Invariants: segments are consecutive, and records only ever go to the newest; along the holds of
 * a shard, oldest segment first, index_max rises, and released < index_max. */

#include "common/base/list.h"
#include "common/base/map.h"

#include "services/shardhost/raftlog/raftlog.h"
#include "services/shardhost/raftlog/spans.h"

struct raftlog_segment {
    struct nk_list link; /* in raftlog_ledger.segments */
    uint64_t sequence;
    uint64_t length; /* 0: the newest one */
    struct nk_list holds;
    struct nk_list states; /* of the shards whose STATE is to be copied before it is dropped */
};

struct raftlog_shard {
    uint32_t id;
    struct raftlog_position released; /* entries up to here are not needed */
    bool released_never_written;      /* none of these entries was a command */
    struct nk_list holds;             /* oldest segment first */
    struct nk_list state;    /* in raftlog_segment.states; unlinked: the log has no state of it */
    uint64_t state_sequence; /* of that segment */

    /* As the newest STATE has it. */
    uint64_t term;
    uint64_t vote;
    uint64_t replica;
    struct raftlog_position told; /* `released` */
    bool told_never_written;
    struct raftlog_position base;

    struct nk_list configurations; /* by rising index; the first may be below `told` */
    struct raftlog_spans spans;
};

struct raftlog_configuration {
    struct nk_list link;
    uint64_t index; /* in force from here on */
    bool of_base;   /* committed, so no entry voids it */
    size_t size;
    uint8_t bytes[];
};

struct raftlog_hold {
    struct nk_list of_segment;
    struct nk_list of_shard;
    struct raftlog_segment *segment;
    struct raftlog_shard *shard;
    uint64_t index_max; /* the highest index of the shard in the segment that is not void */
    uint64_t term;      /* at least that of this entry */
};

struct raftlog_ledger {
    struct nk_map shards;    /* id -> raftlog_shard */
    struct nk_list segments; /* oldest first */
    size_t segment_count;
    uint64_t closed_bytes; /* of all segments but the newest */
    bool newest_closed; /* the next record goes to another segment: the newest may go like others */
    uint64_t retained_max; /* raftlog_set_retained_max */
};

void raftlog_ledger_init(struct raftlog_ledger *ledger);
void raftlog_ledger_deinit(struct raftlog_ledger *ledger);

/* A new newest segment; the one before it has `previous_length` bytes. */
void raftlog_ledger_grow(struct raftlog_ledger *ledger, uint64_t sequence,
                         uint64_t previous_length);

/* `record` was laid out in the newest segment. */
void raftlog_ledger_note(struct raftlog_ledger *ledger, const struct raftlog_record *record);

void raftlog_ledger_release(struct raftlog_ledger *ledger, uint32_t shard,
                            struct raftlog_position position);
void raftlog_ledger_release_never_written(struct raftlog_ledger *ledger, uint32_t shard,
                                          struct raftlog_position position);

/* Fills in what a STATE has to say besides what it is told.  Borrowed until the next
 * raftlog_ledger_note. */
void raftlog_ledger_complete(const struct raftlog_ledger *ledger, struct raftlog_record *state);

/* See raftlog_configuration. */
struct nk_bytes raftlog_ledger_configuration(const struct raftlog_ledger *ledger, uint32_t shard,
                                             uint64_t index);

/* Whether the log knows the shard at all. */
bool raftlog_ledger_knows(const struct raftlog_ledger *ledger, uint32_t shard);

/* The oldest segment if it has no holds, takes no more records and is not kept for other replicas;
 * else NULL.  The only segment stays until a copy of one of its STATE records can begin another
 * one. */
struct raftlog_segment *raftlog_ledger_unheld(const struct raftlog_ledger *ledger);

/* The oldest segments without holds, which only other replicas may need: how many there are, and
 * their bytes. */
uint64_t raftlog_ledger_retained(const struct raftlog_ledger *ledger, size_t *out_count);

/* The oldest segment; 0: there is none. */
uint64_t raftlog_ledger_oldest(const struct raftlog_ledger *ledger);

/* The last of the oldest segments that have neither holds nor states, so that nothing has to be
 * written before they are dropped; 0: there is none.  They stay so. */
uint64_t raftlog_ledger_last_needless(const struct raftlog_ledger *ledger);

/* The length of a closed segment; 0: it is gone, or not closed. */
uint64_t raftlog_ledger_length(const struct raftlog_ledger *ledger, uint64_t sequence);

/* What the log has of the shard's entries; NULL: nothing.  Borrowed until the next
 * raftlog_ledger_note. */
const struct raftlog_spans *raftlog_ledger_spans(const struct raftlog_ledger *ledger,
                                                 uint32_t shard);

/* Whether dropping segments is worth a group commit of its own: it frees at least twice the bytes
 * that the copies of the STATE records take. */
bool raftlog_ledger_worth_dropping(const struct raftlog_ledger *ledger, uint64_t segment_bytes);

/* A STATE to be copied before `segment` is dropped; false: there is none left.  Borrowed until the
 * next raftlog_ledger_note. */
bool raftlog_ledger_state_in(const struct raftlog_segment *segment,
                             struct raftlog_record *out_record);

/* The oldest segment before `limit` that is kept for other replicas only, and has a STATE that is
 * to be copied; NULL: none. */
struct raftlog_segment *raftlog_ledger_outdated(const struct raftlog_ledger *ledger,
                                                uint64_t limit);

/* Removes the oldest segment, which has neither holds nor states. */
void raftlog_ledger_drop(struct raftlog_ledger *ledger);

/* A hold of a shard that is not skipped, on the oldest segment that has one; NULL: none but the
 * newest segment has.  `skip` may be NULL. */
const struct raftlog_hold *raftlog_ledger_oldest_hold(const struct raftlog_ledger *ledger,
                                                      bool (*skip)(void *ctx, uint32_t shard),
                                                      void *ctx);

/* Asserts the invariants; true. */
bool raftlog_ledger_check(const struct raftlog_ledger *ledger);
