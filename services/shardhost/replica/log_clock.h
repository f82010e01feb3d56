#pragma once

/* A replica's source of log time, which determines when keys and idempotency records expire. Each
 * command in the log carries a timestamp in log time, called a stamp.
 *
 * No key expires early as long as log time never advances faster than real time between any two
 * stamps in the log. The leader therefore advances log time with its monotonic clock, and followers
 * synchronize with the leader's clock. A replica that has restarted can only estimate log time from
 * its wall clock, so a new leader uses an estimate only if a majority of the voters report at least
 * that time. The section "Log time" in README.md explains the rules.
 *
 * This module performs no I/O. `now_us` is the monotonic clock, and `wall_ms` is the wall clock of
 * this node. */

#include "services/shardhost/engine/kv/kv.h"
#include "services/shardhost/engine/raft/raft.h"

/* The maximum number of terms that a replica tracks between the last timestamp and the end of the
 * log. */
#define LOG_CLOCK_TERMS_MAX 8

/* A log time, together with the term of the leader whose clock it is derived from. Both fields are
 * 0 if there is no value. */
struct log_time {
    uint64_t log_ms;
    raft_term term;
};

/* A log time that advances with the monotonic clock. The log time was `time` when the monotonic
 * clock read `at_us`. */
struct running_log_time {
    struct log_time time;
    uint64_t at_us;
};

/* Only log_clock.c accesses the fields. */
struct log_clock {
    /* The highest timestamp that has been applied, and the highest timestamp in the log. After a
     * log truncation, `last` may underestimate the highest timestamp in the log, but it never
     * overestimates it. */
    struct kv_time applied;
    struct kv_time last;
    raft_index last_index;
    raft_term last_stamp_term;

    /* The terms of the entries from the last timestamped entry to the end of the log, newest first.
     * Unused elements are 0. */
    raft_term terms[LOG_CLOCK_TERMS_MAX];

    /* On a leader, the authoritative log time. On a follower, the log time received from a
     * leader. */
    struct running_log_time synced;

    /* The result of log_clock_undelayed_ms in microseconds when `synced` was last received, and the
     * monotonic time of that moment. */
    uint64_t undelayed_us;
    uint64_t followed_us;

    /* The log time that was estimated from the wall clock when the process started. */
    struct running_log_time estimate;

    /* The time at which `estimate` expires. It is UINT64_MAX until `synced` is first set. */
    uint64_t recovery_end_us;

    /* The log times that other members have reported, by position in the configuration, or NULL. */
    struct log_time_report *reports;

    /* Set when a leader has moved its clock forward and has not appended a timestamp to the log
     * since. */
    bool advanced;
};

/* Initializes the clock of a replica whose state machine is at `applied` and whose log is `log`. */
void log_clock_init(struct log_clock *clock, struct kv_time applied,
                    const struct raft_restore *log);

/* Frees the clock's memory. The clock may also be all zero. */
void log_clock_deinit(struct log_clock *clock);

/* These functions set the estimated log time of a replica that has just started. The first uses the
 * given time. The second extrapolates from the wall clock reading in the last timestamp, and
 * assumes that this node created that timestamp. */
void log_clock_set_estimate(struct log_clock *clock, struct log_time estimate, uint64_t now_us);
void log_clock_estimate_from_stamp(struct log_clock *clock, uint64_t wall_ms, uint64_t now_us);

/* These functions record changes to the log and the state machine. The caller must report every
 * entry that is appended to the log, every checkpoint that replaces the whole log, and every change
 * of the state machine's time. */
void log_clock_append(struct log_clock *clock, const struct raft_entry *entries, size_t count);
void log_clock_replace_log(struct log_clock *clock, raft_index index, raft_term term);
void log_clock_set_applied(struct log_clock *clock, struct kv_time applied);

/* Starts the clock of the leader `self`, whose first entry has been appended. Does nothing if the
 * clock has already been started for the term of the last entry. */
void log_clock_lead(struct log_clock *clock, const struct raft_configuration *members, raft_id self,
                    uint64_t wall_ms, uint64_t now_us);

/* Synchronizes the clock with the leader of `time.term`. Does nothing unless the last log entry
 * belongs to that term. `sent_after_us` is a local monotonic time that is known to precede the
 * sending of `time`, or 0. */
void log_clock_follow(struct log_clock *clock, struct log_time time, uint64_t sent_after_us,
                      uint64_t now_us);

/* Records the log time that the member `from` has reported (see log_clock_report). */
void log_clock_receive_report(struct log_clock *clock, const struct raft_configuration *members,
                              raft_id from, struct log_time time, uint64_t now_us);

/* Returns whether the log has a timestamp from the term of its last entry. The leader of that term
 * then has no use for reports. */
bool log_clock_is_stamped(const struct log_clock *clock);

/* Moves the clock of the leader `self` forward to the time that a majority has reported. Does
 * nothing once the leader has appended a timestamp in its term, because moving the clock would then
 * shorten the TTLs of the writes that the leader has accepted. */
void log_clock_catch_up(struct log_clock *clock, const struct raft_configuration *members,
                        raft_id self, uint64_t now_us);

/* Returns the highest timestamp in the log, which is zero if the log has no command. */
static inline struct kv_time log_clock_last_stamp(const struct log_clock *clock)
{
    return clock->last;
}

/* Returns the current log time. If the replica is not synchronized with a leader's clock, returns
 * the last applied timestamp. */
uint64_t log_clock_now_ms(const struct log_clock *clock, uint64_t now_us);

/* Returns the current log time as if no delayed append had set the clock back. Use it to detect
 * outages, but not to expire anything, because it can be ahead of the leader's time. While it is
 * ahead, a leader transfer can be mistaken for an outage, which only prolongs leases. */
uint64_t log_clock_undelayed_ms(const struct log_clock *clock, uint64_t now_us);

/* Returns the log time at which a recovery restarts the group from this replica, without a majority
 * that could confirm it. If the replica has only an estimate, the result is `excess_ms` lower than
 * that estimate, and does not exceed the report of any other survivor. */
uint64_t log_clock_survivor_ms(const struct log_clock *clock, uint64_t excess_ms, uint64_t now_us);

/* These functions return, respectively, the log time synchronized with a leader, the log time
 * estimated at startup, and the higher of the two, which the replica reports to other members. Each
 * returns a zero log_time if the requested time is not valid. */
struct log_time log_clock_synced(const struct log_clock *clock, uint64_t now_us);
struct log_time log_clock_estimate(const struct log_clock *clock, uint64_t now_us);
struct log_time log_clock_report(const struct log_clock *clock, uint64_t now_us);

/* Returns whether a log time derived from the leader of `term` is valid for this log. That is the
 * case if the log has an entry from that term and no timestamp from a later term. */
bool log_clock_accepts_term(const struct log_clock *clock, raft_term term);

/* Returns whether a leader should append a timestamp to the log even though no client is writing.
 * `expire_max_ms` is the highest expiry time of any record. A timestamp is needed only if some
 * record expires after the last timestamp. If `restarts_from_stamp` is set, the wall clock must
 * also have been changed since the last timestamp. Otherwise, log_clock_catch_up must have moved
 * the clock forward since then. */
bool log_clock_needs_stamp(const struct log_clock *clock, uint64_t expire_max_ms,
                           bool restarts_from_stamp, uint64_t wall_ms, uint64_t now_us);
