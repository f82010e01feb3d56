#pragma once

/* Starts, monitors and stops the child processes of a node according to the policy in supervise.h.
 * The calling process must be single-threaded. */

#include "common/base/text.h"
#include "common/config/config.h"
#include "common/env/clock.h"
#include "common/env/fs.h"
#include "common/env/log.h"

struct children;

/* Everything that the options refer to must remain valid until children_close. */
struct children_options {
    const struct nk_config *config;

    /* The server's effective arguments, without the program name. */
    const char *const *arguments;
    size_t argument_count;

    /* The file system rooted at data_dir. */
    struct nk_fs fs;
    struct nk_log log;
    struct nk_clock clock;

    /* A signalfd for the shutdown signals. */
    int stop_fd;
};

/* Locates the programs and removes stale run files, without starting any process. Returns
 * NK_NOT_FOUND if a program is missing, or NK_IO. */
enum nk_err children_open(const struct children_options *options, struct children **out_children,
                          struct nk_text *reason);

/* Supervises the child processes until a shutdown completes or one of them fails permanently.
 * Writes data_dir/run/server.json once all child processes are ready. Returns the server's exit
 * status after all of them have exited. */
int children_run(struct children *children);

void children_close(struct children **children);
