#pragma once

/* A defensive reader for LMDB files. LMDB follows offsets and page numbers without checking them,
 * so a corrupt file would crash the process. FORMAT.md describes the layout. */

#include "common/base/bytes.h"
#include "common/base/err.h"

/* The size of LMDB's table descriptor, MDB_db. */
#define META_TABLE_BYTES ((size_t)48)

/* The database state that one of the two header pages describes. */
struct meta_snapshot {
    struct nk_bytes file;
    size_t page_bytes;
    uint64_t page_count;
    uint64_t transaction;
    const uint8_t *free_table;
    const uint8_t *unnamed_table;

    /* For each page, whether it has been found in a table or in the free list. */
    bool *claimed;
};

struct meta_record {
    struct nk_bytes key;
    struct nk_bytes value;

    /* Whether the value is a table descriptor. */
    bool is_table;
};

/* Visits a record. Returns false if the record is corrupt. */
typedef bool meta_visit(void *visitor, const struct meta_record *record);

/* Parses both header pages. `file` must remain valid until both snapshots are closed. Returns
 * NK_CORRUPT, or NK_FORMAT_TOO_NEW if a newer LMDB version wrote the file. */
enum nk_err meta_snapshots_open(struct nk_bytes file, struct meta_snapshot *out_newer,
                                struct meta_snapshot *out_older);
void meta_snapshot_close(struct meta_snapshot *snapshot);

/* Visits the records of a table in key order, and returns false if the table is corrupt. Each table
 * can be walked only once per snapshot. */
bool meta_snapshot_walk(struct meta_snapshot *snapshot, const uint8_t *table, meta_visit *visit,
                        void *visitor);

/* Verifies the free list after all tables have been walked. Returns false if it is corrupt, for
 * example if LMDB would overwrite a page that is in use. */
bool meta_snapshot_check_free(struct meta_snapshot *snapshot);
