#include "services/shardhost/raftlog/store.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#define RESERVE_NAME       "reserve"
#define RESERVE_STEP_BYTES ((size_t)(16 * NK_KIB))

void raftlog_store_init(struct raftlog_store *store, const struct nk_fs *fs, const char *directory,
                        const struct raftlog_options *options)
{
    memset(store, 0, sizeof *store);
    store->fs = *fs;
    store->directory = nk_strdup(directory);
    store->options = *options;
}

void raftlog_store_deinit(struct raftlog_store *store)
{
    nk_fs_close(&store->fs, &store->file);
    nk_fs_close(&store->fs, &store->mark);
    nk_free(store->spares);
    nk_free(store->directory);
}

char *raftlog_store_path(const struct raftlog_store *store, const char *name)
{
    size_t directory_size = strlen(store->directory);
    size_t name_size = strlen(name);
    char *path = nk_alloc(directory_size + 1 + name_size + 1);
    memcpy(path, store->directory, directory_size);
    path[directory_size] = '/';
    memcpy(path + directory_size + 1, name, name_size + 1);
    return path;
}

void raftlog_segment_name(uint64_t sequence, const char *suffix, char out[RAFTLOG_NAME_BYTES])
{
    struct nk_text text;
    nk_text_init(&text, out, RAFTLOG_NAME_BYTES);
    nk_text_add_hex(&text, sequence, 16);
    nk_text_add(&text, suffix);
    NK_ASSERT(!text.truncated);
}

enum raftlog_name raftlog_segment_name_parse(const char *name, uint64_t *out_sequence)
{
    uint64_t sequence = 0;
    for (size_t i = 0; i < 16; i++) {
        char digit = name[i];
        if (digit >= '0' && digit <= '9') {
            sequence = sequence << 4 | (uint64_t)(digit - '0');
        } else if (digit >= 'a' && digit <= 'f') {
            sequence = sequence << 4 | (uint64_t)(digit - 'a' + 10);
        } else {
            return RAFTLOG_NAME_FOREIGN;
        }
    }
    static const struct {
        const char *suffix;
        enum raftlog_name kind;
    } suffixes[] = {
        {".log", RAFTLOG_NAME_SEGMENT},
        {".old", RAFTLOG_NAME_OLD},
        {".new", RAFTLOG_NAME_NEW},
        {".top", RAFTLOG_NAME_TOP},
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

enum nk_err raftlog_store_fault(struct raftlog_store *store, enum nk_err err, const char *name,
                                uint64_t offset, const char *what)
{
    struct raftlog_fault *fault = &store->fault;
    memset(fault, 0, sizeof *fault);
    fault->err = nk_err_is_fault(err) || nk_err_is_shortage(err) ? err : NK_IO;
    fault->offset = offset;
    fault->what = what;
    struct nk_text file;
    nk_text_init(&file, fault->file, sizeof fault->file);
    nk_text_add(&file, store->directory);
    if (name[0] != '\0') {
        nk_text_add(&file, "/");
        nk_text_add(&file, name);
    }
    return fault->err;
}

/* After a change of names, which counts as done also after NK_BUSY. */
static enum nk_err sync_names(struct raftlog_store *store)
{
    store->names_changed = true;
    return raftlog_store_settle_names(store);
}

enum nk_err raftlog_store_settle_names(struct raftlog_store *store)
{
    if (!store->names_changed) {
        return NK_OK;
    }
    enum nk_err err = nk_fs_sync_dir(&store->fs, store->directory);
    if (err == NK_OK) {
        store->names_changed = false;
        return NK_OK;
    }
    /* NK_BUSY: the sync was not begun.  Otherwise it is unknown which names are on disk, so this is
     * not tried again, also after NK_NO_SPACE. */
    return raftlog_store_fault(store, err == NK_BUSY ? err : NK_IO, "", 0,
                               "the directory cannot be synced");
}

static enum nk_err remove_file(struct raftlog_store *store, const char *name)
{
    char *path = raftlog_store_path(store, name);
    enum nk_err err = nk_fs_remove(&store->fs, path);
    nk_free(path);
    return err == NK_OK ? NK_OK
                        : raftlog_store_fault(store, err, name, 0, "a file cannot be removed");
}

static enum nk_err rename_file(struct raftlog_store *store, const char *from, const char *to)
{
    char *from_path = raftlog_store_path(store, from);
    char *to_path = raftlog_store_path(store, to);
    enum nk_err err = nk_fs_rename(&store->fs, from_path, to_path);
    nk_free(from_path);
    nk_free(to_path);
    return err == NK_OK ? NK_OK
                        : raftlog_store_fault(store, err, from, 0, "a file cannot be renamed");
}

void raftlog_store_add_spare(struct raftlog_store *store, const char *name)
{
    store->spares =
        nk_grow(store->spares, store->spare_count, &store->spare_capacity, sizeof *store->spares);
    struct raftlog_spare *spare = &store->spares[store->spare_count++];
    NK_ASSERT(strlen(name) < sizeof spare->name);
    memcpy(spare->name, name, strlen(name) + 1);
}

enum nk_err raftlog_store_trim_spares(struct raftlog_store *store)
{
    while (store->spare_count > store->options.recycled_max) {
        enum nk_err err = remove_file(store, store->spares[store->spare_count - 1].name);
        if (err != NK_OK) {
            return err;
        }
        store->spare_count--;
    }
    return NK_OK;
}

/* Opens a file that is to become segment `sequence`; its name is a spare's. */
static enum nk_err open_spare(struct raftlog_store *store, uint64_t sequence,
                              struct raftlog_spare *out_spare, struct nk_file **out_file)
{
    bool recycled = store->spare_count > 0;
    struct raftlog_spare spare;
    if (recycled) {
        spare = store->spares[store->spare_count - 1];
    } else {
        raftlog_segment_name(sequence, ".new", spare.name);
    }
    char *path = raftlog_store_path(store, spare.name);
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(&store->fs, path, recycled ? NK_FS_WRITE : NK_FS_CREATE, &file);
    nk_free(path);
    if (err != NK_OK) {
        return raftlog_store_fault(store, err, spare.name, 0, "a new segment cannot be opened");
    }
    if (recycled) {
        store->spare_count--;
    }
    *out_spare = spare;
    *out_file = file;
    return NK_OK;
}

/* Writes the head, and shortens a file that is longer than a segment may be. */
static enum nk_err prepare(struct raftlog_store *store, struct nk_file *file, const char *name,
                           const struct raftlog_segment_head *head, uint64_t *out_size)
{
    uint8_t sector[RAFTLOG_SECTOR_BYTES];
    raftlog_segment_head_encode(head, sector);
    uint64_t size = 0;
    enum nk_err err = nk_fs_size(&store->fs, file, &size);
    if (err == NK_OK && size > store->options.segment_bytes) {
        err = nk_fs_truncate(&store->fs, file, store->options.segment_bytes);
    }
    if (err == NK_OK) {
        err = nk_fs_pwrite(&store->fs, file, 0, nk_bytes_of(sector, sizeof sector));
    }
    if (err == NK_OK) {
        err = nk_fs_sync(&store->fs, file);
    }
    *out_size = nk_min_u64(size, store->options.segment_bytes);
    return err == NK_OK ? NK_OK
                        : raftlog_store_fault(store, err, name, 0,
                                              "the head of a segment cannot be written");
}

enum nk_err raftlog_store_roll(struct raftlog_store *store, const struct raftlog_segment_head *head)
{
    NK_ASSERT(store->sequence == 0 || head->sequence == store->sequence + 1);
    struct raftlog_spare spare;
    struct nk_file *file;
    bool recycled = store->spare_count > 0;
    enum nk_err err = open_spare(store, head->sequence, &spare, &file);
    if (err != NK_OK) {
        return err;
    }
    uint64_t file_bytes;
    err = prepare(store, file, spare.name, head, &file_bytes);
    if (err == NK_OK) {
        char name[RAFTLOG_NAME_BYTES];
        raftlog_segment_name(head->sequence, ".log", name);
        err = rename_file(store, spare.name, name);
    }
    if (nk_err_is_shortage(err) && recycled) {
        raftlog_store_add_spare(store, spare.name); /* the next attempt takes it */
    } else if (nk_err_is_shortage(err)) {
        /* No spare: raftlog_store_make_room would remove it, and find no room in it. */
        nk_fs_close(&store->fs, &file);
        enum nk_err removed = remove_file(store, spare.name);
        return removed == NK_OK ? err : removed;
    }
    if (err != NK_OK) {
        nk_fs_close(&store->fs, &file);
        return err;
    }
    nk_fs_close(&store->fs, &store->file);
    store->file = file;
    store->file_bytes = file_bytes;
    store->sequence = head->sequence;
    nk_gauge_add(&store->stats.segments, 1);
    return sync_names(store);
}

/* Creates an empty file; one that a failed attempt has left is used. */
static enum nk_err make_empty(struct raftlog_store *store, const char *name)
{
    char *path = raftlog_store_path(store, name);
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(&store->fs, path, NK_FS_CREATE, &file);
    nk_free(path);
    nk_fs_close(&store->fs, &file);
    return err == NK_OK || err == NK_CONFLICT
               ? NK_OK
               : raftlog_store_fault(store, err, name, 0, "a file cannot be made");
}

enum nk_err raftlog_store_mark(struct raftlog_store *store)
{
    NK_ASSERT(store->marked <= store->sequence);
    if (store->marked == store->sequence) {
        return NK_OK;
    }
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(store->sequence, ".top", name);
    enum nk_err err;
    if (store->marked != 0) {
        char former[RAFTLOG_NAME_BYTES];
        raftlog_segment_name(store->marked, ".top", former);
        err = rename_file(store, former, name);
    } else {
        err = make_empty(store, name);
    }
    if (err != NK_OK) {
        return err;
    }
    store->marked = store->sequence;
    return sync_names(store);
}

/* ---- Room on a full disk ---- */

static enum nk_err open_reserve(struct raftlog_store *store, enum nk_fs_open mode,
                                struct nk_file **out_file)
{
    char *path = raftlog_store_path(store, RESERVE_NAME);
    enum nk_err err = nk_fs_open(&store->fs, path, mode, out_file);
    nk_free(path);
    return err;
}

void raftlog_store_fill_reserve(struct raftlog_store *store)
{
    static const uint8_t zeros[RESERVE_STEP_BYTES];
    struct nk_file *file = NULL;
    if (store->options.reserve_bytes == 0) {
        return;
    }
    enum nk_err err = open_reserve(store, NK_FS_WRITE, &file);
    if (err == NK_NOT_FOUND) {
        err = open_reserve(store, NK_FS_CREATE, &file);
    }
    if (err == NK_OK) {
        err = nk_fs_size(&store->fs, file, &store->reserve_bytes);
    }
    while (err == NK_OK && store->reserve_bytes < store->options.reserve_bytes) {
        err =
            nk_fs_pwrite(&store->fs, file, store->reserve_bytes, nk_bytes_of(zeros, sizeof zeros));
        store->reserve_bytes += err == NK_OK ? sizeof zeros : 0;
    }
    nk_fs_close(&store->fs, &file);
}

static bool take_from_reserve(struct raftlog_store *store, uint64_t bytes)
{
    struct nk_file *file = NULL;
    if (store->reserve_bytes == 0 || open_reserve(store, NK_FS_WRITE, &file) != NK_OK) {
        return false;
    }
    uint64_t taken = (bytes / RESERVE_STEP_BYTES + 1) * RESERVE_STEP_BYTES;
    store->reserve_bytes -= nk_min_u64(taken, store->reserve_bytes);
    enum nk_err err = nk_fs_truncate(&store->fs, file, store->reserve_bytes);
    nk_fs_close(&store->fs, &file);
    return err == NK_OK;
}

bool raftlog_store_make_room(struct raftlog_store *store, uint64_t bytes, enum nk_err *out_err)
{
    if (store->spare_count == 0) {
        return take_from_reserve(store, bytes);
    }
    store->spare_count--;
    enum nk_err err = remove_file(store, store->spares[store->spare_count].name);
    err = err == NK_OK ? sync_names(store) : err;
    if (err != NK_OK) {
        *out_err = err;
    }
    return err == NK_OK;
}

/* ---- Records ---- */

/* A sync of a file that has become longer also waits for the journal of the file system, and takes
 * half as long again (ext4, 2026-12).  So a write at the end adds zeros, and the next ones replace
 * them.  On a full disk they would take the last room from other files and from the reserve: what
 * was written of them is given back, and there are none until the reserve is whole again. */
static enum nk_err write_ahead(struct raftlog_store *store, uint64_t end)
{
    uint64_t room = store->options.segment_bytes - nk_min_u64(end, store->options.segment_bytes);
    size_t size = (size_t)nk_min_u64(room, store->options.ahead_bytes);
    if (end <= store->file_bytes) {
        return NK_OK;
    }
    store->file_bytes = end;
    if (size == 0 || store->reserve_bytes < store->options.reserve_bytes) {
        return NK_OK;
    }
    uint8_t *zeros = nk_alloc_zero(1, size);
    enum nk_err err = nk_fs_pwrite(&store->fs, store->file, end, nk_bytes_of(zeros, size));
    nk_free(zeros);
    if (nk_err_is_shortage(err)) {
        return nk_fs_truncate(&store->fs, store->file, end);
    }
    store->file_bytes = err == NK_OK ? end + size : end;
    return err;
}

enum nk_err raftlog_store_note_sync(struct raftlog_store *store, uint64_t end)
{
    if (!store->options.sync_markers) {
        return NK_OK;
    }
    NK_ASSERT(store->marked == store->sequence);
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(store->marked, ".top", name);
    enum nk_err err = NK_OK;
    if (store->mark == NULL) {
        char *path = raftlog_store_path(store, name);
        err = nk_fs_open(&store->fs, path, NK_FS_WRITE, &store->mark);
        nk_free(path);
    }
    if (err == NK_OK) {
        uint8_t marker[RAFTLOG_SYNC_MARKER_BYTES];
        raftlog_sync_marker_encode(store->sequence, end, marker);
        err = nk_fs_pwrite(&store->fs, store->mark, 0, nk_bytes_of(marker, sizeof marker));
    }
    return err == NK_OK || nk_err_is_shortage(err)
               ? NK_OK
               : raftlog_store_fault(store, err, name, 0, "the sync marker cannot be written");
}

enum nk_err raftlog_read_sync_marker(const struct nk_fs *fs, const char *mark_path,
                                     uint64_t sequence, uint64_t *out_end)
{
    uint8_t marker[RAFTLOG_SYNC_MARKER_BYTES];
    size_t size = 0;
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(fs, mark_path, NK_FS_READ, &file);
    if (err == NK_OK) {
        err = nk_fs_pread(fs, file, 0, marker, sizeof marker, &size);
    }
    nk_fs_close(fs, &file);
    bool whole = err == NK_OK && size == sizeof marker;
    *out_end = whole ? raftlog_sync_marker_decode(marker, sequence) : 0;
    return err == NK_NOT_FOUND ? NK_OK : err;
}

enum nk_err raftlog_store_append(struct raftlog_store *store, uint64_t offset,
                                 struct nk_bytes bytes)
{
    NK_ASSERT(store->file != NULL);
    NK_ASSERT(offset >= RAFTLOG_SECTOR_BYTES);
    enum nk_err err = raftlog_store_mark(store);
    if (err != NK_OK) {
        return err;
    }
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(store->sequence, ".log", name);
    err = nk_fs_pwrite(&store->fs, store->file, offset, bytes);
    if (err == NK_OK) {
        err = write_ahead(store, offset + bytes.size);
    }
    if (err != NK_OK) {
        return raftlog_store_fault(store, err, name, offset, "a group commit cannot be written");
    }
    err = nk_fs_sync(&store->fs, store->file);
    if (err != NK_OK) {
        /* Also after NK_NO_SPACE: it is unknown what is on disk, so this is not tried again. */
        return raftlog_store_fault(store, NK_IO, name, offset, "a group commit cannot be synced");
    }
    nk_counter_add(&store->stats.syncs, 1);
    nk_counter_add(&store->stats.bytes, bytes.size);
    return raftlog_store_note_sync(store, offset + bytes.size);
}

/* The last group commit may be the only one that tells what a dropped segment had.  If it is
 * damaged later, it must not pass for a torn tail (W3). */
static enum nk_err sync_mark(struct raftlog_store *store)
{
    enum nk_err err = store->mark != NULL ? nk_fs_sync(&store->fs, store->mark) : NK_OK;
    if (err == NK_OK || nk_err_is_shortage(err)) {
        return NK_OK;
    }
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(store->marked, ".top", name);
    return raftlog_store_fault(store, err, name, 0, "the mark cannot be synced");
}

enum nk_err raftlog_store_drop(struct raftlog_store *store, uint64_t sequence)
{
    NK_ASSERT(sequence < store->sequence);
    enum nk_err err = raftlog_store_settle_names(store);
    err = err == NK_OK ? sync_mark(store) : err;
    if (err != NK_OK) {
        return err;
    }
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(sequence, ".log", name);
    if (store->spare_count < store->options.recycled_max) {
        char spare[RAFTLOG_NAME_BYTES];
        raftlog_segment_name(sequence, ".old", spare);
        err = rename_file(store, name, spare);
        if (err == NK_OK) {
            raftlog_store_add_spare(store, spare);
        }
    } else {
        err = remove_file(store, name);
    }
    if (err != NK_OK) {
        return err;
    }
    nk_gauge_add(&store->stats.segments, -1);
    err = sync_names(store);
    if (err == NK_OK && store->reserve_bytes < store->options.reserve_bytes) {
        raftlog_store_fill_reserve(store);
    }
    return err == NK_BUSY ? NK_OK : err; /* the next change of names begins with the sync */
}
