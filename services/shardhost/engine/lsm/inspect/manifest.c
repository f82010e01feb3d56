/* Inspects the slots and records of a manifest, up to the first corrupt record (FORMAT.md,
 * "Manifest"). */

#include "services/shardhost/engine/lsm/inspect/manifest.h"

#include <stdlib.h>

#include "services/shardhost/engine/lsm/inspect/source.h"
#include "services/shardhost/engine/lsm/manifest.h"

enum nk_err lsm_inspect_manifest(const struct lsm_inspect *inspect, const char *name,
                                 uint64_t *out_corruption_count)
{
    struct nk_buf file = {0};
    struct report report;
    struct lsm_manifest_state state;
    report_init(&report, inspect, name);
    lsm_manifest_state_init(&state);
    enum nk_err err = source_read_manifest(inspect->fs, name, &file);
    if (err == NK_OK) {
        err = inspect_manifest_bytes(&report, nk_buf_bytes(&file), &state);
    }
    if (err == NK_OK) {
        inspect_position(&report, "position", &state.position);
        report_begin(&report, "total");
        report_number(&report, "tables", state.table_count);
        report_number(&report, "next", state.number_next);
        report_end(&report);
        report_corruption_count(&report);
        *out_corruption_count = report.corruption_count;
    }
    lsm_manifest_state_deinit(&state);
    report_deinit(&report);
    nk_buf_deinit(&file);
    return err;
}

/* ---- Slots ---- */

static enum nk_err inspect_slots(struct report *report, struct nk_bytes file,
                                 uint64_t *out_committed)
{
    struct lsm_slot newest = {.length = 0};
    for (uint64_t i = 0; i < LSM_SLOT_COUNT; i++) {
        struct lsm_slot slot = {.length = 0};
        uint64_t offset = i * LSM_SLOT_STRIDE;
        enum nk_err err = lsm_slot_decode(file.data + offset, &slot);
        if (err == NK_FORMAT_TOO_NEW) {
            return err;
        }
        report_begin(report, "slot");
        report_number(report, "offset", offset);
        report_word(report, "state", err == NK_OK ? "ok" : "corrupt");
        if (err == NK_OK) {
            report_number(report, "sequence", slot.sequence);
            report_number(report, "length", slot.length);
        }
        report_end(report);
        if (err != NK_OK) {
            report_corruption(report, offset, "bad slot");
        }
    }
    enum nk_err err = lsm_slot_newest(file, &newest);
    *out_committed = newest.length;
    if (err == NK_OK && newest.length <= LSM_RECORDS_AT) {
        report_corruption(report, 0, "manifest has no committed records");
    }
    return err == NK_FORMAT_TOO_NEW ? err : NK_OK;
}

/* ---- Records ---- */

void inspect_position(struct report *report, const char *word, const struct lsm_position *position)
{
    report_begin(report, word);
    report_sequence(report, "version", position->applied);
    report_number(report, "time_ms", position->time_ms);
    report_bytes(report, "state", nk_bytes_of(position->state, position->state_size));
    report_end(report);
}

static void write_edit(struct report *report, const struct lsm_edit *edit)
{
    switch (edit->kind) {
    case LSM_EDIT_POSITION:
        inspect_position(report, "edit position", &edit->position);
        return;
    case LSM_EDIT_NUMBER_NEXT:
        report_begin(report, "edit next");
        report_number(report, "number", edit->number_next);
        break;
    case LSM_EDIT_ADD:
        report_begin(report, "edit add");
        report_number(report, "level", edit->level);
        report_number(report, "number", edit->meta.number);
        report_number(report, "bytes", edit->meta.size_bytes);
        report_hex(report, "digest", edit->meta.digest);
        report_meta(report, &edit->meta, true);
        break;
    case LSM_EDIT_REMOVE:
        report_begin(report, "edit remove");
        report_number(report, "level", edit->level);
        report_number(report, "number", edit->meta.number);
        break;
    }
    report_end(report);
}

static void inspect_record(struct report *report, uint64_t offset, struct nk_bytes payload,
                           uint64_t committed, struct lsm_manifest_state *state)
{
    uint64_t size = LSM_RECORD_HEAD_BYTES + payload.size;
    report_begin(report, "record");
    report_number(report, "offset", offset);
    report_number(report, "bytes", size);
    if (offset + size > committed) {
        report_flag(report, "uncommitted");
    }
    report_end(report);
    struct nk_reader reader = nk_reader_of(payload);
    struct lsm_edit edit = {.level = 0};
    enum nk_err err;
    while ((err = lsm_edit_next(&reader, &edit)) == NK_OK) {
        write_edit(report, &edit);
    }
    if (err != NK_NOT_FOUND) {
        report_corruption(report, offset, "record contains a malformed edit");
    }
    if (lsm_manifest_state_apply(state, payload) != NK_OK && err == NK_NOT_FOUND) {
        report_corruption(report, offset, "record is inconsistent with earlier records");
    }
}

/* Reports the undecodable bytes that start at `offset`. Beyond the committed length, they are a
 * torn write rather than corruption. */
static void report_trailing_bytes(struct report *report, uint64_t offset, uint64_t committed,
                                  uint64_t file_size)
{
    bool torn = offset >= committed && offset > LSM_RECORDS_AT;
    report_begin(report, torn ? "tail" : "lost");
    report_number(report, "offset", offset);
    report_number(report, "bytes", file_size - offset);
    report_end(report);
    if (!torn) {
        report_corruption(report, offset, "bad record");
    }
}

/* ---- Levels ---- */

/* Compares tables in the order of a version, which is newest first in level 0 and by key in the
 * other levels. */
static int by_level(const void *a, const void *b)
{
    const struct lsm_manifest_state_table *left = a;
    const struct lsm_manifest_state_table *right = b;
    if (left->level != right->level) {
        return left->level < right->level ? -1 : 1;
    }
    if (left->level > 0) {
        int order = nk_bytes_compare(left->meta.smallest, right->meta.smallest);
        if (order != 0) {
            return order;
        }
    } else if (left->meta.index_max != right->meta.index_max) {
        return left->meta.index_max > right->meta.index_max ? -1 : 1;
    }
    return left->meta.number < right->meta.number ? -1 : 1;
}

/* Returns whether `second` may follow `first` in the same level. */
static bool is_in_order(const struct lsm_manifest_state_table *first,
                        const struct lsm_manifest_state_table *second)
{
    return first->level == 0 ? first->meta.index_max > second->meta.index_max
                             : nk_bytes_compare(first->meta.largest, second->meta.smallest) < 0;
}

static void check_levels(struct report *report, struct lsm_manifest_state *state)
{
    struct lsm_manifest_state_table *tables = state->tables;
    if (state->table_count > 0) {
        qsort(tables, state->table_count, sizeof *tables, by_level);
    }
    for (size_t i = 1; i < state->table_count; i++) {
        if (tables[i - 1].level == tables[i].level && !is_in_order(&tables[i - 1], &tables[i])) {
            report_corruption(report, 0, "tables overlap within a level");
        }
    }
}

enum nk_err inspect_manifest_bytes(struct report *report, struct nk_bytes file,
                                   struct lsm_manifest_state *state)
{
    uint64_t committed = 0;
    report_begin(report, "manifest");
    report_file(report, "name", report->file);
    report_number(report, "bytes", file.size);
    report_end(report);
    if (file.size < LSM_RECORDS_AT) {
        report_corruption(report, 0, "manifest is too short");
        return NK_OK;
    }
    enum nk_err err = inspect_slots(report, file, &committed);
    if (err != NK_OK) {
        return err;
    }
    uint64_t offset = LSM_RECORDS_AT;
    struct nk_bytes payload;
    while (lsm_record_decode(file, offset, &payload)) {
        inspect_record(report, offset, payload, committed, state);
        offset += LSM_RECORD_HEAD_BYTES + payload.size;
    }
    if (offset < file.size) {
        report_trailing_bytes(report, offset, committed, file.size);
    }
    if (file.size < committed || file.size == LSM_RECORDS_AT) {
        report_corruption(report, file.size, "manifest is shorter than its committed length");
    }
    check_levels(report, state);
    return NK_OK;
}
