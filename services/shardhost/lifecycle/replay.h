#pragma once

/* Reconciles the Raft log records of one shard with its tables at startup.
 *
 * The log is read from its oldest record, so it includes entries that were later overwritten and
 * entries that are already in the tables. On a follower, it is also valid to find uncommitted
 * entries, entries of a former leader that a snapshot has superseded, and tables that are ahead of
 * the log. In this example, 5.1 means index 5 in term 1, and the tables end at 4.3:
 *
 *     in the log      1.1 2.1 3.1 4.1 5.1   snapshot 4.3   5.3 6.3 7.3   6.4
 *     recovered                                            5.3           6.4
 *
 * Entry 5.1 is discarded because it conflicts with the committed entry 4.3. Entry 6.4, from a later
 * leader, replaces 6.3 and 7.3. */

#include "services/shardhost/engine/lsm/lsm.h"
#include "services/shardhost/engine/raft/raft.h"
#include "services/shardhost/engine/raftlog/raftlog.h"

struct replay_entry {
    raft_term term;
    raft_index index;
    uint8_t kind;

    /* The offset of the entry's payload in `payloads`. */
    size_t offset;
    size_t size;
};

struct replay {
    /* The last entry that the tables contain. */
    struct lsm_sequence applied;

    /* Set if there are no usable tables. `applied` is then the entry that precedes the log, and its
     * term is 0 if the log does not record it. */
    bool tables_lost;

    /* Set if the replica was destroyed and has not been recreated. */
    bool forgotten;

    /* The contents of the last STATE record. */
    raft_term term;
    raft_id vote;

    /* The replica ID, or 0 if the log has no ID. */
    uint64_t replica;
    struct raftlog_position released;

    /* Set if no entry up to `released` was a command. */
    bool never_written;
    struct raftlog_position base;

    /* Set if any STATE record has shown that a snapshot superseded entries that are still in the
     * log. */
    bool had_base;

    /* The position in the last COMMIT record, or zeros. */
    struct raftlog_position commit;

    /* The highest index in the log, or 0. */
    raft_index last;

    /* The first index of a gap in the log, or 0 if there is no gap. */
    raft_index missing;

    /* The recovered entries, starting at index applied + 1. */
    struct replay_entry *entries;
    size_t count;
    size_t capacity;
    struct nk_buf payloads;
};

/* Starts the replay of a shard whose tables end at `applied`. */
void replay_init(struct replay *replay, struct lsm_sequence applied);

/* Starts the replay of a shard whose tables are corrupt. */
void replay_init_lost(struct replay *replay);
void replay_deinit(struct replay *replay);

/* Processes the shard's next log record. */
void replay_add(struct replay *replay, const struct raftlog_record *record);

/* Validates the result after the last record. Returns NK_CORRUPT if the log and the tables are
 * inconsistent, or NK_FORMAT_TOO_NEW if a newer version wrote an entry. *out_what then describes
 * the problem. */
enum nk_err replay_check(const struct replay *replay, const char **out_what);

/* Returns whether the tables lack entries that the log has already released, which means that the
 * tables are missing or outdated. */
bool replay_tables_behind(const struct replay *replay);

/* Returns the log position at which a replica without tables may start with an empty state machine.
 * This is the released position if the last STATE record shows that the replica has never been
 * written to, and zero otherwise. */
struct lsm_sequence replay_empty_position(const struct replay *replay);

/* Returns whether the log contains every command of the shard, so that the tables can be rebuilt
 * from it. The replay must have been initialized with replay_empty_position. */
bool replay_is_complete(const struct replay *replay);

/* Returns the highest index up to which the tables and the log together contain every entry. */
raft_index replay_last_contiguous(const struct replay *replay);

/* Returns the last recovered entry that is known to be committed, or 0. */
raft_index replay_commit(const struct replay *replay);

/* Returns the entries that follow the tables. The caller must free the array. The payloads are
 * borrowed from `replay`. */
struct raft_entry *replay_entries(const struct replay *replay);
