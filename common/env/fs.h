#pragma once

/* The file system interface of the storage engines. It is implemented by
 * common/env_posix/fs_posix.c and, with fault injection, by the simulator.
 *
 * Names are paths relative to the root of the file system. They use '/' as the separator and must
 * not contain "..".
 *
 * File data is durable after sync() returns NK_OK. A directory change (create, rename, link, remove
 * or mkdir) is durable after sync_dir() on that directory returns NK_OK. After a crash, each
 * unsynced 512-byte sector may hold new data, old data or zeros. An unsynced size increase may be
 * lost, and so may each unsynced directory change, independently of the others.
 *
 * After a failed sync, the state of the file's unsynced data is permanently unknown. A later
 * successful sync does not make that data durable.
 *
 * Calls return NK_NOT_FOUND if the name does not exist, NK_CONFLICT if it already exists,
 * NK_NO_SPACE or NK_IO. They return NK_BUSY if file descriptors or kernel memory are exhausted, in
 * which case a retry may succeed. Only open, list and sync_dir need a new descriptor. After
 * NK_BUSY, no name has changed, but the range of a failed pwrite has unknown contents. A sync that
 * has started never returns NK_BUSY.
 *
 * Any call may block. Different threads may use different files concurrently. A single file
 * supports any number of concurrent readers and one thread that writes or syncs. */

#include "common/base/bytes.h"
#include "common/base/err.h"
#include "common/base/text.h"

/* An open file. Each implementation defines this type. */
struct nk_file;

enum nk_fs_open {
    /* Opens an existing regular file for reading only. */
    NK_FS_READ,
    /* Opens an existing file for reading and writing. */
    NK_FS_WRITE,
    /* Creates a file for reading and writing. The file must not exist. */
    NK_FS_CREATE,
};

struct nk_fs_ops {
    /* Opens a file. Returns NK_IO instead of blocking on an attempt to read a FIFO or a device. */
    enum nk_err (*open)(void *ctx, const char *name, enum nk_fs_open mode,
                        struct nk_file **out_file);

    /* Closes *file, without syncing it, and sets the pointer to NULL. Does nothing if it is
     * NULL. */
    void (*close)(void *ctx, struct nk_file **file);

    /* Reads up to `size` bytes at `offset`. A short read occurs only at the end of the file. */
    enum nk_err (*pread)(void *ctx, struct nk_file *file, uint64_t offset, void *out_data,
                         size_t size, size_t *out_read);

    /* Starts reading a range in the background, so that a later pread waits less. This is only a
     * hint, and may be NULL. */
    void (*prefetch)(void *ctx, struct nk_file *file, uint64_t offset, size_t size);

    /* Writes all of `data` at `offset`, extending the file if necessary. After a failure, the
     * contents of the range are unknown. */
    enum nk_err (*pwrite)(void *ctx, struct nk_file *file, uint64_t offset, struct nk_bytes data);

    enum nk_err (*size)(void *ctx, struct nk_file *file, uint64_t *out_size);
    enum nk_err (*truncate)(void *ctx, struct nk_file *file, uint64_t size);
    enum nk_err (*sync)(void *ctx, struct nk_file *file);

    /* Renames `from`, replacing `to` if it exists. */
    enum nk_err (*rename)(void *ctx, const char *from, const char *to);

    /* Creates the hard link `to`. */
    enum nk_err (*link)(void *ctx, const char *from, const char *to);

    /* Removes a file or an empty directory. */
    enum nk_err (*remove)(void *ctx, const char *name);

    /* Creates a directory. Returns NK_CONFLICT if it already exists. */
    enum nk_err (*mkdir)(void *ctx, const char *name);

    /* Syncs a directory. The empty string names the root. */
    enum nk_err (*sync_dir)(void *ctx, const char *directory);

    /* Calls `visit` for each name in `directory` except "." and "..", in unspecified order. The
     * directory must not be modified during the call. */
    enum nk_err (*list)(void *ctx, const char *directory,
                        void (*visit)(void *visitor, const char *name), void *visitor);

    /* Returns the available and total size of the disk in bytes. */
    enum nk_err (*space)(void *ctx, uint64_t *out_free, uint64_t *out_total);

    /* Describes the last call on this thread that failed with NK_IO or NK_BUSY, and appends the
     * system's message to `out_text`. Returns NK_DENIED if a retry cannot succeed, as after a
     * permission error. Returns NK_IO if the medium may be corrupt, and NK_UNAVAILABLE for other
     * errors, such as a lost connection to a file server. May be NULL. */
    enum nk_err (*last_error)(void *ctx, struct nk_text *out_text);
};

struct nk_fs {
    const struct nk_fs_ops *ops;
    void *ctx;
};

static inline enum nk_err nk_fs_open(const struct nk_fs *fs, const char *name, enum nk_fs_open mode,
                                     struct nk_file **out_file)
{
    return fs->ops->open(fs->ctx, name, mode, out_file);
}

static inline void nk_fs_close(const struct nk_fs *fs, struct nk_file **file)
{
    fs->ops->close(fs->ctx, file);
}

static inline enum nk_err nk_fs_pread(const struct nk_fs *fs, struct nk_file *file, uint64_t offset,
                                      void *out_data, size_t size, size_t *out_read)
{
    return fs->ops->pread(fs->ctx, file, offset, out_data, size, out_read);
}

static inline void nk_fs_prefetch(const struct nk_fs *fs, struct nk_file *file, uint64_t offset,
                                  size_t size)
{
    if (fs->ops->prefetch != NULL) {
        fs->ops->prefetch(fs->ctx, file, offset, size);
    }
}

static inline enum nk_err nk_fs_pwrite(const struct nk_fs *fs, struct nk_file *file,
                                       uint64_t offset, struct nk_bytes data)
{
    return fs->ops->pwrite(fs->ctx, file, offset, data);
}

static inline enum nk_err nk_fs_size(const struct nk_fs *fs, struct nk_file *file,
                                     uint64_t *out_size)
{
    return fs->ops->size(fs->ctx, file, out_size);
}

static inline enum nk_err nk_fs_truncate(const struct nk_fs *fs, struct nk_file *file,
                                         uint64_t size)
{
    return fs->ops->truncate(fs->ctx, file, size);
}

static inline enum nk_err nk_fs_sync(const struct nk_fs *fs, struct nk_file *file)
{
    return fs->ops->sync(fs->ctx, file);
}

static inline enum nk_err nk_fs_rename(const struct nk_fs *fs, const char *from, const char *to)
{
    return fs->ops->rename(fs->ctx, from, to);
}

static inline enum nk_err nk_fs_link(const struct nk_fs *fs, const char *from, const char *to)
{
    return fs->ops->link(fs->ctx, from, to);
}

static inline enum nk_err nk_fs_remove(const struct nk_fs *fs, const char *name)
{
    return fs->ops->remove(fs->ctx, name);
}

static inline enum nk_err nk_fs_mkdir(const struct nk_fs *fs, const char *name)
{
    return fs->ops->mkdir(fs->ctx, name);
}

static inline enum nk_err nk_fs_sync_dir(const struct nk_fs *fs, const char *directory)
{
    return fs->ops->sync_dir(fs->ctx, directory);
}

static inline enum nk_err nk_fs_list(const struct nk_fs *fs, const char *directory,
                                     void (*visit)(void *visitor, const char *name), void *visitor)
{
    return fs->ops->list(fs->ctx, directory, visit, visitor);
}

static inline enum nk_err nk_fs_space(const struct nk_fs *fs, uint64_t *out_free,
                                      uint64_t *out_total)
{
    return fs->ops->space(fs->ctx, out_free, out_total);
}
