/* tests/golden/raftlog/v3 holds a log in the current format. It must remain readable, and the
 * writer must reproduce it byte for byte. v3-checkpoint holds a segment with a checkpoint. */

#include <criterion/criterion.h>
#include <stdarg.h>
#include <stdio.h>

#include "common/base/buf.h"
#include "common/base/units.h"
#include "services/shardhost/engine/raftlog/raftlog.h"
#include "tests/sim/env/fs.h"

TestSuite(raftlog_golden, .timeout = 20);

static const struct raftlog_options options = {.segment_bytes = 2048, .recycled_max = 0};
static const char *const names[] = {"0000000000000002.log", "0000000000000003.log",
                                    "0000000000000004.log", "0000000000000004.top"};

/* The records in the golden files. Segment 1 was dropped after its STATE records were rewritten. */
static const char *const expected =
    "state 7 1.0 0 '' replica 1 'a'\n"
    "entry 7 1.1 1 ''\n"
    "entry 7 1.2 2 'a command'\n"
    "state 4294967295 1311768467463790320.18446744073709551615 0 ''\n"
    "state 9 4.0 0 '' replica 1 'a' base 12 of term 3 'a b c'\n"
    "state 8 2.1 0 '' replica 1 released 6 of term 2 'a b'\n"
    "entry 8 2.7 2 (1200)\n"
    "forget 8 0.0 0 ''\n"
    "entry 7 2.2 2 'another'\n"
    "state 9 5.0 0 '' replica 1 'a' base 12 of term 3 'a b c'\n";

struct transcript {
    char text[4096];
    size_t size;
};

__attribute__((format(printf, 2, 3))) static void print(struct transcript *transcript,
                                                        const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    size_t left = sizeof transcript->text - transcript->size;
    int size = vsnprintf(transcript->text + transcript->size, left, format, arguments);
    va_end(arguments);
    cr_assert_geq(size, 0);
    cr_assert_lt((size_t)size, left);
    transcript->size += (size_t)size;
}

static void print_position(struct transcript *transcript, const char *name,
                           struct raftlog_position position, struct nk_bytes configuration)
{
    if (position.index > 0) {
        print(transcript, " %s %llu", name, (unsigned long long)position.index);
    }
    if (position.term > 0) {
        print(transcript, " of term %llu", (unsigned long long)position.term);
    }
    if (configuration.size > 0) {
        print(transcript, " '%.*s'", (int)configuration.size, (const char *)configuration.data);
    }
}

static void visit(void *visitor, const struct raftlog_record *record)
{
    struct transcript *transcript = visitor;
    const struct raftlog_state *state = &record->state;
    static const char *const kinds[] = {"", "entry", "state", "forget"};
    print(transcript, "%s %lu %llu.%llu %u ", kinds[record->kind], (unsigned long)record->shard,
          (unsigned long long)record->term, (unsigned long long)record->index, record->entry_kind);
    if (record->payload.size < 32) {
        print(transcript, "'%.*s'", (int)record->payload.size, (const char *)record->payload.data);
    } else {
        print(transcript, "(%zu)", record->payload.size);
    }
    if (state->replica != 0) {
        print(transcript, " replica %llu", (unsigned long long)state->replica);
    }
    print_position(transcript, "released", state->released, state->configuration);
    print_position(transcript, "base", state->base, state->base_configuration);
    print(transcript, "\n");
}

static void write_group_commit(struct raftlog *log)
{
    cr_assert(raftlog_begin_group_commit(log));
    cr_assert_eq(raftlog_write_and_sync(log), NK_OK);
    raftlog_end_group_commit(log);
}

static void stage(struct raftlog *log, enum raftlog_kind kind, uint32_t shard, uint64_t term,
                  uint64_t index, uint8_t entry_kind, struct nk_bytes payload)
{
    struct raftlog_record record = {kind, shard, term, index, entry_kind, payload, {0}};
    raftlog_stage(log, &record);
}

static void stage_state(struct raftlog *log, uint32_t shard, uint64_t term, uint64_t vote,
                        const struct raftlog_state *state)
{
    struct raftlog_record record = {
        .kind = RAFTLOG_STATE, .shard = shard, .term = term, .index = vote, .state = *state};
    raftlog_stage(log, &record);
}

static void write_log(struct sim_fs *sim)
{
    struct nk_fs fs = sim_fs_handle(sim);
    static struct transcript ignored;
    struct raftlog *log = NULL;
    cr_assert_eq(raftlog_open(&fs, "raft", &options, visit, &ignored, &log, NULL), NK_OK);
    static uint8_t bulk_bytes[1200];
    memset(bulk_bytes, 'b', sizeof bulk_bytes);
    struct nk_bytes bulk = nk_bytes_of(bulk_bytes, sizeof bulk_bytes);
    struct nk_bytes none = {NULL, 0};
    struct raftlog_state replica = {.replica = 1, .configuration = nk_bytes_of_string("a")};
    struct raftlog_state install = {.base = {12, 3},
                                    .base_configuration = nk_bytes_of_string("a b c")};
    stage_state(log, 9, 3, 4, &replica);
    stage_state(log, 8, 2, 1, &replica);
    stage(log, RAFTLOG_ENTRY, 8, 2, 5, RAFTLOG_CONFIGURATION_KIND, nk_bytes_of_string("a b"));
    stage(log, RAFTLOG_ENTRY, 8, 2, 6, 2, bulk);
    write_group_commit(log);
    raftlog_release(log, 8, 6, 2);
    stage_state(log, 7, 1, 0, &replica);
    stage(log, RAFTLOG_ENTRY, 7, 1, 1, 1, none);
    stage(log, RAFTLOG_ENTRY, 7, 1, 2, 2, nk_bytes_of_string("a command"));
    stage(log, RAFTLOG_STATE, 0xFFFFFFFF, UINT64_C(0x123456789ABCDEF0), UINT64_MAX, 0, none);
    stage_state(log, 9, 4, 0, &install);
    write_group_commit(log);
    stage(log, RAFTLOG_ENTRY, 8, 2, 7, 2, bulk);
    raftlog_forget(log, 8);
    write_group_commit(log);
    stage(log, RAFTLOG_ENTRY, 7, 2, 2, 2, nk_bytes_of_string("another"));
    stage(log, RAFTLOG_STATE, 9, 5, 0, 0, none);
    write_group_commit(log);
    raftlog_close(&log);
}

/* Copies a golden file to the log directory, and returns its contents until the next call. */
static struct nk_bytes load_golden_file(struct sim_fs *sim, const char *directory, const char *file)
{
    char path[sizeof GOLDEN_DIRECTORY + 128];
    (void)snprintf(path, sizeof path, "%s/%s/%s", GOLDEN_DIRECTORY, directory, file);
    FILE *stream = fopen(path, "rb");
    cr_assert_not_null(stream, "%s", path);
    static uint8_t bytes[65536];
    size_t size = fread(bytes, 1, sizeof bytes, stream);
    (void)fclose(stream);
    (void)snprintf(path, sizeof path, "raft/%s", file);
    sim_fs_put(sim, path, nk_bytes_of(bytes, size));
    return nk_bytes_of(bytes, size);
}

static void load_golden(struct sim_fs *sim)
{
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        (void)load_golden_file(sim, "v3", names[i]);
    }
}

static struct raftlog *open_golden(struct sim_fs *sim, struct transcript *transcript)
{
    struct nk_fs fs = sim_fs_handle(sim);
    memset(transcript, 0, sizeof *transcript);
    struct raftlog *log = NULL;
    cr_assert_eq(raftlog_open(&fs, "raft", &options, visit, transcript, &log, NULL), NK_OK);
    return log;
}

Test(raftlog_golden, reads_golden_files)
{
    struct sim_fs *sim = sim_fs_new(1);
    load_golden(sim);
    static struct transcript transcript;
    struct raftlog *log = open_golden(sim, &transcript);
    cr_expect_str_eq(transcript.text, expected);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog_golden, writes_golden_bytes)
{
    struct sim_fs *golden = sim_fs_new(1);
    struct sim_fs *sim = sim_fs_new(1);
    write_log(sim);
    load_golden(golden);
    struct nk_buf left = {0};
    struct nk_buf right = {0};
    sim_fs_list(golden, "raft", &left);
    sim_fs_list(sim, "raft", &right);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&left), nk_buf_bytes(&right)), "the file names differ");
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        char name[64];
        (void)snprintf(name, sizeof name, "raft/%s", names[i]);
        sim_fs_read(golden, name, &left);
        sim_fs_read(sim, name, &right);
        cr_expect(nk_bytes_equal(nk_buf_bytes(&left), nk_buf_bytes(&right)), "%s", names[i]);
    }
    nk_buf_deinit(&left);
    nk_buf_deinit(&right);
    sim_fs_free(&golden);
    sim_fs_free(&sim);
}

Test(raftlog_golden, writes_and_verifies_the_golden_checkpoint)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    static struct transcript transcript;
    struct raftlog *log = NULL;
    const struct raftlog_options large = {.segment_bytes = 4096};
    cr_assert_eq(raftlog_open(&fs, "raft", &large, visit, &transcript, &log, NULL), NK_OK);
    struct raftlog_state replica = {.replica = 1, .configuration = nk_bytes_of_string("a")};
    stage_state(log, 7, 2, 1, &replica);
    stage(log, RAFTLOG_ENTRY, 7, 1, 1, 2, nk_bytes_of_string("flushed"));
    write_group_commit(log);
    stage(log, RAFTLOG_ENTRY, 7, 1, 2, 2, nk_bytes_of_string("live"));
    stage(log, RAFTLOG_ENTRY, 7, 2, 3, 2, nk_bytes_of_string("live"));
    stage_state(log, 7 + RAFTLOG_BUCKETS, 1, 0, &replica);
    raftlog_release(log, 7, 1, 1);
    raftlog_stage_checkpoint(log);
    write_group_commit(log);
    raftlog_close(&log);
    struct nk_buf written = {0};
    sim_fs_read(sim, "raft/0000000000000001.log", &written);
    sim_fs_remove(sim, "raft");
    cr_expect(nk_bytes_equal(nk_buf_bytes(&written),
                             load_golden_file(sim, "v3-checkpoint", "0000000000000001.log")));
    nk_buf_deinit(&written);

    sim_fs_flip_bits(sim, "raft/0000000000000001.log", 600, 1);
    log = open_golden(sim, &transcript);
    cr_expect_not_null(raftlog_skipped_batch(log));
    raftlog_close(&log);
    sim_fs_free(&sim);
}
