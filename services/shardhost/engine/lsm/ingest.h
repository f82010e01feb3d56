#pragma once

/* A background job that replaces the entire contents of a database with a checkpoint. */

#include "services/shardhost/engine/lsm/version_set.h"

struct lsm_ingest {
    /* The directory of the checkpoint. */
    char *directory;
    struct lsm_position position;

    /* References to the checkpoint's tables, renumbered for this database. */
    struct lsm_level_table *added;
    size_t added_count;

    /* Set once all links have been synced. From then on, the ingestion cannot be canceled. */
    bool linked;

    /* The new version, to be passed to lsm_install_finish. */
    struct lsm_version *result;
};

void lsm_ingest_new(const char *directory, struct lsm_ingest **out_ingest);
void lsm_ingest_free(struct lsm_ingest **ingest);

/* Runs the ingestion to completion or to the first error, and sets *out_done when `result` is
 * available. No other job may hold the install token.
 *
 * Returns NK_CORRUPT if the checkpoint is missing or corrupt, NK_CONFLICT if it is older than the
 * database, or NK_NO_SPACE or NK_IO. If `linked` is set after an error, the next call retries.
 * Otherwise the database is unchanged, and the caller must call lsm_ingest_discard. */
enum nk_err lsm_ingest_step(struct lsm_ingest *ingest, struct lsm_version_set *versions,
                            bool *out_done);

/* Marks the tables that were linked before an error as obsolete. */
void lsm_ingest_discard(struct lsm_ingest *ingest, struct lsm_version_set *versions);
