/* norikvctl and the guard communicate over a socket pair that preserves message boundaries. The
 * first instruction starts the command, and later instructions replace the deadlines. The guard
 * sends one report when the command has started and another when all its processes have exited. */

#include "services/ctl/guard.h"

#include <errno.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "common/env_posix/env_posix.h"
#include "services/ctl/client/clock.h"

/* The timeout of poll() does not advance while the machine is suspended, so the clock is read at
 * least this often. */
#define POLL_MS_MAX         ((uint64_t)100)

/* The number of children that are killed before they are reaped. */
#define KILL_BATCH_MAX      ((size_t)1024)

#define STATUS_NOT_EXECUTED 126
#define STATUS_NOT_FOUND    127
#define STATUS_SIGNAL_BASE  128

static const int forwarded_signals[] = {SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};

struct instruction {
    struct guard_deadlines deadlines;
    char token[GUARD_TOKEN_SIZE];
};

struct report {
    enum guard_result result;
    pid_t group;
    int status;
};

static int poll_timeout_ms(uint64_t deadline_us)
{
    uint64_t remaining_us = deadline_us - nk_min_u64(deadline_us, ctl_now_us());
    return (int)nk_min_u64(remaining_us / NK_US_PER_MS + (remaining_us > 0), POLL_MS_MAX);
}

/* Receives one message of `size` bytes. Returns false if the other process has exited. */
static bool receive_message(int fd, void *out_message, size_t size)
{
    ssize_t received;
    do {
        received = recv(fd, out_message, size, 0);

        /* ECONNRESET is reported once if the peer exited with unread messages. The messages that it
         * sent can still be received. */
    } while (received < 0 && (errno == EINTR || errno == ECONNRESET));
    return received == (ssize_t)size;
}

/* Sends a message. A failure is ignored, because the next receive detects that the peer exited. */
static void send_message(int fd, const void *message, size_t size)
{
    (void)send(fd, message, size, MSG_NOSIGNAL);
}

/* Returns whether a child matches the arguments, which are those of waitid(). Reaps nothing. */
static bool has_child(idtype_t type, pid_t pid)
{
    siginfo_t info;
    return waitid(type, (id_t)pid, &info, WEXITED | WNOHANG | WNOWAIT) == 0;
}

/* Sends SIGKILL to children of the calling thread, and returns the number that were signaled. */
static size_t kill_children(pid_t out_pids[static KILL_BATCH_MAX])
{
    FILE *file = fopen("/proc/thread-self/children", "re");
    if (file == NULL) {
        return 0;
    }
    size_t count = 0;
    char word[16];
    while (count < KILL_BATCH_MAX && fscanf(file, "%15s", word) == 1) {
        /* The ID is verified, because /proc may belong to another PID namespace. */
        pid_t pid = (pid_t)strtol(word, NULL, 10);
        if (has_child(P_PID, pid) && kill(pid, SIGKILL) == 0) {
            out_pids[count++] = pid;
        }
    }
    (void)fclose(file);
    return count;
}

/* Kills and reaps the descendants in all process groups and sessions. The caller must be the main
 * thread of a subreaper, so that it inherits the children of each process that it kills. */
static void kill_descendants(void)
{
    pid_t pids[KILL_BATCH_MAX];
    size_t count;
    while ((count = kill_children(pids)) > 0) {
        for (size_t i = 0; i < count; i++) {
            (void)waitpid(pids[i], NULL, 0);
        }
    }
}

/* ---- The guard process ---- */

struct supervision {
    char *const *command;
    int socket_fd;
    int signal_fd;

    /* The signal mask and the process group of norikvctl. */
    sigset_t original_mask;
    pid_t original_group;
    struct instruction instruction;

    /* The ID of the command's process, which is also the ID of its process group. */
    pid_t group;
};

/* Lets an interactive command read from the terminal, which only the foreground process group may
 * do. Ctrl-Z is disabled, because the shell would not notice that the command had stopped. */
static void take_terminal(const struct supervision *supervision)
{
    if (isatty(STDOUT_FILENO) && tcgetpgrp(STDIN_FILENO) == supervision->original_group) {
        (void)signal(SIGTSTP, SIG_IGN);
        (void)tcsetpgrp(STDIN_FILENO, getpid());
    }
}

static _Noreturn void execute_command(const struct supervision *supervision, pid_t guard_pid)
{
    (void)setpgid(0, 0);

    /* This covers the case in which norikvctl and the guard are killed at the same time. */
    if (prctl(PR_SET_PDEATHSIG, SIGKILL) != 0 || getppid() != guard_pid) {
        _exit(STATUS_NOT_EXECUTED);
    }
    take_terminal(supervision);
    (void)setenv(GUARD_TOKEN_VARIABLE, supervision->instruction.token, 1);
    (void)sigprocmask(SIG_SETMASK, &supervision->original_mask, NULL);
    (void)execvp(supervision->command[0], supervision->command);
    int error = errno;
    (void)fprintf(stderr, "norikvctl lock: failed to run %s: %s\n", supervision->command[0],
                  strerror(error));
    _exit(error == ENOENT ? STATUS_NOT_FOUND : STATUS_NOT_EXECUTED);
}

/* Sends a signal to the process group, and resumes it so that a stopped process can react. */
static void signal_group(const struct supervision *supervision, int number)
{
    (void)kill(-supervision->group, number);
    (void)kill(-supervision->group, SIGCONT);
}

/* Reaps orphaned descendants, and returns whether the command has exited. The command itself is not
 * reaped, so that its ID cannot be reused while the guard may still signal the group. */
static bool command_has_exited(const struct supervision *supervision)
{
    for (;;) {
        siginfo_t info = {0};
        if (waitid(P_ALL, 0, &info, WEXITED | WNOHANG | WNOWAIT) != 0 || info.si_pid == 0) {
            return false;
        }
        if (info.si_pid == supervision->group) {
            return true;
        }
        (void)waitpid(info.si_pid, NULL, 0);
    }
}

/* Forwards signals and applies new deadlines until the command exits or must be killed. */
static enum guard_result supervise_command(struct supervision *supervision)
{
    const struct guard_deadlines *deadlines = &supervision->instruction.deadlines;
    enum guard_result result = GUARD_EXITED;
    while (!command_has_exited(supervision)) {
        struct pollfd fds[] = {{.fd = supervision->socket_fd, .events = POLLIN},
                               {.fd = supervision->signal_fd, .events = POLLIN}};
        uint64_t next_us = result == GUARD_EXITED ? deadlines->terminate_us : deadlines->kill_us;
        (void)poll(fds, NK_COUNT_OF(fds), poll_timeout_ms(next_us));
        if (fds[0].revents != 0) {
            struct instruction instruction;
            if (!receive_message(fds[0].fd, &instruction, sizeof instruction)) {
                return GUARD_EXPIRED;
            }

            /* A late renewal must not postpone the SIGKILL that follows a SIGTERM. */
            if (result == GUARD_EXITED) {
                supervision->instruction.deadlines = instruction.deadlines;
            }
        }
        struct signalfd_siginfo info;
        if (fds[1].revents != 0 && read(fds[1].fd, &info, sizeof info) == (ssize_t)sizeof info &&
            info.ssi_signo != SIGCHLD) {
            signal_group(supervision, (int)info.ssi_signo);
        }
        if (ctl_now_us() >= deadlines->kill_us) {
            return GUARD_EXPIRED;
        }
        if (result == GUARD_EXITED && ctl_now_us() >= deadlines->terminate_us) {
            signal_group(supervision, SIGTERM);
            result = GUARD_EXPIRED;
        }
    }
    return result;
}

/* Kills the command and its descendants, waits for them, and returns the command's status. */
static int kill_command(const struct supervision *supervision)
{
    (void)kill(-supervision->group, SIGKILL);
    (void)kill(supervision->group, SIGKILL);
    int status = 0;
    (void)waitpid(supervision->group, &status, 0);
    kill_descendants();
    while (waitpid(-supervision->group, NULL, 0) > 0) {
    }
    if (tcgetpgrp(STDIN_FILENO) == supervision->group) {
        (void)tcsetpgrp(STDIN_FILENO, supervision->original_group);
    }
    return WIFSIGNALED(status) ? STATUS_SIGNAL_BASE + WTERMSIG(status) : WEXITSTATUS(status);
}

static struct report run_command(struct supervision *supervision)
{
    if (ctl_now_us() >= supervision->instruction.deadlines.terminate_us) {
        return (struct report){.result = GUARD_EXPIRED};
    }
    pid_t guard_pid = getpid();
    supervision->group = fork();
    if (supervision->group == 0) {
        execute_command(supervision, guard_pid);
    }
    if (supervision->group < 0) {
        perror("norikvctl lock: failed to start the command");
        return (struct report){.result = GUARD_EXITED, .status = STATUS_NOT_EXECUTED};
    }

    /* Both processes create the group, because either may run first. */
    (void)setpgid(supervision->group, supervision->group);
    struct report report = {.result = GUARD_RUNNING, .group = supervision->group};
    send_message(supervision->socket_fd, &report, sizeof report);
    report.result = supervise_command(supervision);
    report.status = kill_command(supervision);
    return report;
}

/* Changes both the process name, which pkill and killall match, and argv[0], which pidof matches.
 * The new name is no longer than "norikvctl", because argv[0] is overwritten in place. */
static void rename_guard(void)
{
    static const char name[] = "lockguard";
    (void)prctl(PR_SET_NAME, name);
    size_t size = strlen(program_invocation_name);
    memset(program_invocation_name, 0, size);
    memcpy(program_invocation_name, name, nk_min_size(size, sizeof name - 1));
}

static _Noreturn void run_guard(char *const *command, int socket_fd)
{
    struct supervision supervision = {
        .command = command, .socket_fd = socket_fd, .original_group = getpgrp()};

    /* The guard must survive a signal that is sent to norikvctl's process group or by name. */
    (void)setpgid(0, 0);
    rename_guard();

    /* Orphaned descendants become children of the guard, which can then wait for them. */
    (void)prctl(PR_SET_CHILD_SUBREAPER, 1);
    (void)signal(SIGCHLD, SIG_DFL);
    sigset_t signals;
    (void)sigemptyset(&signals);
    (void)sigaddset(&signals, SIGCHLD);
    for (size_t i = 0; i < NK_COUNT_OF(forwarded_signals); i++) {
        (void)sigaddset(&signals, forwarded_signals[i]);
    }
    supervision.signal_fd = signalfd(-1, &signals, SFD_CLOEXEC);

    /* SIGTTOU would stop a background process that calls tcsetpgrp. */
    (void)sigaddset(&signals, SIGTTOU);
    (void)sigprocmask(SIG_BLOCK, &signals, &supervision.original_mask);
    if (supervision.signal_fd >= 0 &&
        receive_message(socket_fd, &supervision.instruction, sizeof supervision.instruction)) {
        struct report report = run_command(&supervision);
        send_message(socket_fd, &report, sizeof report);
    }
    _exit(0);
}

/* ---- The norikvctl process ---- */

struct guard {
    pid_t pid;
    int socket_fd;

    /* The command's process group, or 0 until the guard has reported it. */
    pid_t group;

    /* Whether this process inherits the command's descendants if the guard dies. */
    bool is_subreaper;
};

/* The process to which the signal handler forwards signals, or 0 after guard_close. */
static _Atomic pid_t forwarding_target;

static void forward_signal(int number)
{
    int saved_errno = errno;
    pid_t target = forwarding_target;
    if (target > 0) {
        (void)kill(target, number);
    }
    errno = saved_errno;
}

struct guard *guard_open(char *const *command, struct nk_text *reason)
{
    env_posix_standard_fds();
    int fds[2];
    if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, fds) != 0) {
        nk_text_printf(reason, "failed to create a socket: %s", strerror(errno));
        return NULL;
    }

    /* Children from before exec() could not be distinguished from the command's descendants. */
    bool is_subreaper = !has_child(P_ALL, 0) && prctl(PR_SET_CHILD_SUBREAPER, 1) == 0;
    pid_t pid = fork();
    if (pid == 0) {
        (void)close(fds[0]);
        run_guard(command, fds[1]);
    }
    if (pid < 0) {
        nk_text_printf(reason, "failed to start a process: %s", strerror(errno));
        (void)close(fds[0]);
        (void)close(fds[1]);
        return NULL;
    }
    (void)close(fds[1]);
    struct guard *guard = nk_alloc(sizeof *guard);
    *guard = (struct guard){.pid = pid, .socket_fd = fds[0], .is_subreaper = is_subreaper};
    return guard;
}

void guard_start(struct guard *guard, const char *token, const struct guard_deadlines *deadlines)
{
    forwarding_target = guard->pid;
    const struct sigaction forward = {.sa_handler = forward_signal, .sa_flags = SA_RESTART};
    for (size_t i = 0; i < NK_COUNT_OF(forwarded_signals); i++) {
        /* A signal that was ignored at startup, as under nohup, remains ignored. */
        struct sigaction current;
        if (sigaction(forwarded_signals[i], NULL, &current) == 0 && current.sa_handler != SIG_IGN) {
            (void)sigaction(forwarded_signals[i], &forward, NULL);
        }
    }
    struct instruction instruction = {.deadlines = *deadlines};
    (void)snprintf(instruction.token, sizeof instruction.token, "%s", token);
    send_message(guard->socket_fd, &instruction, sizeof instruction);
}

void guard_set_deadlines(struct guard *guard, const struct guard_deadlines *deadlines)
{
    const struct instruction instruction = {.deadlines = *deadlines};
    send_message(guard->socket_fd, &instruction, sizeof instruction);
}

enum guard_result guard_wait(struct guard *guard, uint64_t deadline_us, int *out_status)
{
    do {
        struct pollfd socket = {.fd = guard->socket_fd, .events = POLLIN};
        if (poll(&socket, 1, poll_timeout_ms(deadline_us)) <= 0) {
            continue;
        }
        struct report report;
        if (!receive_message(guard->socket_fd, &report, sizeof report)) {
            if (guard->group > 0) {
                (void)kill(-guard->group, SIGKILL);
            }
            if (guard->is_subreaper) {
                forwarding_target = 0;
                kill_descendants();
            }
            return GUARD_DIED;
        }
        guard->group = report.group;
        if (report.result != GUARD_RUNNING) {
            *out_status = report.status;
            return report.result;
        }
    } while (ctl_now_us() < deadline_us);
    return GUARD_RUNNING;
}

void guard_close(struct guard **guard)
{
    forwarding_target = 0;
    (void)close((*guard)->socket_fd);
    (void)waitpid((*guard)->pid, NULL, 0);
    nk_free(*guard);
    *guard = NULL;
}
