#include "services/ctl/placement_wait.h"

#include <poll.h>
#include <stdio.h>
#include <unistd.h>

#include "common/base/units.h"

#include "services/ctl/client/clock.h"

#define POLL_INTERVAL_MS 250

/* Shards are blocked briefly during every move, so only a longer stall is reported. */
#define STALL_US         (3 * NK_US_PER_SEC)

#define SEE_STATUS       "; the status command lists the remedies"

struct wait_progress {
    const struct ctl_common *common;
    bool on_terminal;
    uint64_t started_us;

    /* The largest and the latest amounts of remaining work, and the time of the last change. */
    uint64_t total;
    uint64_t remaining;
    uint64_t changed_us;

    /* The last explanation that was printed. */
    char stall[256];
};

const Norikv__V1__Placement *ctl_placement_fetch(struct ctl_admin *command, uint32_t limit)
{
    Norikv__V1__GetPlacementRequest request = NORIKV__V1__GET_PLACEMENT_REQUEST__INIT;
    request.limit = limit;
    nk_arena_reset(&command->arena);
    return ctl_admin_call(command, "GetPlacement", &request.base,
                          &norikv__v1__placement__descriptor);
}

const char *ctl_placement_shard(const Norikv__V1__Placement *placement, uint32_t shard,
                                char cell[CTL_CELL_SIZE])
{
    (void)snprintf(cell, CTL_CELL_SIZE, "%" PRIu32, shard);
    return shard == placement->system_shard ? "system" : cell;
}

const char *ctl_placement_explain(const char *reason)
{
    static const char *const explanations[][2] = {
        {"no_report", "no leader has reported the shard"},
        {"no_quorum", "too few replicas are available for a quorum"},
        {"no_leader", "the shard has no leader"},
        {"joint_configuration", "a membership change is in progress"},
        {"diverged", "the replicas have diverged" SEE_STATUS},
        {"replica_unavailable", "another replica is down or lagging"},
        {"too_few_nodes", "no other node can take the replica" SEE_STATUS},
        {"targets_down", "the nodes that could receive the replica are down, partitioned or being "
                         "rebuilt" SEE_STATUS},
        {"no_link", "the shard's leader has no working link to the nodes that could receive the "
                    "replica" SEE_STATUS},
        {"no_space",
         "the nodes that could receive the replica have too little disk space" SEE_STATUS},
        {"copies_stalled", "earlier copies made no progress" SEE_STATUS},
    };
    for (size_t i = 0; i < NK_COUNT_OF(explanations); i++) {
        if (strcmp(explanations[i][0], reason) == 0) {
            return explanations[i][1];
        }
    }
    return reason;
}

static void clear_progress(const struct wait_progress *progress)
{
    (void)fputs(progress->on_terminal ? "\r\033[K" : "", stderr);
}

static void explain_stall(struct wait_progress *progress, const Norikv__V1__Placement *placement,
                          const struct ctl_placement_work *work)
{
    char stall[sizeof progress->stall] = "";
    char cell[CTL_CELL_SIZE];
    if (placement->paused) {
        (void)snprintf(stall, sizeof stall, "placement is paused");
    } else if (work->first_blocked != NULL) {
        (void)snprintf(stall, sizeof stall, "shard %s is blocked (%" PRIu32 " in total): %s",
                       ctl_placement_shard(placement, work->first_blocked->shard, cell),
                       work->blocked_count, ctl_placement_explain(work->first_blocked->reason));
    } else if (placement->postponed) {
        (void)snprintf(stall, sizeof stall, CTL_POSTPONED_TEXT);
    }
    if (stall[0] != '\0' && strcmp(stall, progress->stall) != 0) {
        clear_progress(progress);
        (void)fprintf(stderr, "waiting: %s%s%s\n", stall,
                      placement->paused ? "; run " CTL_PROGRAM " placement resume" : "",
                      placement->paused ? ctl_cluster_options(progress->common) : "");
        memcpy(progress->stall, stall, sizeof stall);
    }
}

static void show_progress(struct wait_progress *progress, const Norikv__V1__Placement *placement,
                          const struct ctl_placement_work *work)
{
    uint64_t now_us = ctl_now_us();
    if (work->remaining != progress->remaining) {
        progress->remaining = work->remaining;
        progress->total = nk_max_u64(progress->total, work->remaining);
        progress->changed_us = now_us;
    } else if (placement->paused || now_us - progress->changed_us >= STALL_US) {
        explain_stall(progress, placement, work);
    }
    if (!progress->on_terminal) {
        return;
    }
    uint64_t done = progress->total - progress->remaining;
    clear_progress(progress);
    (void)fprintf(stderr, "%" PRIu64 " of %" PRIu64 " replicas done", done, progress->total);
    if (done > 0 && progress->remaining > 0) {
        uint64_t left_s =
            (now_us - progress->started_us) / done * progress->remaining / NK_US_PER_SEC + 1;
        (void)fprintf(stderr, ", about %" PRIu64 "m%02" PRIu64 "s left", left_s / 60, left_s % 60);
    }
}

const Norikv__V1__Placement *ctl_placement_wait(struct ctl_admin *command,
                                                ctl_placement_measure *measure, const void *ctx)
{
    struct wait_progress progress = {
        .common = &command->common,
        .on_terminal = isatty(STDERR_FILENO) != 0,
        .started_us = ctl_now_us(),
        .changed_us = ctl_now_us(),
    };
    command->waiting = true;
    const Norikv__V1__Placement *placement;
    while ((placement = ctl_placement_fetch(command, 1)) != NULL) {
        struct ctl_placement_work work = measure(placement, ctx);
        if (work.finished) {
            clear_progress(&progress);
            return placement;
        }
        show_progress(&progress, placement, &work);
        (void)poll(NULL, 0, POLL_INTERVAL_MS);
    }
    (void)fputs("pending changes remain in effect; repeat the command to wait for them\n", stderr);
    return NULL;
}
