/* A segment as text, for people and scripts: README.md, "norikvctl inspect log".  It reads like
 * recovery (FORMAT.md, 6), but goes on behind damage. */

#include "services/shardhost/raftlog/layout.h"
#include "services/shardhost/raftlog/store.h"

#define LINE_BYTES 4096

struct look {
    const struct raftlog_inspect *inspect;
    const char *name;
    struct nk_file *file;
    uint64_t file_size;
    uint64_t sequence;
    uint64_t synced;     /* up to this offset, as the mark beside it says; 0: not known */
    struct nk_buf bytes; /* the batch at hand */
    uint64_t batch_count;
    uint64_t record_count;
    uint64_t damage_count;
    char memory[LINE_BYTES];
    struct nk_text line;
};

static enum nk_err look_at_head(struct look *look);
static enum nk_err look_at_mark(struct look *look);
static enum nk_err look_at_batches(struct look *look);
static enum nk_err look_behind(struct look *look, uint64_t end, uint64_t *out_next);
static enum nk_err read_batch(struct look *look, uint64_t offset,
                              struct raftlog_batch_head *out_head, bool *out_valid);
static enum nk_err look_at_records(struct look *look, const struct raftlog_batch_head *head);
static void add_record(struct look *look, const struct raftlog_record *record);
static void add_state(struct look *look, const struct raftlog_state *state);
static enum nk_err read_bytes(struct look *look, uint64_t offset, size_t size);

/* ---- Lines ---- */

static void begin(struct look *look, const char *word)
{
    nk_text_init(&look->line, look->memory, sizeof look->memory - 1);
    nk_text_add(&look->line, word);
}

static void add(struct look *look, const char *name, uint64_t number)
{
    nk_text_add(&look->line, " ");
    nk_text_add(&look->line, name);
    nk_text_add(&look->line, "=");
    nk_text_add_u64(&look->line, number);
}

static void add_position(struct look *look, const char *name, struct raftlog_position position)
{
    if (position.index > 0) {
        add(look, name, position.term);
        nk_text_add(&look->line, ".");
        nk_text_add_u64(&look->line, position.index);
    }
}

static void add_hex(struct look *look, const char *name, struct nk_bytes bytes)
{
    if (bytes.size > 0) {
        nk_text_add(&look->line, " ");
        nk_text_add(&look->line, name);
        nk_text_add(&look->line, "=");
        for (size_t i = 0; i < bytes.size; i++) {
            nk_text_add_hex(&look->line, bytes.data[i], 2);
        }
    }
}

static void end(struct look *look)
{
    look->line.data[look->line.size++] = '\n';
    look->inspect->write(look->inspect->ctx, nk_bytes_of(look->line.data, look->line.size));
}

static void tell_damage(struct look *look, uint64_t offset, const char *what)
{
    begin(look, "DAMAGE ");
    nk_text_add_escaped(&look->line, nk_bytes_of_string(look->inspect->prefix));
    nk_text_add_escaped(&look->line, nk_bytes_of_string(look->name));
    nk_text_add(&look->line, " at ");
    nk_text_add_u64(&look->line, offset);
    nk_text_add(&look->line, ": ");
    nk_text_add(&look->line, what);
    end(look);
    look->damage_count++;
}

/* ---- The file ---- */

enum nk_err raftlog_inspect(const struct raftlog_inspect *inspect, const char *name,
                            uint64_t *out_damage_count)
{
    struct look look = {.inspect = inspect, .name = name};
    enum nk_err err = nk_fs_open(inspect->fs, name, NK_FS_READ, &look.file);
    if (err == NK_OK) {
        err = nk_fs_size(inspect->fs, look.file, &look.file_size);
    }
    if (err == NK_OK) {
        err = look_at_head(&look);
    }
    if (err == NK_OK) {
        err = look_at_mark(&look);
    }
    if (err == NK_OK) {
        err = look_at_batches(&look);
    }
    if (err == NK_OK) {
        begin(&look, "total");
        add(&look, "batches", look.batch_count);
        add(&look, "records", look.record_count);
        end(&look);
        begin(&look, "end");
        add(&look, "damage", look.damage_count);
        end(&look);
    }
    nk_fs_close(inspect->fs, &look.file);
    nk_buf_deinit(&look.bytes);
    *out_damage_count = look.damage_count;
    return err == NK_OK || err == NK_NOT_FOUND || err == NK_FORMAT_TOO_NEW ? err : NK_IO;
}

/* Without a good head the name says which segment it is. */
static enum nk_err look_at_head(struct look *look)
{
    struct raftlog_segment_head head = {0};
    enum nk_err err = NK_CORRUPT;
    if (look->file_size >= RAFTLOG_SECTOR_BYTES) {
        err = read_bytes(look, 0, RAFTLOG_SECTOR_BYTES);
        if (err != NK_OK) {
            return err;
        }
        err = raftlog_segment_head_decode(look->bytes.data, &head);
    }
    if (err == NK_FORMAT_TOO_NEW) {
        return err;
    }
    (void)raftlog_segment_name_parse(look->name, &look->sequence);
    look->sequence = err == NK_OK ? head.sequence : look->sequence;
    begin(look, "segment");
    add(look, "sequence", look->sequence);
    add(look, "bytes", look->file_size);
    if (err == NK_OK) {
        add(look, "version", head.version);
        add(look, "previous_length", head.previous_length);
    }
    end(look);
    if (err != NK_OK) {
        tell_damage(look, 0, "the head of the segment is damaged");
    }
    return NK_OK;
}

static enum nk_err look_at_mark(struct look *look)
{
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(look->sequence, ".top", name);
    return raftlog_read_sync_marker(look->inspect->fs, name, look->sequence, &look->synced);
}

static enum nk_err look_at_batches(struct look *look)
{
    uint64_t offset = RAFTLOG_SECTOR_BYTES;
    uint64_t valid_end = offset;
    while (offset < look->file_size) {
        struct raftlog_batch_head head;
        bool valid;
        enum nk_err err = read_batch(look, offset, &head, &valid);
        if (err == NK_OK && valid) {
            err = look_at_records(look, &head);
            offset += raftlog_sectors(head.length);
            valid_end = offset;
        } else if (err == NK_OK) {
            err = look_behind(look, offset, &offset);
        }
        if (err != NK_OK) {
            return err;
        }
    }
    if (valid_end < look->synced) {
        tell_damage(look, valid_end, "a bad batch that was synced");
    }
    return NK_OK;
}

/* There is no valid batch at `end_offset`.  A later group commit behind it proves damage; else the
 * log ends here.  *out_next: where to go on. */
static enum nk_err look_behind(struct look *look, uint64_t end_offset, uint64_t *out_next)
{
    for (uint64_t offset = end_offset + RAFTLOG_SECTOR_BYTES; offset < look->file_size;
         offset += RAFTLOG_SECTOR_BYTES) {
        struct raftlog_batch_head head;
        bool valid;
        enum nk_err err = read_batch(look, offset, &head, &valid);
        if (err != NK_OK) {
            return err;
        }
        if (valid && head.commit_start > end_offset) {
            tell_damage(look, end_offset, "a bad batch with synced data behind it");
            *out_next = offset;
            return NK_OK;
        }
    }
    begin(look, "tail");
    add(look, "offset", end_offset);
    add(look, "bytes", look->file_size - end_offset);
    end(look);
    *out_next = look->file_size;
    return NK_OK;
}

static enum nk_err read_batch(struct look *look, uint64_t offset,
                              struct raftlog_batch_head *out_head, bool *out_valid)
{
    *out_valid = false;
    if (look->file_size - offset < RAFTLOG_BATCH_HEAD_BYTES) {
        return NK_OK;
    }
    enum nk_err err = read_bytes(look, offset, RAFTLOG_BATCH_HEAD_BYTES);
    if (err != NK_OK || !raftlog_batch_head_decode(look->bytes.data, look->sequence, offset,
                                                   look->file_size, out_head)) {
        return err;
    }
    err = read_bytes(look, offset, out_head->length);
    *out_valid = err == NK_OK && raftlog_batch_intact(nk_buf_bytes(&look->bytes));
    return err;
}

static enum nk_err read_bytes(struct look *look, uint64_t offset, size_t size)
{
    size_t read = 0;
    nk_buf_clear(&look->bytes);
    enum nk_err err = nk_fs_pread(look->inspect->fs, look->file, offset,
                                  nk_buf_extend(&look->bytes, size), size, &read);
    return err == NK_OK && read != size ? NK_IO : err;
}

/* ---- Records ---- */

static enum nk_err look_at_records(struct look *look, const struct raftlog_batch_head *head)
{
    begin(look, "batch");
    add(look, "offset", head->offset);
    add(look, "bytes", head->length);
    add(look, "commit_start", head->commit_start);
    add(look, "records", head->record_count);
    end(look);
    look->batch_count++;
    struct nk_bytes left = nk_bytes_of(look->bytes.data + RAFTLOG_BATCH_HEAD_BYTES,
                                       head->length - RAFTLOG_BATCH_HEAD_BYTES);
    for (uint32_t i = 0; i < head->record_count; i++) {
        struct raftlog_record record;
        enum nk_err err = raftlog_record_decode(&left, &record);
        if (err == NK_FORMAT_TOO_NEW) {
            return err;
        }
        if (err != NK_OK) {
            tell_damage(look, head->offset, "a record makes no sense");
            return NK_OK;
        }
        add_record(look, &record);
        look->record_count++;
    }
    if (left.size > 0) {
        tell_damage(look, head->offset, "a batch has more than its records");
    }
    return NK_OK;
}

static void add_record(struct look *look, const struct raftlog_record *record)
{
    switch (record->kind) {
    case RAFTLOG_ENTRY:
        begin(look, "entry");
        add(look, "shard", record->shard);
        add_position(look, "version", (struct raftlog_position){record->index, record->term});
        add(look, "kind", record->entry_kind);
        add(look, "bytes", record->payload.size);
        if (record->entry_kind == RAFTLOG_CONFIGURATION_KIND) {
            add_hex(look, "configuration", record->payload);
        }
        break;
    case RAFTLOG_STATE:
        begin(look, "state");
        add(look, "shard", record->shard);
        add(look, "term", record->term);
        add(look, "vote", record->index);
        add_state(look, &record->state);
        break;
    case RAFTLOG_FORGET:
        begin(look, "forget");
        add(look, "shard", record->shard);
        break;
    default:
        begin(look, "optional");
        add(look, "shard", record->shard);
        add(look, "kind", record->kind);
        add(look, "bytes", record->payload.size);
        break;
    }
    end(look);
}

static void add_state(struct look *look, const struct raftlog_state *state)
{
    if (state->replica != 0) {
        add(look, "replica", state->replica);
    }
    add_position(look, "released", state->released);
    if (state->never_written) {
        add(look, "never_written", 1);
    }
    add_hex(look, "configuration", state->configuration);
    add_position(look, "base", state->base);
    add_hex(look, "base_configuration", state->base_configuration);
}
