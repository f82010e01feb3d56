/* norikv-server runs a complete node. It starts the gateway, shardhost, gossip and admin with its
 * own flags, configuration file and environment, restarts them when they exit, and shuts them down
 * in order. The child processes log directly to the server's stderr, and are killed if the server
 * dies.
 *
 * The exit status is 0 after a graceful shutdown, 78 for a configuration error in the server or a
 * child, and 1 for any other failure. */

#include <poll.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/env_posix/env_posix.h"
#include "services/program/program.h"

#include "children.h"
#include "layout.h"
#include "spawn_posix.h"

#define TEXT_BYTES_MAX            1024
#define PREVIOUS_CHILDREN_WAIT_MS 5000
#define ADDRESS_WAIT_MS           500
#define RETRY_MS                  10

static enum nk_err open_all(struct program_base *base, struct nk_text *reason);
static enum nk_err await_previous_children(struct env_posix_fs *fs, struct nk_text *reason);
static enum nk_err await_addresses(const struct nk_config *config, struct nk_text *reason);
static enum nk_err await_http_addresses(const struct nk_config *config, struct nk_text *reason);
static enum nk_err await_address(const char *address, struct nk_text *reason);
static enum nk_err run_children(struct program_base *base, int *out_code, struct nk_text *reason);

/* Replaces this process with norikv-shardhost, which implements --salvage. Returns only on
 * failure. */
static enum nk_err exec_shardhost(char **argv, struct nk_text *reason)
{
    char memory[NK_PATH_BYTES_MAX];
    struct nk_text path;
    nk_text_init(&path, memory, sizeof memory);
    if (server_find_program("shardhost", &path) == NK_OK) {
        argv[0] = memory;
        (void)execv(memory, argv);
        argv[0] = NULL;
    }
    nk_text_add(reason, "failed to execute norikv-shardhost, which performs the salvage");
    return NK_IO;
}

int main(int argc, char **argv)
{
    struct program_base base = {.name = "norikv-server", .role = "server"};
    bool done = false;
    enum nk_err err = program_settings(&base, argc, argv, &done);
    int code = program_exit_code(err);
    if (err == NK_OK && !done) {
        char line[TEXT_BYTES_MAX];
        struct nk_text reason;
        nk_text_init(&reason, line, sizeof line);
        err = base.salvage ? exec_shardhost(argv, &reason) : open_all(&base, &reason);
        if (err == NK_OK) {
            err = run_children(&base, &code, &reason);
        }
        if (err != NK_OK) {
            program_report_error(&base, "cannot start", line, err);
            code = program_exit_code(err);
        }
    }
    program_close(&base);
    return code;
}

/* Runs all checks that can fail before the first child starts, so that each problem is reported
 * once. */
static enum nk_err open_all(struct program_base *base, struct nk_text *reason)
{
    enum nk_err err = server_layout_check(base->config, reason);
    if (err == NK_OK) {
        err = program_open(base, reason);
    }
    if (err == NK_OK) {
        err = await_previous_children(base->fs, reason);
    }
    return err == NK_OK ? await_addresses(base->config, reason) : err;
}

static enum nk_err run_children(struct program_base *base, int *out_code, struct nk_text *reason)
{
    struct children_options options = {
        .config = base->config,
        .arguments = base->arguments,
        .argument_count = base->argument_count,
        .fs = env_posix_fs(base->fs),
        .log = base->log,
        .clock = env_posix_clock(),
        .stop_fd = base->stop_fd,
    };
    struct children *children = NULL;
    enum nk_err err = children_open(&options, &children, reason);
    if (err == NK_OK) {
        program_log_memory_budget(base);
        *out_code = children_run(children);
        nk_log_info(&base->log, "server", "stopped", NK_LOG_NUMBER("exit_code", *out_code));
    }
    children_close(&children);
    return err;
}

/* Waits for the child processes of a previous server to release their locks. They are killed when
 * their server exits, but may take a moment to terminate, for example if a disk write is in
 * progress. */
static enum nk_err await_previous_children(struct env_posix_fs *fs, struct nk_text *reason)
{
    struct nk_clock clock = env_posix_clock();
    uint64_t deadline_us = nk_mono_us(&clock) + PREVIOUS_CHILDREN_WAIT_MS * NK_US_PER_MS;
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT;) {
        char line[TEXT_BYTES_MAX];
        struct nk_text lock_error;
        nk_text_init(&lock_error, line, sizeof line);
        struct program_lock *lock = NULL;
        enum nk_err err =
            program_lock(fs, server_role_name((enum supervise_child)i), &lock, &lock_error);
        program_unlock(&lock);
        if (err == NK_OK) {
            i++;
        } else if (err != NK_CONFLICT || nk_mono_us(&clock) >= deadline_us) {
            nk_text_add(reason, line);
            return err;
        } else {
            (void)poll(NULL, 0, RETRY_MS);
        }
    }
    return NK_OK;
}

/* Checks that the ports are free before any child process is started. A child process would also
 * detect a port conflict, but the server would report the failure only after starting it five
 * times. */
static enum nk_err await_addresses(const struct nk_config *config, struct nk_text *reason)
{
    enum nk_err err = await_address(config->rpc_addr, reason);
    if (err != NK_OK) {
        return err;
    }
    char line[TEXT_BYTES_MAX];
    struct nk_text bind_error;
    nk_text_init(&bind_error, line, sizeof line);
    err = await_http_addresses(config, &bind_error);
    if (err == NK_UNAVAILABLE && config->server.any_http_port) {
        return NK_OK;
    }
    nk_text_add(reason, line);
    return err;
}

static enum nk_err await_http_addresses(const struct nk_config *config, struct nk_text *reason)
{
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT && err == NK_OK; i++) {
        char memory[SERVER_ADDRESS_BYTES];
        struct nk_text address;
        nk_text_init(&address, memory, sizeof memory);
        err = server_http_address(config, (enum supervise_child)i, &address, reason);
        if (err == NK_OK) {
            err = await_address(memory, reason);
        }
    }
    return err;
}

/* Waits briefly for an address to become free, because a killed process releases its ports slightly
 * later than its locks. Returns NK_UNAVAILABLE if the address remains in use. */
static enum nk_err await_address(const char *address, struct nk_text *reason)
{
    struct nk_clock clock = env_posix_clock();
    uint64_t deadline_us = nk_mono_us(&clock) + ADDRESS_WAIT_MS * NK_US_PER_MS;
    for (;;) {
        char line[TEXT_BYTES_MAX];
        struct nk_text bind_error;
        nk_text_init(&bind_error, line, sizeof line);
        struct env_posix_listener listener;
        enum nk_err err = env_posix_bind(address, &listener, &bind_error);
        if (err == NK_OK) {
            env_posix_unbind(&listener);
            return NK_OK;
        }
        if (err != NK_CONFLICT || nk_mono_us(&clock) >= deadline_us) {
            nk_text_add(reason, line);
            return err == NK_CONFLICT ? NK_UNAVAILABLE : err;
        }
        (void)poll(NULL, 0, RETRY_MS);
    }
}
