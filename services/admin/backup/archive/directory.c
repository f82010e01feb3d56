/* Implements a backup target on a file system. Each object is a file, which is written under a
 * temporary name, synced and then renamed. */

#include "services/admin/backup/archive/archive.h"

#include <inttypes.h>
#include <stdatomic.h>
#include <stdio.h>

#include "common/base/hash.h"
#include "common/base/limits.h"
#include "common/base/units.h"

#define PATH_SIZE   NK_PATH_BYTES_MAX

/* Files are read and written in chunks of this size, so that a slow transfer reports progress. */
#define CHUNK_BYTES ((size_t)(128 * NK_KIB))

/* A large file is synced each time this many bytes have been written, because no progress can be
 * reported during one long sync. */
#define SYNC_BYTES  ((size_t)NK_MIB)

static void path_of(const struct archive_directory *directory, const char *name,
                    char out[PATH_SIZE])
{
    (void)snprintf(out, PATH_SIZE, "%s%s%s", directory->path, name[0] != '\0' ? "/" : "", name);
}

/* Appends the cause of the last file system error to `reason`, and classifies the error as
 * nk_fs_ops.last_error does. */
static enum nk_err explain_last_error(const struct nk_fs *fs, struct nk_text *reason)
{
    if (fs->ops->last_error != NULL) {
        return fs->ops->last_error(fs->ctx, reason);
    }
    nk_text_add(reason, "I/O error");
    return NK_IO;
}

static bool is_media_error(const struct nk_fs *fs)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    return explain_last_error(fs, &ignored) == NK_IO;
}

static enum nk_err describe_failure(const struct archive_directory *directory, enum nk_err err,
                                    const char *verb, struct nk_text *reason)
{
    nk_text_printf(reason, "the target %s", directory->display_name);
    if (err == NK_NO_SPACE || err == NK_NOT_FOUND) {
        nk_text_add(reason, err == NK_NO_SPACE ? " is full" : " does not exist");
        return err == NK_NO_SPACE ? err : NK_DENIED;
    }
    nk_text_printf(reason, " cannot be %s: ", verb);
    return explain_last_error(&directory->fs, reason) == NK_DENIED ? NK_DENIED : NK_IO;
}

static void ignore_name(void *, const char *)
{
}

/* Returns whether *err means that a single object is missing. Returns false if the entire target is
 * missing, for example because its volume is not mounted. If the target cannot be listed, *err
 * becomes the error of the listing. */
static bool is_missing_object(const struct archive_directory *directory, enum nk_err *err)
{
    if (*err != NK_NOT_FOUND || directory->create_if_missing) {
        return *err == NK_NOT_FOUND;
    }
    enum nk_err listed = nk_fs_list(&directory->fs, directory->path, ignore_name, NULL);
    *err = listed != NK_OK ? listed : *err;
    return listed == NK_OK;
}

/* Makes the next lookup of `path` find a name that another machine has created. An NFS client
 * remembers for up to a minute that a name is missing, unless the name's directory is opened
 * (close-to-open consistency in nfs(5)). nk_fs_open rejects a directory only after opening it, and
 * unlike a listing takes constant time. */
static void revalidate_parents(const struct archive_directory *directory, const char *path)
{
    for (const char *slash = strchr(path + strlen(directory->path), '/'); slash != NULL;
         slash = strchr(slash + 1, '/')) {
        char parent[PATH_SIZE];
        (void)snprintf(parent, sizeof parent, "%.*s", (int)(slash - path), path);
        struct nk_file *file = NULL;
        (void)!nk_fs_open(&directory->fs, parent, NK_FS_READ, &file);
        nk_fs_close(&directory->fs, &file);
    }
}

/* Syncs the parent directory of the path that consists of the first `size` bytes of `path`. */
static enum nk_err sync_parent_directory(const struct nk_fs *fs, const char *path, size_t size)
{
    char parent[PATH_SIZE];
    const char *slash = memrchr(path, '/', size);
    (void)snprintf(parent, sizeof parent, "%.*s", slash != NULL ? (int)(slash - path) : 0, path);
    return nk_fs_sync_dir(fs, parent);
}

/* Creates the parent directories durably. An existing directory is synced too, because the thread
 * that created it may not have synced it yet. */
static enum nk_err make_parents(const struct archive_directory *directory, const char *path)
{
    enum nk_err err = NK_OK;
    const char *slash = path + strlen(directory->path);
    slash = directory->create_if_missing ? slash : strchr(slash + 1, '/');
    for (; slash != NULL && err == NK_OK; slash = strchr(slash + 1, '/')) {
        char parent[PATH_SIZE];
        (void)snprintf(parent, sizeof parent, "%.*s", (int)(slash - path), path);
        err = nk_fs_mkdir(&directory->fs, parent);
        if (err == NK_OK || err == NK_CONFLICT) {
            err = sync_parent_directory(&directory->fs, path, (size_t)(slash - path));
        }
    }
    return err;
}

/* Creates a file and its parent directories. Most files have the same parent as the previous file,
 * so caching the last parent reduces the number of syncs per file from four to two. */
static enum nk_err create_file(struct archive_directory *directory, const char *path,
                               struct nk_file **out_file)
{
    uint64_t parent = nk_xxh64(nk_bytes_of(path, (size_t)(strrchr(path, '/') - path)), 0);
    enum nk_err err = atomic_load(&directory->durable_parent) == parent
                          ? nk_fs_open(&directory->fs, path, NK_FS_CREATE, out_file)
                          : NK_NOT_FOUND;
    if (err == NK_NOT_FOUND) {
        atomic_store(&directory->durable_parent, 0);
        err = make_parents(directory, path);
        atomic_store(&directory->durable_parent, err == NK_OK ? parent : 0);
        err = err == NK_OK ? nk_fs_open(&directory->fs, path, NK_FS_CREATE, out_file) : err;
    }
    return err;
}

static enum nk_err write_chunks(const struct nk_fs *fs, struct nk_file *file, struct nk_bytes data,
                                struct nk_target_progress *progress)
{
    enum nk_err err = NK_OK;
    for (size_t offset = 0; offset < data.size && err == NK_OK; offset += CHUNK_BYTES) {
        size_t size = nk_min_size(data.size - offset, CHUNK_BYTES);
        err = offset > 0 && offset % SYNC_BYTES == 0 ? nk_fs_sync(fs, file) : NK_OK;
        err = err == NK_OK ? nk_fs_pwrite(fs, file, offset, nk_bytes_of(data.data + offset, size))
                           : err;
        if (err == NK_OK) {
            nk_target_progress_set(progress, offset + size);
        }
    }
    return err;
}

/* Reads up to `size` bytes into the empty buffer `out_data`. */
static enum nk_err read_chunks(const struct nk_fs *fs, struct nk_file *file, size_t size,
                               struct nk_buf *out_data, struct nk_target_progress *progress)
{
    nk_buf_reserve(out_data, size);
    for (size_t count = CHUNK_BYTES; count == CHUNK_BYTES && out_data->size < size;) {
        size_t offset = out_data->size;
        enum nk_err err = nk_fs_pread(fs, file, offset, out_data->data + offset,
                                      nk_min_size(size - offset, CHUNK_BYTES), &count);
        if (err != NK_OK) {
            return err;
        }
        out_data->size += count;
        nk_target_progress_set(progress, out_data->size);
    }
    return NK_OK;
}

static enum nk_err directory_put(void *ctx, const char *name, struct nk_bytes data,
                                 struct nk_target_progress *progress, struct nk_text *reason)
{
    struct archive_directory *directory = ctx;
    const struct nk_fs *fs = &directory->fs;
    char path[PATH_SIZE];
    char temporary_path[PATH_SIZE + 32];
    path_of(directory, name, path);
    (void)snprintf(temporary_path, sizeof temporary_path, "%s.part%016" PRIx64, path,
                   directory->nonce + atomic_fetch_add(&directory->put_count, 1));
    struct nk_file *file = NULL;
    enum nk_err err = create_file(directory, temporary_path, &file);
    err = err == NK_OK ? write_chunks(fs, file, data, progress) : err;
    err = err == NK_OK ? nk_fs_sync(fs, file) : err;
    nk_fs_close(fs, &file);
    err = err == NK_OK ? nk_fs_rename(fs, temporary_path, path) : err;
    err = err == NK_OK ? sync_parent_directory(fs, path, strlen(path)) : err;
    if (err != NK_OK) {
        /* NFS reports a missing file if it has repeated a rename whose response was lost. */
        if (is_missing_object(directory, &err)) {
            nk_text_printf(reason, "the target %s lost %s while it was being written",
                           directory->display_name, name);
            err = NK_IO;
        } else {
            err = describe_failure(directory, err, "written", reason);
        }

        /* If this fails, a later sweep removes the temporary file. */
        (void)nk_fs_remove(fs, temporary_path);
    }
    return err;
}

static enum nk_err directory_get(void *ctx, const char *name, size_t size_max,
                                 struct nk_buf *out_data, struct nk_target_progress *progress,
                                 struct nk_text *reason)
{
    const struct archive_directory *directory = ctx;
    const struct nk_fs *fs = &directory->fs;
    char path[PATH_SIZE];
    path_of(directory, name, path);
    struct nk_file *file = NULL;
    uint64_t size = 0;
    nk_buf_clear(out_data);
    enum nk_err err = nk_fs_open(fs, path, NK_FS_READ, &file);
    if (err == NK_NOT_FOUND) {
        revalidate_parents(directory, path);
        err = nk_fs_open(fs, path, NK_FS_READ, &file);
    }
    err = err == NK_OK ? nk_fs_size(fs, file, &size) : err;
    err = err == NK_OK && size > size_max ? NK_TOO_LARGE : err;
    if (err == NK_OK && size > 0) {
        err = read_chunks(fs, file, (size_t)size, out_data, progress);
        err = err == NK_IO && is_media_error(fs) ? NK_CORRUPT : err;
    }
    nk_fs_close(fs, &file);
    if (err == NK_OK || is_missing_object(directory, &err) || err == NK_TOO_LARGE) {
        return err;
    }
    enum nk_err failure = describe_failure(directory, err, "read", reason);
    nk_text_printf(reason, "; file: %s", name);
    return err == NK_CORRUPT ? err : failure;
}

static enum nk_err directory_remove(void *ctx, const char *name, struct nk_text *reason)
{
    const struct archive_directory *directory = ctx;
    char path[PATH_SIZE];
    path_of(directory, name, path);
    enum nk_err err = nk_fs_remove(&directory->fs, path);
    if (err == NK_NOT_FOUND) {
        revalidate_parents(directory, path);
        err = nk_fs_remove(&directory->fs, path);
    }

    /* Sync even if the file is missing, because the process that removed it may have crashed before
     * syncing. */
    if (err == NK_OK || err == NK_NOT_FOUND) {
        err = sync_parent_directory(&directory->fs, path, strlen(path));
    }
    return err == NK_OK || is_missing_object(directory, &err)
               ? NK_OK
               : describe_failure(directory, err, "written", reason);
}

struct listing {
    nk_target_visit *visit;
    void *visitor;
};

static void visit_file(void *visitor, const char *name)
{
    const struct listing *listing = visitor;
    listing->visit(listing->visitor, &(struct nk_target_entry){.name = name});
}

static enum nk_err directory_list(void *ctx, const char *name, nk_target_visit *visit,
                                  void *visitor, struct nk_text *reason)
{
    const struct archive_directory *directory = ctx;
    char path[PATH_SIZE];
    path_of(directory, name, path);
    revalidate_parents(directory, path);
    enum nk_err err =
        nk_fs_list(&directory->fs, path, visit_file, &(struct listing){visit, visitor});
    return err == NK_OK || is_missing_object(directory, &err)
               ? NK_OK
               : describe_failure(directory, err, "read", reason);
}

struct nk_target archive_directory_target(struct archive_directory *directory)
{
    static const struct nk_target_ops ops = {
        .put = directory_put,
        .get = directory_get,
        .remove = directory_remove,
        .list = directory_list,
    };
    return (struct nk_target){.ops = &ops, .ctx = directory, .name = directory->display_name};
}
