/* Presents a shard of a backup to a checkpoint reader as a read-only file system, so that no local
 * disk is needed. The manifest provides the file list. File contents are fetched from the target
 * one object at a time, and each object is verified and decrypted. */

#include "services/admin/backup/archive/archive.h"

#include "common/base/alloc.h"

#define DIRECTORY "shard"

typedef Norikv__Internal__V1__ArchivedFile archived_file;

struct cache_slot {
    /* NULL if the cache slot is empty. */
    const Norikv__Internal__V1__ArchivedObject *object;
    struct nk_buf data;
    uint64_t last_used;
};

struct archive_tree {
    const struct archive *archive;
    const Norikv__Internal__V1__ArchivedShard *shard;
    struct nk_fs fs;
    struct checkpoint_reader *reader;
    struct cache_slot *cache;
    size_t cache_size;
    uint64_t use_count;

    /* The result and the error message of the last read of an object. */
    enum nk_err err;
    char reason[1024];
};

/* ---- The file system ---- */

static enum nk_err load_object(struct archive_tree *tree, const archived_file *file, size_t index,
                               struct nk_bytes *out_data)
{
    const Norikv__Internal__V1__ArchivedObject *requested = file->objects[index];
    struct cache_slot *cache_slot = &tree->cache[0];
    for (size_t i = 1; i < tree->cache_size && cache_slot->object != requested; i++) {
        if (tree->cache[i].object == requested ||
            tree->cache[i].last_used < cache_slot->last_used) {
            cache_slot = &tree->cache[i];
        }
    }
    if (cache_slot->object != requested) {
        struct nk_text reason;
        nk_text_init(&reason, tree->reason, sizeof tree->reason);
        struct archive_object object = archive_object_of(requested);
        cache_slot->object = NULL;
        tree->err = archive_object_get(tree->archive, &object, ARCHIVE_OBJECT_BYTES,
                                       &cache_slot->data, &reason);
        if (tree->err != NK_OK) {
            return NK_IO;
        }
        cache_slot->object = requested;
    }
    cache_slot->last_used = ++tree->use_count;
    *out_data = nk_buf_bytes(&cache_slot->data);
    return NK_OK;
}

static enum nk_err view_open(void *ctx, const char *name, enum nk_fs_open mode,
                             struct nk_file **out_file)
{
    const struct archive_tree *tree = ctx;
    for (size_t i = 0; i < tree->shard->n_files && mode == NK_FS_READ; i++) {
        if (strcmp(name + sizeof DIRECTORY, tree->shard->files[i]->name) == 0) {
            *out_file = (struct nk_file *)tree->shard->files[i];
            return NK_OK;
        }
    }
    return mode == NK_FS_READ ? NK_NOT_FOUND : NK_IO;
}

static void view_close(void *, struct nk_file **file)
{
    *file = NULL;
}

static enum nk_err view_pread(void *ctx, struct nk_file *handle, uint64_t offset, void *out_data,
                              size_t size, size_t *out_read)
{
    const archived_file *file = (const archived_file *)handle;
    *out_read = 0;
    while (*out_read < size && offset < file->size) {
        struct nk_bytes data;
        size_t at = (size_t)(offset % ARCHIVE_OBJECT_BYTES);
        if (load_object(ctx, file, (size_t)(offset / ARCHIVE_OBJECT_BYTES), &data) != NK_OK ||
            at >= data.size) {
            return NK_IO;
        }
        size_t part = nk_min_size(size - *out_read, data.size - at);
        memcpy((uint8_t *)out_data + *out_read, data.data + at, part);
        *out_read += part;
        offset += part;
    }
    return NK_OK;
}

static enum nk_err view_size(void *, struct nk_file *handle, uint64_t *out_size)
{
    *out_size = ((const archived_file *)handle)->size;
    return NK_OK;
}

static enum nk_err view_list(void *ctx, const char *,
                             void (*visit)(void *visitor, const char *name), void *visitor)
{
    const struct archive_tree *tree = ctx;
    for (size_t i = 0; i < tree->shard->n_files; i++) {
        visit(visitor, tree->shard->files[i]->name);
    }
    return NK_OK;
}

/* ---- The tree ---- */

enum nk_err archive_tree_open(const struct archive *archive,
                              const Norikv__Internal__V1__ArchivedShard *shard, size_t cache_size,
                              struct archive_tree **out_tree, struct nk_text *reason)
{
    static const struct nk_fs_ops ops = {
        .open = view_open,
        .close = view_close,
        .pread = view_pread,
        .size = view_size,
        .list = view_list,
    };
    struct archive_tree *tree = nk_alloc_zero(1, sizeof *tree);
    tree->archive = archive;
    tree->shard = shard;
    tree->cache = nk_alloc_zero(cache_size, sizeof *tree->cache);
    tree->cache_size = cache_size;
    tree->fs = (struct nk_fs){&ops, tree};
    *out_tree = tree;
    enum nk_err err =
        checkpoint_reader_open(&tree->fs, DIRECTORY, shard->summary->index, &tree->reader);
    return archive_tree_explain(tree, err, reason);
}

void archive_tree_close(struct archive_tree **tree)
{
    if (*tree == NULL) {
        return;
    }
    checkpoint_reader_close(&(*tree)->reader);
    for (size_t i = 0; i < (*tree)->cache_size; i++) {
        nk_buf_deinit(&(*tree)->cache[i].data);
    }
    nk_free((*tree)->cache);
    nk_free(*tree);
    *tree = NULL;
}

struct checkpoint_reader *archive_tree_reader(const struct archive_tree *tree)
{
    return tree->reader;
}

enum nk_err archive_tree_explain(const struct archive_tree *tree, enum nk_err err,
                                 struct nk_text *reason)
{
    if (err == NK_OK) {
        return NK_OK;
    }
    if (tree->err != NK_OK) {
        nk_text_add(reason, tree->reason);
        return tree->err == NK_CORRUPT ? NK_NOT_FOUND : tree->err;
    }
    nk_text_add(reason, err == NK_FORMAT_TOO_NEW ? "a file was written by a newer release"
                                                 : "a file does not match its checksums");
    return NK_CORRUPT;
}

enum nk_err archive_tree_check(struct archive_tree *tree, const char *file, struct nk_text *reason)
{
    return archive_tree_explain(tree, checkpoint_reader_check(tree->reader, file), reason);
}
