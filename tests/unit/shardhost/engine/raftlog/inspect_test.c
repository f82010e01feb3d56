#include <criterion/criterion.h>

#include "services/shardhost/engine/raftlog/raftlog.h"
#include "tests/sim/env/fs.h"

TestSuite(raftlog_inspect, .timeout = 20);

static void ignore(void *, const struct raftlog_record *)
{
}

static void collect_line(void *ctx, struct nk_bytes line)
{
    nk_buf_append(ctx, line);
}

/* Writes three group commits and corrupts the second one. */
Test(raftlog_inspect, continues_past_corrupt_batch)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    const struct raftlog_options options = {.segment_bytes = 4096};
    struct raftlog *log = NULL;
    cr_assert_eq(raftlog_open(&fs, "raft", &options, ignore, NULL, &log, NULL), NK_OK);
    for (uint64_t index = 1; index <= 3; index++) {
        struct raftlog_record record = {
            .kind = RAFTLOG_ENTRY, .shard = 7, .term = 1, .index = index};
        raftlog_stage(log, &record);
        if (index == 3) {
            raftlog_stage_checkpoint(log);
        }
        cr_assert(raftlog_begin_group_commit(log));
        cr_assert_eq(raftlog_write_and_sync(log), NK_OK);
        raftlog_end_group_commit(log);
    }
    raftlog_close(&log);
    sim_fs_flip_bits(sim, "raft/0000000000000001.log", 1030, 1);
    struct nk_buf text = {0};
    const struct raftlog_inspect inspect = {
        .fs = &fs, .prefix = "data/", .write = collect_line, .ctx = &text};
    uint64_t corruption_count = 0;
    cr_assert_eq(raftlog_inspect(&inspect, "raft/0000000000000001.log", &corruption_count), NK_OK);
    cr_expect_eq(corruption_count, 1);
    nk_buf_append_u8(&text, 0);
    cr_expect_str_eq((const char *)text.data,
                     "segment sequence=1 bytes=2560 version=3 previous_length=0\n"
                     "batch offset=512 bytes=60 commit_start=512 records=1\n"
                     "entry shard=7 version=1.1 kind=0 bytes=0\n"
                     "CORRUPT data/raft/0000000000000001.log at 1024: corrupt batch followed by "
                     "synced data\n"
                     "batch offset=1536 bytes=600 commit_start=1536 records=2\n"
                     "entry shard=7 version=1.3 kind=0 bytes=0\n"
                     "checkpoint buckets=7\n"
                     "total batches=2 records=3\n"
                     "end corruptions=1\n");
    nk_buf_deinit(&text);
    sim_fs_free(&sim);
}
