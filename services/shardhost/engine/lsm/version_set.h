#pragma once

/* Manages the current version of a database and the manifest that persists it.
 *
 * The current version, the durable position and the manifest change together. Changes are
 * serialized by the install token:
 *
 *   1. A worker acquires the token with lsm_install_begin.
 *   2. The worker writes the change to the manifest with lsm_install.
 *   3. The event loop calls lsm_install_finish, which makes the result the current version and
 *      releases the token.
 *
 * When a thread acquires the token, `current` therefore matches the manifest. If lsm_install fails,
 * it releases the token. */

#include "services/shardhost/engine/lsm/manifest.h"

struct lsm_version_set {
    /* These fields are immutable after lsm_version_set_init. */
    const struct lsm_io *io;
    char *directory;
    struct lsm_fault_box *faults;

    /* The fields from here to `created` change only while the install token is held. The event loop
     * thread may read them at any time. */
    struct lsm_version *current;

    /* The log position up to which the tables contain all records. */
    struct lsm_position durable;
    struct lsm_manifest manifest;

    /* Whether the directory and the manifest exist. */
    bool created;

    /* The remaining fields may be accessed by any thread. */

    /* Set while the install token is held. */
    _Atomic bool installing;

    /* The next table file number. */
    _Atomic uint64_t number_next;
    struct lsm_obsolete obsolete;
};

void lsm_version_set_init(struct lsm_version_set *versions, const struct lsm_io *io,
                          const char *directory);
void lsm_version_set_deinit(struct lsm_version_set *versions);

/* Loads the manifest and deletes the files that it does not list. Blocks on disk I/O. Returns the
 * same errors as lsm_open. */
enum nk_err lsm_version_set_recover(struct lsm_version_set *versions);

/* Initializes the version set of an empty database without accessing the disk. */
void lsm_version_set_init_empty(struct lsm_version_set *versions);

/* Creates the directory and an empty manifest unless they already exist. Because this precedes the
 * first table, tables without a manifest always indicate corruption. The caller must hold the
 * install token. May return NK_NO_SPACE or NK_IO. */
enum nk_err lsm_version_set_create(struct lsm_version_set *versions);

/* ---- Any thread ---- */

uint64_t lsm_new_table_number(struct lsm_version_set *versions);

/* Syncs the database directory, which makes the entries of new tables durable. May return
 * NK_NO_SPACE or NK_IO. */
enum nk_err lsm_sync_directory(struct lsm_version_set *versions);

/* Acquires the install token. Returns false if it is already held. */
bool lsm_install_begin(struct lsm_version_set *versions);

/* Releases the install token without making a change. */
void lsm_install_cancel(struct lsm_version_set *versions);

/* Persists `change` in the manifest, together with `position` unless it is NULL. On success, the
 * event loop must pass *out_version to lsm_install_finish. After NK_NO_SPACE or NK_IO, the change
 * may or may not be durable, so the same change must be installed again. */
enum nk_err lsm_install(struct lsm_version_set *versions, const struct lsm_position *position,
                        const struct lsm_change *change, struct lsm_version **out_version);

/* Works like lsm_install, for the change that replaces all current tables with `added`. */
enum nk_err lsm_install_replacement(struct lsm_version_set *versions,
                                    const struct lsm_position *position,
                                    const struct lsm_level_table *added, size_t added_count,
                                    struct lsm_version **out_version);

/* ---- Event loop thread ---- */

/* Makes *version the current version, taking ownership of it, and releases the install token.
 * `position` must be the one that was passed to lsm_install. */
void lsm_install_finish(struct lsm_version_set *versions, const struct lsm_position *position,
                        struct lsm_version **version);
