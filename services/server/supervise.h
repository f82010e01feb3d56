#pragma once

/* The supervision policy of norikv-server. It is a pure state machine that receives events with the
 * current time and returns the next action.
 *
 * Gossip starts first, and the other roles start once it is serving. A child that exits is
 * restarted immediately the first time, and then with a backoff from 100 ms to 5 s. The backoff
 * resets after 30 s of uptime. The server gives up if a child exits with status 78, or if it exits
 * SUPERVISE_ATTEMPTS times in a row without ever becoming ready.
 *
 * A shutdown stops the gateway, shardhost, admin and gossip in that order. Each process is signaled
 * once the earlier ones have exited, or after a timeout. Child processes that are still running
 * after 10 s plus the gateway's stop delay are killed. If any child fails to exit cleanly, the
 * server's exit status is 1. */

#include <stddef.h>
#include <stdint.h>

/* The child processes in startup order. */
enum supervise_child {
    SUPERVISE_GOSSIP,
    SUPERVISE_SHARDHOST,
    SUPERVISE_GATEWAY,
    SUPERVISE_ADMIN,
    SUPERVISE_CHILD_COUNT,
};

#define SUPERVISE_EXIT_FAILURE     1

/* EX_CONFIG from sysexits.h. */
#define SUPERVISE_EXIT_CONFIG      78

/* Added to the signal number to form the exit code of a child that was killed. */
#define SUPERVISE_SIGNALED         128
#define SUPERVISE_ATTEMPTS         5

#define SUPERVISE_BACKOFF_FIRST_MS ((uint64_t)100)
#define SUPERVISE_BACKOFF_MAX_MS   ((uint64_t)5000)

/* The timeout for the whole shutdown. */
#define SUPERVISE_STOP_MS          ((uint64_t)10000)

/* The time to wait for one child before signaling the next. */
#define SUPERVISE_STOP_STEP_MS     ((uint64_t)4000)

enum supervise_state {
    /* The child will be started at due_ms. */
    SUPERVISE_WAITING,
    SUPERVISE_RUNNING,
    /* The child has been sent SIGTERM. */
    SUPERVISE_STOPPING,
    /* The child has been sent SIGKILL. */
    SUPERVISE_KILLED,
    /* The child has exited and will not be restarted. */
    SUPERVISE_EXITED,
};

struct supervise_process {
    enum supervise_state state;
    uint64_t due_ms;
    uint64_t started_ms;

    /* The number of consecutive exits after less than NK_CALM_PERIOD_MS of uptime. */
    uint32_t exit_count;

    /* Whether the child has ever bound its addresses. */
    bool served;

    /* Whether the child has ever been ready. */
    bool was_ready;

    /* Whether the current process is ready. */
    bool ready;
};

struct supervise {
    struct supervise_process children[SUPERVISE_CHILD_COUNT];
    bool stopping;

    /* The server's exit status. */
    int exit_code;

    /* The extra time that the gateway gets to shut down, from server.stop_delay_ms. */
    uint64_t delay_ms;

    /* During a shutdown, the time at which the remaining children are killed. */
    uint64_t stop_ms;

    /* During a shutdown, the time at which the next child process is signaled even if the
     * previously signaled processes have not exited yet. */
    uint64_t stop_step_ms;
};

void supervise_init(struct supervise *supervise, uint64_t delay_ms, uint64_t now_ms);

enum supervise_action_kind {
    /* Wait until next_ms or the next event. */
    SUPERVISE_NOTHING,
    SUPERVISE_START,
    SUPERVISE_TERMINATE,
    SUPERVISE_KILL,
    /* All children have exited, and the server should exit with exit_code. */
    SUPERVISE_DONE,
};

struct supervise_action {
    enum supervise_action_kind kind;
    enum supervise_child child;

    /* The deadline for SUPERVISE_NOTHING, or UINT64_MAX if there is no deadline. */
    uint64_t next_ms;
};

/* Returns the next action, which the caller must execute. Call it repeatedly until it returns
 * SUPERVISE_NOTHING or SUPERVISE_DONE. */
struct supervise_action supervise_next(struct supervise *supervise, uint64_t now_ms);

/* Record that a child has bound its addresses or has become ready. */
void supervise_serving(struct supervise *supervise, enum supervise_child child);
void supervise_ready(struct supervise *supervise, enum supervise_child child);

enum supervise_verdict {
    /* The exit was expected, because the server is shutting down. */
    SUPERVISE_EXPECTED,
    /* The child will be restarted at children[child].due_ms. */
    SUPERVISE_RESTART,
    /* The server shuts down with SUPERVISE_EXIT_CONFIG. */
    SUPERVISE_BAD_CONFIG,
    /* The server shuts down with SUPERVISE_EXIT_FAILURE. */
    SUPERVISE_GAVE_UP,
};

/* Records a child's exit. A failure to start is reported as SUPERVISE_EXIT_FAILURE. */
enum supervise_verdict supervise_exited(struct supervise *supervise, enum supervise_child child,
                                        int exit_code, uint64_t now_ms);

/* Starts a graceful shutdown. A second call kills the remaining children. */
void supervise_stop(struct supervise *supervise, uint64_t now_ms);

bool supervise_all_ready(const struct supervise *supervise);
