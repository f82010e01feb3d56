#include "services/shardhost/replica/log_clock.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* How long a replica keeps its estimated log time after it first becomes a leader or synchronizes
 * with one. During this period, a voter that starts late can still confirm how long an outage
 * lasted. The period is limited because an estimate from an incorrect clock could otherwise form a
 * majority much later, when another node's clock is also incorrect. */
#define RECOVERY_US        (60 * NK_US_PER_SEC)

/* A leader appends a timestamp to the log when log time would otherwise be wrong by this much after
 * a restart or failover. */
#define STAMP_ERROR_MS_MAX ((uint64_t)1000)

/* The rates of two monotonic clocks differ by less than 1/DRIFT_DIVISOR. */
#define DRIFT_DIVISOR      8

struct log_time_report {
    raft_id from;
    struct running_log_time time;
};

/* ---- The log ---- */

static void restart_terms(struct log_clock *clock, raft_term term)
{
    memset(clock->terms, 0, sizeof clock->terms);
    clock->terms[0] = term;
}

static void discard_reports(struct log_clock *clock)
{
    nk_free(clock->reports);
    clock->reports = NULL;
}

void log_clock_init(struct log_clock *clock, struct kv_time applied, const struct raft_restore *log)
{
    /* A time of 0 means that the shard has never been written to. That cannot be assumed if the
     * tables were lost, so use a nonzero time for a corrupt replica. */
    applied.log_ms = nk_max_u64(applied.log_ms, log->corrupt);
    *clock = (struct log_clock){.applied = applied, .recovery_end_us = UINT64_MAX};
    log_clock_replace_log(clock, log->applied, log->applied_term);
    log_clock_append(clock, log->entries, log->entry_count);
}

void log_clock_deinit(struct log_clock *clock)
{
    discard_reports(clock);
}

void log_clock_append(struct log_clock *clock, const struct raft_entry *entries, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        const struct raft_entry *entry = &entries[i];
        if (entry->index != clock->last_index + 1) {
            log_clock_replace_log(clock, entry->index, entry->term);
        }
        clock->last_index = entry->index;
        if (entry->kind == RAFT_ENTRY_COMMAND && entry->payload.size > 0) {
            kv_time_follow(&clock->last, entry->payload);
            restart_terms(clock, entry->term);
            clock->last_stamp_term = entry->term;
            clock->advanced = false;
        } else if (entry->term != clock->terms[0]) {
            memmove(clock->terms + 1, clock->terms, sizeof clock->terms - sizeof *clock->terms);
            clock->terms[0] = entry->term;
        }
    }
}

void log_clock_replace_log(struct log_clock *clock, raft_index index, raft_term term)
{
    clock->last = clock->applied;
    clock->last_index = index;
    restart_terms(clock, term);
}

void log_clock_set_applied(struct log_clock *clock, struct kv_time applied)
{
    clock->applied = applied;
    if (applied.log_ms > clock->last.log_ms) {
        clock->last = applied;
    }
}

/* The log time of a later leader may be behind an earlier leader's, for example if the duration of
 * an outage was not counted. The earlier leader's clock is then ahead of the later leader's
 * timestamps, and using it would expire the later leader's writes too early. */
bool log_clock_accepts_term(const struct log_clock *clock, raft_term term)
{
    bool found = false;
    for (size_t i = 0; i < LOG_CLOCK_TERMS_MAX; i++) {
        found |= clock->terms[i] == term;
    }
    return found && term != 0;
}

/* ---- Reading the clock ---- */

static struct log_time read_if_valid(const struct log_clock *clock,
                                     const struct running_log_time *running, uint64_t now_us)
{
    if (!log_clock_accepts_term(clock, running->time.term)) {
        return (struct log_time){0};
    }
    NK_ASSERT(now_us >= running->at_us);
    uint64_t elapsed_ms = (now_us - running->at_us) / NK_US_PER_MS;
    return (struct log_time){running->time.log_ms + elapsed_ms, running->time.term};
}

struct log_time log_clock_synced(const struct log_clock *clock, uint64_t now_us)
{
    return read_if_valid(clock, &clock->synced, now_us);
}

struct log_time log_clock_estimate(const struct log_clock *clock, uint64_t now_us)
{
    if (now_us >= clock->recovery_end_us) {
        return (struct log_time){0};
    }
    return read_if_valid(clock, &clock->estimate, now_us);
}

struct log_time log_clock_report(const struct log_clock *clock, uint64_t now_us)
{
    struct log_time synced = log_clock_synced(clock, now_us);
    struct log_time estimate = log_clock_estimate(clock, now_us);
    return estimate.log_ms > synced.log_ms ? estimate : synced;
}

uint64_t log_clock_now_ms(const struct log_clock *clock, uint64_t now_us)
{
    return nk_max_u64(log_clock_synced(clock, now_us).log_ms, clock->applied.log_ms);
}

/* Continues the time that the last append has replaced. That time advances more slowly than any
 * leader's clock, because drift would otherwise accumulate. */
static uint64_t undelayed_time_us(const struct log_clock *clock, uint64_t now_us)
{
    uint64_t elapsed_us = now_us - clock->followed_us;
    uint64_t replaced_us = clock->undelayed_us == 0
                               ? 0
                               : clock->undelayed_us + elapsed_us - elapsed_us / DRIFT_DIVISOR;
    return nk_max_u64(replaced_us, log_clock_now_ms(clock, now_us) * NK_US_PER_MS);
}

uint64_t log_clock_undelayed_ms(const struct log_clock *clock, uint64_t now_us)
{
    return undelayed_time_us(clock, now_us) / NK_US_PER_MS;
}

/* ---- Estimates and reports ---- */

static uint64_t extrapolate_stamp_ms(struct kv_time stamp, uint64_t wall_ms)
{
    return stamp.log_ms + (wall_ms - nk_min_u64(stamp.wall_ms, wall_ms));
}

void log_clock_set_estimate(struct log_clock *clock, struct log_time estimate, uint64_t now_us)
{
    clock->estimate = (struct running_log_time){estimate, now_us};
}

void log_clock_estimate_from_stamp(struct log_clock *clock, uint64_t wall_ms, uint64_t now_us)
{
    struct log_time estimate = {extrapolate_stamp_ms(clock->last, wall_ms), clock->terms[0]};
    log_clock_set_estimate(clock, estimate, now_us);
}

/* A replica that has been following a leader's clock does not need reports from other members. */
static bool uses_reports(const struct log_clock *clock, uint64_t now_us)
{
    return now_us < clock->recovery_end_us ||
           !log_clock_accepts_term(clock, clock->synced.time.term);
}

void log_clock_receive_report(struct log_clock *clock, const struct raft_configuration *members,
                              raft_id from, struct log_time time, uint64_t now_us)
{
    if (!uses_reports(clock, now_us)) {
        discard_reports(clock);
        return;
    }
    for (size_t i = 0; i < members->count; i++) {
        if (members->members[i].id == from && log_clock_accepts_term(clock, time.term)) {
            if (clock->reports == NULL) {
                clock->reports = nk_alloc_zero(RAFT_MEMBERS_MAX, sizeof *clock->reports);
            }
            clock->reports[i] = (struct log_time_report){from, {time, now_us}};
        }
    }
}

/* Returns the highest log time that a majority of the voters has reached, or 0. As long as only a
 * minority of the clocks is incorrect, at least one correct clock has reached that time. */
static uint64_t majority_time_ms(const struct log_clock *clock,
                                 const struct raft_configuration *members, raft_id self,
                                 uint64_t now_us)
{
    uint64_t times_ms[RAFT_MEMBERS_MAX] = {0};
    for (size_t i = 0; i < members->count && uses_reports(clock, now_us); i++) {
        if (members->members[i].id == self) {
            times_ms[i] = log_clock_report(clock, now_us).log_ms;
        } else if (clock->reports != NULL && clock->reports[i].from == members->members[i].id) {
            times_ms[i] = read_if_valid(clock, &clock->reports[i].time, now_us).log_ms;
        }
    }
    uint64_t highest_ms = 0;
    for (size_t i = 0; i < members->count; i++) {
        bool reached[RAFT_MEMBERS_MAX];
        for (size_t j = 0; j < members->count; j++) {
            reached[j] = times_ms[j] >= times_ms[i];
        }
        if (raft_has_quorum(members, reached)) {
            highest_ms = nk_max_u64(highest_ms, times_ms[i]);
        }
    }
    return highest_ms;
}

uint64_t log_clock_survivor_ms(const struct log_clock *clock, uint64_t excess_ms, uint64_t now_us)
{
    struct log_time synced = log_clock_synced(clock, now_us);
    if (synced.term != 0) {
        return nk_max_u64(synced.log_ms, clock->last.log_ms);
    }
    uint64_t log_ms = log_clock_estimate(clock, now_us).log_ms;
    log_ms -= nk_min_u64(excess_ms, log_ms);
    for (size_t i = 0; clock->reports != NULL && i < RAFT_MEMBERS_MAX; i++) {
        struct log_time reported = read_if_valid(clock, &clock->reports[i].time, now_us);
        if (reported.term != 0) {
            log_ms = nk_min_u64(log_ms, reported.log_ms);
        }
    }
    return nk_max_u64(log_ms, clock->last.log_ms);
}

/* ---- Leaders and followers ---- */

static void set_synced(struct log_clock *clock, uint64_t log_ms, uint64_t now_us)
{
    struct log_time time = {nk_max_u64(log_ms, clock->last.log_ms), clock->terms[0]};
    clock->synced = (struct running_log_time){time, now_us};
    clock->recovery_end_us = nk_min_u64(clock->recovery_end_us, now_us + RECOVERY_US);
}

void log_clock_lead(struct log_clock *clock, const struct raft_configuration *members, raft_id self,
                    uint64_t wall_ms, uint64_t now_us)
{
    if (clock->synced.time.term == clock->terms[0]) {
        return;
    }
    uint64_t log_ms = nk_max_u64(log_clock_synced(clock, now_us).log_ms,
                                 majority_time_ms(clock, members, self, now_us));

    /* If the shard has no timestamp yet, its log time can start at any value other than 0, which
     * means that there is no value. */
    if (log_ms == 0 && clock->last.log_ms == 0) {
        log_ms = wall_ms;
    }
    set_synced(clock, log_ms, now_us);
    clock->advanced = false;
}

/* The follower adopts the leader's time even if its own time is higher, because monotonic clocks
 * run at slightly different rates. A follower that kept the higher time would be minutes ahead
 * after a few months. */
void log_clock_follow(struct log_clock *clock, struct log_time time, uint64_t sent_after_us,
                      uint64_t now_us)
{
    if (time.term == clock->terms[0]) {
        /* A difference that exceeds the longest possible delay means that log time has gone back,
         * for example because the leader has not counted an outage. */
        uint64_t delay_us_max = now_us - nk_min_u64(sent_after_us, now_us);
        clock->undelayed_us =
            nk_min_u64(undelayed_time_us(clock, now_us), time.log_ms * NK_US_PER_MS + delay_us_max);
        clock->followed_us = now_us;
        set_synced(clock, time.log_ms, now_us);
        discard_reports(clock);

        /* The estimate extrapolates this leader's clock, which may have stopped in the meantime. */
        if (clock->estimate.time.term == time.term) {
            clock->estimate = (struct running_log_time){0};
        }
    }
}

bool log_clock_is_stamped(const struct log_clock *clock)
{
    return clock->last_stamp_term == clock->terms[0];
}

void log_clock_catch_up(struct log_clock *clock, const struct raft_configuration *members,
                        raft_id self, uint64_t now_us)
{
    if (clock->reports == NULL || log_clock_is_stamped(clock)) {
        discard_reports(clock);
        return;
    }
    uint64_t log_ms = majority_time_ms(clock, members, self, now_us);
    if (log_ms >= log_clock_now_ms(clock, now_us) + STAMP_ERROR_MS_MAX) {
        set_synced(clock, log_ms, now_us);
        clock->advanced = true;
    }
}

/* A timestamp is also needed for records that have expired since the last timestamp, because they
 * would become visible again if a later leader resumed log time from that timestamp. */
bool log_clock_needs_stamp(const struct log_clock *clock, uint64_t expire_max_ms,
                           bool restarts_from_stamp, uint64_t wall_ms, uint64_t now_us)
{
    if (expire_max_ms <= clock->last.log_ms) {
        return false;
    }
    if (!restarts_from_stamp) {
        return clock->advanced;
    }
    uint64_t restart_ms = extrapolate_stamp_ms(clock->last, wall_ms);
    uint64_t now_ms = log_clock_now_ms(clock, now_us);
    return nk_max_u64(restart_ms, now_ms) - nk_min_u64(restart_ms, now_ms) >= STAMP_ERROR_MS_MAX;
}
