#pragma once

/* Flushes an immutable memtable. The job writes a level-0 table in slices, and then installs the
 * table atomically with the memtable's log position. If retained snapshots can see records that
 * this table omits, the job writes those records to a second table (see struct lsm_retention). */

#include "services/shardhost/engine/lsm/memtable.h"
#include "services/shardhost/engine/lsm/table_builder.h"
#include "services/shardhost/engine/lsm/version_set.h"

/* The state of the table with the overwritten records. */
enum lsm_overwritten_state {
    /* The table has been written, or is not needed. */
    LSM_OVERWRITTEN_COMPLETE,
    LSM_OVERWRITTEN_PENDING,
    /* The disk has no space for the table, so the snapshots cannot outlive the memtable. */
    LSM_OVERWRITTEN_ABANDONED,
};

/* The fields belong to the worker during a step, and to the event loop between steps. */
struct lsm_flush {
    /* The arguments of lsm_flush_prepare. */
    struct lsm_memtable *memtable;
    struct lsm_position position;
    bool clears;

    /* The bounds of the log indexes of the retained snapshots. */
    uint64_t retained_index_min;
    uint64_t retained_index_max;

    /* The builder and the cursor are used for `table`, and then for `overwritten`. */
    struct lsm_table_builder *builder;
    struct lsm_memtable_cursor cursor;

    /* The size of the records that have been written so far. */
    uint64_t written_bytes;

    /* The finished table, after it has been synced. */
    struct lsm_table *table;
    enum lsm_overwritten_state overwritten_state;
    struct lsm_table *overwritten;

    /* The new version, to be passed to lsm_install_finish. */
    struct lsm_version *result;
};

/* Sets the input of the next step, which is the same for all steps of one flush. `memtable` is NULL
 * if there are no records to write. With `clears`, the flush removes all tables (lsm_clear). */
void lsm_flush_prepare(struct lsm_flush *flush, struct lsm_memtable *memtable,
                       const struct lsm_position *position, bool clears);

/* Writes about `budget_bytes` of records, or installs the finished table. Sets *out_done when
 * `result` is available. May return NK_NO_SPACE or NK_IO, in which case the next call retries. */
enum nk_err lsm_flush_step(struct lsm_flush *flush, struct lsm_version_set *versions,
                           const struct lsm_options *options, size_t budget_bytes, bool *out_done);

/* Deletes the table that is being written, which the next step starts again. Blocks on disk I/O,
 * and must be called on a worker while no step is running. */
void lsm_flush_rewind(struct lsm_flush *flush);

/* Ends a flush, and passes its tables to the retained snapshots if `installed` is set. Otherwise,
 * the tables become obsolete. */
void lsm_flush_end(struct lsm_flush *flush, struct lsm_version_set *versions, bool installed);

/* Frees the resources of an unfinished flush. Its files are left on disk as orphans. */
void lsm_flush_deinit(struct lsm_flush *flush);
