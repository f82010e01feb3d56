/* Tests that recovery skips a corrupt batch only if a checkpoint proves it obsolete, and that a
 * salvage reports every loss. Each group commit of the directed tests is one batch. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"

#include "model.h"

TestSuite(raftlog_checkpoint, .timeout = 120);

static const struct raftlog_options options = {.segment_bytes = 16384, .sync_markers = true};

struct fixture {
    struct sim_fs *sim;
    struct nk_fs fs;
    struct raftlog *log;
    size_t record_count;
    size_t gap_count;
};

static void count_record(void *visitor, const struct raftlog_record *)
{
    ((struct fixture *)visitor)->record_count++;
}

static void count_gap(void *visitor)
{
    ((struct fixture *)visitor)->gap_count++;
}

static enum nk_err reopen(struct fixture *fixture)
{
    raftlog_close(&fixture->log);
    return raftlog_open(&fixture->fs, "raft", &options, count_record, fixture, &fixture->log, NULL);
}

static struct raftlog_losses salvage(struct fixture *fixture)
{
    fixture->record_count = fixture->gap_count = 0;
    struct raftlog_losses losses;
    const struct raftlog_salvage visitor = {count_record, count_gap, fixture};
    cr_assert_eq(raftlog_salvage(&fixture->fs, "raft", &visitor, &losses, NULL), NK_OK);
    return losses;
}

/* Returns the location of the last sector of the group commit. */
static struct raftlog_location commit(struct raftlog *log)
{
    cr_assert(raftlog_begin_group_commit(log));
    cr_assert_eq(raftlog_write_and_sync(log), NK_OK);
    raftlog_end_group_commit(log);
    return (struct raftlog_location){raftlog_durable_position(log) >> 32,
                                     raftlog_newest_bytes(log) - 512};
}

static struct raftlog_location write_record(struct raftlog *log, enum raftlog_kind kind,
                                            uint32_t shard, uint64_t term, uint64_t index)
{
    raftlog_stage(log, &(struct raftlog_record){kind, shard, term, index, 0, {0}, {0}});
    return commit(log);
}

static struct raftlog_location write_entry(struct fixture *fixture, uint32_t shard, uint64_t term,
                                           uint64_t index)
{
    return write_record(fixture->log, RAFTLOG_ENTRY, shard, term, index);
}

static void write_checkpoint(struct fixture *fixture)
{
    raftlog_stage_checkpoint(fixture->log);
    (void)commit(fixture->log);
}

static void corrupt(struct sim_fs *sim, const char *directory, struct raftlog_location place)
{
    char name[64];
    (void)snprintf(name, sizeof name, "%s/%016" PRIx64 ".log", directory, place.segment);
    sim_fs_flip_bits(sim, name, place.offset, 1);
}

/* Shard 1 has a vote. Shard 2 has a vote and an entry that it never releases. */
static void open_fixture(struct fixture *fixture)
{
    *fixture = (struct fixture){.sim = sim_fs_new(1)};
    fixture->fs = sim_fs_handle(fixture->sim);
    cr_assert_eq(reopen(fixture), NK_OK);
    (void)write_record(fixture->log, RAFTLOG_STATE, 1, 1, 0);
    (void)write_record(fixture->log, RAFTLOG_STATE, 2, 1, 0);
    (void)write_entry(fixture, 2, 1, 1);
}

static void close_fixture(struct fixture *fixture)
{
    raftlog_close(&fixture->log);
    sim_fs_free(&fixture->sim);
}

/* Corrupts a batch and checks that the log is rejected because of shard 1 alone. */
static void expect_needed(struct fixture *fixture, struct raftlog_location place)
{
    write_checkpoint(fixture);
    corrupt(fixture->sim, "raft", place);
    cr_expect_eq(reopen(fixture), NK_CORRUPT);
    struct raftlog_losses losses = salvage(fixture);
    cr_expect(losses.rejected);
    cr_expect_eq(losses.buckets, 1 << 1);
    close_fixture(fixture);
}

Test(raftlog_checkpoint, skips_released_entries_and_superseded_votes)
{
    for (int closed = 0; closed < 2; closed++) {
        struct fixture fixture;
        open_fixture(&fixture);
        struct raftlog_location entry = write_entry(&fixture, 1, 1, 1);
        struct raftlog_location vote = write_record(fixture.log, RAFTLOG_STATE, 2, 2, 0);
        (void)write_entry(&fixture, 1, 1, 2);
        (void)write_record(fixture.log, RAFTLOG_STATE, 2, 3, 0);
        if (closed) {
            raftlog_close_segment(fixture.log);
        }
        cr_expect_not(raftlog_checkpoint_is_outdated(fixture.log));
        raftlog_release(fixture.log, 1, 1, 1);
        cr_expect(raftlog_checkpoint_is_outdated(fixture.log));
        write_checkpoint(&fixture);
        raftlog_stage_checkpoint(fixture.log);
        cr_expect_eq(raftlog_staged_bytes(fixture.log), 0);

        corrupt(fixture.sim, "raft", entry);
        corrupt(fixture.sim, "raft", vote);
        for (uint64_t index = 3; index < 6; index++) {
            cr_assert_eq(reopen(&fixture), NK_OK);
            cr_assert_not_null(raftlog_skipped_batch(fixture.log));
            cr_expect_eq(raftlog_skipped_batch(fixture.log)->offset, entry.offset);
            cr_expect_eq(write_entry(&fixture, 1, 1, index).segment, 2);
        }
        cr_expect_not(salvage(&fixture).rejected);

        /* Followers are served only from the segments after the gap. */
        struct raftlog_location place;
        cr_expect_not(raftlog_find(fixture.log, 1, 2, &place));
        cr_expect_eq(raftlog_term(fixture.log, 2, 1), 0);
        cr_expect(raftlog_find(fixture.log, 1, 3, &place) && place.segment == 2);
        close_fixture(&fixture);
    }
}

Test(raftlog_checkpoint, an_earlier_checkpoint_proves_nothing)
{
    struct fixture fixture;
    open_fixture(&fixture);
    write_checkpoint(&fixture);
    struct raftlog_location entry = write_entry(&fixture, 1, 1, 1);
    raftlog_release(fixture.log, 1, 1, 1);
    (void)write_record(fixture.log, RAFTLOG_STATE, 1, 2, 0);
    corrupt(fixture.sim, "raft", entry);
    cr_expect_eq(reopen(&fixture), NK_CORRUPT);
    cr_expect_eq(salvage(&fixture).buckets, UINT64_MAX);
    close_fixture(&fixture);
}

Test(raftlog_checkpoint, rejects_the_loss_of_any_unreleased_entry)
{
    for (size_t lost = 1; lost < 4; lost++) {
        struct fixture fixture;
        open_fixture(&fixture);
        struct raftlog_location entries[4];
        for (size_t i = 0; i < NK_COUNT_OF(entries); i++) {
            entries[i] = write_entry(&fixture, 1, 1, i + 1);
        }
        raftlog_release(fixture.log, 1, 1, 1);
        expect_needed(&fixture, entries[lost]);
    }
}

Test(raftlog_checkpoint, rejects_the_loss_of_the_last_vote)
{
    struct fixture fixture;
    open_fixture(&fixture);
    expect_needed(&fixture, write_record(fixture.log, RAFTLOG_STATE, 1, 1, 5));
}

/* Without entry 2.2, the remaining entries 1.1, 1.2 and 2.3 look like a valid log. */
Test(raftlog_checkpoint, rejects_the_loss_of_an_overwrite)
{
    struct fixture fixture;
    open_fixture(&fixture);
    (void)write_entry(&fixture, 1, 1, 1);
    (void)write_entry(&fixture, 1, 1, 2);
    struct raftlog_location overwrite = write_entry(&fixture, 1, 2, 2);
    (void)write_entry(&fixture, 1, 2, 3);
    expect_needed(&fixture, overwrite);
}

Test(raftlog_checkpoint, rejects_the_loss_of_a_forget_record)
{
    struct fixture fixture;
    open_fixture(&fixture);
    raftlog_forget(fixture.log, 1);
    expect_needed(&fixture, commit(fixture.log));
}

Test(raftlog_checkpoint, salvage_continues_after_missing_segments_and_corrupt_headers)
{
    struct fixture fixture;
    open_fixture(&fixture);
    for (uint64_t index = 1; index <= 3; index++) {
        raftlog_close_segment(fixture.log);
        (void)write_entry(&fixture, 1, 1, index);
    }
    raftlog_close(&fixture.log);
    cr_expect_not(salvage(&fixture).rejected);

    corrupt(fixture.sim, "raft", (struct raftlog_location){1, 0});
    struct raftlog_losses losses = salvage(&fixture);
    cr_expect(losses.rejected && losses.buckets == 0 && fixture.record_count == 6);

    sim_fs_remove(fixture.sim, "raft/0000000000000002.log");
    cr_expect_eq(salvage(&fixture).buckets, UINT64_MAX);
    cr_expect(fixture.record_count == 5 && fixture.gap_count == 1);

    sim_fs_remove(fixture.sim, "raft/0000000000000004.log");
    cr_expect(salvage(&fixture).rejected && fixture.record_count == 4 && fixture.gap_count == 2);

    sim_fs_remove(fixture.sim, "raft");
    cr_expect(salvage(&fixture).rejected && fixture.record_count == 0 && fixture.gap_count == 1);
    close_fixture(&fixture);
}

/* ---- Random histories ---- */

static void write_pending(struct model *model)
{
    while (model->running || model_begin(model)) {
        cr_assert_eq(model_write(model), NK_OK);
    }
}

/* Opens a copy of the log in which one sector is corrupt. model_open fails the test if the log
 * opens with anything but the acknowledged state. Returns whether a batch was skipped. */
static bool opens_without(const struct model *model, const struct sim_fs *sim,
                          struct raftlog_location place)
{
    struct sim_fs *copy = sim_fs_copy(sim, 1);
    struct model *reader = nk_alloc(sizeof *reader);
    *reader = *model;
    corrupt(copy, "data/raft", place);
    bool skipped = model_open(reader, copy) == NK_OK && raftlog_skipped_batch(reader->log) != NULL;
    model_close(reader);
    nk_free(reader);
    sim_fs_free(&copy);
    return skipped;
}

static size_t count_skippable_sectors(const struct model *model, const struct sim_fs *sim,
                                      uint64_t newest)
{
    size_t count = 0;
    struct nk_buf file = {0};
    for (uint64_t segment = 1; segment <= newest; segment++) {
        char name[64];
        (void)snprintf(name, sizeof name, "data/raft/%016" PRIx64 ".log", segment);
        nk_buf_clear(&file);
        if (sim_fs_exists(sim, name)) {
            sim_fs_read(sim, name, &file);
        }
        for (uint64_t offset = 512; offset < file.size; offset += 512) {
            count += opens_without(model, sim, (struct raftlog_location){segment, offset});
        }
    }
    nk_buf_deinit(&file);
    return count;
}

Test(raftlog_checkpoint, a_skip_never_changes_the_recovered_state)
{
    static struct model model;
    size_t skipped = 0;
    for (uint64_t seed = 1; seed <= 30; seed++) {
        struct sim_fs *sim = sim_fs_new(seed);
        struct nk_fs fs = sim_fs_handle(sim);
        cr_assert_eq(nk_fs_mkdir(&fs, "data"), NK_OK);
        model_init(&model, seed, &options);
        model.payload_bytes_max = 200;
        cr_assert_eq(model_open(&model, sim), NK_OK);
        for (uint32_t shard = 0; shard < MODEL_SHARDS; shard++) {
            model_state(&model, shard);
        }
        for (size_t step = 1; step <= 500; step++) {
            cr_assert_eq(model_step(&model), NK_OK);
            if (step % 70 == 0) {
                raftlog_stage_checkpoint(model.log);
            }
        }

        /* A vote that is superseded at once must always be skippable. */
        write_pending(&model);
        model_state(&model, 0);
        cr_assert(model_begin(&model));
        cr_assert_eq(model_write(&model), NK_OK);
        model_state(&model, 0);
        write_pending(&model);
        struct raftlog_location vote = {raftlog_durable_position(model.log) >> 32,
                                        raftlog_newest_bytes(model.log) - 512};
        model_state(&model, 0);
        raftlog_stage_checkpoint(model.log);
        write_pending(&model);
        uint64_t newest = raftlog_durable_position(model.log) >> 32;
        model_close(&model);
        char name[64];
        (void)snprintf(name, sizeof name, "data/raft/%016" PRIx64 ".log", vote.segment);
        cr_expect(!sim_fs_exists(sim, name) || opens_without(&model, sim, vote), "seed %d",
                  (int)seed);
        skipped += count_skippable_sectors(&model, sim, newest);
        sim_fs_free(&sim);
    }
    cr_expect_gt(skipped, 100);
}
