#pragma once

/* Creates, renames and deletes the files of the log in a crash-safe order. It is private to
 * raftlog. Once the log is open, only raftlog_write_and_sync uses it, on the worker thread.
 *
 *   <sequence>.log   A segment. Its header is durable before the file gets this name.
 *   <sequence>.old   A dropped segment that is waiting to be recycled.
 *   <sequence>.new   A file that is being prepared as a segment.
 *   <sequence>.top   The marker file. It names the newest segment and holds the sync marker.
 *   reserve          Reserved disk space. See raftlog_files_fill_reserve.
 *
 * Sequence numbers have 16 hexadecimal digits. The `.old` and `.new` files are called spares, and
 * their contents are never read. Each change to the directory is synced before the next one, so the
 * segments are consecutive after any crash. */

#include "services/shardhost/engine/raftlog/format.h"
#include "services/shardhost/engine/raftlog/raftlog.h"

/* A file name has 16 digits, a four-character suffix and a terminating NUL. */
#define RAFTLOG_NAME_BYTES 24

struct raftlog_spare {
    char name[RAFTLOG_NAME_BYTES];
};

struct raftlog_files {
    struct nk_fs fs;
    char *directory;
    struct raftlog_options options;

    /* The newest segment, with its file size and sequence number. The sequence number is 0 until
     * the first segment is opened. */
    struct nk_file *file;
    uint64_t file_bytes;
    uint64_t sequence;

    /* The sequence number in the name of the marker file, or 0 if there is no marker file. */
    uint64_t marker_sequence;

    /* The marker file, or NULL if no sync marker has been written yet. */
    struct nk_file *marker_file;

    /* The spare files, which are reused in LIFO order. */
    struct raftlog_spare *spares;
    size_t spare_count;
    size_t spare_capacity;

    /* The current size of the reserve file. */
    uint64_t reserve_bytes;

    /* Set if the directory was modified and has not been synced yet. */
    bool directory_dirty;
    struct raftlog_stats stats;
    struct raftlog_fault fault;
    struct raftlog_torn_tail cut;

    /* The first batch that recovery has skipped. `err` is NK_OK if there is no such batch. */
    struct raftlog_fault skipped;
};

void raftlog_files_init(struct raftlog_files *files, const struct nk_fs *fs, const char *directory,
                        const struct raftlog_options *options);
void raftlog_files_deinit(struct raftlog_files *files);

/* Returns "<directory>/<name>". The caller must free the result. */
char *raftlog_files_path(const struct raftlog_files *files, const char *name);

void raftlog_segment_name(uint64_t sequence, const char *suffix, char out[RAFTLOG_NAME_BYTES]);

enum raftlog_name {
    RAFTLOG_NAME_FOREIGN,
    RAFTLOG_NAME_SEGMENT,
    RAFTLOG_NAME_OLD,
    RAFTLOG_NAME_NEW,
    RAFTLOG_NAME_MARKER,
};

/* Classifies a file name. Sets *out_sequence unless the result is RAFTLOG_NAME_FOREIGN. */
enum raftlog_name raftlog_segment_name_parse(const char *name, uint64_t *out_sequence);

/* Records a failure for raftlog_last_fault and returns its error code. Unexpected error codes are
 * converted to NK_IO. */
enum nk_err raftlog_files_fault(struct raftlog_files *files, enum nk_err err, const char *name,
                                uint64_t offset, const char *reason);

/* Registers a file for reuse. raftlog_files_trim_spares deletes the spares in excess of
 * options.recycled_max. */
void raftlog_files_add_spare(struct raftlog_files *files, const char *name);
enum nk_err raftlog_files_trim_spares(struct raftlog_files *files);

/* Retries a directory sync that failed with NK_BUSY. It must succeed before the directory is
 * modified again. */
enum nk_err raftlog_files_sync_directory(struct raftlog_files *files);

/* Creates the next segment and makes it the newest segment. After NK_NO_SPACE or NK_BUSY, the
 * caller must retry, unless files->sequence shows that the segment was created despite the
 * error. */
enum nk_err raftlog_files_roll(struct raftlog_files *files,
                               const struct raftlog_segment_header *header);

/* Renames the marker file so that its name contains the sequence number of the newest segment, and
 * syncs the rename. The caller may retry after NK_NO_SPACE or NK_BUSY. */
enum nk_err raftlog_files_update_marker(struct raftlog_files *files);

/* Writes `bytes` to the newest segment, syncs it and updates the marker file. */
enum nk_err raftlog_files_append(struct raftlog_files *files, uint64_t offset,
                                 struct nk_bytes bytes);

/* Frees disk space after NK_NO_SPACE by deleting a spare or, if there are no spares, by shrinking
 * the reserve by about `bytes`. Returns false if nothing can be freed, or on failure, in which case
 * *out_err is set. */
bool raftlog_files_free_space(struct raftlog_files *files, uint64_t bytes, enum nk_err *out_err);

/* Grows the reserve file to options.reserve_bytes, or as far as the disk allows. A node must write
 * a few records at startup before it can serve reads, and the reserve makes that possible even if
 * other programs have filled the disk. */
void raftlog_files_fill_reserve(struct raftlog_files *files);

/* Recycles or deletes the oldest segment. */
enum nk_err raftlog_files_drop(struct raftlog_files *files, uint64_t sequence);

/* Writes a sync marker stating that the newest segment is durable up to `end`. The marker itself is
 * not synced, and it is skipped if disk space or file descriptors are exhausted. */
enum nk_err raftlog_files_write_sync_marker(struct raftlog_files *files, uint64_t end);

/* Sets *out_end to the offset up to which segment `sequence` is known to have been durable, or to 0
 * if there is no valid marker. */
enum nk_err raftlog_read_sync_marker(const struct nk_fs *fs, const char *marker_path,
                                     uint64_t sequence, uint64_t *out_end);
