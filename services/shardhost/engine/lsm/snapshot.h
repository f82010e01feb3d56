#pragma once

/* A superversion holds the memtables and the version that a read searches. References are acquired
 * and released on the event loop thread, but any thread may read. */

#include "services/shardhost/engine/lsm/memtable.h"
#include "services/shardhost/engine/lsm/version.h"

struct lsm_superversion {
    uint32_t references;
    struct lsm_version *version;

    /* Set if level 0 includes the tables of struct lsm_retention in place of a memtable. They can
     * have records that are newer than the snapshot. */
    bool has_replaced_memtable;
    size_t memtable_count;

    /* The memtables from newest to oldest, starting with the one that was active. */
    struct lsm_memtable *memtables[];
};

struct lsm_snapshot {
    struct lsm_db *db;
    struct lsm_superversion *superversion;

    /* Records with a higher index are invisible to the snapshot. */
    uint64_t index_max;

    /* See lsm_snapshot_retain. */
    bool is_retained;

    /* Whether the snapshot's iterators have charged any skipped records, and the table with the
     * highest total among those that they have charged, or NULL. */
    bool has_charged;
    struct lsm_table *charged_table;
};
