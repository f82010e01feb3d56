#include "spawn_posix.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/base/limits.h"
#include "common/base/units.h"

/* ---- Reaping children ---- */

enum nk_err server_child_fd(int *out_fd)
{
    sigset_t set;
    (void)sigemptyset(&set);
    (void)sigaddset(&set, SIGCHLD);
    /* Reset the disposition, because the kernel discards exit statuses if SIGCHLD is ignored. */
    if (signal(SIGCHLD, SIG_DFL) == SIG_ERR || sigprocmask(SIG_BLOCK, &set, NULL) != 0) {
        return NK_IO;
    }
    int fd = signalfd(-1, &set, SFD_CLOEXEC | SFD_NONBLOCK);
    if (fd < 0) {
        return NK_IO;
    }
    *out_fd = fd;
    return NK_OK;
}

void server_child_fd_drain(int fd)
{
    struct signalfd_siginfo info;
    while (read(fd, &info, sizeof info) > 0) {
    }
}

bool server_reap(pid_t *out_pid, int *out_code)
{
    int status;
    pid_t pid;
    do {
        pid = waitpid(-1, &status, WNOHANG);
    } while (pid < 0 && errno == EINTR);
    if (pid <= 0) {
        return false;
    }
    *out_pid = pid;
    *out_code = WIFSIGNALED(status) ? 128 + WTERMSIG(status) : WEXITSTATUS(status);
    return true;
}

/* ---- Locating programs ---- */

static bool is_executable(struct nk_text *path)
{
    return !path->truncated && access(path->data, X_OK) == 0;
}

static void clear_path(struct nk_text *path)
{
    nk_text_init(path, path->data, path->capacity);
}

/* Sets `path` to directory/name, and returns whether that file is executable. */
static bool try_directory(struct nk_bytes directory, const char *name, struct nk_text *path)
{
    clear_path(path);
    nk_text_add_bytes(path, directory);
    nk_text_printf(path, "/%s", name);
    return is_executable(path);
}

static bool find_in_path(const char *name, struct nk_text *path)
{
    const char *rest = getenv("PATH");
    while (rest != NULL && *rest != '\0') {
        size_t size = strcspn(rest, ":");
        if (size > 0 && try_directory(nk_bytes_of(rest, size), name, path)) {
            return true;
        }
        rest += rest[size] == ':' ? size + 1 : size;
    }
    return false;
}

/* Returns this program's directory without a trailing slash, or an empty string on failure. After
 * an upgrade, the link target ends in " (deleted)", which does not affect the directory. */
static struct nk_bytes own_directory(char memory[static NK_PATH_BYTES_MAX])
{
    ssize_t size = readlink("/proc/self/exe", memory, NK_PATH_BYTES_MAX);
    if (size < 0 || size == (ssize_t)NK_PATH_BYTES_MAX) {
        return nk_bytes_of(memory, 0);
    }
    while (size > 0 && memory[size - 1] != '/') {
        size--;
    }
    return nk_bytes_of(memory, size > 0 ? (size_t)size - 1 : 0);
}

enum nk_err server_find_program(const char *role, struct nk_text *out_path)
{
    char name_memory[32];
    char built_memory[64];
    char self[NK_PATH_BYTES_MAX];
    struct nk_text name;
    struct nk_text built;
    nk_text_init(&name, name_memory, sizeof name_memory);
    nk_text_init(&built, built_memory, sizeof built_memory);
    nk_text_printf(&name, "norikv-%s", role);
    nk_text_printf(&built, "../%s/%s", role, name_memory);
    struct nk_bytes directory = own_directory(self);
    if (directory.size > 0 && (try_directory(directory, name_memory, out_path) ||
                               try_directory(directory, built_memory, out_path))) {
        return NK_OK;
    }
    if (find_in_path(name_memory, out_path)) {
        return NK_OK;
    }
    enum nk_err err = out_path->truncated ? NK_TOO_LARGE : NK_NOT_FOUND;
    clear_path(out_path);
    return err;
}

/* ---- Spawning children ---- */

/* Prepares the forked child and executes the program. Uses only async-signal-safe calls, and
 * returns only on failure. */
static void exec_child(const char *path, const char *const *arguments, int input, pid_t parent)
{
    static const int reset_signals[] = {SIGTERM, SIGPIPE, SIGXFSZ, SIGTTOU};
    if (prctl(PR_SET_PDEATHSIG, SIGKILL) != 0) {
        return;
    }
    if (getppid() != parent) {
        /* The parent exited before the prctl() call, so the death signal will never arrive. */
        _exit(EXIT_FAILURE);
    }
    if (dup2(input, STDIN_FILENO) < 0 || setpgid(0, 0) != 0) {
        return;
    }
    sigset_t empty_set;
    (void)sigemptyset(&empty_set);
    for (size_t i = 0; i < NK_COUNT_OF(reset_signals); i++) {
        /* Restore the default, because an ignored signal would remain ignored after exec. */
        (void)signal(reset_signals[i], SIG_DFL);
    }
    (void)signal(SIGINT, SIG_IGN);
    (void)signal(SIGHUP, SIG_IGN);
    if (sigprocmask(SIG_SETMASK, &empty_set, NULL) != 0) {
        return;
    }

    /* The cast is safe because execv does not modify the arguments. */
    (void)execv(path, (char *const *)(uintptr_t)arguments);
}

/* If exec fails, the child sends errno through a pipe. A successful exec closes the pipe. */
enum nk_err server_spawn(const char *path, const char *const *arguments, int input, pid_t *out_pid,
                         struct nk_text *reason)
{
    int pipe_fds[2];
    int error = 0;
    pid_t parent = getpid();
    pid_t pid = -1;
    if (pipe2(pipe_fds, O_CLOEXEC) == 0) {
        pid = fork();
        error = errno;
        if (pid == 0) {
            exec_child(path, arguments, input, parent);
            error = errno;
            ssize_t written = write(pipe_fds[1], &error, sizeof error);

            /* The write fails only if the parent has exited. */
            (void)written;
            _exit(EXIT_FAILURE);
        }
        (void)close(pipe_fds[1]);
        int child_errno = 0;
        if (pid > 0 &&
            read(pipe_fds[0], &child_errno, sizeof child_errno) == (ssize_t)sizeof child_errno) {
            (void)waitpid(pid, NULL, 0);
            pid = -1;
            error = child_errno;
        }
        (void)close(pipe_fds[0]);
    } else {
        error = errno;
    }
    if (pid < 0) {
        nk_text_printf(reason, "cannot start %s: %s", path, strerror(error));
        return NK_IO;
    }
    *out_pid = pid;
    return NK_OK;
}
