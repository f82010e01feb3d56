#include "supervise.h"

#include <signal.h>
#include <string.h>

#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/units.h"

static const enum supervise_child stop_order[SUPERVISE_CHILD_COUNT] = {
    SUPERVISE_GATEWAY,
    SUPERVISE_SHARDHOST,
    SUPERVISE_ADMIN,
    SUPERVISE_GOSSIP,
};

void supervise_init(struct supervise *supervise, uint64_t delay_ms, uint64_t now_ms)
{
    memset(supervise, 0, sizeof *supervise);
    supervise->delay_ms = delay_ms;
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        supervise->children[i].state = SUPERVISE_WAITING;
        supervise->children[i].due_ms = now_ms;
    }
}

static struct supervise_action action_of(enum supervise_action_kind kind,
                                         enum supervise_child child)
{
    return (struct supervise_action){.kind = kind, .child = child, .next_ms = UINT64_MAX};
}

/* ---- Running ---- */

static struct supervise_action next_start(struct supervise *supervise, uint64_t now_ms)
{
    struct supervise_action nothing = action_of(SUPERVISE_NOTHING, SUPERVISE_GOSSIP);
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        struct supervise_process *process = &supervise->children[i];
        if (process->state != SUPERVISE_WAITING ||
            (i != SUPERVISE_GOSSIP && !supervise->children[SUPERVISE_GOSSIP].served)) {
            continue;
        }
        if (now_ms >= process->due_ms) {
            process->state = SUPERVISE_RUNNING;
            process->started_ms = now_ms;
            process->ready = false;
            return action_of(SUPERVISE_START, (enum supervise_child)i);
        }
        nothing.next_ms = nk_min_u64(nothing.next_ms, process->due_ms);
    }
    return nothing;
}

void supervise_serving(struct supervise *supervise, enum supervise_child child)
{
    supervise->children[child].served = true;
}

void supervise_ready(struct supervise *supervise, enum supervise_child child)
{
    supervise->children[child].ready = true;
    supervise->children[child].was_ready = true;
}

bool supervise_all_ready(const struct supervise *supervise)
{
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        if (supervise->children[i].state != SUPERVISE_RUNNING || !supervise->children[i].ready) {
            return false;
        }
    }
    return true;
}

/* Returns the restart delay after `exit_count` consecutive exits. */
static uint64_t backoff_ms(uint32_t exit_count)
{
    return exit_count < 2
               ? 0
               : nk_backoff(SUPERVISE_BACKOFF_FIRST_MS, SUPERVISE_BACKOFF_MAX_MS, exit_count - 2);
}

static void begin_stop(struct supervise *supervise, int exit_code, uint64_t now_ms)
{
    supervise->stopping = true;
    supervise->exit_code = exit_code;
    supervise->stop_ms = now_ms + supervise->delay_ms + SUPERVISE_STOP_MS;
    supervise->stop_step_ms = now_ms;
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        if (supervise->children[i].state == SUPERVISE_WAITING) {
            supervise->children[i].state = SUPERVISE_EXITED;
        }
    }
}

/* Returns whether a child process exited cleanly. Termination by a shutdown signal is considered
 * clean, because the signal may arrive before the process has set up its signal handling. */
static bool is_clean_exit(int exit_code)
{
    return exit_code == 0 || exit_code == SUPERVISE_SIGNALED + SIGTERM ||
           exit_code == SUPERVISE_SIGNALED + SIGINT || exit_code == SUPERVISE_SIGNALED + SIGHUP;
}

static void mark_failed(struct supervise *supervise)
{
    if (supervise->exit_code == 0) {
        supervise->exit_code = SUPERVISE_EXIT_FAILURE;
    }
}

enum supervise_verdict supervise_exited(struct supervise *supervise, enum supervise_child child,
                                        int exit_code, uint64_t now_ms)
{
    struct supervise_process *process = &supervise->children[child];
    NK_ASSERT(process->state != SUPERVISE_WAITING);
    NK_ASSERT(process->state != SUPERVISE_EXITED);
    process->ready = false;
    if (supervise->stopping) {
        process->state = SUPERVISE_EXITED;
        if (!is_clean_exit(exit_code)) {
            /* Report the unclean shutdown in the server's exit status, because writes may have been
             * lost. The child process has already logged the cause. */
            mark_failed(supervise);
        }
        return SUPERVISE_EXPECTED;
    }
    NK_ASSERT(process->state == SUPERVISE_RUNNING);
    if (now_ms - process->started_ms >= NK_CALM_PERIOD_MS) {
        process->exit_count = 0;
    }
    process->exit_count++;
    process->state = SUPERVISE_EXITED;
    if (exit_code == SUPERVISE_EXIT_CONFIG) {
        begin_stop(supervise, SUPERVISE_EXIT_CONFIG, now_ms);
        return SUPERVISE_BAD_CONFIG;
    }
    if (!process->was_ready && process->exit_count >= SUPERVISE_ATTEMPTS) {
        begin_stop(supervise, SUPERVISE_EXIT_FAILURE, now_ms);
        return SUPERVISE_GAVE_UP;
    }
    process->state = SUPERVISE_WAITING;
    process->due_ms = now_ms + backoff_ms(process->exit_count);
    return SUPERVISE_RESTART;
}

/* ---- Stopping ---- */

void supervise_stop(struct supervise *supervise, uint64_t now_ms)
{
    if (supervise->stopping) {
        supervise->stop_ms = now_ms;
    } else {
        begin_stop(supervise, 0, now_ms);
    }
}

static struct supervise_action next_kill(struct supervise *supervise)
{
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        struct supervise_process *process = &supervise->children[i];
        if (process->state == SUPERVISE_RUNNING || process->state == SUPERVISE_STOPPING) {
            process->state = SUPERVISE_KILLED;
            mark_failed(supervise);
            return action_of(SUPERVISE_KILL, (enum supervise_child)i);
        }
    }
    return action_of(SUPERVISE_NOTHING, SUPERVISE_GOSSIP);
}

/* Signals the next child process in shutdown order once the earlier ones have exited or timed
 * out. */
static struct supervise_action next_stop(struct supervise *supervise, uint64_t now_ms)
{
    struct supervise_action nothing = action_of(SUPERVISE_NOTHING, SUPERVISE_GOSSIP);

    /* Whether an earlier child in the order is still running. */
    bool earlier_running = false;
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        struct supervise_process *process = &supervise->children[stop_order[i]];
        if (process->state == SUPERVISE_RUNNING) {
            if (!earlier_running || now_ms >= supervise->stop_step_ms) {
                process->state = SUPERVISE_STOPPING;
                uint64_t delay_ms = stop_order[i] == SUPERVISE_GATEWAY ? supervise->delay_ms : 0;
                supervise->stop_step_ms = now_ms + delay_ms + SUPERVISE_STOP_STEP_MS;
                return action_of(SUPERVISE_TERMINATE, stop_order[i]);
            }
            nothing.next_ms = nk_min_u64(nothing.next_ms, supervise->stop_step_ms);
        }
        if (process->state == SUPERVISE_STOPPING) {
            nothing.next_ms = nk_min_u64(nothing.next_ms, supervise->stop_ms);
        }
        earlier_running |= process->state != SUPERVISE_EXITED;
    }
    return earlier_running ? nothing : action_of(SUPERVISE_DONE, SUPERVISE_GOSSIP);
}

struct supervise_action supervise_next(struct supervise *supervise, uint64_t now_ms)
{
    if (!supervise->stopping) {
        return next_start(supervise, now_ms);
    }
    if (now_ms >= supervise->stop_ms) {
        struct supervise_action kill = next_kill(supervise);
        if (kill.kind == SUPERVISE_KILL) {
            return kill;
        }
    }
    return next_stop(supervise, now_ms);
}
