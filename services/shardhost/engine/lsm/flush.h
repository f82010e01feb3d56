#pragma once

/* Flushes an immutable memtable. The job writes a level-0 table in slices, and then installs the
 * table atomically with the memtable's log position. */

#include "services/shardhost/engine/lsm/memtable.h"
#include "services/shardhost/engine/lsm/table_builder.h"
#include "services/shardhost/engine/lsm/version_set.h"

struct lsm_flush {
    /* The event loop sets these three fields when it schedules the flush. `memtable` is NULL if
     * there are no records to write. With `clears`, the flush removes all tables (lsm_clear). */
    struct lsm_memtable *memtable;
    struct lsm_position position;
    bool clears;

    /* The remaining fields belong to the worker. */
    struct lsm_table_builder *builder;
    struct lsm_memtable_cursor cursor;

    /* The size of the records that have been written so far. */
    uint64_t written_bytes;

    /* The finished table, after it has been synced and until it is installed. */
    struct lsm_table *table;

    /* The new version, to be passed to lsm_install_finish. */
    struct lsm_version *result;
};

/* Writes about `budget_bytes` of records, or installs the finished table. Sets *out_done when
 * `result` is available. May return NK_NO_SPACE or NK_IO, in which case the next call retries. */
NK_MUST_CHECK enum nk_err lsm_flush_step(struct lsm_flush *flush, struct lsm_version_set *versions,
                                         const struct lsm_options *options, size_t budget_bytes,
                                         bool *out_done);

/* Frees the resources of an unfinished flush. Its file is left on disk as an orphan. */
void lsm_flush_deinit(struct lsm_flush *flush);
