/* Compares the manifest of a database with the files in its directory.
 *
 * The database may be in use, so tables can be created and deleted after the manifest has been
 * read. The report is therefore built in memory, and it is rebuilt if the files do not match the
 * manifest and the manifest has changed in the meantime. */

#include <stdlib.h>

#include "common/base/alloc.h"
#include "services/shardhost/engine/lsm/inspect/manifest.h"
#include "services/shardhost/engine/lsm/inspect/source.h"
#include "services/shardhost/engine/lsm/inspect/table.h"
#include "services/shardhost/engine/lsm/names.h"
#include "services/shardhost/engine/lsm/table_format.h"

#define ATTEMPTS_MAX 16

struct name {
    /* Points into database.name_bytes. */
    const char *text;

    /* The table number, if is_table is set. */
    uint64_t number;
    bool is_table;

    /* Whether the manifest lists this file. */
    bool is_listed;
};

struct database {
    const struct lsm_inspect *inspect;

    /* A copy of `inspect` that writes to `text`. */
    struct lsm_inspect to_text;
    struct nk_buf text;
    struct report report;
    struct nk_buf manifest;
    struct lsm_manifest_state state;

    /* The NUL-terminated file names, and a sorted array that describes them. */
    struct nk_buf name_bytes;
    struct name *names;
    size_t name_count;

    /* Set if a table was skipped for lack of memory. */
    bool unread;

    /* Set if a table is missing or is not listed in the manifest. */
    bool files_differ;
};

static enum nk_err inspect_once(struct database *database);
static enum nk_err list_names(struct database *database);
static void ignore_foreign_tables(struct database *database);
static struct name *find_name(const struct database *database, const char *text);
static void write_levels(struct database *database);
static void write_table(struct database *database, const struct lsm_manifest_state_table *table);
static void write_files(struct database *database);

static void append_text(void *ctx, struct nk_bytes text)
{
    nk_buf_append(ctx, text);
}

static void database_init(struct database *database, const struct lsm_inspect *inspect)
{
    memset(database, 0, sizeof *database);
    database->inspect = inspect;
    database->to_text = *inspect;
    database->to_text.write = append_text;
    database->to_text.ctx = &database->text;
    report_init(&database->report, &database->to_text, LSM_MANIFEST_NAME);
    lsm_manifest_state_init(&database->state);
}

static void database_deinit(struct database *database)
{
    report_deinit(&database->report);
    lsm_manifest_state_deinit(&database->state);
    nk_buf_deinit(&database->text);
    nk_buf_deinit(&database->manifest);
    nk_buf_deinit(&database->name_bytes);
    nk_free(database->names);
}

/* Returns whether the manifest has changed since it was read. */
static bool manifest_changed(const struct database *database)
{
    struct nk_buf now = {0};
    enum nk_err err = source_read_manifest(database->inspect->fs, LSM_MANIFEST_NAME, &now);
    bool moved =
        err == NK_OK && !nk_bytes_equal(nk_buf_bytes(&now), nk_buf_bytes(&database->manifest));
    nk_buf_deinit(&now);
    return moved;
}

enum nk_err lsm_inspect_shard(const struct lsm_inspect *inspect, uint64_t *out_corruption_count)
{
    enum nk_err err = NK_OK;
    bool retry = true;
    for (size_t i = 0; retry && i < ATTEMPTS_MAX; i++) {
        struct database database;
        database_init(&database, inspect);
        err = inspect_once(&database);
        retry = err == NK_OK && database.files_differ && i + 1 < ATTEMPTS_MAX &&
                manifest_changed(&database);
        if (err == NK_OK && !retry) {
            inspect->write(inspect->ctx, nk_buf_bytes(&database.text));
            *out_corruption_count = database.report.corruption_count;
            err = database.unread ? NK_NO_SPACE : NK_OK;
        }
        database_deinit(&database);
    }
    return err;
}

/* Loads the manifest into database->state, reporting only corruption. */
static enum nk_err read_manifest(struct database *database, bool *out_present)
{
    struct report *report = &database->report;
    enum nk_err err =
        source_read_manifest(database->inspect->fs, LSM_MANIFEST_NAME, &database->manifest);
    *out_present = err == NK_OK;
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? NK_OK : err;
    }
    report->quiet = true;
    err = inspect_manifest_bytes(report, nk_buf_bytes(&database->manifest), &database->state);
    report->quiet = false;
    return err;
}

static enum nk_err inspect_once(struct database *database)
{
    struct report *report = &database->report;
    bool present = false;
    report_begin(report, "shard");
    report_file(report, "name", "");
    report_end(report);
    enum nk_err err = read_manifest(database, &present);
    if (err == NK_OK) {
        err = list_names(database);
    }
    if (err != NK_OK) {
        return err;
    }
    if (present) {
        ignore_foreign_tables(database);
        inspect_position(report, "position", &database->state.position);
        report_begin(report, "next");
        report_number(report, "number", database->state.number_next);
        report_end(report);
    } else if (find_name(database, LSM_DROPPED_NAME) != NULL) {
        report_begin(report, "dropped");
        report_end(report);
    } else {
        bool any = false;
        for (size_t i = 0; i < database->name_count; i++) {
            any |= database->names[i].is_table;
        }
        if (!any) {
            return NK_NOT_FOUND;
        }
        report_corruption(report, 0, "manifest is missing");
    }
    write_levels(database);
    write_files(database);
    report_corruption_count(report);
    return NK_OK;
}

/* ---- Directory listing ---- */

static void collect_name(void *visitor, const char *name)
{
    struct nk_buf *names = visitor;
    nk_buf_append(names, nk_bytes_of(name, strlen(name) + 1));
}

static int by_name(const void *a, const void *b)
{
    return strcmp(((const struct name *)a)->text, ((const struct name *)b)->text);
}

static enum nk_err list_names(struct database *database)
{
    struct nk_buf *bytes = &database->name_bytes;
    enum nk_err err = nk_fs_list(database->inspect->fs, "", collect_name, bytes);
    if (err != NK_OK) {
        return err;
    }
    size_t count = 0;
    for (size_t i = 0; i < bytes->size; i++) {
        count += bytes->data[i] == 0;
    }
    database->names = nk_alloc_zero(count + 1, sizeof *database->names);
    for (size_t at = 0; at < bytes->size;) {
        struct name *name = &database->names[database->name_count++];
        name->text = (const char *)bytes->data + at;
        name->is_table = lsm_table_name_parse(name->text, &name->number);
        at += strlen(name->text) + 1;
    }
    qsort(database->names, database->name_count, sizeof *database->names, by_name);
    return NK_OK;
}

/* Treats files whose numbers are too high to belong to this database as unrecognized files. */
static void ignore_foreign_tables(struct database *database)
{
    for (size_t i = 0; i < database->name_count; i++) {
        struct name *name = &database->names[i];
        name->is_table = name->is_table &&
                         lsm_table_number_is_plausible(name->number, database->state.number_next);
    }
}

static struct name *find_name(const struct database *database, const char *text)
{
    struct name wanted = {.text = text};
    return bsearch(&wanted, database->names, database->name_count, sizeof *database->names,
                   by_name);
}

/* ---- Levels ---- */

static void write_level(struct database *database, const struct lsm_manifest_state_table *tables,
                        size_t count)
{
    struct report *report = &database->report;
    uint64_t bytes = 0;
    uint64_t records = 0;
    uint64_t tombstones = 0;
    for (size_t i = 0; i < count; i++) {
        bytes += tables[i].meta.size_bytes;
        records += tables[i].meta.record_count;
        tombstones += tables[i].meta.tombstone_count;
    }
    report_begin(report, "level");
    report_number(report, "number", tables[0].level);
    report_number(report, "tables", count);
    report_number(report, "bytes", bytes);
    report_number(report, "records", records);
    report_number(report, "tombstones", tombstones);
    report_end(report);
    for (size_t i = 0; i < count; i++) {
        write_table(database, &tables[i]);
    }
}

static void write_levels(struct database *database)
{
    const struct lsm_manifest_state *state = &database->state;
    for (size_t begin = 0; begin < state->table_count;) {
        size_t end = begin;
        while (end < state->table_count && state->tables[end].level == state->tables[begin].level) {
            end++;
        }
        write_level(database, state->tables + begin, end - begin);
        begin = end;
    }
}

/* ---- Tables ---- */

/* Verifies the size and footer of a table, and reports corruption to `findings`. */
static enum nk_err check_footer(struct database *database, const struct lsm_table_meta *meta,
                                struct report *findings)
{
    const struct nk_fs *fs = database->inspect->fs;
    struct nk_file *file = NULL;
    uint8_t bytes[LSM_FOOTER_BYTES];
    uint64_t size = 0;
    size_t got = 0;
    struct lsm_footer footer = {.digest = 0};
    enum nk_err err = nk_fs_open(fs, findings->file, NK_FS_READ, &file);
    if (err != NK_OK) {
        return err;
    }
    err = nk_fs_size(fs, file, &size);
    uint64_t offset = size >= sizeof bytes ? size - sizeof bytes : 0;
    if (err == NK_OK) {
        err = nk_fs_pread(fs, file, offset, bytes, sizeof bytes, &got);
    }
    nk_fs_close(fs, &file);
    if (err != NK_OK) {
        return err;
    }
    err = got == sizeof bytes ? lsm_footer_decode(bytes, size, &footer) : NK_CORRUPT;
    if (err == NK_CORRUPT) {
        report_corruption(findings, offset, "bad footer");
    } else if (err == NK_OK && (size != meta->size_bytes || footer.digest != meta->digest)) {
        report_corruption(findings, 0, "table size or digest does not match the manifest");
    }
    return err;
}

/* Verifies every block of a table, and reports corruption to `findings`. */
static enum nk_err check_blocks(struct database *database, struct report *findings)
{
    struct nk_buf file = {0};
    enum nk_err err =
        source_read(database->inspect->fs, findings->file, INSPECT_TABLE_BYTES_MAX, &file);
    if (err == NK_OK) {
        err = inspect_table_bytes(findings, nk_buf_bytes(&file));
    }
    nk_buf_deinit(&file);
    return err;
}

static enum nk_err check_table(struct database *database, const struct lsm_table_meta *meta,
                               struct report *findings)
{
    enum nk_err err = database->inspect->check ? check_blocks(database, findings) : NK_OK;
    if (err == NK_OK && findings->corruption_count == 0) {
        err = check_footer(database, meta, findings);
    }
    if (err == NK_NO_SPACE) {
        database->unread = true;
    } else if (err == NK_NOT_FOUND) {
        report_corruption(findings, 0, "table is missing");
    } else if (err == NK_FORMAT_TOO_NEW) {
        report_corruption(findings, 0, "written by a newer version");
    } else if (err != NK_OK && findings->corruption_count == 0) {
        report_corruption(findings, 0, "cannot be read");
    }
    return err;
}

static void write_table(struct database *database, const struct lsm_manifest_state_table *table)
{
    struct report *report = &database->report;
    const struct lsm_table_meta *meta = &table->meta;
    char file[LSM_FILE_NAME_BYTES_MAX];
    struct nk_buf problems = {0};
    struct lsm_inspect to_problems = database->to_text;
    struct report findings;
    lsm_table_name(meta->number, file);
    to_problems.ctx = &problems;
    report_init(&findings, &to_problems, file);
    findings.quiet = true;
    enum nk_err err = check_table(database, meta, &findings);
    database->files_differ |= err == NK_NOT_FOUND;
    struct name *name = find_name(database, file);
    if (name != NULL) {
        name->is_listed = true;
    }
    report_begin(report, "table");
    report_number(report, "level", table->level);
    report_file(report, "file", file);
    report_number(report, "bytes", meta->size_bytes);
    report_hex(report, "digest", meta->digest);
    report_meta(report, meta, true);
    report_word(report, "state",
                err == NK_NOT_FOUND             ? "missing"
                : findings.corruption_count > 0 ? "corrupt"
                : err == NK_NO_SPACE            ? "unread"
                                                : "ok");
    report_end(report);
    nk_buf_append(&database->text, nk_buf_bytes(&problems));
    report->corruption_count += findings.corruption_count;
    report_deinit(&findings);
    nk_buf_deinit(&problems);
}

/* ---- Unlisted files ---- */

static uint64_t write_orphan(struct database *database, const struct name *name)
{
    const struct nk_fs *fs = database->inspect->fs;
    struct nk_file *file = NULL;
    uint64_t size = 0;
    if (nk_fs_open(fs, name->text, NK_FS_READ, &file) == NK_OK) {
        (void)nk_fs_size(fs, file, &size);
        nk_fs_close(fs, &file);
    }
    report_begin(&database->report, "orphan");
    report_file(&database->report, "file", name->text);
    report_number(&database->report, "bytes", size);
    report_end(&database->report);
    return size;
}

static void write_files(struct database *database)
{
    struct report *report = &database->report;
    uint64_t orphans = 0;
    uint64_t orphan_bytes = 0;
    for (size_t i = 0; i < database->name_count; i++) {
        const struct name *name = &database->names[i];
        if (name->is_table && !name->is_listed) {
            orphans++;
            database->files_differ = true;
            orphan_bytes += write_orphan(database, name);
        } else if (!name->is_table && strcmp(name->text, LSM_MANIFEST_NAME) != 0) {
            report_begin(report, "other");
            report_file(report, "file", name->text);
            report_end(report);
        }
    }
    uint64_t bytes = 0;
    uint64_t records = 0;
    for (size_t i = 0; i < database->state.table_count; i++) {
        bytes += database->state.tables[i].meta.size_bytes;
        records += database->state.tables[i].meta.record_count;
    }
    report_begin(report, "total");
    report_number(report, "tables", database->state.table_count);
    report_number(report, "bytes", bytes);
    report_number(report, "records", records);
    report_number(report, "orphans", orphans);
    report_number(report, "orphan_bytes", orphan_bytes);
    report_end(report);
}
