#include "services/shardhost/engine/raftlog/files.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/prng.h"
#include "common/base/units.h"

#define RESERVE_NAME       "reserve"
#define RESERVE_STEP_BYTES ((size_t)(16 * NK_KIB))

void raftlog_files_init(struct raftlog_files *files, const struct nk_fs *fs, const char *directory,
                        const struct raftlog_options *options)
{
    memset(files, 0, sizeof *files);
    files->fs = *fs;
    files->directory = nk_strdup(directory);
    files->options = *options;
}

void raftlog_files_deinit(struct raftlog_files *files)
{
    nk_fs_close(&files->fs, &files->file);
    nk_fs_close(&files->fs, &files->marker_file);
    nk_free(files->spares);
    nk_free(files->directory);
}

char *raftlog_files_path(const struct raftlog_files *files, const char *name)
{
    size_t directory_size = strlen(files->directory);
    size_t name_size = strlen(name);
    char *path = nk_alloc(directory_size + 1 + name_size + 1);
    memcpy(path, files->directory, directory_size);
    path[directory_size] = '/';
    memcpy(path + directory_size + 1, name, name_size + 1);
    return path;
}

void raftlog_segment_name(uint64_t sequence, const char *suffix, char out[RAFTLOG_NAME_BYTES])
{
    struct nk_text text;
    nk_text_init(&text, out, RAFTLOG_NAME_BYTES);
    nk_text_printf(&text, "%016" PRIx64 "%s", sequence, suffix);
    NK_ASSERT(!text.truncated);
}

enum raftlog_name raftlog_segment_name_parse(const char *name, uint64_t *out_sequence)
{
    if (strspn(name, "0123456789abcdef") != 16) {
        return RAFTLOG_NAME_FOREIGN;
    }
    uint64_t sequence = strtoull(name, NULL, 16);
    static const struct {
        const char *suffix;
        enum raftlog_name kind;
    } suffixes[] = {
        {".log", RAFTLOG_NAME_SEGMENT},
        {".old", RAFTLOG_NAME_OLD},
        {".new", RAFTLOG_NAME_NEW},
        {".top", RAFTLOG_NAME_MARKER},
    };
    if (sequence == 0 || sequence > RAFTLOG_SEQUENCE_MAX) {
        return RAFTLOG_NAME_FOREIGN;
    }
    for (size_t i = 0; i < NK_COUNT_OF(suffixes); i++) {
        if (strcmp(name + 16, suffixes[i].suffix) == 0) {
            *out_sequence = sequence;
            return suffixes[i].kind;
        }
    }
    return RAFTLOG_NAME_FOREIGN;
}

enum nk_err raftlog_files_fault(struct raftlog_files *files, enum nk_err err, const char *name,
                                uint64_t offset, const char *reason)
{
    struct raftlog_fault *fault = &files->fault;
    memset(fault, 0, sizeof *fault);
    bool expected = nk_err_is_fault(err) || nk_err_is_shortage(err);
    fault->err = expected ? err : NK_IO;
    fault->offset = offset;
    fault->what = reason;
    struct nk_text file;
    nk_text_init(&file, fault->file, sizeof fault->file);
    nk_text_printf(&file, "%s%s%s", files->directory, name[0] != '\0' ? "/" : "", name);
    return fault->err;
}

/* Syncs the directory after a file was created, renamed or removed. After NK_BUSY, the sync remains
 * pending. */
static enum nk_err sync_after_change(struct raftlog_files *files)
{
    files->directory_dirty = true;
    return raftlog_files_sync_directory(files);
}

enum nk_err raftlog_files_sync_directory(struct raftlog_files *files)
{
    if (!files->directory_dirty) {
        return NK_OK;
    }
    enum nk_err err = nk_fs_sync_dir(&files->fs, files->directory);
    if (err == NK_OK) {
        files->directory_dirty = false;
        return NK_OK;
    }
    /* NK_BUSY means that the sync never started, so it can be retried. Any other error, including
     * NK_NO_SPACE, is permanent, because the state of the directory on disk is unknown. */
    return raftlog_files_fault(files, err == NK_BUSY ? err : NK_IO, "", 0,
                               "failed to sync the log directory");
}

static enum nk_err remove_file(struct raftlog_files *files, const char *name)
{
    char *path = raftlog_files_path(files, name);
    enum nk_err err = nk_fs_remove(&files->fs, path);
    nk_free(path);
    return err == NK_OK ? NK_OK : raftlog_files_fault(files, err, name, 0, "failed to remove file");
}

static enum nk_err rename_file(struct raftlog_files *files, const char *from, const char *to)
{
    char *from_path = raftlog_files_path(files, from);
    char *to_path = raftlog_files_path(files, to);
    enum nk_err err = nk_fs_rename(&files->fs, from_path, to_path);
    nk_free(from_path);
    nk_free(to_path);
    return err == NK_OK ? NK_OK : raftlog_files_fault(files, err, from, 0, "failed to rename file");
}

void raftlog_files_add_spare(struct raftlog_files *files, const char *name)
{
    files->spares =
        nk_grow(files->spares, files->spare_count, &files->spare_capacity, sizeof *files->spares);
    struct raftlog_spare *spare = &files->spares[files->spare_count++];
    NK_ASSERT(strlen(name) < sizeof spare->name);
    memcpy(spare->name, name, strlen(name) + 1);
}

enum nk_err raftlog_files_trim_spares(struct raftlog_files *files)
{
    while (files->spare_count > files->options.recycled_max) {
        enum nk_err err = remove_file(files, files->spares[files->spare_count - 1].name);
        if (err != NK_OK) {
            return err;
        }
        files->spare_count--;
    }
    return NK_OK;
}

/* Opens a spare file, or creates one, to become segment `sequence`. */
static enum nk_err open_spare(struct raftlog_files *files, uint64_t sequence,
                              struct raftlog_spare *out_spare, struct nk_file **out_file)
{
    bool recycled = files->spare_count > 0;
    struct raftlog_spare spare;
    if (recycled) {
        spare = files->spares[files->spare_count - 1];
    } else {
        raftlog_segment_name(sequence, ".new", spare.name);
    }
    char *path = raftlog_files_path(files, spare.name);
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(&files->fs, path, recycled ? NK_FS_WRITE : NK_FS_CREATE, &file);
    nk_free(path);
    if (err != NK_OK) {
        return raftlog_files_fault(files, err, spare.name, 0, "failed to create segment");
    }
    if (recycled) {
        files->spare_count--;
    }
    *out_spare = spare;
    *out_file = file;
    return NK_OK;
}

/* Writes and syncs the segment header, first truncating a recycled file that exceeds the segment
 * size. */
static enum nk_err write_segment_header(struct raftlog_files *files, struct nk_file *file,
                                        const char *name,
                                        const struct raftlog_segment_header *header,
                                        uint64_t *out_size)
{
    uint8_t sector[RAFTLOG_SECTOR_BYTES];
    raftlog_segment_header_encode(header, sector);
    uint64_t size = 0;
    enum nk_err err = nk_fs_size(&files->fs, file, &size);
    if (err == NK_OK && size > files->options.segment_bytes) {
        err = nk_fs_truncate(&files->fs, file, files->options.segment_bytes);
    }
    if (err == NK_OK) {
        err = nk_fs_pwrite(&files->fs, file, 0, nk_bytes_of(sector, sizeof sector));
    }
    if (err == NK_OK) {
        err = nk_fs_sync(&files->fs, file);
    }
    *out_size = nk_min_u64(size, files->options.segment_bytes);
    return err == NK_OK
               ? NK_OK
               : raftlog_files_fault(files, err, name, 0, "failed to write the segment header");
}

enum nk_err raftlog_files_roll(struct raftlog_files *files,
                               const struct raftlog_segment_header *header)
{
    NK_ASSERT(files->sequence == 0 || header->sequence == files->sequence + 1);
    struct raftlog_spare spare;
    struct nk_file *file = NULL;
    bool recycled = files->spare_count > 0;
    enum nk_err err = open_spare(files, header->sequence, &spare, &file);
    if (err != NK_OK) {
        return err;
    }
    uint64_t file_bytes;
    err = write_segment_header(files, file, spare.name, header, &file_bytes);
    if (err == NK_OK) {
        char name[RAFTLOG_NAME_BYTES];
        raftlog_segment_name(header->sequence, ".log", name);
        err = rename_file(files, spare.name, name);
    }
    if (nk_err_is_shortage(err) && recycled) {
        /* Return the file to the spares for the next attempt. */
        raftlog_files_add_spare(files, spare.name);
    } else if (nk_err_is_shortage(err)) {
        /* Remove the new file instead of keeping it as a spare. Otherwise, raftlog_files_free_space
         * would choose this file for deletion, which would not free any space. */
        nk_fs_close(&files->fs, &file);
        enum nk_err removed = remove_file(files, spare.name);
        return removed == NK_OK ? err : removed;
    }
    if (err != NK_OK) {
        nk_fs_close(&files->fs, &file);
        return err;
    }
    nk_fs_close(&files->fs, &files->file);
    files->file = file;
    files->file_bytes = file_bytes;
    files->sequence = header->sequence;
    nk_gauge_add(&files->stats.segments, 1);
    return sync_after_change(files);
}

/* Creates an empty file. A file left behind by an earlier attempt is not an error. */
static enum nk_err create_empty_file(struct raftlog_files *files, const char *name)
{
    char *path = raftlog_files_path(files, name);
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(&files->fs, path, NK_FS_CREATE, &file);
    nk_free(path);
    nk_fs_close(&files->fs, &file);
    return err == NK_OK || err == NK_CONFLICT
               ? NK_OK
               : raftlog_files_fault(files, err, name, 0, "failed to create file");
}

enum nk_err raftlog_files_update_marker(struct raftlog_files *files)
{
    NK_ASSERT(files->marker_sequence <= files->sequence);
    if (files->marker_sequence == files->sequence) {
        return NK_OK;
    }
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(files->sequence, ".top", name);
    enum nk_err err;
    if (files->marker_sequence != 0) {
        char previous[RAFTLOG_NAME_BYTES];
        raftlog_segment_name(files->marker_sequence, ".top", previous);
        err = rename_file(files, previous, name);
    } else {
        err = create_empty_file(files, name);
    }
    if (err != NK_OK) {
        return err;
    }
    files->marker_sequence = files->sequence;
    return sync_after_change(files);
}

/* ---- Reserved space ---- */

static enum nk_err open_reserve(struct raftlog_files *files, enum nk_fs_open mode,
                                struct nk_file **out_file)
{
    char *path = raftlog_files_path(files, RESERVE_NAME);
    enum nk_err err = nk_fs_open(&files->fs, path, mode, out_file);
    nk_free(path);
    return err;
}

/* Appends pseudorandom bytes, because zeros occupy almost no space on a file system that compresses
 * them, such as btrfs or ZFS. */
static enum nk_err extend_reserve(struct raftlog_files *files, struct nk_file *file)
{
    uint64_t words[RESERVE_STEP_BYTES / sizeof(uint64_t)];
    struct nk_prng prng;
    nk_prng_init(&prng, files->reserve_bytes);
    for (size_t i = 0; i < NK_COUNT_OF(words); i++) {
        words[i] = nk_prng_next(&prng);
    }
    enum nk_err err =
        nk_fs_pwrite(&files->fs, file, files->reserve_bytes, nk_bytes_of(words, sizeof words));
    files->reserve_bytes += err == NK_OK ? sizeof words : 0;
    return err;
}

void raftlog_files_fill_reserve(struct raftlog_files *files)
{
    struct nk_file *file = NULL;
    if (files->options.reserve_bytes == 0) {
        return;
    }
    enum nk_err err = open_reserve(files, NK_FS_WRITE, &file);
    if (err == NK_NOT_FOUND) {
        err = open_reserve(files, NK_FS_CREATE, &file);
    }
    if (err == NK_OK) {
        err = nk_fs_size(&files->fs, file, &files->reserve_bytes);
    }
    while (err == NK_OK && files->reserve_bytes < files->options.reserve_bytes) {
        err = extend_reserve(files, file);
    }
    nk_fs_close(&files->fs, &file);
}

static bool take_from_reserve(struct raftlog_files *files, uint64_t bytes)
{
    struct nk_file *file = NULL;
    if (files->reserve_bytes == 0 || open_reserve(files, NK_FS_WRITE, &file) != NK_OK) {
        return false;
    }
    uint64_t taken = (bytes / RESERVE_STEP_BYTES + 1) * RESERVE_STEP_BYTES;
    files->reserve_bytes -= nk_min_u64(taken, files->reserve_bytes);
    enum nk_err err = nk_fs_truncate(&files->fs, file, files->reserve_bytes);
    nk_fs_close(&files->fs, &file);
    return err == NK_OK;
}

bool raftlog_files_free_space(struct raftlog_files *files, uint64_t bytes, enum nk_err *out_err)
{
    if (files->spare_count == 0) {
        return take_from_reserve(files, bytes);
    }
    files->spare_count--;
    enum nk_err err = remove_file(files, files->spares[files->spare_count].name);
    err = err == NK_OK ? sync_after_change(files) : err;
    if (err != NK_OK) {
        *out_err = err;
    }
    return err == NK_OK;
}

/* ---- Appending ---- */

/* Preallocates space after `end` by writing zeros. This speeds up later syncs, because syncing a
 * file that has grown also commits the file system's journal, which we measured to be about 50%
 * slower on ext4. If the disk is full, the preallocation is undone. Preallocation is then skipped
 * until the reserve file has been refilled, so that it does not consume the last free space. */
static enum nk_err preallocate(struct raftlog_files *files, uint64_t end)
{
    uint64_t remaining =
        files->options.segment_bytes - nk_min_u64(end, files->options.segment_bytes);
    size_t size = (size_t)nk_min_u64(remaining, files->options.ahead_bytes);
    if (end <= files->file_bytes) {
        return NK_OK;
    }
    files->file_bytes = end;
    if (size == 0 || files->reserve_bytes < files->options.reserve_bytes) {
        return NK_OK;
    }
    uint8_t *zeros = nk_alloc_zero(1, size);
    enum nk_err err = nk_fs_pwrite(&files->fs, files->file, end, nk_bytes_of(zeros, size));
    nk_free(zeros);
    if (nk_err_is_shortage(err)) {
        return nk_fs_truncate(&files->fs, files->file, end);
    }
    files->file_bytes = err == NK_OK ? end + size : end;
    return err;
}

enum nk_err raftlog_files_write_sync_marker(struct raftlog_files *files, uint64_t end)
{
    if (!files->options.sync_markers) {
        return NK_OK;
    }
    NK_ASSERT(files->marker_sequence == files->sequence);
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(files->marker_sequence, ".top", name);
    enum nk_err err = NK_OK;
    if (files->marker_file == NULL) {
        char *path = raftlog_files_path(files, name);
        err = nk_fs_open(&files->fs, path, NK_FS_WRITE, &files->marker_file);
        nk_free(path);
    }
    if (err == NK_OK) {
        uint8_t marker[RAFTLOG_SYNC_MARKER_BYTES];
        raftlog_sync_marker_encode(files->sequence, end, marker);
        err = nk_fs_pwrite(&files->fs, files->marker_file, 0, nk_bytes_of(marker, sizeof marker));
    }
    return err == NK_OK || nk_err_is_shortage(err)
               ? NK_OK
               : raftlog_files_fault(files, err, name, 0, "failed to write the sync marker");
}

enum nk_err raftlog_read_sync_marker(const struct nk_fs *fs, const char *marker_path,
                                     uint64_t sequence, uint64_t *out_end)
{
    uint8_t marker[RAFTLOG_SYNC_MARKER_BYTES];
    size_t size = 0;
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(fs, marker_path, NK_FS_READ, &file);
    if (err == NK_OK) {
        err = nk_fs_pread(fs, file, 0, marker, sizeof marker, &size);
    }
    nk_fs_close(fs, &file);
    bool complete = err == NK_OK && size == sizeof marker;
    *out_end = complete ? raftlog_sync_marker_decode(marker, sequence) : 0;
    return err == NK_NOT_FOUND ? NK_OK : err;
}

enum nk_err raftlog_files_append(struct raftlog_files *files, uint64_t offset,
                                 struct nk_bytes bytes)
{
    NK_ASSERT(files->file != NULL);
    NK_ASSERT(offset >= RAFTLOG_SECTOR_BYTES);
    enum nk_err err = raftlog_files_update_marker(files);
    if (err != NK_OK) {
        return err;
    }
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(files->sequence, ".log", name);
    err = nk_fs_pwrite(&files->fs, files->file, offset, bytes);
    if (err == NK_OK) {
        err = preallocate(files, offset + bytes.size);
    }
    if (err != NK_OK) {
        return raftlog_files_fault(files, err, name, offset, "failed to write segment");
    }
    err = nk_fs_sync(&files->fs, files->file);
    if (err != NK_OK) {
        /* A failed fsync is never retried, even after NK_NO_SPACE, because the state of the file on
         * disk is unknown. */
        return raftlog_files_fault(files, NK_IO, name, offset, "failed to sync segment");
    }
    nk_counter_add(&files->stats.syncs, 1);
    nk_counter_add(&files->stats.bytes, bytes.size);
    return raftlog_files_write_sync_marker(files, offset + bytes.size);
}

/* Syncs the marker file before a segment is dropped. Afterward, the last group commit may hold the
 * only copy of the segment's STATE records. If that group commit is later corrupted, recovery needs
 * the marker to distinguish the corruption from a torn write. */
static enum nk_err sync_marker_file(struct raftlog_files *files)
{
    enum nk_err err =
        files->marker_file != NULL ? nk_fs_sync(&files->fs, files->marker_file) : NK_OK;
    if (err == NK_OK || nk_err_is_shortage(err)) {
        return NK_OK;
    }
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(files->marker_sequence, ".top", name);
    return raftlog_files_fault(files, err, name, 0, "failed to sync the marker file");
}

enum nk_err raftlog_files_drop(struct raftlog_files *files, uint64_t sequence)
{
    NK_ASSERT(sequence < files->sequence);
    enum nk_err err = raftlog_files_sync_directory(files);
    err = err == NK_OK ? sync_marker_file(files) : err;
    if (err != NK_OK) {
        return err;
    }
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(sequence, ".log", name);
    if (files->spare_count < files->options.recycled_max) {
        char spare[RAFTLOG_NAME_BYTES];
        raftlog_segment_name(sequence, ".old", spare);
        err = rename_file(files, name, spare);
        if (err == NK_OK) {
            raftlog_files_add_spare(files, spare);
        }
    } else {
        err = remove_file(files, name);
    }
    if (err != NK_OK) {
        return err;
    }
    nk_gauge_add(&files->stats.segments, -1);
    err = sync_after_change(files);
    if (err == NK_OK && files->reserve_bytes < files->options.reserve_bytes) {
        raftlog_files_fill_reserve(files);
    }

    /* NK_BUSY can be ignored, because the directory sync is retried before the next change to the
     * directory. */
    return err == NK_BUSY ? NK_OK : err;
}
