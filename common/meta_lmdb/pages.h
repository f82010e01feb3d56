#pragma once

/* Reads the pages of an LMDB file without trusting them.  LMDB follows every offset and page number
 * unchecked, so a damaged file would end the process by a signal.  Layout: FORMAT.md. */

#include "common/base/bytes.h"
#include "common/base/err.h"

#define META_TABLE_BYTES ((size_t)48) /* LMDB's description of a table */

/* The state that one of the two header pages describes. */
struct meta_snapshot {
    struct nk_bytes file;
    size_t page_bytes;
    uint64_t page_count;
    uint64_t transaction;
    const uint8_t *free_table;
    const uint8_t *unnamed_table;
    bool *claimed; /* by page: a walk has found it in a table or in the free list */
};

struct meta_record {
    struct nk_bytes key;
    struct nk_bytes value;
    bool is_table; /* the value has META_TABLE_BYTES */
};

typedef bool meta_visit(void *visitor, const struct meta_record *record); /* false: damaged */

/* `file` is borrowed until both are closed.  NK_CORRUPT; NK_FORMAT_TOO_NEW: of a later LMDB. */
NK_MUST_CHECK enum nk_err meta_snapshots_open(struct nk_bytes file, struct meta_snapshot *out_newer,
                                              struct meta_snapshot *out_older);
void meta_snapshot_close(struct meta_snapshot *snapshot);

/* Visits the records of a table in order, once for each snapshot.  False: it is damaged. */
bool meta_snapshot_walk(struct meta_snapshot *snapshot, const uint8_t *table, meta_visit *visit,
                        void *visitor);

/* After all tables were walked.  False: LMDB would overwrite a page that is in use. */
bool meta_snapshot_check_free(struct meta_snapshot *snapshot);
