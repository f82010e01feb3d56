#pragma once

/* The clock from which a replica takes log time, by which keys and idempotency records expire.
 *
 * A TTL is never cut short if log time never advances faster than real time from one stamp in the
 * log to any later stamp. The leader therefore advances log time with its monotonic clock, and
 * followers copy the leader's clock. A replica that has restarted can only estimate log time from
 * its wall clock, so a new leader uses an estimate only if a majority of the voters have reached
 * it. The section "Log time" in README.md explains the rules.
 *
 * This module performs no I/O. `now_us` is the monotonic clock, and `wall_ms` is the wall clock of
 * this node. */

#include "services/shardhost/kv/kv.h"
#include "services/shardhost/raft/raft.h"

/* The number of terms since the last stamp that a replica tracks. */
#define LOG_CLOCK_TERMS_MAX 8

/* A value of log time that derives from the clock of the leader of `term`. Both fields are 0 if
 * there is no value. Only `term` is 0 in a report from version 0.5, which may have computed the
 * time from the wall clocks of two nodes. It is used only when no better time is known. */
struct log_time {
    uint64_t log_ms;
    raft_term term;
};

/* A log time that advances with the monotonic clock, which showed `at_us` when it was `time`. */
struct running_log_time {
    struct log_time time;
    uint64_t at_us;
};

/* Only log_clock.c accesses the fields. */
struct log_clock {
    /* The highest stamp that has been applied, and the highest stamp in the log. After a
     * truncation, `last` may be lower than the highest stamp, but it is never higher. */
    struct kv_time applied;
    struct kv_time last;
    raft_index last_index;
    raft_term last_stamp_term;

    /* The terms of the entries from the last stamp to the end of the log, newest first. Unused
     * elements are 0. */
    raft_term terms[LOG_CLOCK_TERMS_MAX];

    /* The clock of this replica as a leader, or its copy of a leader's clock. */
    struct running_log_time synced;

    /* The estimate that was made from the wall clock when the process started. */
    struct running_log_time estimate;

    /* When the estimate stops being used. UINT64_MAX until `synced` is first set. */
    uint64_t recovery_end_us;

    /* The log times that other members have reported, by position in the configuration, or NULL. */
    struct log_time_report *reports;

    /* Set when a leader has moved its clock forward and has not made a stamp since. */
    bool advanced;
};

/* Initializes the clock of a replica whose state machine is at `applied` and whose log is `log`. */
void log_clock_init(struct log_clock *clock, struct kv_time applied,
                    const struct raft_restore *log);

/* Frees the clock's memory. The clock may also be all zero. */
void log_clock_deinit(struct log_clock *clock);

/* Set the estimate of a replica that has just started, either to a given time or from the wall
 * clock in the last stamp. The second function assumes that this node made the stamp. */
void log_clock_set_estimate(struct log_clock *clock, struct log_time estimate, uint64_t now_us);
void log_clock_estimate_from_stamp(struct log_clock *clock, uint64_t wall_ms, uint64_t now_us);

/* Record changes of the log and the state machine. The caller must report every entry that enters
 * the log, every checkpoint that replaces the whole log, and the time of the state machine after it
 * has changed. */
void log_clock_append(struct log_clock *clock, const struct raft_entry *entries, size_t count);
void log_clock_replace_log(struct log_clock *clock, raft_index index, raft_term term);
void log_clock_set_applied(struct log_clock *clock, struct kv_time applied);

/* Starts the clock of the leader `self`, whose first entry has been appended. Does nothing if the
 * clock already runs for the term of the last entry. */
void log_clock_lead(struct log_clock *clock, const struct raft_configuration *members, raft_id self,
                    uint64_t wall_ms, uint64_t now_us);

/* Copies the clock of the leader of `time.term`, unless the log does not end in that term. */
void log_clock_follow(struct log_clock *clock, struct log_time time, uint64_t now_us);

/* Records the result of log_clock_report on the member `from`. */
void log_clock_receive_report(struct log_clock *clock, const struct raft_configuration *members,
                              raft_id from, struct log_time time, uint64_t now_us);

/* Moves the clock of the leader `self` forward to the time that a majority has reported. Does
 * nothing once the leader has made a stamp, because that would shorten the TTL of its writes. */
void log_clock_catch_up(struct log_clock *clock, const struct raft_configuration *members,
                        raft_id self, uint64_t now_us);

/* Returns the current log time. A replica without a valid copy of a leader's clock returns the last
 * applied stamp. */
uint64_t log_clock_now_ms(const struct log_clock *clock, uint64_t now_us);

/* Return the replica's copy of a leader's clock, its estimate, and the higher of the two, which is
 * the time that it reports to other members. Each returns no value if that time is not valid. */
struct log_time log_clock_synced(const struct log_clock *clock, uint64_t now_us);
struct log_time log_clock_estimate(const struct log_clock *clock, uint64_t now_us);
struct log_time log_clock_report(const struct log_clock *clock, uint64_t now_us);

/* Returns whether a log time that derives from the leader of `term` is valid for this log. That is
 * the case if the log has an entry of that term, and no stamp of a later term. */
bool log_clock_accepts_term(const struct log_clock *clock, raft_term term);

/* Returns whether a leader should add a stamp to the log even though no client is writing.
 * `expire_max_ms` is the highest expiry time of any record. A stamp is needed if a record expires
 * after the last stamp, and either the clock has caught up, or `restarts_from_stamp` is set and the
 * wall clock has been set since the last stamp. */
bool log_clock_needs_stamp(const struct log_clock *clock, uint64_t expire_max_ms,
                           bool restarts_from_stamp, uint64_t wall_ms, uint64_t now_us);
