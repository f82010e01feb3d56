#include "services/shardhost/engine/lsm/inspect/source.h"

#include "common/base/alloc.h"
#include "services/shardhost/engine/lsm/manifest.h"

#define MANIFEST_READS_MAX   16

/* The working memory that an inspection needs, in addition to twice the size of the file. */
#define WORKING_MEMORY_BYTES ((size_t)(1 * NK_MIB))

/* Allocates an empty buffer of `size` bytes. Returns false unless at least as much memory remains
 * for processing the file. */
static bool try_allocate_buffer(struct nk_buf *out, size_t size)
{
    nk_buf_deinit(out);
    uint8_t *bytes = nk_alloc_try(size);
    void *headroom = nk_alloc_try(size + WORKING_MEMORY_BYTES);
    bool enough = bytes != NULL && headroom != NULL;
    nk_free(headroom);
    if (!enough) {
        nk_free(bytes);
        return false;
    }
    out->data = bytes;
    out->capacity = size;
    return true;
}

enum nk_err source_read(const struct nk_fs *fs, const char *name, uint64_t bytes_max,
                        struct nk_buf *out)
{
    struct nk_file *file = NULL;
    uint64_t size = 0;
    size_t got = 0;
    nk_buf_clear(out);
    enum nk_err err = nk_fs_open(fs, name, NK_FS_READ, &file);
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? err : NK_IO;
    }
    err = nk_fs_size(fs, file, &size);
    if (err == NK_OK && size > bytes_max) {
        err = NK_TOO_LARGE;
    }
    if (err == NK_OK && !try_allocate_buffer(out, (size_t)size)) {
        err = NK_NO_SPACE;
    }
    if (err == NK_OK) {
        err = nk_fs_pread(fs, file, 0, out->data, (size_t)size, &got);
        out->size = got;
    }
    nk_fs_close(fs, &file);
    return err == NK_OK || err == NK_TOO_LARGE || err == NK_NO_SPACE ? err : NK_IO;
}

enum nk_err source_read_manifest(const struct nk_fs *fs, const char *name, struct nk_buf *out)
{
    struct nk_buf reread = {0};
    enum nk_err err = source_read(fs, name, LSM_MANIFEST_BYTES_MAX, out);
    for (size_t reads = 1; err == NK_OK && reads < MANIFEST_READS_MAX; reads++) {
        err = source_read(fs, name, LSM_MANIFEST_BYTES_MAX, &reread);
        if (err == NK_OK && nk_bytes_equal(nk_buf_bytes(out), nk_buf_bytes(&reread))) {
            break;
        }
        struct nk_buf older = *out;
        *out = reread;
        reread = older;
    }
    nk_buf_deinit(&reread);
    return err;
}
