/* Implements common/env/fs.h for the files under one directory. All paths are resolved relative to
 * the root's descriptor, so renaming or remounting a parent directory has no effect.
 *
 * sync uses fdatasync, which flushes the data and the file size but not the timestamps. sync_dir
 * uses fsync on the directory. A failed sync always returns NK_IO, even for ENOSPC or EINTR,
 * because the kernel may have dropped the dirty pages or marked them clean, which makes a retry
 * unsafe.
 *
 * Other calls retry after EINTR and short transfers. Running out of descriptors or kernel memory is
 * reported as NK_BUSY because it does not indicate a disk fault. */

#include "env_posix.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/service/mutex.h"

#include "fs_posix.h"

#define DIRECTORY_MODE 0700
#define FILE_MODE      0600

/* Used in place of an errno value when a path is not a regular file. */
#define NOT_REGULAR    0

struct nk_file {
    int fd;
    bool writable;
    char name[];
};

struct fault {
    /* The operation that failed, or NULL if there has been no fault. */
    const char *call;

    /* An errno value or NOT_REGULAR. */
    int error;
    char name[NK_PATH_BYTES_MAX + 1];
};

struct env_posix_fs {
    int root_fd;
    bool writable;
    _Atomic size_t open_count;
    struct nk_mutex fault_lock;

    /* Protected by fault_lock. */
    struct fault fault;
    char root_name[];
};

/* The errno of the last call that failed on this thread, or NOT_REGULAR. */
static _Thread_local int last_errno;

static enum nk_err make_directories(const char *path, struct nk_text *reason);
static enum nk_err open_root(const char *root, bool writable, struct env_posix_fs **out_fs,
                             struct nk_text *reason);
static bool sync_parent(const char *path);
static enum nk_err record_failure(struct env_posix_fs *fs, const char *call, const char *name,
                                  int error);
static enum nk_err classify_errno(int error);
static void check_name(const char *name);

enum nk_err env_posix_fs_open(const char *root, struct env_posix_fs **out_fs,
                              struct nk_text *reason)
{
    enum nk_err err = make_directories(root, reason);
    if (err == NK_OK) {
        err = open_root(root, true, out_fs, reason);
    }
    return err == NK_NOT_FOUND ? NK_IO : err;
}

enum nk_err env_posix_fs_open_read_only(const char *root, struct env_posix_fs **out_fs,
                                        struct nk_text *reason)
{
    return open_root(root, false, out_fs, reason);
}

static enum nk_err open_root(const char *root, bool writable, struct env_posix_fs **out_fs,
                             struct nk_text *reason)
{
    int root_fd = open(root, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (root_fd < 0) {
        int error = errno;
        env_posix_describe_errno(reason, "cannot open directory", root, error);
        return error == ENOENT ? NK_NOT_FOUND : NK_IO;
    }
    size_t name_size = strlen(root) + 1;
    struct env_posix_fs *fs = nk_alloc_zero(1, sizeof *fs + name_size);
    fs->root_fd = root_fd;
    fs->writable = writable;
    memcpy(fs->root_name, root, name_size);
    nk_mutex_init(&fs->fault_lock);
    *out_fs = fs;
    return NK_OK;
}

void env_posix_fs_close(struct env_posix_fs **fs)
{
    if (fs == NULL || *fs == NULL) {
        return;
    }
    NK_ASSERT((*fs)->open_count == 0);
    (void)close((*fs)->root_fd);
    nk_mutex_deinit(&(*fs)->fault_lock);
    nk_free(*fs);
    *fs = NULL;
}

void env_posix_fs_last_fault(struct env_posix_fs *fs, struct nk_text *out_text)
{
    nk_mutex_lock(&fs->fault_lock);
    if (fs->fault.call != NULL && fs->fault.error != NOT_REGULAR) {
        env_posix_describe_errno(out_text, fs->fault.call, fs->fault.name, fs->fault.error);
    } else if (fs->fault.call != NULL) {
        nk_text_printf(out_text, "%s %s: not a regular file", fs->fault.call, fs->fault.name);
    }
    nk_mutex_unlock(&fs->fault_lock);
}

int env_posix_fs_root(const struct env_posix_fs *fs)
{
    return fs->root_fd;
}

const char *env_posix_fs_root_name(const struct env_posix_fs *fs)
{
    return fs->root_name;
}

void env_posix_describe_errno(struct nk_text *text, const char *what, const char *name, int error)
{
    char memory[128];
    nk_text_printf(text, "%s %s: %s", what, name, strerror_r(error, memory, sizeof memory));
}

/* ---- nk_fs operations ---- */

/* Returns whether `fd` is a regular file. Reading a FIFO or a device could block indefinitely. */
static bool is_regular_file(int fd, int *out_error)
{
    struct stat status;
    if (fstat(fd, &status) != 0) {
        *out_error = errno;
        return false;
    }
    *out_error = S_ISDIR(status.st_mode) ? EISDIR : NOT_REGULAR;
    return S_ISREG(status.st_mode);
}

static enum nk_err fs_open(void *ctx, const char *name, enum nk_fs_open mode,
                           struct nk_file **out_file)
{
    struct env_posix_fs *fs = ctx;
    check_name(name);
    NK_ASSERT(mode == NK_FS_READ || fs->writable);
    /* O_NONBLOCK prevents blocking on a FIFO and has no effect on regular files. */
    int flags = O_CLOEXEC | O_NOCTTY | O_NONBLOCK | (mode == NK_FS_READ ? O_RDONLY : O_RDWR);
    if (mode == NK_FS_CREATE) {
        flags |= O_CREAT | O_EXCL;
    }
    int fd;
    do {
        fd = openat(fs->root_fd, name, flags, FILE_MODE);
    } while (fd < 0 && errno == EINTR);
    if (fd < 0) {
        return record_failure(fs, "open", name, errno);
    }
    int error = 0;
    if (mode == NK_FS_READ && !is_regular_file(fd, &error)) {
        (void)close(fd);
        return record_failure(fs, "open", name, error);
    }
    size_t name_size = strlen(name) + 1;
    struct nk_file *file = nk_alloc(sizeof *file + name_size);
    file->fd = fd;
    file->writable = mode != NK_FS_READ;
    memcpy(file->name, name, name_size);
    atomic_fetch_add_explicit(&fs->open_count, 1, memory_order_relaxed);
    *out_file = file;
    return NK_OK;
}

/* Errors from close() are ignored because only sync makes data durable. */
static void fs_close(void *ctx, struct nk_file **file)
{
    struct env_posix_fs *fs = ctx;
    if (file == NULL || *file == NULL) {
        return;
    }
    (void)close((*file)->fd);
    nk_free(*file);
    *file = NULL;
    size_t before = atomic_fetch_sub_explicit(&fs->open_count, 1, memory_order_relaxed);
    NK_ASSERT(before > 0);
}

static enum nk_err fs_pread(void *ctx, struct nk_file *file, uint64_t offset, void *out_data,
                            size_t size, size_t *out_read)
{
    size_t done = 0;
    while (done < size) {
        ssize_t got = pread(file->fd, (char *)out_data + done, size - done, (off_t)(offset + done));
        if (got < 0 && errno == EINTR) {
            continue;
        }
        if (got < 0) {
            return record_failure(ctx, "read", file->name, errno);
        }
        if (got == 0) {
            break;
        }
        done += (size_t)got;
    }
    *out_read = done;
    return NK_OK;
}

static void fs_prefetch(void *, struct nk_file *file, uint64_t offset, size_t size)
{
    (void)posix_fadvise(file->fd, (off_t)offset, (off_t)size, POSIX_FADV_WILLNEED);
}

static enum nk_err fs_pwrite(void *ctx, struct nk_file *file, uint64_t offset, struct nk_bytes data)
{
    NK_ASSERT(file->writable);
    size_t done = 0;
    while (done < data.size) {
        ssize_t written =
            pwrite(file->fd, data.data + done, data.size - done, (off_t)(offset + done));
        if (written < 0 && errno == EINTR) {
            continue;
        }

        /* A write of zero bytes should not happen. Treat it as a full disk. */
        if (written <= 0) {
            return record_failure(ctx, "write", file->name, written < 0 ? errno : ENOSPC);
        }
        done += (size_t)written;
    }
    return NK_OK;
}

static enum nk_err fs_size(void *ctx, struct nk_file *file, uint64_t *out_size)
{
    struct stat status;
    if (fstat(file->fd, &status) != 0) {
        return record_failure(ctx, "stat", file->name, errno);
    }
    *out_size = (uint64_t)status.st_size;
    return NK_OK;
}

static enum nk_err fs_truncate(void *ctx, struct nk_file *file, uint64_t size)
{
    NK_ASSERT(file->writable);
    int result;
    do {
        result = ftruncate(file->fd, (off_t)size);
    } while (result != 0 && errno == EINTR);
    return result == 0 ? NK_OK : record_failure(ctx, "truncate", file->name, errno);
}

static enum nk_err fs_sync(void *ctx, struct nk_file *file)
{
    NK_ASSERT(file->writable);
    if (fdatasync(file->fd) != 0) {
        (void)record_failure(ctx, "sync", file->name, errno);
        return NK_IO;
    }
    return NK_OK;
}

static enum nk_err fs_rename(void *ctx, const char *from, const char *to)
{
    struct env_posix_fs *fs = ctx;
    check_name(from);
    check_name(to);
    NK_ASSERT(fs->writable);
    if (renameat(fs->root_fd, from, fs->root_fd, to) != 0) {
        return record_failure(fs, "rename", from, errno);
    }
    return NK_OK;
}

static enum nk_err fs_link(void *ctx, const char *from, const char *to)
{
    struct env_posix_fs *fs = ctx;
    check_name(from);
    check_name(to);
    NK_ASSERT(fs->writable);
    if (linkat(fs->root_fd, from, fs->root_fd, to, 0) != 0) {
        return record_failure(fs, "link", from, errno);
    }
    return NK_OK;
}

static enum nk_err fs_remove(void *ctx, const char *name)
{
    struct env_posix_fs *fs = ctx;
    check_name(name);
    NK_ASSERT(fs->writable);
    if (unlinkat(fs->root_fd, name, 0) == 0) {
        return NK_OK;
    }
    /* For a directory, Linux returns EISDIR, whereas POSIX specifies EPERM. */
    if (errno == EISDIR && unlinkat(fs->root_fd, name, AT_REMOVEDIR) == 0) {
        return NK_OK;
    }
    return record_failure(fs, "remove", name, errno);
}

static enum nk_err fs_mkdir(void *ctx, const char *name)
{
    struct env_posix_fs *fs = ctx;
    check_name(name);
    NK_ASSERT(fs->writable);
    if (mkdirat(fs->root_fd, name, DIRECTORY_MODE) != 0) {
        return record_failure(fs, "mkdir", name, errno);
    }
    return NK_OK;
}

static enum nk_err open_directory(struct env_posix_fs *fs, const char *name, int *out_fd)
{
    if (*name != '\0') {
        check_name(name);
    }
    const char *path = *name != '\0' ? name : ".";
    int fd = openat(fs->root_fd, path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (fd < 0) {
        return record_failure(fs, "open", name, errno);
    }
    *out_fd = fd;
    return NK_OK;
}

static enum nk_err fs_sync_dir(void *ctx, const char *directory)
{
    int fd;
    enum nk_err err = open_directory(ctx, directory, &fd);
    if (err != NK_OK) {
        return err;
    }
    if (fsync(fd) != 0) {
        (void)record_failure(ctx, "sync", directory, errno);
        err = NK_IO;
    }
    (void)close(fd);
    return err;
}

static enum nk_err fs_list(void *ctx, const char *directory,
                           void (*visit)(void *visitor, const char *name), void *visitor)
{
    int fd;
    enum nk_err err = open_directory(ctx, directory, &fd);
    if (err != NK_OK) {
        return err;
    }
    DIR *entries = fdopendir(fd);
    if (entries == NULL) {
        err = record_failure(ctx, "list", directory, errno);
        (void)close(fd);
        return err;
    }
    for (;;) {
        errno = 0;
        const struct dirent *entry = readdir(entries);
        if (entry == NULL) {
            if (errno != 0) {
                err = record_failure(ctx, "list", directory, errno);
            }
            break;
        }
        if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0) {
            visit(visitor, entry->d_name);
        }
    }
    (void)closedir(entries);
    return err;
}

static enum nk_err fs_space(void *ctx, uint64_t *out_free, uint64_t *out_total)
{
    struct env_posix_fs *fs = ctx;
    struct statvfs status;
    int result;
    do {
        result = fstatvfs(fs->root_fd, &status);
    } while (result != 0 && errno == EINTR);
    if (result != 0) {
        return record_failure(fs, "statvfs", "", errno);
    }

    /* f_bavail excludes the blocks that are reserved for root. */
    *out_free = (uint64_t)status.f_bavail * status.f_frsize;
    *out_total = (uint64_t)status.f_blocks * status.f_frsize;
    return NK_OK;
}

static enum nk_err fs_last_error(void *, struct nk_text *out_text)
{
    char memory[128];
    nk_text_add(out_text, last_errno == NOT_REGULAR
                              ? "not a regular file"
                              : strerror_r(last_errno, memory, sizeof memory));
    switch (last_errno) {
    case NOT_REGULAR:
    case EACCES:
    case EDQUOT:
    case EINVAL:
    case EISDIR:
    case ELOOP:
    case ENAMETOOLONG:
    case ENOSPC:
    case ENOSYS:
    case ENOTDIR:
    case ENOTSUP:
    case EPERM:
    case EROFS:
        return NK_DENIED;
    case EBADMSG:
    case EIO:
    case EUCLEAN:
        return NK_IO;
    default:
        return NK_UNAVAILABLE;
    }
}

struct nk_fs env_posix_fs(struct env_posix_fs *fs)
{
    static const struct nk_fs_ops ops = {
        .open = fs_open,
        .close = fs_close,
        .pread = fs_pread,
        .prefetch = fs_prefetch,
        .pwrite = fs_pwrite,
        .size = fs_size,
        .truncate = fs_truncate,
        .sync = fs_sync,
        .rename = fs_rename,
        .link = fs_link,
        .remove = fs_remove,
        .mkdir = fs_mkdir,
        .sync_dir = fs_sync_dir,
        .list = fs_list,
        .space = fs_space,
        .last_error = fs_last_error,
    };
    return (struct nk_fs){&ops, fs};
}

/* Creates `path` and any missing ancestors. Each parent is synced, because otherwise a power
 * failure could lose the data directory along with the synced data in it. */
static enum nk_err make_directories(const char *path, struct nk_text *reason)
{
    char part[NK_PATH_BYTES_MAX + 1];
    size_t size = strlen(path);
    if (size == 0 || size > NK_PATH_BYTES_MAX) {
        env_posix_describe_errno(reason, "cannot create directory", path,
                                 size == 0 ? ENOENT : ENAMETOOLONG);
        return NK_INVALID;
    }
    memcpy(part, path, size + 1);
    for (size_t i = 1; i <= size; i++) {
        if (path[i] != '/' && path[i] != '\0') {
            continue;
        }
        part[i] = '\0';
        if (mkdir(part, DIRECTORY_MODE) == 0) {
            if (!sync_parent(part)) {
                env_posix_describe_errno(reason, "cannot sync the parent of", part, errno);
                return NK_IO;
            }
        } else if (errno != EEXIST) {
            env_posix_describe_errno(reason, "cannot create directory", part, errno);
            return NK_IO;
        }
        part[i] = path[i];
    }
    return NK_OK;
}

static bool sync_parent(const char *path)
{
    char parent[NK_PATH_BYTES_MAX + 1];
    const char *slash = strrchr(path, '/');
    size_t size = slash == NULL ? 0 : (size_t)(slash - path);
    memcpy(parent, path, size);
    parent[size] = '\0';
    const char *name = slash == NULL ? "." : size == 0 ? "/" : parent;
    int fd = open(name, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (fd < 0) {
        return false;
    }
    int result = fsync(fd);
    int error = errno;
    (void)close(fd);
    errno = error;
    return result == 0;
}

/* Maps an errno value to an error code, and records the details if the error is a fault. */
static enum nk_err record_failure(struct env_posix_fs *fs, const char *call, const char *name,
                                  int error)
{
    last_errno = error;
    switch (error) {
    case ENOENT:
        return NK_NOT_FOUND;
    case EEXIST:
    case ENOTEMPTY:
        return NK_CONFLICT;
    default:
        break;
    }
    nk_mutex_lock(&fs->fault_lock);
    fs->fault.call = call;
    fs->fault.error = error;
    (void)snprintf(fs->fault.name, sizeof fs->fault.name, "%s", name);
    nk_mutex_unlock(&fs->fault_lock);
    return classify_errno(error);
}

static enum nk_err classify_errno(int error)
{
    switch (error) {
    case ENOSPC:
    case EDQUOT:
    case EFBIG:
        return NK_NO_SPACE;
    case EMFILE:
    case ENFILE:
    case ENOMEM:
    case ENOBUFS:
        return NK_BUSY;
    default:
        return NK_IO;
    }
}

/* Asserts that `name` stays within the root. Names are generated internally, so an invalid name is
 * a programming error. */
static void check_name(const char *name)
{
    size_t size = strlen(name);
    NK_ASSERT(size > 0);
    NK_ASSERT(size <= NK_PATH_BYTES_MAX);
    NK_ASSERT(name[0] != '/');
    NK_ASSERT(strstr(name, "//") == NULL);
    NK_ASSERT(strcmp(name, "..") != 0);
    NK_ASSERT(strncmp(name, "../", 3) != 0);
    NK_ASSERT(strstr(name, "/../") == NULL);
    NK_ASSERT(size < 3 || strcmp(name + size - 3, "/..") != 0);
}
