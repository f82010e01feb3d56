#pragma once

/* A buffered reader for the batches of a segment. It is private to raftlog and may be used by one
 * thread at a time. */

#include "services/shardhost/engine/raftlog/format.h"

struct raftlog_scan {
    const struct nk_fs *fs;
    struct nk_file *file;
    uint64_t file_size;

    /* The buffered contents of the file, starting at `window_offset`. */
    struct nk_buf window;
    uint64_t window_offset;
};

struct raftlog_batch {
    struct raftlog_batch_header header;

    /* The bytes point into the scan's window and are valid until the next call. */
    struct nk_bytes bytes;
};

enum nk_err raftlog_scan_open(struct raftlog_scan *scan, const struct nk_fs *fs, const char *path,
                              enum nk_fs_open mode);

/* Closes the file, but keeps the buffer for the next segment. */
void raftlog_scan_close(struct raftlog_scan *scan);
void raftlog_scan_deinit(struct raftlog_scan *scan);

/* Returns the bytes at [offset, offset + size) in *out_bytes. They are valid until the next
 * call. */
enum nk_err raftlog_scan_load(struct raftlog_scan *scan, uint64_t offset, size_t size,
                              struct nk_bytes *out_bytes);

/* Reads the batch at `offset`, and sets *out_valid to whether it is an intact batch of segment
 * `sequence` that ends at or before `limit`. */
enum nk_err raftlog_scan_batch(struct raftlog_scan *scan, uint64_t sequence, uint64_t offset,
                               uint64_t limit, struct raftlog_batch *out_batch, bool *out_valid);
