#pragma once

/* What the raft log has of one shard, put together at the start with what its tables have.
 *
 * The log is read from its oldest record on, so it shows entries that were overwritten later, and
 * entries that tables have already.  A follower leaves more than a leader: entries that were never
 * committed, entries of a former leader behind a snapshot, tables that are ahead of an old log.
 * All of that is legal.  An example, with tables up to entry 4 of term 3:
 *
 *     in the log      1.1 2.1 3.1 4.1 5.1   snapshot 4.3   5.3 6.3 7.3   6.4
 *     what counts                                          5.3           6.4
 *
 * (5.1 means index 5, term 1.)  Here 5.1 conflicts with 4.3, which is committed, and 6.4 of a later
 * leader voids 6.3 and 7.3. */

#include "services/shardhost/lsm/lsm.h"
#include "services/shardhost/raft/raft.h"
#include "services/shardhost/raftlog/raftlog.h"

struct replay_entry {
    raft_term term;
    raft_index index;
    uint8_t kind;
    size_t offset; /* of its payload in `payloads` */
    size_t size;
};

struct replay {
    struct lsm_sequence applied; /* position of the tables */
    bool tables_lost;            /* there are none: `applied` is the last entry before those of the
                                  * log; its term is 0 if the log does not say it */

    bool forgotten; /* the replica was deleted, and no other one came */

    /* The last STATE. */
    raft_term term;
    raft_id vote;
    uint64_t replica; /* 0: the log knows none */
    struct raftlog_position released;
    bool never_written; /* no entry up to `released` was a command */
    struct raftlog_position base;
    bool had_base; /* or one before it: a checkpoint has replaced entries that the log still has */

    raft_index last;              /* highest index that the log has; 0: none */
    raft_index missing;           /* the log goes on behind a gap that starts here; 0: no gap */
    struct replay_entry *entries; /* applied + 1 onward */
    size_t count;
    size_t capacity;
    struct nk_buf payloads;
};

/* `applied` is the position of the tables. */
void replay_init(struct replay *replay, struct lsm_sequence applied);
void replay_init_lost(struct replay *replay); /* the tables are damaged */
void replay_deinit(struct replay *replay);

/* Takes the next record of the shard. */
void replay_add(struct replay *replay, const struct raftlog_record *record);

/* After the last record.  NK_CORRUPT: log and tables contradict each other; NK_FORMAT_TOO_NEW: a
 * later version wrote an entry.  *out_what says how. */
NK_MUST_CHECK enum nk_err replay_check(const struct replay *replay, const char **out_what);

/* The tables end before entries that only they can have had: they are lost, or older ones. */
bool replay_tables_behind(const struct replay *replay);

/* Returns the position at which a replica without tables may start with an empty state machine:
 * the released position if the last STATE says that the replica was never written, or else zero. */
struct lsm_sequence replay_empty_position(const struct replay *replay);

/* After replay_init with replay_empty_position: whether the log alone has every command of the
 * shard, so that new tables can be made of it. */
bool replay_is_complete(const struct replay *replay);

/* The highest index up to which tables and log together have every entry. */
raft_index replay_whole_up_to(const struct replay *replay);

/* The entries above the tables, for raft; the caller frees the array, payloads are borrowed. */
struct raft_entry *replay_entries(const struct replay *replay);
