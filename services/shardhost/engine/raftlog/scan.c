#include "services/shardhost/engine/raftlog/scan.h"

#include "common/base/assert.h"
#include "common/base/units.h"

#define READ_AHEAD_BYTES ((size_t)NK_MIB)

enum nk_err raftlog_scan_open(struct raftlog_scan *scan, const struct nk_fs *fs, const char *path,
                              enum nk_fs_open mode)
{
    NK_ASSERT(scan->file == NULL);
    scan->fs = fs;
    enum nk_err err = nk_fs_open(fs, path, mode, &scan->file);
    return err == NK_OK ? nk_fs_size(fs, scan->file, &scan->file_size) : err;
}

void raftlog_scan_close(struct raftlog_scan *scan)
{
    if (scan->file != NULL) {
        nk_fs_close(scan->fs, &scan->file);
    }
    nk_buf_clear(&scan->window);
}

void raftlog_scan_deinit(struct raftlog_scan *scan)
{
    raftlog_scan_close(scan);
    nk_buf_deinit(&scan->window);
}

enum nk_err raftlog_scan_load(struct raftlog_scan *scan, uint64_t offset, size_t size,
                              struct nk_bytes *out_bytes)
{
    NK_ASSERT(offset <= scan->file_size);
    NK_ASSERT(size <= scan->file_size - offset);
    struct nk_buf *window = &scan->window;
    uint64_t skipped = offset - scan->window_offset;
    bool inside =
        offset >= scan->window_offset && skipped <= window->size && size <= window->size - skipped;
    if (!inside) {
        size_t ahead =
            (size_t)nk_min_u64(nk_max_size(size, READ_AHEAD_BYTES), scan->file_size - offset);
        nk_buf_clear(window);
        size_t read = 0;
        enum nk_err err =
            nk_fs_pread(scan->fs, scan->file, offset, nk_buf_extend(window, ahead), ahead, &read);
        if (err != NK_OK || read != ahead) {
            nk_buf_clear(window);
            return err != NK_OK ? err : NK_IO;
        }
        scan->window_offset = offset;
        skipped = 0;
    }
    *out_bytes = nk_bytes_of(window->data + skipped, size);
    return NK_OK;
}

enum nk_err raftlog_scan_batch(struct raftlog_scan *scan, uint64_t sequence, uint64_t offset,
                               uint64_t limit, struct raftlog_batch *out_batch, bool *out_valid)
{
    *out_valid = false;
    if (limit - offset < RAFTLOG_BATCH_HEADER_BYTES) {
        return NK_OK;
    }
    struct raftlog_batch batch;
    enum nk_err err = raftlog_scan_load(scan, offset, RAFTLOG_BATCH_HEADER_BYTES, &batch.bytes);
    if (err != NK_OK ||
        !raftlog_batch_header_decode(batch.bytes.data, sequence, offset, limit, &batch.header)) {
        return err;
    }
    err = raftlog_scan_load(scan, offset, batch.header.length, &batch.bytes);
    if (err != NK_OK || !raftlog_batch_intact(batch.bytes)) {
        return err;
    }
    *out_batch = batch;
    *out_valid = true;
    return NK_OK;
}
