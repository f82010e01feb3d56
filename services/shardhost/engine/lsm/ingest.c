/* The checkpoint's tables are hard-linked under new numbers, and the directory is synced. A single
 * manifest edit then removes all old tables, adds the new ones and sets the new position. A crash
 * before the edit leaves the new tables as orphans, and a crash after it leaves the old ones as
 * orphans. */

#include "services/shardhost/engine/lsm/ingest.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/names.h"

static enum nk_err link_checkpoint(struct lsm_ingest *ingest, struct lsm_version_set *versions);

void lsm_ingest_new(const char *directory, struct lsm_ingest **out_ingest)
{
    struct lsm_ingest *ingest = nk_alloc_zero(1, sizeof *ingest);
    ingest->directory = nk_strdup(directory);
    *out_ingest = ingest;
}

void lsm_ingest_free(struct lsm_ingest **ingest_p)
{
    struct lsm_ingest *ingest = *ingest_p;
    if (ingest == NULL) {
        return;
    }
    NK_ASSERT(ingest->result == NULL);
    for (size_t i = 0; i < ingest->added_count; i++) {
        lsm_table_release(&ingest->added[i].table);
    }
    nk_free(ingest->added);
    nk_free(ingest->directory);
    nk_free(ingest);
    *ingest_p = NULL;
}

enum nk_err lsm_ingest_step(struct lsm_ingest *ingest, struct lsm_version_set *versions,
                            bool *out_done)
{
    bool acquired = lsm_install_begin(versions);
    NK_ASSERT(acquired);
    *out_done = false;
    enum nk_err err = lsm_version_set_create(versions);
    if (err == NK_OK && !ingest->linked) {
        err = link_checkpoint(ingest, versions);
    }
    if (err != NK_OK) {
        lsm_install_cancel(versions);
        return err;
    }

    /* On failure, this call releases the install token. */
    err = lsm_install_replacement(versions, &ingest->position, ingest->added, ingest->added_count,
                                  &ingest->result);
    *out_done = err == NK_OK;
    return err;
}

void lsm_ingest_discard(struct lsm_ingest *ingest, struct lsm_version_set *versions)
{
    for (size_t i = 0; i < ingest->added_count; i++) {
        lsm_table_discard(ingest->added[i].table, &versions->obsolete);
    }
}

static enum nk_err report_corruption(struct lsm_ingest *ingest, struct lsm_version_set *versions,
                                     const char *what)
{
    return lsm_fault_set(versions->faults, NK_CORRUPT, ingest->directory, LSM_MANIFEST_NAME, 0,
                         what);
}

static enum nk_err read_manifest(struct lsm_ingest *ingest, struct lsm_version_set *versions,
                                 struct lsm_manifest_state *state)
{
    bool committed = false;
    struct lsm_manifest manifest;
    lsm_manifest_init(&manifest, versions->io->fs, ingest->directory, versions->faults);
    enum nk_err err = lsm_manifest_load(&manifest, state, &committed);
    if (err == NK_NOT_FOUND) {
        return report_corruption(ingest, versions, "checkpoint not found");
    }
    if (err == NK_OK && (state->position.applied.index < versions->durable.applied.index ||
                         state->position.time_ms < versions->durable.time_ms)) {
        return NK_CONFLICT;
    }
    return err;
}

static enum nk_err link_table(struct lsm_ingest *ingest, struct lsm_version_set *versions,
                              uint64_t from_number, uint64_t to_number)
{
    char from[NK_PATH_BYTES_MAX];
    char to[NK_PATH_BYTES_MAX];
    char from_name[LSM_FILE_NAME_BYTES_MAX];
    char to_name[LSM_FILE_NAME_BYTES_MAX];
    lsm_table_name(from_number, from_name);
    lsm_table_name(to_number, to_name);
    lsm_path(ingest->directory, from_name, from);
    lsm_path(versions->directory, to_name, to);
    enum nk_err err = nk_fs_link(versions->io->fs, from, to);
    if (err == NK_NOT_FOUND) {
        return lsm_fault_set(versions->faults, NK_CORRUPT, ingest->directory, from_name, 0,
                             "table is missing");
    }
    return lsm_fault_check(versions->faults, err, versions->directory, to_name, 0,
                           "cannot link table");
}

/* Links the checkpoint's tables into the database directory under new numbers. */
static enum nk_err link_tables(struct lsm_ingest *ingest, struct lsm_version_set *versions,
                               const struct lsm_manifest_state *state)
{
    ingest->added = nk_alloc_zero(state->table_count, sizeof *ingest->added);
    for (size_t i = 0; i < state->table_count; i++) {
        struct lsm_table_meta meta = state->tables[i].meta;
        uint64_t from_number = meta.number;
        meta.number = lsm_new_table_number(versions);
        struct lsm_level_table *added = &ingest->added[ingest->added_count++];
        added->level = state->tables[i].level;
        lsm_table_new(versions->io, versions->directory, versions->faults, &meta, &added->table);
        enum nk_err err = link_table(ingest, versions, from_number, meta.number);
        const struct lsm_footer *footer = NULL;
        if (err == NK_OK) {
            err = lsm_table_footer(added->table, LSM_DISK, &footer);
        }
        if (err != NK_OK) {
            return err;
        }
    }
    return lsm_sync_directory(versions);
}

static bool levels_are_valid(const struct lsm_ingest *ingest)
{
    struct lsm_version *empty = NULL;
    struct lsm_version *version = NULL;
    struct lsm_change change = {.added = ingest->added, .added_count = ingest->added_count};
    lsm_version_new(&empty);
    lsm_version_apply(empty, &change, &version);
    bool valid = lsm_version_valid(version);
    lsm_version_release(&version);
    lsm_version_release(&empty);
    return valid;
}

/* Links and validates the checkpoint without changing the contents of the database. */
static enum nk_err link_checkpoint(struct lsm_ingest *ingest, struct lsm_version_set *versions)
{
    struct lsm_manifest_state state;
    lsm_manifest_state_init(&state);
    enum nk_err err = read_manifest(ingest, versions, &state);
    if (err == NK_OK) {
        ingest->position = state.position;
        err = link_tables(ingest, versions, &state);
    }
    if (err == NK_OK && !levels_are_valid(ingest)) {
        err = report_corruption(ingest, versions, "tables overlap within a level");
    }
    lsm_manifest_state_deinit(&state);
    ingest->linked = err == NK_OK;
    return err;
}
