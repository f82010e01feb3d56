#pragma once

/* Spawns and reaps child processes. These functions must be called on the main thread, because
 * PR_SET_PDEATHSIG kills a child when the thread that created it exits. */

#include <sys/types.h>

#include "common/base/err.h"
#include "common/base/text.h"

/* Blocks SIGCHLD and returns a descriptor that becomes readable when a child exits. The caller
 * closes the descriptor. Returns NK_IO on failure. */
enum nk_err server_child_fd(int *out_fd);

/* Discards the pending notifications on the descriptor. */
void server_child_fd_drain(int fd);

/* Finds norikv-<role> in this program's directory, in ../<role>/ as in a build tree, or in PATH.
 * Returns NK_NOT_FOUND, or NK_TOO_LARGE if the path does not fit. */
enum nk_err server_find_program(const char *role, struct nk_text *out_path);

/* Executes `path` with the NULL-terminated `arguments` and with `input` as its stdin. The child
 * inherits the environment, stdout and stderr. Returns NK_IO, with a message in `reason`, if the
 * program cannot be executed.
 *
 * The child runs in its own process group with no signals blocked. It ignores SIGINT and SIGHUP, so
 * Ctrl-C reaches only the server, which then stops the child with SIGTERM.
 *
 * PR_SET_PDEATHSIG kills the child if the server dies. The kernel clears that setting for programs
 * with file capabilities or a set-user-ID bit, so `input` should be a pipe whose EOF also makes the
 * child exit. */
enum nk_err server_spawn(const char *path, const char *const *arguments, int input, pid_t *out_pid,
                         struct nk_text *reason);

/* Reaps one child, or returns false if no child has exited. *out_code is the exit status, or 128
 * plus the number of the signal that killed the child. */
bool server_reap(pid_t *out_pid, int *out_code);
