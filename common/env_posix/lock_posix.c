/* Locks that prevent two processes from using the same directory. Both kinds are tied to an open
 * descriptor, so the kernel releases them when the process exits or crashes.
 *
 * env_posix_lock uses F_OFD_SETLK on a lock file, which records the owner's PID for error messages.
 * Deleting the file defeats the lock, because the next process creates and locks a new file.
 *
 * env_posix_lock_directory uses flock on the directory itself. This lock also applies through
 * symbolic links and bind mounts, and cannot be removed while the data exists. systemd-tmpfiles
 * skips directories that are locked in this way. */

#include "env_posix.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"

#include "fs_posix.h"

#define PROCESS_TEXT_BYTES 24

struct env_posix_lock {
    int fd;
};

static enum nk_err make_parent(struct env_posix_fs *fs, const char *name);
static void describe_lock_error(struct env_posix_fs *fs, const char *what, const char *name,
                                int error, struct nk_text *reason);
static void describe_lock_holder(struct env_posix_fs *fs, const char *name, uint64_t process,
                                 struct nk_text *reason);
static uint64_t read_holder(int fd);
static void write_holder(int fd);
static struct env_posix_lock *new_lock(int fd);

enum nk_err env_posix_lock(struct env_posix_fs *fs, const char *name,
                           struct env_posix_lock **out_lock, struct nk_text *reason)
{
    enum nk_err err = make_parent(fs, name);
    if (err != NK_OK) {
        nk_text_printf(reason, "%s: ", env_posix_fs_root_name(fs));
        env_posix_fs_last_fault(fs, reason);
        return err;
    }
    int fd = openat(env_posix_fs_root(fs), name, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (fd < 0) {
        describe_lock_error(fs, "cannot open the lock file", name, errno, reason);
        return NK_IO;
    }
    struct flock whole = {.l_type = F_WRLCK, .l_whence = SEEK_SET};
    if (fcntl(fd, F_OFD_SETLK, &whole) != 0) {
        if (errno == EAGAIN || errno == EACCES) {
            err = NK_CONFLICT;
            describe_lock_holder(fs, name, read_holder(fd), reason);
        } else {
            err = NK_IO;
            describe_lock_error(fs, "cannot lock", name, errno, reason);
        }
        (void)close(fd);
        return err;
    }
    write_holder(fd);
    *out_lock = new_lock(fd);
    return NK_OK;
}

enum nk_err env_posix_lock_directory(struct env_posix_fs *fs, const char *name,
                                     struct env_posix_lock **out_lock, struct nk_text *reason)
{
    const char *path = name[0] == '\0' ? "." : name;
    int fd = openat(env_posix_fs_root(fs), path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (fd < 0) {
        describe_lock_error(fs, "cannot open directory", path, errno, reason);
        return NK_IO;
    }
    int failed;
    do {
        failed = flock(fd, LOCK_EX | LOCK_NB);
    } while (failed != 0 && errno == EINTR);
    if (failed == 0) {
        *out_lock = new_lock(fd);
        return NK_OK;
    }
    int error = errno;
    (void)close(fd);
    if (error != EWOULDBLOCK) {
        describe_lock_error(fs, "cannot lock the directory", path, error, reason);
        return NK_IO;
    }
    nk_text_printf(reason, "the data directory %s is in use: another process has locked %s",
                   env_posix_fs_root_name(fs), name[0] == '\0' ? "it" : name);
    return NK_CONFLICT;
}

void env_posix_unlock(struct env_posix_lock **lock)
{
    if (lock == NULL || *lock == NULL) {
        return;
    }
    (void)close((*lock)->fd);
    nk_free(*lock);
    *lock = NULL;
}

static enum nk_err make_parent(struct env_posix_fs *fs, const char *name)
{
    char parent[NK_PATH_BYTES_MAX + 1];
    const char *slash = strrchr(name, '/');
    if (slash == NULL) {
        return NK_OK;
    }
    NK_ASSERT(strlen(name) <= NK_PATH_BYTES_MAX);
    memcpy(parent, name, (size_t)(slash - name));
    parent[slash - name] = '\0';
    struct nk_fs files = env_posix_fs(fs);
    enum nk_err err = nk_fs_mkdir(&files, parent);
    return err == NK_CONFLICT ? NK_OK : err;
}

static void describe_lock_error(struct env_posix_fs *fs, const char *what, const char *name,
                                int error, struct nk_text *reason)
{
    nk_text_printf(reason, "%s: ", env_posix_fs_root_name(fs));
    env_posix_describe_errno(reason, what, name, error);
}

/* Reports which process holds a lock. `process` is 0 if the PID is unknown. */
static void describe_lock_holder(struct env_posix_fs *fs, const char *name, uint64_t process,
                                 struct nk_text *reason)
{
    nk_text_printf(reason, "the data directory %s is in use: %s is locked by ",
                   env_posix_fs_root_name(fs), name);
    if (process > 0) {
        nk_text_printf(reason, "process %" PRIu64, process);
    } else {
        nk_text_add(reason, "another process");
    }
}

static uint64_t read_holder(int fd)
{
    char holder[PROCESS_TEXT_BYTES] = "";
    ssize_t size = pread(fd, holder, sizeof holder - 1, 0);
    holder[size > 0 ? size : 0] = '\0';
    return strtoull(holder, NULL, 10);
}

/* Records this process's PID in the lock file. Errors are ignored because the PID is used only in
 * messages. The file is truncated after the write rather than before, so that its disk block stays
 * allocated and the write succeeds even on a full disk. */
static void write_holder(int fd)
{
    char text[PROCESS_TEXT_BYTES];
    int size = snprintf(text, sizeof text, "%ld\n", (long)getpid());
    NK_ASSERT(size > 0);
    bool written = pwrite(fd, text, (size_t)size, 0) == size;
    int failed = ftruncate(fd, written ? size : 0);
    (void)failed;
}

static struct env_posix_lock *new_lock(int fd)
{
    struct env_posix_lock *lock = nk_alloc(sizeof *lock);
    lock->fd = fd;
    return lock;
}
