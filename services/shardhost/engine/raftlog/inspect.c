/* Prints the contents of a segment for `norikvctl inspect log`. It validates the segment in the
 * same way as recovery, but continues past corrupt data. README.md describes the output. */

#include "common/base/codec.h"
#include "common/base/hex.h"
#include "services/shardhost/engine/raftlog/format.h"
#include "services/shardhost/engine/raftlog/files.h"

#define LINE_BYTES 4096

struct inspector {
    const struct raftlog_inspect *inspect;
    const char *name;
    struct nk_file *file;
    uint64_t file_size;
    uint64_t sequence;

    /* The offset up to which the segment was synced according to its marker file, or 0 if
     * unknown. */
    uint64_t synced;

    /* The current batch. */
    struct nk_buf bytes;
    uint64_t batch_count;
    uint64_t record_count;
    uint64_t corruption_count;
    char memory[LINE_BYTES];
    struct nk_text line;
};

static enum nk_err inspect_header(struct inspector *inspector);
static enum nk_err inspect_marker(struct inspector *inspector);
static enum nk_err inspect_batches(struct inspector *inspector);
static enum nk_err skip_invalid_batch(struct inspector *inspector, uint64_t end,
                                      uint64_t *out_next);
static enum nk_err read_batch(struct inspector *inspector, uint64_t offset,
                              struct raftlog_batch_header *out_header, bool *out_valid);
static enum nk_err inspect_records(struct inspector *inspector,
                                   const struct raftlog_batch_header *header);
static void add_record(struct inspector *inspector, const struct raftlog_record *record);
static void add_state(struct inspector *inspector, const struct raftlog_state *state);
static enum nk_err read_bytes(struct inspector *inspector, uint64_t offset, size_t size);

/* ---- Output ---- */

static void begin_line(struct inspector *inspector, const char *word)
{
    nk_text_init(&inspector->line, inspector->memory, sizeof inspector->memory - 1);
    nk_text_add(&inspector->line, word);
}

static void add_field(struct inspector *inspector, const char *name, uint64_t number)
{
    nk_text_printf(&inspector->line, " %s=%" PRIu64, name, number);
}

static void add_position(struct inspector *inspector, const char *name,
                         struct raftlog_position position)
{
    if (position.index > 0) {
        nk_text_printf(&inspector->line, " %s=%" PRIu64 ".%" PRIu64, name, position.term,
                       position.index);
    }
}

static void add_hex(struct inspector *inspector, const char *name, struct nk_bytes bytes)
{
    if (bytes.size > 0) {
        nk_text_printf(&inspector->line, " %s=", name);
        nk_text_add_hex_bytes(&inspector->line, bytes);
    }
}

static void end_line(struct inspector *inspector)
{
    inspector->line.data[inspector->line.size++] = '\n';
    inspector->inspect->write(inspector->inspect->ctx,
                              nk_bytes_of(inspector->line.data, inspector->line.size));
}

static void report_corruption(struct inspector *inspector, uint64_t offset, const char *reason)
{
    begin_line(inspector, "CORRUPT ");
    nk_text_add_escaped(&inspector->line, nk_bytes_of_string(inspector->inspect->prefix));
    nk_text_add_escaped(&inspector->line, nk_bytes_of_string(inspector->name));
    nk_text_printf(&inspector->line, " at %" PRIu64 ": %s", offset, reason);
    end_line(inspector);
    inspector->corruption_count++;
}

/* ---- Segments and batches ---- */

enum nk_err raftlog_inspect(const struct raftlog_inspect *inspect, const char *name,
                            uint64_t *out_corruption_count)
{
    struct inspector inspector = {.inspect = inspect, .name = name};
    enum nk_err err = nk_fs_open(inspect->fs, name, NK_FS_READ, &inspector.file);
    if (err == NK_OK) {
        err = nk_fs_size(inspect->fs, inspector.file, &inspector.file_size);
    }
    if (err == NK_OK) {
        err = inspect_header(&inspector);
    }
    if (err == NK_OK) {
        err = inspect_marker(&inspector);
    }
    if (err == NK_OK) {
        err = inspect_batches(&inspector);
    }
    if (err == NK_OK) {
        begin_line(&inspector, "total");
        add_field(&inspector, "batches", inspector.batch_count);
        add_field(&inspector, "records", inspector.record_count);
        end_line(&inspector);
        begin_line(&inspector, "end");
        add_field(&inspector, "corruptions", inspector.corruption_count);
        end_line(&inspector);
    }
    nk_fs_close(inspect->fs, &inspector.file);
    nk_buf_deinit(&inspector.bytes);
    *out_corruption_count = inspector.corruption_count;
    bool expected = err == NK_OK || err == NK_NOT_FOUND || err == NK_FORMAT_TOO_NEW;
    return expected ? err : NK_IO;
}

/* Prints the segment header. If the header is corrupt, the sequence number is taken from the file
 * name. */
static enum nk_err inspect_header(struct inspector *inspector)
{
    struct raftlog_segment_header header = {0};
    enum nk_err err = NK_CORRUPT;
    if (inspector->file_size >= RAFTLOG_SECTOR_BYTES) {
        err = read_bytes(inspector, 0, RAFTLOG_SECTOR_BYTES);
        if (err != NK_OK) {
            return err;
        }
        err = raftlog_segment_header_decode(inspector->bytes.data, &header);
    }
    if (err == NK_FORMAT_TOO_NEW) {
        return err;
    }
    (void)raftlog_segment_name_parse(inspector->name, &inspector->sequence);
    inspector->sequence = err == NK_OK ? header.sequence : inspector->sequence;
    begin_line(inspector, "segment");
    add_field(inspector, "sequence", inspector->sequence);
    add_field(inspector, "bytes", inspector->file_size);
    if (err == NK_OK) {
        add_field(inspector, "version", header.version);
        add_field(inspector, "previous_length", header.previous_length);
    }
    end_line(inspector);
    if (err != NK_OK) {
        report_corruption(inspector, 0, "segment header is corrupt");
    }
    return NK_OK;
}

static enum nk_err inspect_marker(struct inspector *inspector)
{
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(inspector->sequence, ".top", name);
    return raftlog_read_sync_marker(inspector->inspect->fs, name, inspector->sequence,
                                    &inspector->synced);
}

static enum nk_err inspect_batches(struct inspector *inspector)
{
    uint64_t offset = RAFTLOG_SECTOR_BYTES;
    uint64_t valid_end = offset;
    while (offset < inspector->file_size) {
        struct raftlog_batch_header header;
        bool valid;
        enum nk_err err = read_batch(inspector, offset, &header, &valid);
        if (err == NK_OK && valid) {
            err = inspect_records(inspector, &header);
            offset += raftlog_sectors(header.length);
            valid_end = offset;
        } else if (err == NK_OK) {
            err = skip_invalid_batch(inspector, offset, &offset);
        }
        if (err != NK_OK) {
            return err;
        }
    }
    if (valid_end < inspector->synced) {
        report_corruption(inspector, valid_end, "corrupt batch before the sync marker");
    }
    return NK_OK;
}

/* Handles an invalid batch at `end_offset`. If a later group commit follows, the batch is reported
 * as corrupt, and otherwise as the end of the log. Sets *out_next to the offset at which the
 * inspection continues. */
static enum nk_err skip_invalid_batch(struct inspector *inspector, uint64_t end_offset,
                                      uint64_t *out_next)
{
    for (uint64_t offset = end_offset + RAFTLOG_SECTOR_BYTES; offset < inspector->file_size;
         offset += RAFTLOG_SECTOR_BYTES) {
        struct raftlog_batch_header header;
        bool valid;
        enum nk_err err = read_batch(inspector, offset, &header, &valid);
        if (err != NK_OK) {
            return err;
        }
        if (valid && header.commit_start > end_offset) {
            report_corruption(inspector, end_offset, "corrupt batch followed by synced data");
            *out_next = offset;
            return NK_OK;
        }
    }
    begin_line(inspector, "tail");
    add_field(inspector, "offset", end_offset);
    add_field(inspector, "bytes", inspector->file_size - end_offset);
    end_line(inspector);
    *out_next = inspector->file_size;
    return NK_OK;
}

static enum nk_err read_batch(struct inspector *inspector, uint64_t offset,
                              struct raftlog_batch_header *out_header, bool *out_valid)
{
    *out_valid = false;
    if (inspector->file_size - offset < RAFTLOG_BATCH_HEADER_BYTES) {
        return NK_OK;
    }
    enum nk_err err = read_bytes(inspector, offset, RAFTLOG_BATCH_HEADER_BYTES);
    if (err != NK_OK || !raftlog_batch_header_decode(inspector->bytes.data, inspector->sequence,
                                                     offset, inspector->file_size, out_header)) {
        return err;
    }
    err = read_bytes(inspector, offset, out_header->length);
    *out_valid = err == NK_OK && raftlog_batch_intact(nk_buf_bytes(&inspector->bytes));
    return err;
}

static enum nk_err read_bytes(struct inspector *inspector, uint64_t offset, size_t size)
{
    size_t read = 0;
    nk_buf_clear(&inspector->bytes);
    enum nk_err err = nk_fs_pread(inspector->inspect->fs, inspector->file, offset,
                                  nk_buf_extend(&inspector->bytes, size), size, &read);
    return err == NK_OK && read != size ? NK_IO : err;
}

/* ---- Records ---- */

static enum nk_err inspect_records(struct inspector *inspector,
                                   const struct raftlog_batch_header *header)
{
    begin_line(inspector, "batch");
    add_field(inspector, "offset", header->offset);
    add_field(inspector, "bytes", header->length);
    add_field(inspector, "commit_start", header->commit_start);
    add_field(inspector, "records", header->record_count);
    end_line(inspector);
    inspector->batch_count++;
    struct nk_bytes left = nk_bytes_of(inspector->bytes.data + RAFTLOG_BATCH_HEADER_BYTES,
                                       header->length - RAFTLOG_BATCH_HEADER_BYTES);
    for (uint32_t i = 0; i < header->record_count; i++) {
        struct raftlog_record record;
        enum nk_err err = raftlog_record_decode(&left, &record);
        if (err == NK_FORMAT_TOO_NEW) {
            return err;
        }
        if (err != NK_OK) {
            report_corruption(inspector, header->offset, "malformed record");
            return NK_OK;
        }
        add_record(inspector, &record);
        inspector->record_count++;
    }
    if (left.size > 0) {
        report_corruption(inspector, header->offset,
                          "trailing data after the last record of a batch");
    }
    return NK_OK;
}

/* Lists the buckets that contain shards. */
static void add_checkpoint(struct inspector *inspector, struct nk_bytes digests)
{
    begin_line(inspector, "checkpoint");
    const char *separator = " buckets=";
    for (size_t i = 0; i < RAFTLOG_BUCKETS; i++) {
        if (nk_get_u64(digests.data + 8 * i) != 0) {
            nk_text_printf(&inspector->line, "%s%zu", separator, i);
            separator = ",";
        }
    }
    end_line(inspector);
}

static void add_record(struct inspector *inspector, const struct raftlog_record *record)
{
    if (raftlog_is_checkpoint(record)) {
        add_checkpoint(inspector, record->payload);
        return;
    }
    switch (record->kind) {
    case RAFTLOG_ENTRY:
        begin_line(inspector, "entry");
        add_field(inspector, "shard", record->shard);
        add_position(inspector, "version", (struct raftlog_position){record->index, record->term});
        add_field(inspector, "kind", record->entry_kind);
        add_field(inspector, "bytes", record->payload.size);
        if (record->entry_kind == RAFTLOG_CONFIGURATION_KIND) {
            add_hex(inspector, "configuration", record->payload);
        }
        break;
    case RAFTLOG_STATE:
        begin_line(inspector, "state");
        add_field(inspector, "shard", record->shard);
        add_field(inspector, "term", record->term);
        add_field(inspector, "vote", record->index);
        add_state(inspector, &record->state);
        break;
    case RAFTLOG_FORGET:
        begin_line(inspector, "forget");
        add_field(inspector, "shard", record->shard);
        break;
    case RAFTLOG_COMMIT:
        begin_line(inspector, "commit");
        add_field(inspector, "shard", record->shard);
        add_position(inspector, "version", (struct raftlog_position){record->index, record->term});
        break;
    default:
        begin_line(inspector, "optional");
        add_field(inspector, "shard", record->shard);
        add_field(inspector, "kind", record->kind);
        add_field(inspector, "bytes", record->payload.size);
        break;
    }
    end_line(inspector);
}

static void add_state(struct inspector *inspector, const struct raftlog_state *state)
{
    if (state->replica != 0) {
        add_field(inspector, "replica", state->replica);
    }
    add_position(inspector, "released", state->released);
    if (state->never_written) {
        add_field(inspector, "never_written", 1);
    }
    add_hex(inspector, "configuration", state->configuration);
    add_position(inspector, "base", state->base);
    add_hex(inspector, "base_configuration", state->base_configuration);
}
