#pragma once

/* Runs the command of "norikvctl lock" under a guard process that enforces the lock's deadlines.
 *
 *   norikvctl ──▶ guard ──▶ command and its descendants (a process group of their own)
 *
 * The guard never uses the network, so it terminates the command on time even if norikvctl is
 * blocked in a request or stopped. It also kills the command if norikvctl exits for any reason.
 * A process can have only one guard. */

#include <stdint.h>

#include "common/base/text.h"

#define GUARD_TOKEN_VARIABLE "NORIKV_FENCING_TOKEN"
#define GUARD_TOKEN_SIZE     ((size_t)48)

struct guard;

/* The times (ctl_now_us) at which the command's process group receives SIGTERM and
 * SIGKILL. */
struct guard_deadlines {
    uint64_t terminate_us;
    uint64_t kill_us;
};

enum guard_result {
    GUARD_RUNNING,
    /* The command exited before its deadline, and no descendant remains. */
    GUARD_EXITED,
    /* The command was terminated or never started because of its deadline, and no descendant
     * remains. */
    GUARD_EXPIRED,
    /* The guard process died. The command's process group has been sent SIGKILL. */
    GUARD_DIED,
};

/* Forks the guard process, which waits for guard_start. `command` is a NULL-terminated argument
 * list. Must be called before any thread is started, and therefore before the first gRPC call.
 * Returns NULL and appends to `reason` on failure. */
struct guard *guard_open(char *const *command, struct nk_text *reason);

/* Starts the command with `token` in GUARD_TOKEN_VARIABLE. From now on, termination signals and
 * user signals that this process receives are forwarded to the command's process group. */
void guard_start(struct guard *guard, const char *token, const struct guard_deadlines *deadlines);

/* Replaces the deadlines, unless the old ones have already caused a SIGTERM. */
void guard_set_deadlines(struct guard *guard, const struct guard_deadlines *deadlines);

/* Waits for the command until `deadline_us`. On GUARD_EXITED, sets *out_status as a shell would:
 * 128 plus the number of a fatal signal, 127 if the command was not found, and 126 if it could not
 * be executed. Must not be called again after a result other than GUARD_RUNNING. */
enum guard_result guard_wait(struct guard *guard, uint64_t deadline_us, int *out_status);

/* Kills the command if it is running, waits for the guard process, and sets *guard to NULL. */
void guard_close(struct guard **guard);
