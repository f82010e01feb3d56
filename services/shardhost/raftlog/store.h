#pragma once

/* The files of the log, and the order in which their names change.  Private to raftlog.  After the
 * open only raftlog_write uses it, on the worker.
 *
 * Names in the directory:
 *   <sequence>.log  a segment; whenever the name exists its head is valid and durable
 *   <sequence>.old  a segment that was dropped and waits to be used again
 *   <sequence>.new  a file that is being made into a segment
 *   reserve         bytes without meaning; see raftlog_store_fill_reserve
 *   <sequence>.top  the mark: its name says which segment is the newest, its bytes how far that one
 *                   was synced
 * with the sequence in sixteen hexadecimal digits.  `.old` and `.new` are spares; their contents
 * are never read.  Every change of a name is made durable before the next one, so the existing
 * segments are consecutive after any crash. */

#include "services/shardhost/raftlog/layout.h"
#include "services/shardhost/raftlog/raftlog.h"

#define RAFTLOG_NAME_BYTES 24 /* sixteen digits, a point, three letters, NUL, and room */

struct raftlog_spare {
    char name[RAFTLOG_NAME_BYTES];
};

struct raftlog_store {
    struct nk_fs fs;
    char *directory;
    struct raftlog_options options;
    struct nk_file *file;         /* the newest segment, open for writing */
    uint64_t file_bytes;          /* its length */
    uint64_t sequence;            /* of `file`; 0 before there is any */
    uint64_t marked;              /* the segment that the mark names; 0: there is no mark */
    struct nk_file *mark;         /* open for writing; NULL: no sync was noted yet */
    struct raftlog_spare *spares; /* the last one is used first */
    size_t spare_count;
    size_t spare_capacity;
    uint64_t reserve_bytes; /* length of the reserve */
    bool names_changed;     /* and not synced, for want of a descriptor */
    struct raftlog_stats stats;
    struct raftlog_fault fault;
    struct raftlog_cut cut; /* size_bytes 0: nothing */
};

void raftlog_store_init(struct raftlog_store *store, const struct nk_fs *fs, const char *directory,
                        const struct raftlog_options *options);
void raftlog_store_deinit(struct raftlog_store *store);

/* "<directory>/<name>"; the caller frees. */
char *raftlog_store_path(const struct raftlog_store *store, const char *name);

void raftlog_segment_name(uint64_t sequence, const char *suffix, char out[RAFTLOG_NAME_BYTES]);

enum raftlog_name {
    RAFTLOG_NAME_FOREIGN,
    RAFTLOG_NAME_SEGMENT,
    RAFTLOG_NAME_OLD,
    RAFTLOG_NAME_NEW,
    RAFTLOG_NAME_TOP,
};

/* What a name in the directory is; *out_sequence is written unless it is foreign. */
enum raftlog_name raftlog_segment_name_parse(const char *name, uint64_t *out_sequence);

/* Remembers the failure for raftlog_last_fault and returns it.  An error that the fs should not
 * give here becomes NK_IO. */
enum nk_err raftlog_store_fault(struct raftlog_store *store, enum nk_err err, const char *name,
                                uint64_t offset, const char *what);

/* Files that may be used again; beyond options.recycled_max they are removed. */
void raftlog_store_add_spare(struct raftlog_store *store, const char *name);
NK_MUST_CHECK enum nk_err raftlog_store_trim_spares(struct raftlog_store *store);

/* Makes durable what a change of names left after NK_BUSY; the next change must wait for it. */
NK_MUST_CHECK enum nk_err raftlog_store_settle_names(struct raftlog_store *store);

/* Creates the next segment, which becomes the newest.  NK_NO_SPACE, NK_BUSY: to be tried again
 * unless store->sequence says that it was created. */
NK_MUST_CHECK enum nk_err raftlog_store_roll(struct raftlog_store *store,
                                             const struct raftlog_segment_head *head);

/* Makes the mark name the newest segment, durably.  NK_NO_SPACE, NK_BUSY: to be tried again. */
NK_MUST_CHECK enum nk_err raftlog_store_mark(struct raftlog_store *store);

/* Marks the newest segment, writes to it and syncs it. */
NK_MUST_CHECK enum nk_err raftlog_store_append(struct raftlog_store *store, uint64_t offset,
                                               struct nk_bytes bytes);

/* Makes room after NK_NO_SPACE: removes a spare, or else takes about `bytes` from the reserve.
 * False: there is nothing left, or the log is dead (*out_err). */
bool raftlog_store_make_room(struct raftlog_store *store, uint64_t bytes, enum nk_err *out_err);

/* Fills the reserve up to options.reserve_bytes, or as far as there is room.  A start needs a few
 * records in the log before a shard can be read: this is their room when other programs have taken
 * the rest of the disk. */
void raftlog_store_fill_reserve(struct raftlog_store *store);

/* Recycles or removes the oldest segment. */
NK_MUST_CHECK enum nk_err raftlog_store_drop(struct raftlog_store *store, uint64_t sequence);

/* The newest segment is durable up to `end`: writes that into the mark, without a sync.  Without
 * room or a file descriptor it is left out. */
NK_MUST_CHECK enum nk_err raftlog_store_note_sync(struct raftlog_store *store, uint64_t end);

/* *out_end: the offset up to which segment `sequence` was durable; 0: the mark does not tell. */
NK_MUST_CHECK enum nk_err raftlog_read_sync_marker(const struct nk_fs *fs, const char *mark_path,
                                                   uint64_t sequence, uint64_t *out_end);
