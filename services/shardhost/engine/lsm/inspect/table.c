/* Inspects a table block by block, in file order (FORMAT.md, "Table").
 *
 * Blocks are located through the footer and the indexes. A corrupt data block therefore hides only
 * its own records, whereas a corrupt index block hides the records of all data blocks that it
 * points to. */

#include "services/shardhost/engine/lsm/inspect/table.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "services/shardhost/engine/lsm/inspect/scan.h"
#include "services/shardhost/engine/lsm/inspect/source.h"

static void locate_blocks(struct table_scan *scan);
static void add_block(struct table_scan *scan, enum block_kind kind, struct lsm_handle handle,
                      const struct nk_bytes *separator);
static void add_child_blocks(struct table_scan *scan, enum block_kind kind,
                             struct lsm_handle handle);
static int by_offset(const void *a, const void *b);
static void scan_blocks(struct table_scan *scan);
static void report_totals(struct table_scan *scan);

enum nk_err lsm_inspect_table(const struct lsm_inspect *inspect, const char *name,
                              uint64_t *out_corruption_count)
{
    struct nk_buf file = {0};
    struct report report;
    report_init(&report, inspect, name);
    enum nk_err err = source_read(inspect->fs, name, INSPECT_TABLE_BYTES_MAX, &file);
    if (err == NK_OK) {
        err = inspect_table_bytes(&report, nk_buf_bytes(&file));
    }
    if (err == NK_OK) {
        report_corruption_count(&report);
        *out_corruption_count = report.corruption_count;
    }
    report_deinit(&report);
    nk_buf_deinit(&file);
    return err;
}

/* Decodes and reports the footer. If the result is NK_CORRUPT, the corruption has already been
 * reported. */
static enum nk_err read_footer(struct table_scan *scan)
{
    struct report *report = scan->report;
    if (scan->file.size < LSM_FOOTER_BYTES) {
        report_corruption(report, 0, "table is too short");
        return NK_CORRUPT;
    }
    uint64_t offset = scan->file.size - LSM_FOOTER_BYTES;
    enum nk_err err = lsm_footer_decode(scan->file.data + offset, scan->file.size, &scan->footer);
    if (err != NK_OK) {
        if (err == NK_CORRUPT) {
            report_corruption(report, offset, "bad footer");
        }
        return err;
    }
    const struct lsm_footer *footer = &scan->footer;
    report_begin(report, "footer");
    report_number(report, "offset", footer->start);
    report_number(report, "version", footer->version);
    report_extent(report, "top", footer->index.offset, footer->index.size);
    uint64_t filter_offset = footer->filters_offset;
    for (enum lsm_filter_kind kind = 0; kind < LSM_FILTER_KIND_COUNT; kind++) {
        uint64_t bytes = lsm_footer_filter_bytes(footer, kind);
        if (bytes > 0) {
            report_extent(report, kind == LSM_FILTER_KEYS ? "filter" : "prefix_filter",
                          filter_offset, bytes - LSM_TRAILER_BYTES);
        }
        filter_offset += bytes;
    }
    report_extent(report, "properties", footer->properties.offset, footer->properties.size);
    report_hex(report, "digest", footer->digest);
    report_end(report);
    scan->has_footer = true;
    scan->limit = footer->start;
    return NK_OK;
}

enum nk_err inspect_table_bytes(struct report *report, struct nk_bytes file)
{
    struct table_scan scan = {
        .report = report,
        .file = file,
        .limit = file.size,
    };
    report_begin(report, "table");
    report_file(report, "name", report->file);
    report_number(report, "bytes", file.size);
    report_end(report);
    enum nk_err err = read_footer(&scan);
    if (err != NK_FORMAT_TOO_NEW) {
        err = NK_OK;
        locate_blocks(&scan);
        scan_blocks(&scan);
        report_totals(&scan);
    }
    nk_free(scan.blocks);
    nk_buf_deinit(&scan.separators);
    for (size_t i = 0; i < lsm_footer_partition_count(&scan.footer); i++) {
        nk_buf_deinit(&scan.partitions[i]);
    }
    nk_free(scan.partitions);
    nk_buf_deinit(&scan.buffer);
    nk_buf_deinit(&scan.key);
    nk_buf_deinit(&scan.separator);
    nk_buf_deinit(&scan.smallest);
    nk_buf_deinit(&scan.properties_bytes);
    return err;
}

/* ---- Locating blocks ---- */

static void locate_blocks(struct table_scan *scan)
{
    if (!scan->has_footer) {
        return;
    }
    size_t partition_count = lsm_footer_partition_count(&scan->footer);
    scan->partitions = nk_alloc_zero(partition_count, sizeof *scan->partitions);
    for (size_t i = 0; i < partition_count; i++) {
        add_block(scan, BLOCK_FILTER, lsm_footer_partition(&scan->footer, i), NULL);
        scan_load_partition(scan, i);
    }
    add_block(scan, BLOCK_PROPERTIES, scan->footer.properties, NULL);
    add_block(scan, BLOCK_TOP, scan->footer.index, NULL);
    add_child_blocks(scan, BLOCK_INDEX, scan->footer.index);
    size_t count = scan->block_count;
    for (size_t i = 0; i < count; i++) {
        if (scan->blocks[i].kind == BLOCK_INDEX) {
            add_child_blocks(scan, BLOCK_DATA, scan->blocks[i].handle);
        }
    }
    qsort(scan->blocks, scan->block_count, sizeof *scan->blocks, by_offset);
}

static void add_block(struct table_scan *scan, enum block_kind kind, struct lsm_handle handle,
                      const struct nk_bytes *separator)
{
    scan->blocks =
        nk_grow(scan->blocks, scan->block_count, &scan->block_capacity, sizeof *scan->blocks);
    struct block_location *block = &scan->blocks[scan->block_count++];
    *block = (struct block_location){.kind = kind, .handle = handle};
    if (separator != NULL) {
        block->has_separator = true;
        block->separator_at = scan->separators.size;
        block->separator_size = separator->size;
        nk_buf_append(&scan->separators, *separator);
    }
}

/* Adds the blocks that an index block points to. Corruption in the index block is ignored here,
 * because it is reported when the scan reaches that block. */
static void add_child_blocks(struct table_scan *scan, enum block_kind kind,
                             struct lsm_handle handle)
{
    uint8_t type = 0;
    struct nk_bytes raw;
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    if (scan_unpack_block(scan, handle, &type, &raw) != NULL ||
        lsm_block_open(&cursor, raw) != NK_OK) {
        return;
    }
    while (lsm_block_next(&cursor) == NK_OK) {
        struct lsm_index_value child;
        struct nk_bytes separator = lsm_block_key(&cursor);
        if (lsm_index_value_decode(cursor.value, scan->limit, &child)) {
            add_block(scan, kind, child.handle, &separator);
            scan->blocks[scan->block_count - 1].is_large = child.is_large;
            scan->blocks[scan->block_count - 1].entry = child.entry;
        }
    }
}

/* Compares blocks by offset. Ties are broken by kind and size to keep the output deterministic. */
static int by_offset(const void *a, const void *b)
{
    const struct block_location *left = a;
    const struct block_location *right = b;
    if (left->handle.offset != right->handle.offset) {
        return left->handle.offset < right->handle.offset ? -1 : 1;
    }
    if (left->kind != right->kind) {
        return left->kind < right->kind ? -1 : 1;
    }
    return (left->handle.size > right->handle.size) - (left->handle.size < right->handle.size);
}

/* ---- Scanning ---- */

/* Reports a range of bytes that no block handle refers to. */
static void report_gap(struct table_scan *scan, uint64_t offset, uint64_t limit)
{
    if (offset < limit) {
        scan->lost = true;
        report_begin(scan->report, "lost");
        report_number(scan->report, "offset", offset);
        report_number(scan->report, "bytes", limit - offset);
        report_end(scan->report);
        report_corruption(scan->report, offset, "bytes are not referenced by any index");
    }
}

static void scan_blocks(struct table_scan *scan)
{
    uint64_t offset = 0;
    for (size_t i = 0; i < scan->block_count; i++) {
        const struct block_location *block = &scan->blocks[i];
        if (block->handle.offset < offset) {
            scan->lost = true;
            report_corruption(scan->report, block->handle.offset,
                              "block overlaps the previous block");
            continue;
        }
        report_gap(scan, offset, block->handle.offset);
        scan_block(scan, block);
        offset = block->handle.offset + block->handle.size + LSM_TRAILER_BYTES;
    }
    report_gap(scan, offset, scan->limit);
}

static bool properties_match_records(const struct table_scan *scan)
{
    const struct lsm_table_meta *seen = &scan->seen;
    const struct lsm_table_meta *stored = &scan->properties;
    return seen->record_count == stored->record_count &&
           seen->tombstone_count == stored->tombstone_count &&
           seen->index_min == stored->index_min && seen->index_max == stored->index_max &&
           seen->expire_count == stored->expire_count &&
           seen->expire_min_ms == stored->expire_min_ms &&
           seen->expire_max_ms == stored->expire_max_ms &&
           nk_bytes_equal(nk_buf_bytes(&scan->smallest), stored->smallest) &&
           nk_bytes_equal(nk_buf_bytes(&scan->key), stored->largest);
}

static void report_totals(struct table_scan *scan)
{
    struct report *report = scan->report;
    const struct lsm_table_meta *seen = &scan->seen;
    report_begin(report, "total");
    report_number(report, "blocks", scan->data_blocks + scan->other_blocks);
    report_number(report, "data", scan->data_blocks);
    report_meta(report, seen, false);
    report_end(report);
    if (!scan->lost && scan->has_properties && !properties_match_records(scan)) {
        report_corruption(report, scan->properties_offset, "properties do not match the records");
    }
    if (!scan->lost && scan->has_footer && seen->digest != scan->footer.digest) {
        report_corruption(report, scan->limit, "table digest does not match its blocks");
    }
}
