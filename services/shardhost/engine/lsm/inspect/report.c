#include "services/shardhost/engine/lsm/inspect/report.h"

#include "common/base/assert.h"
#include "common/base/text.h"

#define KEY_BYTES_SHOWN ((size_t)24)

void report_init(struct report *report, const struct lsm_inspect *inspect, const char *file)
{
    memset(report, 0, sizeof *report);
    report->inspect = inspect;
    report->file = file;
}

void report_deinit(struct report *report)
{
    nk_buf_deinit(&report->line);
}

/* Appends bytes with escaping. File names are escaped too, because they may contain any byte. */
static void add_escaped(struct report *report, struct nk_bytes bytes)
{
    for (size_t i = 0; i < bytes.size; i++) {
        uint8_t byte = bytes.data[i];
        if (byte > ' ' && byte < 0x7f && byte != '"' && byte != '\\') {
            nk_buf_append(&report->line, nk_bytes_of(&byte, 1));
        } else {
            nk_buf_printf(&report->line, "\\x%02x", byte);
        }
    }
}

static void add_file(struct report *report, const char *file)
{
    add_escaped(report, nk_bytes_of_string(report->inspect->prefix));
    add_escaped(report, nk_bytes_of_string(file));
}

static void add_quoted(struct report *report, struct nk_bytes bytes)
{
    nk_buf_append_string(&report->line, "\"");
    add_escaped(report, bytes);
    nk_buf_append_string(&report->line, "\"");
}

static void flush_line(struct report *report)
{
    nk_buf_append_string(&report->line, "\n");
    report->inspect->write(report->inspect->ctx, nk_buf_bytes(&report->line));
    nk_buf_clear(&report->line);
}

void report_begin(struct report *report, const char *word)
{
    NK_ASSERT(report->line.size == 0);
    nk_buf_append_string(&report->line, word);
}

void report_number(struct report *report, const char *name, uint64_t number)
{
    nk_buf_printf(&report->line, " %s=%" PRIu64, name, number);
}

void report_hex(struct report *report, const char *name, uint32_t number)
{
    nk_buf_printf(&report->line, " %s=%08" PRIx32, name, number);
}

void report_word(struct report *report, const char *name, const char *word)
{
    nk_buf_printf(&report->line, " %s=%s", name, word);
}

void report_flag(struct report *report, const char *name)
{
    nk_buf_printf(&report->line, " %s", name);
}

static void report_range(struct report *report, const char *name, uint64_t first, uint64_t last)
{
    nk_buf_printf(&report->line, " %s=%" PRIu64 "..%" PRIu64, name, first, last);
}

void report_extent(struct report *report, const char *name, uint64_t offset, uint64_t size)
{
    nk_buf_printf(&report->line, " %s=%" PRIu64 "+%" PRIu64, name, offset, size);
}

void report_sequence(struct report *report, const char *name, struct lsm_sequence sequence)
{
    nk_buf_printf(&report->line, " %s=%" PRIu64 ".%" PRIu64, name, sequence.term, sequence.index);
}

void report_bytes(struct report *report, const char *name, struct nk_bytes bytes)
{
    nk_buf_printf(&report->line, " %s=", name);
    add_quoted(report, bytes);
}

void report_key(struct report *report, const char *name, struct nk_bytes key)
{
    if (report->inspect->full_keys || key.size <= KEY_BYTES_SHOWN) {
        report_bytes(report, name, key);
        return;
    }
    report_bytes(report, name, nk_bytes_of(key.data, KEY_BYTES_SHOWN));
    nk_buf_printf(&report->line, "+%zu", key.size - KEY_BYTES_SHOWN);
}

void report_meta(struct report *report, const struct lsm_table_meta *meta, bool keys)
{
    report_number(report, "records", meta->record_count);
    report_number(report, "tombstones", meta->tombstone_count);
    report_range(report, "index", meta->index_min, meta->index_max);
    report_number(report, "expiring", meta->expire_count);
    if (meta->expire_count > 0) {
        report_range(report, "expires_ms", meta->expire_min_ms, meta->expire_max_ms);
    }
    if (keys) {
        report_key(report, "smallest", meta->smallest);
        report_key(report, "largest", meta->largest);
    }
}

void report_file(struct report *report, const char *name, const char *file)
{
    nk_buf_printf(&report->line, " %s=", name);
    add_file(report, file);
}

void report_end(struct report *report)
{
    if (report->quiet) {
        nk_buf_clear(&report->line);
    } else {
        flush_line(report);
    }
}

void report_corruption(struct report *report, uint64_t offset, const char *what)
{
    NK_ASSERT(report->line.size == 0);
    report->corruption_count++;
    nk_buf_append_string(&report->line, "CORRUPT ");
    add_file(report, report->file);
    nk_buf_printf(&report->line, " at %" PRIu64 ": %s", offset, what);
    flush_line(report);
}

void report_corruption_count(struct report *report)
{
    report_begin(report, "end");
    report_number(report, "corruptions", report->corruption_count);
    report_end(report);
}
