#pragma once

/* Decides which process is admitted as the owner of a store. Frames are checked here before they
 * reach liveness/, so liveness/ sees at most one process per store at a time, and each process is a
 * successor of the previous one.
 *
 * Every frame between shardhosts carries a lineage_header. The header contains the sender's current
 * state, and the latest state of the receiver's store that the sender has seen. The receiver checks
 * that state against its own history. README.md describes the protocol.
 *
 * This module performs no I/O and reads no clock. All times are milliseconds on the caller's
 * monotonic clock. A lineage may be used by only one thread at a time. */

#include "services/shardhost/engine/lineage/history.h"

/* The number of stores whose state is persisted. */
#define LINEAGE_RECORDS_MAX ((size_t)1024)

struct lineage_header {
    /* A header whose run is 0 is never admitted. */
    struct history_point sender;

    /* The latest state of the receiver's store that the sender has seen from an admitted run. */
    struct history_point seen;
    uint64_t sent_ms;

    /* A request for admission. These fields echo sender.run and sent_ms from the latest frame that
     * the sender received from the receiver. By setting them, the sender confirms that its history
     * contains the state `seen` in that frame. */
    uint64_t echo_run;
    uint64_t echo_ms;

    /* Set if the sender has a verdict other than HISTORY_INTACT. */
    bool fenced;
};

enum lineage_outcome {
    /* The caller must pass the frame on to liveness/. For all other outcomes, the caller must drop
     * the frame. */
    LINEAGE_ACCEPTED,

    /* The sender is admitted, but it has not admitted this process yet. */
    LINEAGE_AWAITING_PEER,

    /* The sender is not the admitted process of its store. */
    LINEAGE_NOT_ADMITTED,
    LINEAGE_SENDER_FENCED,
    LINEAGE_SELF_FENCED,
};

struct lineage_decision {
    enum lineage_outcome outcome;

    /* Set if this frame made its sender the admitted process of its store. */
    bool newly_admitted;

    /* Set if the caller should send a frame to the store now, to speed up the handshake. */
    bool respond;
};

/* The changes since the caller last persisted the state. */
struct lineage_changes {
    bool history;

    /* Another process was admitted for some store. */
    bool admissions;

    /* The log position of some admitted process has advanced. */
    bool positions;

    /* One of the processes whose position has advanced is no longer sending frames. */
    bool final_position;
};

struct lineage;

/* Creates the lineage for the last run of `history`, which is copied. `records` is an earlier
 * result of lineage_save_records, and is ignored if it is empty or corrupt. An admitted process is
 * considered alive for `silence_ms` after each frame received from it. The caller must call
 * lineage_close. */
void lineage_open(const struct history *history, struct nk_bytes records, uint32_t silence_ms,
                  struct lineage **out_lineage);
void lineage_close(struct lineage **lineage);

/* Returns the current history, including the verdict. It is valid until lineage_close. */
const struct history *lineage_history(const struct lineage *lineage);

/* Sets the durable end of the Raft log. The caller must do so before it sends a vote or an
 * acknowledgment that depends on that part of the log. */
void lineage_set_position(struct lineage *lineage, uint64_t position);

/* Returns the header for the next frame to a store. */
struct lineage_header lineage_send(struct lineage *lineage, uint64_t store, uint64_t now_ms);

/* Processes the untrusted header of a frame from a store, which may change the verdict. The caller
 * must bound the number of different stores. */
struct lineage_decision lineage_receive(struct lineage *lineage, uint64_t store,
                                        const struct lineage_header *header, uint64_t now_ms);

/* Processes a report from the peer `reporter` that the process `run` is a duplicate. The report is
 * ignored unless `run` identifies this process. */
void lineage_receive_duplicate(struct lineage *lineage, uint64_t reporter, uint64_t run);

/* Processes a report that this store is banned. `reporter` is 0 if the sender has no store. */
void lineage_receive_ban(struct lineage *lineage, uint64_t reporter);

/* Returns whether a store has an admitted process that is alive and has a run ID. */
bool lineage_is_alive(const struct lineage *lineage, uint64_t store, uint64_t now_ms);

struct lineage_changes lineage_unsaved(const struct lineage *lineage, uint64_t now_ms);

/* These functions append the value that must be persisted to `out`, and clear the corresponding
 * flags in lineage_changes. */
void lineage_save_history(struct lineage *lineage, struct nk_buf *out);
void lineage_save_records(struct lineage *lineage, struct nk_buf *out);
