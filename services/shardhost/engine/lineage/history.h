#pragma once

/* The history of a store lists the runs that produced its data directory, and the Raft log position
 * that each run reached. A run is one execution of a shardhost process. README.md explains the
 * design.
 *
 * This module performs no I/O. A history may be used by only one thread at a time. */

#include "common/base/buf.h"
#include "common/base/err.h"

#define HISTORY_RUNS_MAX ((size_t)64)

/* A state that a store has reached durably. The zero value means that no state is known. */
struct history_point {
    uint64_t incarnation;

    /* A random ID that distinguishes processes with equal incarnations. */
    uint64_t run;

    /* The durable end of the Raft log, as raftlog_durable_position returns it. */
    uint64_t position;
};

/* The result of checking a store's history against its peers' records. The values are stored on
 * disk. A verdict can only change to a higher value. */
enum history_verdict {
    HISTORY_INTACT = 0,

    /* A peer has seen a state of the store that this data directory has never reached. */
    HISTORY_ROLLED_BACK = 1,

    /* A peer has seen another process running with the same store ID while this process was
     * running. */
    HISTORY_DUPLICATE = 2,

    /* The store was declared lost, and the cluster was recovered without it. */
    HISTORY_BANNED = 3,
};

struct history_run {
    uint64_t incarnation;
    uint64_t run;

    /* The end of the Raft log when the next run started. For the last run, this is the current log
     * position. */
    uint64_t end_position;
};

struct history {
    uint64_t store;

    /* Runs up to this incarnation were discarded because the history was full, so they cannot be
     * checked. */
    uint64_t discarded_incarnation;

    /* The latest incarnation that a peer is known to have admitted, or 0. */
    uint64_t admitted_incarnation;
    enum history_verdict verdict;

    /* The store ID of the peer whose report led to the verdict, or 0. */
    uint64_t reporter;

    /* The oldest run comes first. */
    struct history_run runs[HISTORY_RUNS_MAX];
    size_t run_count;
};

/* Appends a run that starts with the Raft log at `position`, and discards an older run if the
 * history is full. The caller must persist the history before the run writes to the log or sends a
 * frame. */
void history_start_run(struct history *history, uint64_t incarnation, uint64_t run,
                       uint64_t position);

/* Returns the state that the last run has reached. The history must contain a run. */
struct history_point history_current(const struct history *history);

/* Returns whether the data directory lacks the state `seen`, which a peer has recorded. Returns
 * false if the state is too old to be checked. */
bool history_contradicts(const struct history *history, struct history_point seen);

/* Appends the history in the format that README.md describes. */
void history_encode(const struct history *history, struct nk_buf *out);

/* Decodes untrusted bytes. Returns NK_CORRUPT or NK_FORMAT_TOO_NEW if they cannot be used. */
enum nk_err history_decode(struct nk_bytes bytes, struct history *out_history);
