#pragma once

/* A version is an immutable set of tables, organized by level. It holds a reference to each table,
 * and its own reference count is managed by the event loop thread.
 *
 * Level-0 tables may overlap and are ordered from newest to oldest. In all other levels, the tables
 * are sorted by key and do not overlap. */

#include "services/shardhost/engine/lsm/table.h"

struct lsm_level {
    struct lsm_table **tables;
    size_t count;
};

struct lsm_version {
    uint32_t references;
    struct lsm_level levels[LSM_LEVEL_COUNT];
};

/* Creates a version without any tables. */
void lsm_version_new(struct lsm_version **out_version);
struct lsm_version *lsm_version_ref(struct lsm_version *version);
void lsm_version_release(struct lsm_version **version);

struct lsm_level_table {
    uint32_t level;
    struct lsm_table *table;
};

/* An atomic change to the set of tables, equivalent to LevelDB's VersionEdit. */
struct lsm_change {
    /* The tables to remove, identified by pointer and current level. */
    const struct lsm_level_table *removed;
    size_t removed_count;

    /* The tables to add, in any order. */
    const struct lsm_level_table *added;
    size_t added_count;
};

/* Creates the version that results from applying `change` to `base`. */
void lsm_version_apply(const struct lsm_version *base, const struct lsm_change *change,
                       struct lsm_version **out_version);

size_t lsm_version_table_count(const struct lsm_version *version);
uint64_t lsm_version_bytes(const struct lsm_version *version);

/* Returns whether the version contains a table that the database no longer needs. */
bool lsm_version_has_obsolete_tables(const struct lsm_version *version);

/* Returns whether every level satisfies the ordering invariants described above. */
bool lsm_version_valid(const struct lsm_version *version);
