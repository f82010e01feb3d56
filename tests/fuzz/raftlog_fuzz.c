/* Fuzzes Raft log recovery. The first byte selects the mode.
 *
 * In mode 0, the rest is up to three segment files with two-byte length prefixes. Mode 1 also fixes
 * the checksums, so that the input reaches the decoder. A failed open must report a fault and
 * modify no file. After a successful open and an append, the next open must return the same records
 * plus the new record. A salvage must modify no file, and must agree with the open.
 *
 * In mode 2, the rest is a sequence of operations, including crashes and I/O errors. Entries are
 * numbered. Recovery must return a contiguous range that includes the last acknowledged entry and
 * every entry that is still needed. Finally, one bit is flipped. If recovery skips the corrupt
 * batch, it must still return every needed entry. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/hash.h"
#include "common/base/units.h"
#include "services/shardhost/engine/raftlog/format.h"
#include "services/shardhost/engine/raftlog/raftlog.h"
#include "tests/sim/env/fs.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

#define FILES_MAX 3

static const char *const names[FILES_MAX] = {
    "raft/0000000000000001.log",
    "raft/0000000000000002.log",
    "raft/0000000000000003.log",
};

/* ---- Raw segments ---- */

struct seen {
    uint64_t digest;
    uint64_t count;
};

static void hash_record(void *visitor, const struct raftlog_record *record)
{
    struct seen *seen = visitor;
    const struct raftlog_state *state = &record->state;
    uint64_t header[] = {record->kind,          record->shard,        record->term,
                         record->index,         record->entry_kind,   state->replica,
                         state->released.index, state->released.term, state->base.index,
                         state->base.term,      state->never_written};
    NK_ASSERT(record->kind >= RAFTLOG_ENTRY);
    NK_ASSERT(record->kind <= RAFTLOG_FORGET);
    NK_ASSERT(!state->never_written || (state->released.index > 0 && state->released.term > 0));
    seen->digest = nk_xxh64(nk_bytes_of(header, sizeof header), seen->digest);
    seen->digest = nk_xxh64(record->payload, seen->digest);
    seen->digest = nk_xxh64(state->configuration, seen->digest);
    seen->digest = nk_xxh64(state->base_configuration, seen->digest);
    seen->count++;
}

/* Fixes the checksums from back to front, because a batch may overlap the batches after it. */
static void fix_checksums(uint8_t *file, size_t size)
{
    size_t sectors = size / RAFTLOG_SECTOR_BYTES;
    for (size_t i = sectors; i-- > 1;) {
        uint8_t *batch = file + i * RAFTLOG_SECTOR_BYTES;
        uint32_t length = nk_get_u32(batch + 4);
        if (length > RAFTLOG_BATCH_HEADER_BYTES && length <= size - i * RAFTLOG_SECTOR_BYTES) {
            (void)raftlog_batch_seal(batch);
        }
    }
    if (sectors > 0) {
        nk_put_u32(file + 12, 0);
        nk_put_u32(file + 12, nk_crc32c(nk_bytes_of(file, RAFTLOG_SECTOR_BYTES)));
    }
}

static struct sim_fs *make_files(struct nk_reader *input, bool sealed)
{
    struct sim_fs *sim = sim_fs_new(1);
    for (size_t i = 0; i < FILES_MAX && nk_reader_remaining(input) >= 2; i++) {
        size_t declared_length = nk_read_u16(input);
        size_t length = nk_min_size(declared_length, nk_reader_remaining(input));
        struct nk_bytes bytes = nk_read_bytes(input, length);
        uint8_t *file = nk_alloc(length);
        memcpy(file, bytes.data, length);
        if (sealed) {
            fix_checksums(file, length);
        }
        sim_fs_put(sim, names[i], nk_bytes_of(file, length));
        nk_free(file);
    }
    return sim;
}

static uint64_t digest_of_files(const struct sim_fs *sim)
{
    uint64_t digest = 0;
    struct nk_buf contents = {0};
    for (size_t i = 0; i < FILES_MAX; i++) {
        if (sim_fs_exists(sim, names[i])) {
            sim_fs_read(sim, names[i], &contents);
            digest = nk_xxh64(nk_buf_bytes(&contents), digest + 1);
        }
    }
    nk_buf_deinit(&contents);
    return digest;
}

static const struct raftlog_options options = {.segment_bytes = 4096, .recycled_max = 1};

static void ignore_gap(void *)
{
}

static void fuzz_files(struct nk_reader *input, bool sealed)
{
    struct sim_fs *sim = make_files(input, sealed);
    struct nk_fs fs = sim_fs_handle(sim);
    uint64_t before = digest_of_files(sim);
    struct seen salvaged = {0};
    const struct raftlog_salvage salvage = {hash_record, ignore_gap, &salvaged};
    struct raftlog_losses losses = {0};
    enum nk_err salvage_err = raftlog_salvage(&fs, "raft", &salvage, &losses, NULL);
    NK_ASSERT(salvage_err == NK_OK || salvage_err == NK_FORMAT_TOO_NEW);
    NK_ASSERT(digest_of_files(sim) == before);
    struct seen first = {0};
    struct raftlog *log = NULL;
    struct raftlog_fault fault = {0};
    enum nk_err err = raftlog_open(&fs, "raft", &options, hash_record, &first, &log, &fault);
    if (err != NK_OK) {
        NK_ASSERT(err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW);
        NK_ASSERT(fault.err == err);
        NK_ASSERT(salvage_err != NK_OK || losses.rejected);
        NK_ASSERT(digest_of_files(sim) == before);
        sim_fs_free(&sim);
        return;
    }
    NK_ASSERT(salvage_err == NK_OK && salvaged.digest == first.digest);
    struct raftlog_record record = {
        .kind = RAFTLOG_ENTRY, .shard = 1, .term = 2, .index = 3, .payload = {NULL, 0}};
    raftlog_stage(log, &record);
    NK_ASSERT(raftlog_begin_group_commit(log));
    NK_ASSERT(raftlog_write_and_sync(log) == NK_OK);
    raftlog_end_group_commit(log);
    raftlog_close(&log);
    hash_record(&first, &record);

    struct nk_prng prng;
    nk_prng_init(&prng, before);
    sim_fs_crash(sim, &prng);
    struct seen second = {0};
    NK_ASSERT(raftlog_open(&fs, "raft", &options, hash_record, &second, &log, NULL) == NK_OK);
    raftlog_close(&log);
    NK_ASSERT(second.count == first.count);
    NK_ASSERT(second.digest == first.digest);
    sim_fs_free(&sim);
}

/* ---- Operation sequences ---- */

#define SHARDS      4
#define ENTRIES_MAX 4096

struct entry {
    uint32_t shard;
    uint64_t index;
    size_t size;
};

struct history {
    struct sim_fs *sim;
    struct nk_prng prng;
    struct raftlog *log;
    bool running;

    /* The term of each entry is its array index plus 1. */
    struct entry entries[ENTRIES_MAX];
    size_t entry_count;
    size_t entries_begun;
    size_t entries_acknowledged;
    uint64_t last[SHARDS];
    uint64_t released[SHARDS];

    /* Entries with a lower number were discarded by raftlog_forget. */
    size_t forgotten[SHARDS];

    /* The next entry number expected during recovery, or SIZE_MAX before the first entry. */
    size_t next;

    /* The entries that the last recovery returned. */
    bool recovered[ENTRIES_MAX];
};

static void mark_recovered_record(void *visitor, const struct raftlog_record *record)
{
    if (record->kind == RAFTLOG_ENTRY) {
        ((struct history *)visitor)->recovered[record->term - 1] = true;
    }
}

static void check_recovered_record(void *visitor, const struct raftlog_record *record)
{
    struct history *history = visitor;
    NK_ASSERT(record->shard < SHARDS);
    if (record->kind != RAFTLOG_ENTRY) {
        return;
    }
    NK_ASSERT(record->term > 0);
    NK_ASSERT(record->term <= history->entry_count);
    size_t number = (size_t)record->term - 1;
    if (history->next == SIZE_MAX) {
        history->next = number;
    }
    NK_ASSERT(number == history->next);
    const struct entry *entry = &history->entries[number];
    NK_ASSERT(record->shard == entry->shard);
    NK_ASSERT(record->index == entry->index);
    NK_ASSERT(record->payload.size == entry->size);
    for (size_t i = 0; i < entry->size; i++) {
        NK_ASSERT(record->payload.data[i] == (uint8_t)(number + i));
    }
    history->next++;
    mark_recovered_record(history, record);
}

/* Checks that every entry that is missing was released, discarded or overwritten. */
static void check_needed(const struct history *history)
{
    uint64_t overwritten_from[SHARDS];
    memset(overwritten_from, 0xFF, sizeof overwritten_from);
    for (size_t i = history->entry_count; i-- > 0;) {
        const struct entry *entry = &history->entries[i];
        bool needed = entry->index < overwritten_from[entry->shard] &&
                      entry->index > history->released[entry->shard] &&
                      i >= history->forgotten[entry->shard];
        if (needed) {
            NK_ASSERT(history->recovered[i]);
        }
        overwritten_from[entry->shard] = nk_min_u64(overwritten_from[entry->shard], entry->index);
    }
}

static void open_and_check(struct history *history)
{
    struct nk_fs fs = sim_fs_handle(history->sim);
    history->next = SIZE_MAX;
    memset(history->recovered, 0, sizeof history->recovered);
    enum nk_err err =
        raftlog_open(&fs, "raft", &options, check_recovered_record, history, &history->log, NULL);
    NK_ASSERT(err == NK_OK);
    if (history->next == SIZE_MAX) {
        history->next = history->entries_acknowledged;
    }
    NK_ASSERT(history->next >= history->entries_acknowledged);

    /* Later entries were staged but did not become durable. */
    history->entry_count = history->next;
    history->entries_acknowledged = history->next;
    check_needed(history);
    history->running = false;
}

static void crash_and_recover(struct history *history, bool power_loss)
{
    raftlog_close(&history->log);
    if (power_loss) {
        sim_fs_crash(history->sim, &history->prng);
    } else {
        sim_fs_kill(history->sim);
    }
    open_and_check(history);
    memset(history->last, 0, sizeof history->last);
    for (size_t i = 0; i < history->entry_count; i++) {
        history->last[history->entries[i].shard] = history->entries[i].index;
    }
    for (size_t i = 0; i < SHARDS; i++) {
        history->last[i] = nk_max_u64(history->last[i], history->released[i]);
        history->forgotten[i] = nk_min_size(history->forgotten[i], history->entry_count);
    }
}

static void stage_entry(struct history *history, uint32_t shard, uint64_t index, size_t size)
{
    if (history->entry_count == ENTRIES_MAX) {
        return;
    }
    size_t number = history->entry_count++;
    struct entry *entry = &history->entries[number];
    entry->shard = shard;
    entry->index = index;
    entry->size = size;
    uint8_t payload[2048];
    NK_ASSERT(size <= sizeof payload);
    for (size_t i = 0; i < size; i++) {
        payload[i] = (uint8_t)(number + i);
    }
    struct raftlog_record record = {.kind = RAFTLOG_ENTRY,
                                    .shard = shard,
                                    .term = number + 1,
                                    .index = index,
                                    .payload = nk_bytes_of(payload, size)};
    raftlog_stage(history->log, &record);
    history->last[shard] = index;
}

static void write_group_commit(struct history *history)
{
    if (!history->running) {
        history->running = raftlog_begin_group_commit(history->log);
        history->entries_begun = history->entry_count;
        return;
    }
    enum nk_err err = raftlog_write_and_sync(history->log);
    if (err == NK_OK) {
        raftlog_end_group_commit(history->log);
        history->running = false;
        history->entries_acknowledged = history->entries_begun;
    } else if (err != NK_NO_SPACE) {
        crash_and_recover(history, nk_prng_chance(&history->prng, 500000));
    }
}

static void schedule_fault(struct history *history, uint8_t fault)
{
    uint64_t operation = 1 + fault / 4;
    switch (fault % 4) {
    case 0:
        sim_fs_fail_at(history->sim, operation, NK_IO);
        break;
    case 1:
        sim_fs_fail_at(history->sim, operation, NK_NO_SPACE);
        break;
    default:
        sim_fs_cut_power_after(history->sim, operation);
        break;
    }
}

static void run_operation(struct history *history, uint8_t operation, uint8_t argument)
{
    uint32_t shard = operation / 16 % SHARDS;
    uint64_t last = history->last[shard];
    uint64_t released = history->released[shard];
    switch (operation % 16) {
    /* Discard the shard's log. */
    case 0:
        raftlog_forget(history->log, shard);
        history->forgotten[shard] = history->entry_count;
        history->last[shard] = 0;
        history->released[shard] = 0;
        break;
    case 1: {
        struct raftlog_record state = {
            .kind = RAFTLOG_STATE, .shard = shard, .term = argument, .index = argument % 3};
        raftlog_stage(history->log, &state);
        break;
    }
    case 2:
        history->released[shard] = nk_min_u64(last, released + argument % 8);
        raftlog_release(history->log, shard, history->released[shard], 0);
        break;
    case 3:
        if (last > released) {
            stage_entry(history, shard, last - argument % (last - released), argument);
        }
        break;
    case 4:
        schedule_fault(history, argument);
        break;
    case 5:
        crash_and_recover(history, argument % 2 == 0);
        break;
    case 6:
    case 7:
    case 8:
    case 9:
        write_group_commit(history);
        break;
    case 10:
        raftlog_stage_checkpoint(history->log);
        break;
    default:
        stage_entry(history, shard, last + 1, (size_t)argument * 8);
        break;
    }
}

/* Writes a checkpoint, corrupts one of the last two segments, and recovers. */
static void corrupt_and_recover(struct history *history)
{
    for (uint32_t shard = 0; shard < SHARDS; shard++) {
        raftlog_release(history->log, shard, history->released[shard], 0);
    }
    raftlog_stage_checkpoint(history->log);
    write_group_commit(history);
    write_group_commit(history);
    uint64_t newest = raftlog_durable_position(history->log) >> 32;
    raftlog_close(&history->log);
    char name[64];
    (void)snprintf(name, sizeof name, "raft/%016" PRIx64 ".log",
                   newest - nk_prng_below(&history->prng, 2));
    if (!sim_fs_exists(history->sim, name)) {
        return;
    }
    struct nk_buf file = {0};
    sim_fs_read(history->sim, name, &file);
    sim_fs_flip_bits(history->sim, name, nk_prng_below(&history->prng, file.size), 1);
    nk_buf_deinit(&file);
    struct nk_fs fs = sim_fs_handle(history->sim);
    memset(history->recovered, 0, sizeof history->recovered);
    if (raftlog_open(&fs, "raft", &options, mark_recovered_record, history, &history->log, NULL) ==
            NK_OK &&
        raftlog_skipped_batch(history->log) != NULL) {
        check_needed(history);
    }
}

static void fuzz_history(struct nk_reader *input)
{
    static struct history history;
    memset(&history, 0, sizeof history);
    history.sim = sim_fs_new(1);
    nk_prng_init(&history.prng, nk_reader_remaining(input));
    open_and_check(&history);
    while (nk_reader_remaining(input) >= 2) {
        uint8_t operation = nk_read_u8(input);
        run_operation(&history, operation, nk_read_u8(input));
    }
    crash_and_recover(&history, true);
    corrupt_and_recover(&history);
    raftlog_close(&history.log);
    sim_fs_free(&history.sim);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_reader input = nk_reader_of(nk_bytes_of(data, size));
    uint8_t mode = nk_read_u8(&input);
    if (input.failed || mode > 2) {
        return 0;
    }
    if (mode == 2) {
        fuzz_history(&input);
    } else {
        fuzz_files(&input, mode == 1);
    }
    return 0;
}
