/* The main loop of norikv-server. It executes the actions of the supervision policy, and waits for
 * a shutdown signal, a child's exit or a deadline.
 *
 * A child is serving once its run file contains its PID, and ready once its /readyz returns 200.
 * Both conditions are polled with exponential backoff until the child is ready. */

#include "children.h"

#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/signalfd.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/limits.h"
#include "common/base/units.h"
#include "common/service/version.h"
#include "services/program/program.h"

#include "layout.h"
#include "spawn_posix.h"
#include "supervise.h"

#define CHECK_FIRST_MS ((uint64_t)10)
#define CHECK_MAX_MS   ((uint64_t)500)
#define PROBE_MS       200

/* A warning is logged if a child is not ready after this time. */
#define SLOW_MS        ((uint64_t)10000)

/* The interval between checks that run/server.json still exists. */
#define FILE_CHECK_MS  ((uint64_t)1000)
#define TEXT_BYTES_MAX 1536

struct child {
    /* The first four fields do not change after children_open. */
    const char *role;
    char path[NK_PATH_BYTES_MAX];
    char http_address[SERVER_ADDRESS_BYTES];
    const char **arguments;

    /* The PID, or 0 if the child is not running. */
    pid_t pid;
    uint64_t started_ms;

    /* Whether `run_file` has been read for the current process. */
    bool serving;
    struct program_run_file run_file;

    /* The time of the next readiness check, or UINT64_MAX if the child is ready or not running. */
    uint64_t check_due_ms;
    uint64_t check_count;
    bool warned_slow;
};

struct children {
    struct children_options options;
    int sigchld_fd;

    /* A pipe whose write end only the server holds. A child exits when it reads EOF from the
     * pipe. */
    int lifeline[2];
    struct supervise policy;
    struct child all[SUPERVISE_CHILD_COUNT];

    /* Whether run/server.json has been written. */
    bool announced;
    uint64_t file_check_due_ms;
};

static const char target[] = "server";

static enum nk_err prepare_child(struct children *children, enum supervise_child which,
                                 struct nk_text *reason);
static void set_arguments(struct child *child, const struct children_options *options);
static void start_child(struct children *children, enum supervise_child which);
static void signal_child(struct children *children, enum supervise_child which, int signal_number);
static void wait_for_events(struct children *children, uint64_t until_ms);
static uint64_t next_check_ms(const struct children *children);
static void read_stop_signals(struct children *children);
static void reap_children(struct children *children);
static void handle_child_exit(struct children *children, enum supervise_child which, int code);
static void check_readiness(struct children *children, enum supervise_child which);
static bool read_run_file(struct children *children, const struct child *child,
                          struct program_run_file *out_file);
static void announce_ready(struct children *children);
static enum nk_err write_server_file(struct children *children);
static void restore_server_file(struct children *children);

static uint64_t now_ms(const struct children *children)
{
    return nk_mono_us(&children->options.clock) / NK_US_PER_MS;
}

/* ---- Open and close ---- */

enum nk_err children_open(const struct children_options *options, struct children **out_children,
                          struct nk_text *reason)
{
    struct children *children = nk_alloc_zero(1, sizeof *children);
    children->options = *options;
    children->sigchld_fd = -1;
    children->lifeline[0] = -1;
    children->lifeline[1] = -1;
    enum nk_err err = server_child_fd(&children->sigchld_fd);
    if (err == NK_OK && pipe2(children->lifeline, O_CLOEXEC) != 0) {
        err = NK_IO;
    }
    if (err != NK_OK) {
        nk_text_add(reason, "failed to set up child process monitoring");
    }
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT && err == NK_OK; i++) {
        err = prepare_child(children, (enum supervise_child)i, reason);
    }
    if (err != NK_OK) {
        children_close(&children);
        return err;
    }
    program_run_file_remove(&options->fs, target);
    *out_children = children;
    return NK_OK;
}

void children_close(struct children **children_p)
{
    if (children_p == NULL || *children_p == NULL) {
        return;
    }
    struct children *children = *children_p;

    /* A failed shutdown may have been caused by a hung disk, which would block the removal. */
    if (children->announced && children->policy.exit_code != SUPERVISE_EXIT_FAILURE) {
        program_run_file_remove(&children->options.fs, target);
    }
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        nk_free(children->all[i].arguments);
    }
    const int fds[] = {children->sigchld_fd, children->lifeline[0], children->lifeline[1]};
    for (size_t i = 0; i < NK_COUNT_OF(fds); i++) {
        if (fds[i] >= 0) {
            (void)close(fds[i]);
        }
    }
    nk_free(children);
    *children_p = NULL;
}

static enum nk_err prepare_child(struct children *children, enum supervise_child which,
                                 struct nk_text *reason)
{
    const struct children_options *options = &children->options;
    struct child *child = &children->all[which];
    child->role = server_role_name(which);
    child->check_due_ms = UINT64_MAX;
    struct nk_text path;
    nk_text_init(&path, child->path, sizeof child->path);
    enum nk_err err = server_find_program(child->role, &path);
    if (err != NK_OK) {
        nk_text_printf(reason, "norikv-%s not found in the directory of norikv-server or in PATH",
                       child->role);
        return err;
    }
    struct nk_text address;
    nk_text_init(&address, child->http_address, sizeof child->http_address);
    err = server_http_address(options->config, which, &address, reason);
    if (err != NK_OK) {
        return err;
    }
    set_arguments(child, options);
    program_run_file_remove(&options->fs, child->role);
    return NK_OK;
}

/* Builds the command line of a child process, which consists of the server's arguments followed by
 * the child's HTTP address. */
static void set_arguments(struct child *child, const struct children_options *options)
{
    size_t count = 0;
    child->arguments = nk_alloc_zero(options->argument_count + 4, sizeof *child->arguments);
    child->arguments[count++] = child->path;
    for (size_t i = 0; i < options->argument_count; i++) {
        child->arguments[count++] = options->arguments[i];
    }
    child->arguments[count++] = "--as-child";
    child->arguments[count++] = child->http_address;
}

/* ---- Main loop ---- */

int children_run(struct children *children)
{
    supervise_init(&children->policy, children->options.config->server.stop_delay_ms,
                   now_ms(children));

    /* A shutdown signal may already be pending. */
    wait_for_events(children, 0);
    struct supervise_action action;
    do {
        action = supervise_next(&children->policy, now_ms(children));
        switch (action.kind) {
        case SUPERVISE_NOTHING:
            wait_for_events(children, action.next_ms);
            break;
        case SUPERVISE_START:
            start_child(children, action.child);
            break;
        case SUPERVISE_TERMINATE:
            signal_child(children, action.child, SIGTERM);
            break;
        case SUPERVISE_KILL:
            nk_log_warn(&children->options.log, target, "killing child process",
                        NK_LOG_TEXT("role", children->all[action.child].role));
            signal_child(children, action.child, SIGKILL);
            break;
        case SUPERVISE_DONE:
            break;
        }
    } while (action.kind != SUPERVISE_DONE);
    return children->policy.exit_code;
}

static void start_child(struct children *children, enum supervise_child which)
{
    struct child *child = &children->all[which];
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    NK_ASSERT(child->pid == 0);
    enum nk_err err =
        server_spawn(child->path, child->arguments, children->lifeline[0], &child->pid, &reason);
    if (err != NK_OK) {
        nk_log_error(&children->options.log, target, "failed to start child process",
                     NK_LOG_TEXT("role", child->role), NK_LOG_TEXT("reason", line));
        handle_child_exit(children, which, SUPERVISE_EXIT_FAILURE);
        return;
    }
    child->started_ms = now_ms(children);
    child->serving = false;
    child->warned_slow = false;
    child->check_count = 0;
    child->check_due_ms = child->started_ms + CHECK_FIRST_MS;
    nk_log_info(&children->options.log, target, "child process has started",
                NK_LOG_TEXT("role", child->role), NK_LOG_NUMBER("pid", child->pid),
                NK_LOG_TEXT("program", child->path));
}

/* Sends a signal to a child. This cannot fail, because the process exists at least as a zombie
 * until reap_children() collects it. */
static void signal_child(struct children *children, enum supervise_child which, int signal_number)
{
    const struct child *child = &children->all[which];
    NK_ASSERT(child->pid > 0);
    int failed = kill(child->pid, signal_number);
    NK_ASSERT(failed == 0);
}

static void wait_for_events(struct children *children, uint64_t until_ms)
{
    struct pollfd fds[] = {
        {.fd = children->options.stop_fd, .events = POLLIN},
        {.fd = children->sigchld_fd, .events = POLLIN},
    };
    uint64_t now = now_ms(children);
    uint64_t due_ms = nk_min_u64(until_ms, next_check_ms(children));
    uint64_t timeout_ms = due_ms > now ? due_ms - now : 0;
    /* The result is not needed because both descriptors are non-blocking. */
    (void)poll(fds, NK_COUNT_OF(fds), (int)nk_min_u64(timeout_ms, INT_MAX));

    /* Read signals first, so that a child that received the same signal is not reported as
     * crashed. */
    read_stop_signals(children);
    reap_children(children);
    now = now_ms(children);
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT && !children->policy.stopping; i++) {
        if (now >= children->all[i].check_due_ms) {
            check_readiness(children, (enum supervise_child)i);
        }
    }
    if (children->announced && !children->policy.stopping && now >= children->file_check_due_ms) {
        restore_server_file(children);
    }
}

static uint64_t next_check_ms(const struct children *children)
{
    bool has_file = children->announced && !children->policy.stopping;
    uint64_t next_ms = has_file ? children->file_check_due_ms : UINT64_MAX;
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT && !children->policy.stopping; i++) {
        next_ms = nk_min_u64(next_ms, children->all[i].check_due_ms);
    }
    return next_ms;
}

static void read_stop_signals(struct children *children)
{
    struct signalfd_siginfo info;
    while (read(children->options.stop_fd, &info, sizeof info) == (ssize_t)sizeof info) {
        nk_log_info(&children->options.log, target,
                    children->policy.stopping ? "stopping immediately" : "stopping",
                    NK_LOG_NUMBER("signal", info.ssi_signo));
        supervise_stop(&children->policy, now_ms(children));
    }
}

/* ---- Child exits ---- */

static void reap_children(struct children *children)
{
    server_child_fd_drain(children->sigchld_fd);
    pid_t pid;
    int code;
    while (server_reap(&pid, &code)) {
        for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
            if (children->all[i].pid == pid) {
                handle_child_exit(children, (enum supervise_child)i, code);
            }
        }
    }
}

static void handle_child_exit(struct children *children, enum supervise_child which, int code)
{
    struct child *child = &children->all[which];
    const struct nk_log *log = &children->options.log;
    struct nk_log_field role = NK_LOG_TEXT("role", child->role);
    struct nk_log_field exit_field = code > SUPERVISE_SIGNALED
                                         ? NK_LOG_NUMBER("signal", code - SUPERVISE_SIGNALED)
                                         : NK_LOG_NUMBER("exit_code", code);
    struct program_run_file file;
    if (child->pid > 0 && !children->policy.stopping && read_run_file(children, child, &file)) {
        /* The child was killed before it could remove its run file. During a shutdown, the file is
         * left for the next start, because a hung disk must not delay the shutdown timeout. */
        program_run_file_remove(&children->options.fs, child->role);
    }
    child->pid = 0;
    child->check_due_ms = UINT64_MAX;
    uint64_t now = now_ms(children);
    switch (supervise_exited(&children->policy, which, code, now)) {
    case SUPERVISE_EXPECTED:
        nk_log_info(log, target, "child process has stopped", role, exit_field);
        break;
    case SUPERVISE_RESTART:
        nk_log_warn(log, target, "child process has exited; restarting it", role, exit_field,
                    NK_LOG_NUMBER("in_ms", children->policy.children[which].due_ms - now));
        break;
    case SUPERVISE_BAD_CONFIG:
        nk_log_warn(log, target, "child process reported a configuration error; stopping", role,
                    exit_field);
        break;
    case SUPERVISE_GAVE_UP:
        nk_log_error(log, target, "child process has never become ready; stopping", role,
                     exit_field, NK_LOG_NUMBER("attempts", SUPERVISE_ATTEMPTS));
        break;
    }
}

/* ---- Readiness checks ---- */

static void check_readiness(struct children *children, enum supervise_child which)
{
    struct child *child = &children->all[which];
    if (!child->serving && read_run_file(children, child, &child->run_file)) {
        child->serving = true;
        supervise_serving(&children->policy, which);
    }
    if (child->serving &&
        program_probe_ready(child->run_file.http_addr, child->run_file.tls, PROBE_MS)) {
        child->check_due_ms = UINT64_MAX;
        supervise_ready(&children->policy, which);
        nk_log_info(&children->options.log, target, "child process is ready",
                    NK_LOG_TEXT("role", child->role),
                    NK_LOG_NUMBER("after_ms", now_ms(children) - child->started_ms));
        announce_ready(children);
        return;
    }
    uint64_t now = now_ms(children);
    if (!child->warned_slow && now - child->started_ms >= SLOW_MS) {
        child->warned_slow = true;
        nk_log_warn(&children->options.log, target, "child process is not ready yet",
                    NK_LOG_TEXT("role", child->role),
                    NK_LOG_NUMBER("after_ms", now - child->started_ms));
    }
    child->check_due_ms = now + nk_backoff(CHECK_FIRST_MS, CHECK_MAX_MS, child->check_count++);
}

/* Reads a child's run file. Returns false if it is missing or belongs to another process. */
static bool read_run_file(struct children *children, const struct child *child,
                          struct program_run_file *out_file)
{
    return program_run_file_read(&children->options.fs, child->role, out_file) == NK_OK &&
           out_file->pid == (uint64_t)child->pid;
}

/* Writes run/server.json the first time that all child processes are ready. The file is not updated
 * if their readiness changes later. */
static void announce_ready(struct children *children)
{
    const struct children_options *options = &children->options;
    if (children->announced || !supervise_all_ready(&children->policy)) {
        return;
    }
    children->announced = true;
    enum nk_err err = write_server_file(children);
    if (err != NK_OK) {
        nk_log_error(&options->log, target, "cannot write run/server.json",
                     NK_LOG_TEXT("err", nk_err_name(err)));
    }
    const struct program_run_file *gateway = &children->all[SUPERVISE_GATEWAY].run_file;
    nk_log_info(&options->log, target, "ready", NK_LOG_TEXT("node_id", options->config->node_id),
                NK_LOG_TEXT("rpc_addr", gateway->rpc_addr),
                NK_LOG_TEXT("http_addr", gateway->http_addr),
                NK_LOG_TEXT("version", nk_version_text()));
}

static enum nk_err write_server_file(struct children *children)
{
    const struct children_options *options = &children->options;
    struct program_run_file file = children->all[SUPERVISE_GATEWAY].run_file;
    file.pid = (uint64_t)getpid();
    return program_run_file_write(&options->fs, target, options->config->node_id, &file, "");
}

/* Recreates run/server.json if it has been deleted. Nothing is logged here, because the child
 * processes log the deletion when they restore their own run files. If the file cannot be written,
 * the next periodic check tries again. */
static void restore_server_file(struct children *children)
{
    children->file_check_due_ms = now_ms(children) + FILE_CHECK_MS;
    if (program_run_file_missing(&children->options.fs, target)) {
        enum nk_err err = write_server_file(children);
        (void)err;
    }
}
