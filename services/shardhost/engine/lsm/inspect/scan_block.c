/* Inspects one block of a table. The output consists of a summary line, followed by any corruption
 * and then, if requested, the records. */

#include "common/base/crc32c.h"
#include "services/shardhost/engine/lsm/compress.h"
#include "services/shardhost/engine/lsm/filter.h"
#include "services/shardhost/engine/lsm/inspect/scan.h"

static const char *const kind_names[] = {
    [BLOCK_DATA] = "data", [BLOCK_FILTER] = "filter",         [BLOCK_INDEX] = "index",
    [BLOCK_TOP] = "top",   [BLOCK_PROPERTIES] = "properties",
};

static const char *const compression_names[] = {
    [LSM_COMPRESSION_NONE] = "none",
    [LSM_COMPRESSION_LZ4] = "lz4",
    [LSM_COMPRESSION_ZSTD] = "zstd",
};

const char *scan_unpack_block(struct table_scan *scan, struct lsm_handle handle, uint8_t *out_type,
                              struct nk_bytes *out_raw)
{
    uint32_t raw_size = 0;
    struct nk_bytes stored = nk_bytes_of(scan->file.data + handle.offset, (size_t)handle.size);
    if (!lsm_trailer_decode(stored.data, stored.size, handle.offset, out_type, &raw_size)) {
        return "bad checksum";
    }
    nk_buf_clear(&scan->buffer);
    uint8_t *raw = nk_buf_extend(&scan->buffer, raw_size);
    if (lsm_decompress(*out_type, stored, raw, raw_size) != NK_OK) {
        return "cannot decompress";
    }
    *out_raw = nk_buf_bytes(&scan->buffer);
    return NULL;
}

/* The result of inspecting a block. */
struct finding {
    /* The first problem that was found, or NULL. */
    const char *problem;
    uint64_t entries;
    uint32_t restarts;
    struct nk_buf first;
};

static void record_problem(struct finding *finding, const char *problem)
{
    if (finding->problem == NULL) {
        finding->problem = problem;
    }
}

/* Checks how the iteration over a block ended. `err` is the final result, and `restarts` is the
 * number of restart points that were encountered. */
static void check_block_end(struct finding *finding, enum nk_err err, uint32_t restarts)
{
    if (err != NK_NOT_FOUND || finding->entries == 0) {
        record_problem(finding, "bad block");
    } else if (restarts != finding->restarts) {
        record_problem(finding, "bad restarts");
    }
}

/* ---- Data blocks ---- */

static void count_record(struct table_scan *scan, const struct lsm_entry *entry)
{
    struct lsm_table_meta *seen = &scan->seen;
    uint64_t index = entry->sequence.index;
    if (seen->record_count == 0 || index < seen->index_min) {
        seen->index_min = index;
    }
    if (index > seen->index_max) {
        seen->index_max = index;
    }
    seen->record_count++;
    seen->tombstone_count += entry->tombstone;
    if (entry->tombstone || entry->expire_at_ms == 0) {
        return;
    }
    if (seen->expire_count == 0 || entry->expire_at_ms < seen->expire_min_ms) {
        seen->expire_min_ms = entry->expire_at_ms;
    }
    if (entry->expire_at_ms > seen->expire_max_ms) {
        seen->expire_max_ms = entry->expire_at_ms;
    }
    seen->expire_count++;
}

static void copy_bytes(struct nk_buf *buf, struct nk_bytes bytes)
{
    nk_buf_clear(buf);
    nk_buf_append(buf, bytes);
}

/* Checks whether the current entry is restart point *next, and if so, validates it and increments
 * *next. Returns a description of the problem, or NULL. */
static const char *check_restart(const struct lsm_block_cursor *cursor, uint32_t *next)
{
    if (*next < cursor->restart_count &&
        nk_get_u32(cursor->restarts + (size_t)*next * 4) == cursor->offset) {
        ++*next;
        return cursor->entries.data[cursor->offset] == 0 ? NULL : "bad restart";
    }
    return NULL;
}

static bool filter_matches(const struct table_scan *scan, enum lsm_filter_kind kind,
                           struct nk_bytes key)
{
    if (scan->footer.filters[kind].partition_count == 0) {
        return true;
    }
    uint64_t hash = lsm_filter_hash(key);
    size_t number = lsm_footer_select_partition(&scan->footer, kind, &hash);
    return lsm_filter_may_contain(nk_buf_bytes(&scan->partitions[number]), hash);
}

/* Checks a key against the previous key, the index and the filters. Returns a description of the
 * problem, or NULL. */
static const char *check_key(const struct table_scan *scan, struct nk_bytes key)
{
    if (key.size == 0) {
        return "record has an empty key";
    }
    if (scan->has_key && nk_bytes_compare(nk_buf_bytes(&scan->key), key) >= 0) {
        return "keys are out of order";
    }
    if (scan->has_separator && nk_bytes_compare(nk_buf_bytes(&scan->separator), key) >= 0) {
        return "key is not after the index key of the previous block";
    }
    if (!filter_matches(scan, LSM_FILTER_KEYS, key)) {
        return "key is missing from the filter";
    }
    size_t sizes[LSM_FILTER_PREFIXES_MAX];
    for (size_t i = lsm_filter_find_prefixes(key, sizes); i-- > 0;) {
        if (!filter_matches(scan, LSM_FILTER_PREFIXES, nk_bytes_of(key.data, sizes[i]))) {
            return "prefix is missing from the filter";
        }
    }
    return NULL;
}

static struct nk_bytes separator_of(const struct table_scan *scan,
                                    const struct block_location *block)
{
    return nk_bytes_of(scan->separators.data + block->separator_at, block->separator_size);
}

static void read_data(struct table_scan *scan, const struct block_location *block,
                      struct nk_bytes raw, struct finding *finding)
{
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    uint32_t restarts = 0;
    enum nk_err err = lsm_block_open(&cursor, raw);
    if (err == NK_OK) {
        finding->restarts = cursor.restart_count;
        err = lsm_block_next(&cursor);
    }
    for (; err == NK_OK; err = lsm_block_next(&cursor)) {
        struct lsm_entry entry;
        struct nk_bytes value;
        struct nk_bytes key = lsm_block_key(&cursor);
        const char *problem = "bad record";
        if (lsm_entry_decode(cursor.value, &entry, &value) == NK_OK) {
            count_record(scan, &entry);
            problem = check_key(scan, key);
            if (problem == NULL && block->is_large &&
                !(nk_bytes_equal(key, separator_of(scan, block)) &&
                  lsm_entry_equal(&entry, &block->entry))) {
                problem = "record does not match its index entry";
            }
        }
        record_problem(finding, problem);
        record_problem(finding, check_restart(&cursor, &restarts));
        if (finding->entries++ == 0) {
            copy_bytes(&finding->first, key);
        }
        if (!scan->has_key) {
            copy_bytes(&scan->smallest, key);
            scan->has_key = true;
        }
        copy_bytes(&scan->key, key);
    }
    check_block_end(finding, err, restarts);
    if (block->has_separator) {
        copy_bytes(&scan->separator, separator_of(scan, block));
        scan->has_separator = true;
        if (nk_bytes_compare(nk_buf_bytes(&scan->key), nk_buf_bytes(&scan->separator)) > 0) {
            record_problem(finding, "key is after the index key of its block");
        }
    }
}

static void write_records(struct table_scan *scan, struct nk_bytes raw)
{
    struct report *report = scan->report;
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    enum nk_err err = lsm_block_open(&cursor, raw);
    while (err == NK_OK && (err = lsm_block_next(&cursor)) == NK_OK) {
        struct lsm_entry entry;
        struct nk_bytes value;
        report_begin(report, "record");
        report_bytes(report, "key", lsm_block_key(&cursor));
        if (lsm_entry_decode(cursor.value, &entry, &value) != NK_OK) {
            report_flag(report, "corrupt");
            report_end(report);
            continue;
        }
        report_sequence(report, "version", lsm_entry_version(&entry));
        if (entry.origin.index != 0) {
            report_sequence(report, "touched", entry.sequence);
        }
        if (entry.expire_at_ms != 0) {
            report_number(report, "expires_ms", entry.expire_at_ms);
        }
        if (entry.tombstone) {
            report_flag(report, "tombstone");
        } else {
            report_number(report, "bytes", value.size);
            report_hex(report, "crc32c", nk_crc32c(value));
            if (report->inspect->values) {
                report_bytes(report, "value", value);
            }
        }
        report_end(report);
    }
}

/* ---- Index, filter and properties blocks ---- */

static void read_index(struct table_scan *scan, struct nk_bytes raw, struct finding *finding)
{
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    uint32_t restarts = 0;
    enum nk_err err = lsm_block_open(&cursor, raw);
    if (err == NK_OK) {
        finding->restarts = cursor.restart_count;
        err = lsm_block_next(&cursor);
    }
    for (; err == NK_OK; err = lsm_block_next(&cursor)) {
        struct lsm_index_value child;
        if (finding->entries++ == 0) {
            copy_bytes(&finding->first, lsm_block_key(&cursor));
        }
        if (!lsm_index_value_decode(cursor.value, scan->limit, &child)) {
            record_problem(finding, "bad handle");
        }
        record_problem(finding, check_restart(&cursor, &restarts));
    }
    check_block_end(finding, err, restarts);
}

static void read_properties(struct table_scan *scan, uint64_t offset, struct nk_bytes raw,
                            struct finding *finding)
{
    copy_bytes(&scan->properties_bytes, raw);
    if (lsm_properties_decode(nk_buf_bytes(&scan->properties_bytes), &scan->properties) == NK_OK) {
        scan->has_properties = true;
        scan->properties_offset = offset;
    } else {
        finding->problem = "bad properties";
    }
}

static bool is_filter(struct nk_bytes raw)
{
    return raw.size % LSM_FILTER_LINE_BYTES == 1 && raw.data[raw.size - 1] >= 1 &&
           raw.data[raw.size - 1] <= LSM_FILTER_PROBES_MAX;
}

void scan_load_partition(struct table_scan *scan, size_t number)
{
    uint8_t type = 0;
    struct nk_bytes raw;
    struct lsm_handle handle = lsm_footer_partition(&scan->footer, number);
    if (scan_unpack_block(scan, handle, &type, &raw) == NULL && is_filter(raw)) {
        copy_bytes(&scan->partitions[number], raw);
    }
}

/* ---- Output ---- */

static void begin_line(struct table_scan *scan, const struct block_location *block)
{
    struct report *report = scan->report;
    report_begin(report, "block");
    report_number(report, "offset", block->handle.offset);
    report_word(report, "kind", kind_names[block->kind]);
    report_number(report, "stored", block->handle.size);
}

static void end_line(struct table_scan *scan, const struct block_location *block,
                     const struct finding *finding)
{
    struct report *report = scan->report;
    report_word(report, "state", finding->problem == NULL ? "ok" : "corrupt");
    if (block->has_separator) {
        report_key(report, "index", separator_of(scan, block));
    }
    report_end(report);
    if (finding->problem != NULL) {
        scan->lost = true;
        report_corruption(report, block->handle.offset, finding->problem);
    }
}

static void add_entries(struct table_scan *scan, enum block_kind kind,
                        const struct finding *finding)
{
    struct report *report = scan->report;
    report_number(report, "entries", finding->entries);
    report_number(report, "restarts", finding->restarts);
    if (kind == BLOCK_DATA && finding->entries > 0) {
        report_key(report, "first", nk_buf_bytes(&finding->first));
        report_key(report, "last", nk_buf_bytes(&scan->key));
    }
}

void scan_block(struct table_scan *scan, const struct block_location *block)
{
    struct report *report = scan->report;
    struct finding finding = {.problem = NULL};
    uint8_t type = 0;
    struct nk_bytes raw = {NULL, 0};
    finding.problem = scan_unpack_block(scan, block->handle, &type, &raw);
    scan->seen.digest = lsm_digest_extend(
        scan->seen.digest, scan->file.data + block->handle.offset + block->handle.size);
    if (finding.problem != NULL) {
        begin_line(scan, block);
        end_line(scan, block, &finding);
        return;
    }
    enum block_kind kind = block->kind;
    begin_line(scan, block);
    report_number(report, "raw", raw.size);
    report_word(report, "compression", compression_names[type]);
    if (kind == BLOCK_DATA) {
        read_data(scan, block, raw, &finding);
        add_entries(scan, kind, &finding);
        scan->data_blocks++;
    } else {
        scan->other_blocks++;
    }
    if (kind == BLOCK_INDEX || kind == BLOCK_TOP) {
        read_index(scan, raw, &finding);
        add_entries(scan, kind, &finding);
    } else if (kind == BLOCK_PROPERTIES) {
        read_properties(scan, block->handle.offset, raw, &finding);
    } else if (kind == BLOCK_FILTER && is_filter(raw)) {
        report_number(report, "lines", raw.size / LSM_FILTER_LINE_BYTES);
        report_number(report, "probes", raw.data[raw.size - 1]);
    }
    end_line(scan, block, &finding);
    if (kind == BLOCK_DATA && report->inspect->entries && !report->quiet) {
        write_records(scan, raw);
    }
    if (kind == BLOCK_PROPERTIES && finding.problem == NULL) {
        report_begin(report, "properties");
        report_meta(report, &scan->properties, true);
        report_end(report);
    }
    nk_buf_deinit(&finding.first);
}
