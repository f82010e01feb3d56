#include <criterion/criterion.h>
#include <signal.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/units.h"
#include "services/shardhost/engine/raftlog/format.h"
#include "services/shardhost/engine/raftlog/raftlog.h"
#include "tests/sim/env/fs.h"

TestSuite(raftlog, .timeout = 60);

static const struct raftlog_options options = {.segment_bytes = 4096, .recycled_max = 1};

/* The records that raftlog_open visited, one per line. */
struct transcript {
    char text[65536];
    size_t size;
    size_t count;
};

static void visit(void *visitor, const struct raftlog_record *record)
{
    struct transcript *transcript = visitor;
    static const char *const kinds[] = {"", "entry", "state", "forget"};
    int size =
        snprintf(transcript->text + transcript->size, sizeof transcript->text - transcript->size,
                 "%s %u %u.%u %u %zu:%.*s\n", kinds[record->kind], (unsigned)record->shard,
                 (unsigned)record->term, (unsigned)record->index, record->entry_kind,
                 record->payload.size, (int)(record->payload.size < 8 ? record->payload.size : 8),
                 (const char *)record->payload.data);
    cr_assert_gt(size, 0);
    transcript->size += (size_t)size;
    if (record->state.released.index > 0) {
        size = snprintf(transcript->text + transcript->size - 1,
                        sizeof transcript->text - transcript->size, " released %u\n",
                        (unsigned)record->state.released.index);
        cr_assert_gt(size, 0);
        transcript->size += (size_t)size - 1;
    }
    cr_assert_lt(transcript->size, sizeof transcript->text);
    transcript->count++;
}

static struct raftlog *must_open(struct sim_fs *sim, struct transcript *out_transcript)
{
    static struct transcript ignored;
    struct transcript *transcript = out_transcript != NULL ? out_transcript : &ignored;
    memset(transcript, 0, sizeof *transcript);
    struct nk_fs fs = sim_fs_handle(sim);
    struct raftlog *log = NULL;
    struct raftlog_fault fault = {0};
    enum nk_err err = raftlog_open(&fs, "raft", &options, visit, transcript, &log, &fault);
    cr_assert_eq(err, NK_OK, "%s %s: %s", nk_err_name(err), fault.file, fault.what);
    return log;
}

static enum nk_err try_open(struct sim_fs *sim, struct transcript *transcript,
                            struct raftlog_fault *out_fault)
{
    memset(transcript, 0, sizeof *transcript);
    struct nk_fs fs = sim_fs_handle(sim);
    struct raftlog *log = NULL;
    enum nk_err err = raftlog_open(&fs, "raft", &options, visit, transcript, &log, out_fault);
    raftlog_close(&log);
    return err;
}

static void stage_entry(struct raftlog *log, uint32_t shard, uint64_t index, const char *payload)
{
    struct raftlog_record record = {.kind = RAFTLOG_ENTRY,
                                    .shard = shard,
                                    .term = 1,
                                    .index = index,
                                    .entry_kind = 2,
                                    .payload = nk_bytes_of_string(payload)};
    raftlog_stage(log, &record);
}

static void stage_bulk(struct raftlog *log, uint32_t shard, uint64_t index, size_t size)
{
    uint8_t *payload = nk_alloc(size);
    memset(payload, 'x', size);
    struct raftlog_record record = {.kind = RAFTLOG_ENTRY,
                                    .shard = shard,
                                    .term = 1,
                                    .index = index,
                                    .payload = nk_bytes_of(payload, size)};
    raftlog_stage(log, &record);
    nk_free(payload);
}

static void stage_state(struct raftlog *log, uint32_t shard, uint64_t term, uint64_t vote)
{
    struct raftlog_record record = {
        .kind = RAFTLOG_STATE, .shard = shard, .term = term, .index = vote};
    raftlog_stage(log, &record);
}

static void write_group_commit(struct raftlog *log)
{
    cr_assert(raftlog_begin_group_commit(log));
    cr_assert_eq(raftlog_write_and_sync(log), NK_OK);
    raftlog_end_group_commit(log);
}

static void expect_files(const struct sim_fs *sim, const char *expected)
{
    struct nk_buf names = {0};
    sim_fs_list(sim, "raft", &names);
    nk_buf_append_u8(&names, 0);
    cr_expect_str_eq((const char *)names.data, expected);
    nk_buf_deinit(&names);
}

Test(raftlog, recovers_records_in_staging_order)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    cr_expect_not(raftlog_begin_group_commit(log), "nothing is staged");
    stage_state(log, 7, 1, 3);
    stage_entry(log, 7, 1, "one");
    stage_entry(log, 9, 5, "");
    cr_expect_gt(raftlog_staged_bytes(log), 0);
    write_group_commit(log);
    cr_expect_eq(raftlog_staged_bytes(log), 0);
    stage_entry(log, 7, 2, "two");
    write_group_commit(log);
    raftlog_close(&log);
    cr_expect_null(log);
    raftlog_close(&log);

    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_str_eq(transcript.text, "state 7 1.3 0 0:\nentry 7 1.1 2 3:one\nentry 9 1.5 2 0:\n"
                                      "entry 7 1.2 2 3:two\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, stages_records_during_running_commit)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_entry(log, 1, 1, "first");
    cr_assert(raftlog_begin_group_commit(log));
    stage_entry(log, 1, 2, "second");
    cr_assert_eq(raftlog_write_and_sync(log), NK_OK);
    stage_entry(log, 1, 3, "third");
    raftlog_end_group_commit(log);
    write_group_commit(log);
    raftlog_close(&log);

    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_str_eq(transcript.text,
                     "entry 1 1.1 2 5:first\nentry 1 1.2 2 6:second\nentry 1 1.3 2 5:third\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, group_commit_takes_one_write_and_one_sync)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    for (uint64_t i = 1; i <= 3; i++) {
        stage_entry(log, (uint32_t)i, i, "payload");
    }
    uint64_t before = sim_fs_operations(sim);
    write_group_commit(log);
    cr_expect_eq(sim_fs_operations(sim) - before, 2);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, preallocation_keeps_file_size_constant)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    struct raftlog_options ahead = {.segment_bytes = 1 << 20, .ahead_bytes = 4096};
    static struct transcript transcript;
    struct raftlog *log = NULL;
    cr_assert_eq(raftlog_open(&fs, "raft", &ahead, visit, &transcript, &log, NULL), NK_OK);
    stage_entry(log, 1, 1, "1");
    write_group_commit(log);
    uint64_t used = sim_fs_used_bytes(sim);

    /* Each group commit takes one sector. */
    for (uint64_t i = 2; i <= 9; i++) {
        stage_entry(log, 1, i, "");
        write_group_commit(log);
        cr_expect_eq(sim_fs_used_bytes(sim), used, "group commit %u", (unsigned)i);
    }
    stage_entry(log, 1, 10, "");
    write_group_commit(log);
    cr_expect_eq(sim_fs_used_bytes(sim), used + 512 + 4096);
    raftlog_close(&log);

    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    sim_fs_crash(sim, &prng);
    memset(&transcript, 0, sizeof transcript);
    cr_assert_eq(raftlog_open(&fs, "raft", &ahead, visit, &transcript, &log, NULL), NK_OK);
    cr_expect_eq(transcript.count, 10);
    stage_entry(log, 1, 11, "");
    write_group_commit(log);
    cr_expect_eq(sim_fs_used_bytes(sim), used + 512 + 4096, "the file size must be recovered");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, large_group_commit_spans_segments)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    for (uint64_t i = 1; i <= 10; i++) {
        stage_bulk(log, 1, i, 1000);
    }
    write_group_commit(log);
    raftlog_close(&log);
    expect_files(sim, "0000000000000001.log\n0000000000000002.log\n0000000000000003.log\n"
                      "0000000000000004.log\n0000000000000004.top\n");
    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_eq(transcript.count, 10);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, oversized_record_gets_own_segment)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_entry(log, 1, 1, "small");
    stage_bulk(log, 1, 2, 3 * 1024 * 1024);
    stage_entry(log, 1, 3, "small");
    write_group_commit(log);
    raftlog_close(&log);
    expect_files(
        sim,
        "0000000000000001.log\n0000000000000002.log\n0000000000000003.log\n0000000000000003.top\n");
    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_str_eq(transcript.text, "entry 1 1.1 2 5:small\nentry 1 1.2 0 3145728:xxxxxxxx\n"
                                      "entry 1 1.3 2 5:small\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, splits_batches_at_size_limit)
{
    static const struct raftlog_options large = {.segment_bytes = 8 << 20, .recycled_max = 0};
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    static struct transcript transcript;
    struct raftlog *log = NULL;
    cr_assert_eq(raftlog_open(&fs, "raft", &large, visit, &transcript, &log, NULL), NK_OK);
    for (uint64_t i = 1; i <= 5; i++) {
        stage_bulk(log, 1, i, 400000);
    }
    write_group_commit(log);
    raftlog_close(&log);
    struct nk_buf bytes = {0};
    sim_fs_read(sim, "raft/0000000000000001.log", &bytes);
    uint64_t offset = RAFTLOG_SECTOR_BYTES;
    size_t records = 0;
    size_t batches = 0;
    while (offset < bytes.size) {
        struct raftlog_batch_header header;
        cr_assert(raftlog_batch_header_decode(bytes.data + offset, 1, offset, bytes.size, &header));
        cr_expect_eq(header.commit_start, RAFTLOG_SECTOR_BYTES);
        cr_expect_leq(header.length, RAFTLOG_BATCH_BYTES_MAX);
        records += header.record_count;
        batches++;
        offset += raftlog_sectors(header.length);
    }
    cr_expect_eq(records, 5);
    cr_expect_eq(batches, 3);
    nk_buf_deinit(&bytes);
    sim_fs_free(&sim);
}

Test(raftlog, recycles_or_removes_released_segments)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    for (uint64_t i = 1; i <= 7; i++) {
        stage_bulk(log, 1, i, 2500);
        write_group_commit(log);
    }
    cr_expect_eq(nk_gauge_get(&raftlog_stats(log)->segments), 7);
    raftlog_release(log, 1, 5, 0);
    stage_entry(log, 2, 1, "still fits");
    write_group_commit(log);
    cr_expect_eq(nk_gauge_get(&raftlog_stats(log)->segments), 2);
    expect_files(
        sim,
        "0000000000000001.old\n0000000000000006.log\n0000000000000007.log\n0000000000000007.top\n");
    stage_bulk(log, 1, 8, 2500);
    write_group_commit(log);
    expect_files(
        sim,
        "0000000000000006.log\n0000000000000007.log\n0000000000000008.log\n0000000000000008.top\n");
    raftlog_close(&log);
    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_str_eq(transcript.text, "entry 1 1.6 0 2500:xxxxxxxx\nentry 1 1.7 0 2500:xxxxxxxx\n"
                                      "entry 2 1.1 2 10:still fi\nentry 1 1.8 0 2500:xxxxxxxx\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, rewrites_states_of_dropped_segment)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_state(log, 1, 4, 2);
    stage_state(log, 2, 5, 0);
    stage_state(log, 3, 6, 1);
    stage_bulk(log, 1, 1, 2500);
    write_group_commit(log);
    stage_bulk(log, 1, 2, 2500);
    stage_state(log, 2, 7, 3);
    write_group_commit(log);
    raftlog_forget(log, 3);
    raftlog_release(log, 1, 1, 0);
    write_group_commit(log);
    expect_files(sim, "0000000000000001.old\n0000000000000002.log\n0000000000000002.top\n");
    raftlog_close(&log);
    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_str_eq(transcript.text, "entry 1 1.2 0 2500:xxxxxxxx\nstate 2 7.3 0 0:\n"
                                      "forget 3 0.0 0 0:\nstate 1 4.2 0 0: released 1\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

/* The existing STATE record is in a surviving segment, but it predates the release. */
Test(raftlog, records_released_index_before_dropping_segment)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_bulk(log, 1, 1, 2500);
    write_group_commit(log);
    stage_bulk(log, 1, 2, 2500);
    write_group_commit(log);
    stage_state(log, 1, 4, 2);
    stage_bulk(log, 1, 3, 2500);
    write_group_commit(log);
    raftlog_release(log, 1, 1, 0);
    write_group_commit(log);
    raftlog_close(&log);
    expect_files(sim, "0000000000000001.old\n0000000000000002.log\n0000000000000003.log\n"
                      "0000000000000003.top\n");
    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_str_eq(transcript.text, "entry 1 1.2 0 2500:xxxxxxxx\nstate 1 4.2 0 0:\n"
                                      "entry 1 1.3 0 2500:xxxxxxxx\nstate 1 4.2 0 0: released 1\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

/* Neither a new STATE record nor a restart may lower the recorded released index. */
Test(raftlog, released_index_persists_until_shard_is_forgotten)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_state(log, 1, 4, 2);
    stage_bulk(log, 1, 1, 3000);
    stage_bulk(log, 1, 2, 3000);
    write_group_commit(log);
    raftlog_release(log, 1, 2, 0);
    write_group_commit(log);
    stage_state(log, 1, 5, 2);
    write_group_commit(log);
    raftlog_close(&log);
    log = must_open(sim, NULL);
    stage_state(log, 1, 6, 3);
    write_group_commit(log);
    raftlog_forget(log, 1);
    stage_state(log, 1, 1, 0);
    write_group_commit(log);
    raftlog_close(&log);
    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_str_eq(transcript.text, "state 1 5.2 0 0: released 2\n"
                                      "state 1 6.3 0 0: released 2\n"
                                      "forget 1 0.0 0 0:\nstate 1 1.0 0 0:\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

/* The STATE records do not fit into one segment, so rewriting them creates further segments. */
Test(raftlog, rewriting_many_states_terminates)
{
    static const struct raftlog_options tiny = {.segment_bytes = 1024, .recycled_max = 1};
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    static struct transcript transcript;
    struct raftlog *log = NULL;
    cr_assert_eq(raftlog_open(&fs, "raft", &tiny, visit, &transcript, &log, NULL), NK_OK);
    for (uint32_t i = 0; i < 100; i++) {
        stage_state(log, i, 1, i);
    }
    write_group_commit(log);
    for (uint64_t i = 1; i <= 20; i++) {
        stage_state(log, 0, i, 0);
        write_group_commit(log);
    }
    raftlog_close(&log);
    memset(&transcript, 0, sizeof transcript);
    cr_assert_eq(raftlog_open(&fs, "raft", &tiny, visit, &transcript, &log, NULL), NK_OK);
    raftlog_close(&log);
    cr_expect(transcript.count >= 100 && transcript.count < 250);
    sim_fs_free(&sim);
}

Test(raftlog, truncates_oversized_recycled_segment)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_bulk(log, 1, 1, 50000);
    stage_bulk(log, 1, 2, 1000);
    write_group_commit(log);
    raftlog_release(log, 1, 1, 0);
    stage_bulk(log, 1, 3, 1000);
    write_group_commit(log);
    expect_files(sim, "0000000000000001.old\n0000000000000002.log\n0000000000000002.top\n");
    stage_bulk(log, 1, 4, 2000);
    write_group_commit(log);
    expect_files(sim, "0000000000000002.log\n0000000000000003.log\n0000000000000003.top\n");
    struct nk_buf bytes = {0};
    sim_fs_read(sim, "raft/0000000000000003.log", &bytes);
    cr_expect_eq(bytes.size, 4096);
    nk_buf_deinit(&bytes);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, reports_oldest_holder_until_release)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    uint32_t shard = 0;
    uint64_t index = 0;
    stage_entry(log, 4, 17, "cold");
    cr_expect_not(raftlog_oldest_holder(log, NULL, NULL, &shard, &index), "no segment is closed");
    stage_bulk(log, 1, 1, 3000);
    stage_bulk(log, 1, 2, 3000);
    write_group_commit(log);
    raftlog_release(log, 1, 1, 0);
    cr_expect(raftlog_oldest_holder(log, NULL, NULL, &shard, &index));
    cr_expect_eq(shard, 4);
    cr_expect_eq(index, 17);
    raftlog_release(log, 4, 17, 0);
    cr_expect_not(raftlog_oldest_holder(log, NULL, NULL, &shard, &index));
    raftlog_close(&log);

    log = must_open(sim, NULL);
    cr_expect(raftlog_oldest_holder(log, NULL, NULL, &shard, &index),
              "the release was not persisted");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

static bool is_shard_4(void *, uint32_t shard)
{
    return shard == 4;
}

Test(raftlog, oldest_holder_honors_skip_callback)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    uint32_t shard = 0;
    uint64_t index = 0;
    stage_entry(log, 4, 17, "skipped");
    stage_entry(log, 5, 3, "cold");
    stage_bulk(log, 1, 1, 3000);
    stage_bulk(log, 1, 2, 3000);
    write_group_commit(log);
    raftlog_release(log, 1, 2, 0);
    cr_expect(raftlog_oldest_holder(log, is_shard_4, NULL, &shard, &index));
    cr_expect_eq(shard, 5);
    cr_expect_eq(index, 3);
    raftlog_release(log, 5, 3, 0);
    cr_expect_not(raftlog_oldest_holder(log, is_shard_4, NULL, &shard, &index));
    cr_expect(raftlog_oldest_holder(log, NULL, NULL, &shard, &index),
              "the skipped shard still holds its segment");
    cr_expect_eq(shard, 4);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, forgetting_unknown_shard_writes_nothing)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    raftlog_forget(log, 5);
    cr_expect_not(raftlog_begin_group_commit(log));
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, retries_group_commit_after_disk_full)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_bulk(log, 1, 1, 3000);
    write_group_commit(log);
    sim_fs_limit_space(sim, 5000);
    stage_bulk(log, 1, 2, 3000);
    stage_bulk(log, 1, 3, 3000);
    cr_assert(raftlog_begin_group_commit(log));
    cr_expect_eq(raftlog_write_and_sync(log), NK_NO_SPACE);
    cr_expect_eq(raftlog_last_fault(log)->err, NK_NO_SPACE);
    cr_expect_eq(raftlog_write_and_sync(log), NK_NO_SPACE);
    sim_fs_limit_space(sim, UINT64_MAX);
    cr_expect_eq(raftlog_write_and_sync(log), NK_OK);
    raftlog_end_group_commit(log);
    raftlog_close(&log);
    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_eq(transcript.count, 3);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, reports_no_space_for_new_segment)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_bulk(log, 1, 1, 3000);
    write_group_commit(log);
    sim_fs_limit_space(sim, sim_fs_used_bytes(sim));
    stage_bulk(log, 1, 2, 3000);
    cr_assert(raftlog_begin_group_commit(log));
    cr_expect_eq(raftlog_write_and_sync(log), NK_NO_SPACE);
    sim_fs_limit_space(sim, UINT64_MAX);
    cr_expect_eq(raftlog_write_and_sync(log), NK_OK);
    raftlog_end_group_commit(log);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

/* Another program has filled the disk. */
Test(raftlog, reserve_allows_writes_on_full_disk)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    struct raftlog_options with_reserve = {.segment_bytes = 1 << 20, .reserve_bytes = 64 << 10};
    static struct transcript ignored;
    struct raftlog *log = NULL;

    /* The reserve is refilled at each start, once space is available again. */
    for (uint64_t i = 1; i <= 3; i++) {
        cr_assert_eq(raftlog_open(&fs, "raft", &with_reserve, visit, &ignored, &log, NULL), NK_OK);
        sim_fs_limit_space(sim, sim_fs_used_bytes(sim));
        stage_bulk(log, 1, 2 * i, 20000);
        write_group_commit(log);
        stage_bulk(log, 1, 2 * i + 1, 60000);
        cr_assert(raftlog_begin_group_commit(log));
        cr_expect_eq(raftlog_write_and_sync(log), NK_NO_SPACE, "start %u", (unsigned)i);
        sim_fs_limit_space(sim, UINT64_MAX);
        raftlog_close(&log);
    }
    sim_fs_free(&sim);
}

/* Space that is freed from the reserve but not needed by the group commit must remain available to
 * other files. */
Test(raftlog, skips_preallocation_on_full_disk)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    struct raftlog_options ahead = {
        .segment_bytes = 1 << 20, .reserve_bytes = 64 << 10, .ahead_bytes = 8192};
    static struct transcript ignored;
    struct raftlog *log = NULL;
    cr_assert_eq(raftlog_open(&fs, "raft", &ahead, visit, &ignored, &log, NULL), NK_OK);
    uint64_t limit = sim_fs_used_bytes(sim);
    sim_fs_limit_space(sim, limit);
    stage_bulk(log, 1, 1, 20000);
    write_group_commit(log);
    cr_expect_leq(sim_fs_used_bytes(sim) + 8192, limit);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, deletes_spares_first_on_full_disk)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    for (uint64_t i = 1; i <= 2; i++) {
        stage_bulk(log, 1, i, 2000);
        write_group_commit(log);
    }
    raftlog_release(log, 1, 1, 0);
    stage_entry(log, 1, 3, "");
    write_group_commit(log);
    expect_files(sim, "0000000000000001.old\n0000000000000002.log\n0000000000000002.top\n");
    sim_fs_limit_space(sim, 6000);
    stage_bulk(log, 1, 4, 400);
    write_group_commit(log);
    expect_files(sim, "0000000000000002.log\n0000000000000002.top\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

/* Client writes are rejected while the disk is full, so dropping segments must not depend on a new
 * record. */
Test(raftlog, drops_released_segments_without_new_records)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_state(log, 1, 1, 9);
    for (uint64_t i = 1; i <= 4; i++) {
        stage_bulk(log, 1, i, 3000);
        write_group_commit(log);
    }
    cr_expect_not(raftlog_begin_group_commit(log), "all segments are needed");
    raftlog_release(log, 1, 3, 0);
    write_group_commit(log);
    expect_files(sim, "0000000000000001.old\n0000000000000004.log\n0000000000000004.top\n");
    cr_expect_not(raftlog_begin_group_commit(log), "nothing is left to do");
    raftlog_close(&log);
    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_eq(transcript.count, 2);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

/* After a burst of writes, all remaining data may be in the newest segment. */
Test(raftlog, drops_newest_segment_once_closed)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_state(log, 1, 1, 9);
    stage_bulk(log, 1, 1, 2000);
    write_group_commit(log);
    cr_expect_gt(raftlog_newest_bytes(log), 2000);
    raftlog_release(log, 1, 1, 0);
    cr_expect_not(raftlog_begin_group_commit(log), "the newest segment is still open");
    raftlog_close_segment(log);
    write_group_commit(log);
    cr_expect_lt(raftlog_newest_bytes(log), 2000);
    expect_files(sim, "0000000000000001.old\n0000000000000002.log\n0000000000000002.top\n");
    cr_expect_not(raftlog_begin_group_commit(log), "nothing is left to do");
    raftlog_close(&log);
    static struct transcript transcript;
    log = must_open(sim, &transcript);
    cr_expect_str_eq(transcript.text, "state 1 1.9 0 0: released 1\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, keeps_only_segment_if_it_has_no_state)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_entry(log, 1, 1, "one");
    write_group_commit(log);
    raftlog_release(log, 1, 1, 0);
    raftlog_close_segment(log);
    cr_expect_not(raftlog_begin_group_commit(log));
    stage_entry(log, 1, 2, "two");
    write_group_commit(log);
    cr_expect_eq(nk_gauge_get(&raftlog_stats(log)->segments), 1);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, deletes_spares_when_limit_is_lowered)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    for (uint64_t i = 1; i <= 2; i++) {
        stage_bulk(log, 1, i, 3000);
        write_group_commit(log);
    }
    raftlog_release(log, 1, 1, 0);
    write_group_commit(log);
    expect_files(sim, "0000000000000001.old\n0000000000000002.log\n0000000000000002.top\n");
    raftlog_set_recycled_max(log, 0);
    write_group_commit(log);
    expect_files(sim, "0000000000000002.log\n0000000000000002.top\n");
    cr_expect_not(raftlog_begin_group_commit(log), "nothing is left to do");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, does_not_rewrite_states_without_freeing_space)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    for (uint32_t shard = 0; shard < 600; shard++) {
        stage_state(log, shard, 1, 9);
    }
    write_group_commit(log);
    cr_expect_gt(nk_gauge_get(&raftlog_stats(log)->segments), 3);
    cr_expect_not(raftlog_begin_group_commit(log));
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, failed_sync_is_permanent)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_entry(log, 1, 1, "text");
    cr_assert(raftlog_begin_group_commit(log));
    sim_fs_fail_at(sim, 2, NK_IO);
    cr_expect_eq(raftlog_write_and_sync(log), NK_IO);
    const struct raftlog_fault *fault = raftlog_last_fault(log);
    cr_expect_eq(fault->err, NK_IO);
    cr_expect_str_eq(fault->file, "raft/0000000000000001.log");
    cr_expect_eq(fault->offset, 512);
    uint64_t operations = sim_fs_operations(sim);
    cr_expect_eq(raftlog_write_and_sync(log), NK_IO);
    cr_expect_eq(sim_fs_operations(sim), operations, "no I/O may be attempted");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, recovered_records_are_durable_after_failed_sync)
{
    for (uint64_t seed = 0; seed < 200; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct sim_fs *sim = sim_fs_new(seed);
        struct raftlog *log = must_open(sim, NULL);
        stage_entry(log, 1, 1, "text");
        cr_assert(raftlog_begin_group_commit(log));
        sim_fs_fail_at(sim, 2, NK_IO);
        cr_assert_eq(raftlog_write_and_sync(log), NK_IO);
        raftlog_close(&log);
        sim_fs_kill(sim);
        static struct transcript before;
        static struct transcript after;
        log = must_open(sim, &before);
        raftlog_close(&log);
        cr_assert_eq(before.count, 1);
        sim_fs_crash(sim, &prng);
        log = must_open(sim, &after);
        raftlog_close(&log);
        cr_assert_str_eq(before.text, after.text, "seed %zu", (size_t)seed);
        sim_fs_free(&sim);
    }
}

/* Creates a log with three segments, the last of which contains three group commits. */
static struct sim_fs *three_segments(void)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    for (uint64_t i = 1; i <= 5; i++) {
        stage_entry(log, 1, 2 * i, "abcdefgh");
        stage_bulk(log, 1, 2 * i + 1, i <= 2 ? 3000 : 200);
        write_group_commit(log);
    }
    raftlog_close(&log);
    expect_files(
        sim,
        "0000000000000001.log\n0000000000000002.log\n0000000000000003.log\n0000000000000003.top\n");
    return sim;
}

Test(raftlog, rejects_missing_segment)
{
    static struct transcript transcript;
    struct raftlog_fault fault = {0};
    struct sim_fs *sim = three_segments();
    struct nk_fs fs = sim_fs_handle(sim);
    cr_assert_eq(nk_fs_remove(&fs, "raft/0000000000000002.log"), NK_OK);
    cr_expect_eq(try_open(sim, &transcript, &fault), NK_CORRUPT);
    cr_expect_str_eq(fault.file, "raft/0000000000000002.log");
    sim_fs_free(&sim);
}

Test(raftlog, rejects_missing_newest_segment)
{
    static struct transcript transcript;
    struct raftlog_fault fault = {0};

    /* Remove the newest segment, first alone and then together with its predecessors. */
    for (uint64_t last = 3; last > 0; last--) {
        struct sim_fs *sim = three_segments();
        struct nk_fs fs = sim_fs_handle(sim);
        for (uint64_t i = last; i <= 3; i++) {
            char name[64];
            (void)snprintf(name, sizeof name, "raft/%016llx.log", (unsigned long long)i);
            cr_assert_eq(nk_fs_remove(&fs, name), NK_OK);
        }
        cr_expect_eq(try_open(sim, &transcript, &fault), NK_CORRUPT);
        cr_expect_str_eq(fault.file, "raft/0000000000000003.log");
        cr_expect_eq(transcript.count, 0);
        cr_expect(sim_fs_exists(sim, "raft/0000000000000003.top"),
                  "the files must not be modified");
        sim_fs_free(&sim);
    }
}

/* The marker file only helps to detect a missing segment. The log is complete without it. */
Test(raftlog, recreates_missing_marker_file)
{
    struct sim_fs *sim = three_segments();
    struct nk_fs fs = sim_fs_handle(sim);
    cr_assert_eq(nk_fs_remove(&fs, "raft/0000000000000003.top"), NK_OK);
    static struct transcript transcript;
    struct raftlog *log = must_open(sim, &transcript);
    cr_expect_eq(transcript.count, 10);
    raftlog_close(&log);
    expect_files(sim, "0000000000000001.log\n0000000000000002.log\n0000000000000003.log\n"
                      "0000000000000003.top\n");
    sim_fs_free(&sim);
}

Test(raftlog, rejects_spares_without_segments)
{
    static struct transcript transcript;
    struct sim_fs *sim = three_segments();
    struct nk_fs fs = sim_fs_handle(sim);
    cr_assert_eq(nk_fs_rename(&fs, "raft/0000000000000001.log", "raft/0000000000000001.old"),
                 NK_OK);
    cr_assert_eq(nk_fs_remove(&fs, "raft/0000000000000002.log"), NK_OK);
    cr_assert_eq(nk_fs_remove(&fs, "raft/0000000000000003.log"), NK_OK);
    cr_expect_eq(try_open(sim, &transcript, NULL), NK_CORRUPT);
    sim_fs_free(&sim);
}

/* Sets the format version of the newest segment, and checks that the log is rejected unmodified. */
static void expect_version_rejected(uint8_t version, enum nk_err expected, const char *message)
{
    static struct transcript transcript;
    struct raftlog_fault fault = {0};
    struct sim_fs *sim = three_segments();
    struct nk_buf before = {0};
    sim_fs_read(sim, "raft/0000000000000003.log", &before);
    before.data[8] = version;
    memset(before.data + 12, 0, 4);
    uint32_t crc = nk_crc32c(nk_bytes_of(before.data, 512));
    nk_put_u32(before.data + 12, crc);
    struct nk_fs fs = sim_fs_handle(sim);
    cr_assert_eq(nk_fs_remove(&fs, "raft/0000000000000003.log"), NK_OK);
    sim_fs_put(sim, "raft/0000000000000003.log", nk_buf_bytes(&before));
    cr_expect_eq(try_open(sim, &transcript, &fault), expected);
    cr_expect_eq(fault.err, expected);
    cr_expect_not_null(strstr(fault.what, message), "%s", fault.what);
    cr_expect_eq(transcript.count, 0);
    struct nk_buf after = {0};
    sim_fs_read(sim, "raft/0000000000000003.log", &after);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&before), nk_buf_bytes(&after)));
    nk_buf_deinit(&before);
    nk_buf_deinit(&after);
    sim_fs_free(&sim);
}

Test(raftlog, rejects_newer_format_without_modifying_it)
{
    expect_version_rejected(RAFTLOG_FORMAT_VERSION + 1, NK_FORMAT_TOO_NEW, "newer version");
}

Test(raftlog, rejects_older_format_without_modifying_it)
{
    expect_version_rejected(RAFTLOG_FORMAT_VERSION - 1, NK_CORRUPT, "corrupt");
}

/* Creates a log with one group commit, whose second record has the given kind. */
static struct sim_fs *log_with_kind(uint8_t kind)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_entry(log, 1, 1, "one");
    stage_entry(log, 1, 2, "two");
    stage_entry(log, 1, 3, "three");
    write_group_commit(log);
    raftlog_close(&log);
    struct nk_buf file = {0};
    sim_fs_read(sim, "raft/0000000000000001.log", &file);
    uint8_t *batch = file.data + RAFTLOG_SECTOR_BYTES;
    batch[RAFTLOG_BATCH_HEADER_BYTES + RAFTLOG_RECORD_HEADER_BYTES + strlen("one") + 4] = kind;
    (void)raftlog_batch_seal(batch);
    struct nk_fs fs = sim_fs_handle(sim);
    cr_assert_eq(nk_fs_remove(&fs, "raft/0000000000000001.log"), NK_OK);
    sim_fs_put(sim, "raft/0000000000000001.log", nk_buf_bytes(&file));
    nk_buf_deinit(&file);
    return sim;
}

Test(raftlog, skips_unknown_optional_records)
{
    static struct transcript transcript;
    struct sim_fs *sim = log_with_kind(200);
    struct raftlog *log = must_open(sim, &transcript);
    cr_expect_str_eq(transcript.text, "entry 1 1.1 2 3:one\nentry 1 1.3 2 5:three\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, rejects_unknown_required_records)
{
    static struct transcript transcript;
    struct raftlog_fault fault = {0};
    struct sim_fs *sim = log_with_kind(100);
    cr_expect_eq(try_open(sim, &transcript, &fault), NK_FORMAT_TOO_NEW);
    cr_expect_str_eq(fault.what, "record was written by a newer version");
    sim_fs_free(&sim);
}

Test(raftlog, ignores_foreign_files)
{
    struct sim_fs *sim = sim_fs_new(1);
    sim_fs_put(sim, "raft/LOCK", nk_bytes_of_string("x"));
    sim_fs_put(sim, "raft/00000000000000zz.log", nk_bytes_of_string("x"));
    sim_fs_put(sim, "raft/0000000000000000.log", nk_bytes_of_string("x"));
    struct raftlog *log = must_open(sim, NULL);
    raftlog_close(&log);
    expect_files(sim, "0000000000000000.log\n0000000000000001.log\n0000000000000001."
                      "top\n00000000000000zz.log\nLOCK\n");
    sim_fs_free(&sim);
}

/* Flips one bit in each byte of each segment in turn. */
Test(raftlog, bit_flip_never_yields_wrong_record)
{
    struct sim_fs *source = three_segments();
    static struct transcript original;
    static struct transcript transcript;
    cr_assert_eq(try_open(source, &original, NULL), NK_OK);
    cr_assert_eq(original.count, 10);
    struct nk_buf files[3] = {{0}};
    static char names[3][32];
    for (size_t i = 0; i < 3; i++) {
        (void)snprintf(names[i], sizeof names[i], "raft/%016zx.log", i + 1);
        sim_fs_read(source, names[i], &files[i]);
    }
    size_t corrupt = 0;
    size_t cut = 0;
    size_t harmless = 0;
    for (size_t i = 0; i < 3; i++) {
        for (size_t offset = 0; offset < files[i].size; offset++) {
            struct sim_fs *sim = sim_fs_new(1);
            for (size_t j = 0; j < 3; j++) {
                sim_fs_put(sim, names[j], nk_buf_bytes(&files[j]));
            }
            sim_fs_flip_bits(sim, names[i], offset, (uint8_t)(1 << offset % 8));
            struct raftlog_fault fault = {0};
            enum nk_err err = try_open(sim, &transcript, &fault);
            if (err == NK_CORRUPT) {
                /* The records after the corrupt batch have been visited too. */
                for (const char *line = strtok(transcript.text, "\n"); line != NULL;
                     line = strtok(NULL, "\n")) {
                    cr_assert_not_null(strstr(original.text, line));
                }
                cr_assert_str_eq(fault.file, names[i], "%zu %s", offset, fault.what);
                corrupt++;
            } else {
                cr_assert_eq(err, NK_OK);
                cr_assert_eq(memcmp(original.text, transcript.text, transcript.size), 0);
                cr_assert(transcript.count == 10 || transcript.count == 8, "%s %zu", names[i],
                          offset);
                cr_assert(transcript.count == 10 || i == 2,
                          "only the last group commit may be truncated");
                *(transcript.count == 10 ? &harmless : &cut) += 1;
            }
            sim_fs_free(&sim);
        }
    }
    for (size_t i = 0; i < 3; i++) {
        nk_buf_deinit(&files[i]);
    }
    cr_expect_gt(corrupt, 3 * 512 + 2 * 3000);
    cr_expect_eq(cut, 32 + 2 * 28 + 8 + 200, "the last group commit, without its padding");
    cr_expect_gt(harmless, 0);
    sim_fs_free(&source);
}

/* The first batch of a group commit is torn, and the others are intact. The intact batches must
 * never reappear. */
Test(raftlog, discards_intact_batches_after_torn_batch)
{
    static const struct raftlog_options large = {.segment_bytes = 16 << 20, .recycled_max = 0};
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    static struct transcript transcript;
    struct raftlog *log = NULL;
    cr_assert_eq(raftlog_open(&fs, "raft", &large, visit, &transcript, &log, NULL), NK_OK);
    stage_entry(log, 1, 1, "kept");
    write_group_commit(log);
    for (uint64_t i = 2; i <= 4; i++) {
        stage_bulk(log, 1, i, 900000);
    }
    write_group_commit(log);
    raftlog_close(&log);
    sim_fs_flip_bits(sim, "raft/0000000000000001.log", 1024 + 5000, 1);

    memset(&transcript, 0, sizeof transcript);
    cr_assert_eq(raftlog_open(&fs, "raft", &large, visit, &transcript, &log, NULL), NK_OK);
    cr_expect_str_eq(transcript.text, "entry 1 1.1 2 4:kept\n");
    const struct raftlog_torn_tail *cut = raftlog_torn_tail(log);
    cr_assert_not_null(cut);
    cr_expect_eq(cut->offset, 1024);
    cr_expect_gt(cut->size_bytes, 3 * 900000, "the intact batches must be included");

    /* Write the same bytes as the torn batch, which would make the old batches valid again. */
    stage_bulk(log, 1, 2, 900000);
    write_group_commit(log);
    raftlog_close(&log);

    memset(&transcript, 0, sizeof transcript);
    cr_assert_eq(raftlog_open(&fs, "raft", &large, visit, &transcript, &log, NULL), NK_OK);
    cr_expect_str_eq(transcript.text, "entry 1 1.1 2 4:kept\nentry 1 1.2 0 900000:xxxxxxxx\n");
    raftlog_close(&log);
    sim_fs_free(&sim);
}

/* A torn tail is truncated, but it must be reported because corruption of an acknowledged group
 * commit looks the same. */
Test(raftlog, reports_location_of_torn_tail)
{
    /* The offsets cover the batch header, the record header and the payload of the last group
     * commit. */
    static const uint64_t offsets[] = {0, 5, 9, 17, 25, 40, 100, 700};
    for (size_t i = 0; i < NK_COUNT_OF(offsets); i++) {
        struct sim_fs *sim = sim_fs_new(1);
        struct raftlog *log = must_open(sim, NULL);
        stage_entry(log, 1, 1, "one");
        write_group_commit(log);
        stage_bulk(log, 1, 2, 700);
        write_group_commit(log);
        raftlog_close(&log);
        static struct transcript transcript;
        log = must_open(sim, &transcript);
        cr_expect_null(raftlog_torn_tail(log), "the log is still intact");
        cr_expect_eq(transcript.count, 2);
        raftlog_close(&log);

        sim_fs_flip_bits(sim, "raft/0000000000000001.log", 1024 + offsets[i], 1);
        log = must_open(sim, &transcript);
        cr_expect_eq(transcript.count, 1);
        const struct raftlog_torn_tail *cut = raftlog_torn_tail(log);
        cr_assert_not_null(cut, "case %zu", i);
        cr_expect_str_eq(cut->file, "raft/0000000000000001.log");
        cr_expect_eq(cut->offset, 1024, "case %zu", i);
        cr_expect_eq(cut->size_bytes, 1024, "case %zu: %llu", i,
                     (unsigned long long)cut->size_bytes);
        raftlog_close(&log);
        sim_fs_free(&sim);
    }
}

/* Stale data from a previous use of the file is not reported as a torn tail, but a batch of the
 * current segment is. */
Test(raftlog, stale_data_in_recycled_segment_is_not_torn_tail)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    uint64_t index = 1;
    for (; index <= 60; index++) {
        stage_bulk(log, 1, index, 700);
        raftlog_release(log, 1, index - 1, 0);
        write_group_commit(log);
        raftlog_close(&log);
        log = must_open(sim, NULL);
        cr_expect_null(raftlog_torn_tail(log), "after %llu", (unsigned long long)index);
    }
    raftlog_close(&log);
    cr_assert(!sim_fs_exists(sim, "raft/0000000000000001.log"));
    struct nk_buf names = {0};
    sim_fs_list(sim, "raft", &names);
    nk_buf_append_u8(&names, '\0');
    char name[64] = "raft/";
    char *newest = NULL;
    for (char *at = strtok((char *)names.data, "\n"); at != NULL; at = strtok(NULL, "\n")) {
        if (strstr(at, ".log") != NULL && (newest == NULL || strcmp(at, newest) > 0)) {
            newest = at;
        }
    }
    cr_assert_not_null(newest);
    strncat(name, newest, sizeof name - 6);
    nk_buf_deinit(&names);

    /* Corrupt the first group commit of the newest segment. */
    sim_fs_flip_bits(sim, name, 512 + 100, 1);
    static struct transcript transcript;
    struct raftlog_fault fault = {0};
    enum nk_err err = try_open(sim, &transcript, &fault);

    /* The open succeeds only if that was also the last group commit. */
    if (err == NK_OK) {
        log = must_open(sim, &transcript);
        cr_expect_not_null(raftlog_torn_tail(log));
        raftlog_close(&log);
    } else {
        cr_expect_eq(err, NK_CORRUPT);
    }
    sim_fs_free(&sim);
}

Test(raftlog, stale_data_that_resembles_a_batch_header_is_not_torn_tail)
{
    static const char name[] = "raft/0000000000000002.log";
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    for (uint64_t index = 1;
         !sim_fs_exists(sim, name) || sim_fs_exists(sim, "raft/0000000000000001.log"); index++) {
        stage_entry(log, 1, index, "entry");
        raftlog_release(log, 1, index - 1, 0);
        write_group_commit(log);
    }
    raftlog_close(&log);

    /* The second of the appended sectors has a plausible length and the segment's number. */
    uint8_t stale[2 * RAFTLOG_SECTOR_BYTES] = {0};
    nk_put_u32(stale + RAFTLOG_SECTOR_BYTES + 4, 100);
    nk_put_u32(stale + RAFTLOG_SECTOR_BYTES + 8, 2);
    struct nk_buf contents = {0};
    sim_fs_read(sim, name, &contents);
    cr_assert_eq(contents.size % RAFTLOG_SECTOR_BYTES, 0);
    nk_buf_append(&contents, nk_bytes_of(stale, sizeof stale));
    sim_fs_put(sim, name, nk_buf_bytes(&contents));
    nk_buf_deinit(&contents);

    log = must_open(sim, NULL);
    cr_expect_null(raftlog_torn_tail(log));
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, exists_does_not_create_log)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    bool exists = true;
    cr_assert_eq(raftlog_exists(&fs, "raft", &exists), NK_OK);
    cr_expect(!exists);
    cr_expect(!sim_fs_exists(sim, "raft"));
    struct raftlog *log = must_open(sim, NULL);
    raftlog_close(&log);
    cr_assert_eq(raftlog_exists(&fs, "raft", &exists), NK_OK);
    cr_expect(exists);
    cr_assert_eq(nk_fs_remove(&fs, "raft/0000000000000001.log"), NK_OK);
    cr_assert_eq(raftlog_exists(&fs, "raft", &exists), NK_OK);
    cr_expect(!exists, "a directory without segments is not a log");
    sim_fs_free(&sim);
}

/* The existence of the second group commit proves that the corrupt first group commit had been
 * synced. */
Test(raftlog, rejects_corrupt_commit_before_later_commit)
{
    static struct transcript transcript;
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_entry(log, 1, 1, "one");
    write_group_commit(log);
    stage_entry(log, 1, 2, "two");
    write_group_commit(log);
    raftlog_close(&log);
    sim_fs_flip_bits(sim, "raft/0000000000000001.log", 512 + 40, 1);
    struct nk_buf before = {0};
    sim_fs_read(sim, "raft/0000000000000001.log", &before);
    struct raftlog_fault fault = {0};
    cr_expect_eq(try_open(sim, &transcript, &fault), NK_CORRUPT);
    cr_expect_eq(fault.offset, 512);
    struct nk_buf after = {0};
    sim_fs_read(sim, "raft/0000000000000001.log", &after);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&before), nk_buf_bytes(&after)),
              "the files must not be modified");
    nk_buf_deinit(&before);
    nk_buf_deinit(&after);
    sim_fs_free(&sim);
}

Test(raftlog, sync_marker_distinguishes_corruption_from_torn_write)
{
    static struct transcript transcript;
    const struct raftlog_options with_markers = {.segment_bytes = 4096, .sync_markers = true};
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    struct raftlog *log;
    cr_assert_eq(raftlog_open(&fs, "raft", &with_markers, visit, &transcript, &log, NULL), NK_OK);
    stage_entry(log, 1, 1, "one");
    write_group_commit(log);
    raftlog_close(&log);
    log = must_open(sim, &transcript);
    cr_expect_eq(transcript.count, 1);
    cr_expect_null(raftlog_torn_tail(log), "the sync marker must not be reported as a torn tail");
    raftlog_close(&log);
    for (uint64_t offset = 512; offset < 512 + 32 + 28 + 3; offset++) {
        struct raftlog_fault fault = {0};
        sim_fs_flip_bits(sim, "raft/0000000000000001.log", offset, 1);
        cr_expect_eq(try_open(sim, &transcript, &fault), NK_CORRUPT);
        cr_expect_eq(fault.offset, 512);
        sim_fs_flip_bits(sim, "raft/0000000000000001.log", offset, 1);
    }
    sim_fs_free(&sim);
}

/* The last group commit holds the only copy of the vote when the power fails. */
Test(raftlog, syncs_marker_before_dropping_segment)
{
    static struct transcript transcript;
    const struct raftlog_options with_markers = {.segment_bytes = 4096, .sync_markers = true};
    for (uint64_t seed = 1; seed <= 50; seed++) {
        struct sim_fs *sim = sim_fs_new(seed);
        struct nk_fs fs = sim_fs_handle(sim);
        struct raftlog *log;
        cr_assert_eq(raftlog_open(&fs, "raft", &with_markers, visit, &transcript, &log, NULL),
                     NK_OK);
        stage_state(log, 1, 4, 2);
        stage_bulk(log, 1, 1, 2500);
        write_group_commit(log);

        /* This entry fills the second segment up to byte 3,072. */
        stage_bulk(log, 1, 2, 2200);
        write_group_commit(log);
        raftlog_release(log, 1, 1, 0);
        write_group_commit(log);
        cr_assert_not(sim_fs_exists(sim, "raft/0000000000000001.log"));
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        sim_fs_crash(sim, &prng);
        raftlog_close(&log);
        sim_fs_flip_bits(sim, "raft/0000000000000002.log", 3072 + 40, 1);
        struct raftlog_fault fault = {0};
        cr_assert_eq(try_open(sim, &transcript, &fault), NK_CORRUPT, "%s", transcript.text);
        cr_assert_eq(fault.offset, 3072);
        sim_fs_free(&sim);
    }
}

Test(raftlog, rejects_log_that_ends_before_sync_marker)
{
    static struct transcript transcript;
    const struct raftlog_options with_markers = {.segment_bytes = 4096, .sync_markers = true};
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    struct raftlog *log;
    cr_assert_eq(raftlog_open(&fs, "raft", &with_markers, visit, &transcript, &log, NULL), NK_OK);
    for (uint64_t index = 1; index <= 3; index++) {
        stage_entry(log, 1, index, "one");
        write_group_commit(log);
    }
    raftlog_close(&log);
    struct nk_file *file = NULL;
    cr_assert_eq(nk_fs_open(&fs, "raft/0000000000000001.log", NK_FS_WRITE, &file), NK_OK);
    for (uint64_t end = 3 * 512; end >= 512; end -= 512) {
        struct raftlog_fault fault = {0};
        cr_assert_eq(nk_fs_truncate(&fs, file, end), NK_OK);
        cr_expect_eq(try_open(sim, &transcript, &fault), NK_CORRUPT);
        cr_expect_eq(fault.offset, end);
    }
    nk_fs_close(&fs, &file);
    sim_fs_flip_bits(sim, "raft/0000000000000001.top", 9, 1);

    /* A corrupt sync marker is ignored. */
    log = must_open(sim, &transcript);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, ignores_stale_records_in_recycled_segment)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    for (uint64_t i = 1; i <= 60; i++) {
        stage_bulk(log, 1, i, 700);
        raftlog_release(log, 1, i - 1, 0);
        write_group_commit(log);
        if (i % 5 == 0) {
            raftlog_close(&log);
            static struct transcript transcript;
            log = must_open(sim, &transcript);
            cr_assert_leq(transcript.count, 8, "group commit %zu", (size_t)i);
        }
    }
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, updates_statistics)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_entry(log, 1, 1, "a");
    stage_entry(log, 1, 2, "b");
    write_group_commit(log);
    struct raftlog_stats *stats = raftlog_stats(log);
    cr_expect_eq(nk_counter_get(&stats->records), 2);
    cr_expect_eq(nk_counter_get(&stats->bytes), 512);
    cr_expect_eq(nk_counter_get(&stats->syncs), 1);
    cr_expect_eq(nk_gauge_get(&stats->segments), 1);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog, concurrent_group_commit_aborts, .signal = SIGABRT)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    stage_entry(log, 1, 1, "");
    (void)raftlog_begin_group_commit(log);
    (void)raftlog_begin_group_commit(log);
}

Test(raftlog, staging_forget_record_aborts, .signal = SIGABRT)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = must_open(sim, NULL);
    struct raftlog_record record = {.kind = RAFTLOG_FORGET, .shard = 1};
    raftlog_stage(log, &record);
}
