/* Tests how the log retains, locates and reads entries for lagging followers. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/shardhost/engine/raftlog/spans.h"
#include "tests/sim/env/fs.h"

TestSuite(raftlog_retained, .timeout = 20);

/* ---- Spans ---- */

static void add(struct raftlog_spans *spans, uint64_t segment, uint64_t index, uint64_t term)
{
    raftlog_spans_add(spans, segment, (struct raftlog_position){index, term});
}

static uint64_t term_of(const struct raftlog_spans *spans, uint64_t index)
{
    const struct raftlog_span *span = raftlog_spans_find(spans, index);
    return span != NULL ? span->term : 0;
}

Test(raftlog_retained, spans_map_entries_to_segment_and_term)
{
    struct raftlog_spans spans = {0};
    for (uint64_t index = 1; index <= 9; index++) {
        add(&spans, 1 + index / 4, index, index < 6 ? 1 : 2);
    }
    cr_expect_eq(spans.count, 4);
    cr_expect_eq(raftlog_spans_find(&spans, 5)->segment, 2);
    cr_expect_eq(term_of(&spans, 5), 1);
    cr_expect_eq(term_of(&spans, 6), 2);
    cr_expect_null(raftlog_spans_find(&spans, 10));
    raftlog_spans_trim(&spans, 2);
    cr_expect_null(raftlog_spans_find(&spans, 3));
    cr_expect_eq(spans.before.index, 3);
    cr_expect_eq(spans.before.term, 1);
    cr_expect_eq(raftlog_spans_find(&spans, 4)->segment, 2);
    raftlog_spans_deinit(&spans);
}

Test(raftlog_retained, entry_overwrites_later_entries)
{
    struct raftlog_spans spans = {0};
    for (uint64_t index = 1; index <= 9; index++) {
        add(&spans, index, index, index);
    }
    add(&spans, 10, 4, 20);
    cr_expect_eq(term_of(&spans, 3), 3);
    cr_expect_eq(term_of(&spans, 4), 20);
    cr_expect_null(raftlog_spans_find(&spans, 5));
    raftlog_spans_deinit(&spans);
}

/* After segments have been dropped, the log can start at any index, and even with overwritten
 * entries. */
Test(raftlog_retained, gap_discards_earlier_spans)
{
    struct raftlog_spans spans = {0};
    add(&spans, 3, 7, 1);
    add(&spans, 3, 8, 1);
    cr_expect_null(raftlog_spans_find(&spans, 7), "the preceding term is unknown");
    cr_expect_eq(term_of(&spans, 8), 1);
    add(&spans, 3, 5, 2);
    cr_expect_null(raftlog_spans_find(&spans, 5));
    add(&spans, 3, 6, 2);
    cr_expect_eq(term_of(&spans, 6), 2);
    add(&spans, 4, 30, 2);
    add(&spans, 4, 31, 2);
    cr_expect_null(raftlog_spans_find(&spans, 6));
    cr_expect_eq(term_of(&spans, 31), 2);
    raftlog_spans_deinit(&spans);
}

Test(raftlog_retained, snapshot_discards_conflicting_spans)
{
    const struct raftlog_position bases[] = {{5, 1}, {5, 3}, {9, 3}, {5, 3}};

    /* The first available index after each snapshot. */
    const uint64_t first[] = {1, 6, 10, 10};
    struct raftlog_spans spans = {0};
    for (uint64_t index = 1; index <= 6; index++) {
        add(&spans, 1, index, 1);
    }
    for (size_t i = 0; i < NK_COUNT_OF(bases); i++) {
        raftlog_spans_rebase(&spans, bases[i]);
        cr_expect_eq(spans.before.index + 1, first[i], "base %zu", i);
    }
    add(&spans, 2, 10, 3);
    cr_expect_eq(term_of(&spans, 10), 3);
    cr_expect_eq(spans.before.term, 3);
    raftlog_spans_deinit(&spans);
}

/* ---- Segments ---- */

static const struct raftlog_options options = {.segment_bytes = 4096};

static void ignore(void *, const struct raftlog_record *)
{
}

static struct raftlog *open_log(struct sim_fs *sim, uint64_t retained_max)
{
    struct nk_fs fs = sim_fs_handle(sim);
    struct raftlog *log = NULL;
    cr_assert_eq(raftlog_open(&fs, "raft", &options, ignore, NULL, &log, NULL), NK_OK);
    raftlog_set_retained_max(log, retained_max);
    return log;
}

static void commit(struct raftlog *log)
{
    cr_assert(raftlog_begin_group_commit(log));
    cr_assert_eq(raftlog_write_and_sync(log), NK_OK);
    raftlog_end_group_commit(log);
}

/* Appends entries that each fill most of a segment. */
static void append(struct raftlog *log, uint64_t first, uint64_t last, uint64_t term)
{
    static uint8_t payload[2500];
    for (uint64_t index = first; index <= last; index++) {
        struct raftlog_record record = {.kind = RAFTLOG_ENTRY,
                                        .shard = 1,
                                        .term = term,
                                        .index = index,
                                        .payload = nk_bytes_of(payload, sizeof payload)};
        raftlog_stage(log, &record);
        commit(log);
    }
}

struct seen {
    uint64_t indexes[32];
    size_t count;
};

static void collect_index(void *visitor, const struct raftlog_record *record)
{
    struct seen *seen = visitor;
    cr_assert_lt(seen->count, NK_COUNT_OF(seen->indexes));
    if (record->kind == RAFTLOG_ENTRY) {
        seen->indexes[seen->count++] = record->index;
    }
}

static struct seen read_from(struct raftlog *log, uint64_t index)
{
    struct seen seen = {0};
    struct raftlog_cursor reading;
    struct raftlog_location place;
    cr_assert(raftlog_find(log, 1, index, &place));
    while (raftlog_read_begin(log, place, &reading)) {
        cr_assert_eq(raftlog_read(log, &reading, 100, collect_index, &seen), NK_OK);
        place = reading.place;
    }
    return seen;
}

Test(raftlog_retained, retains_readable_segments_up_to_limit)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = open_log(sim, 10000);
    append(log, 1, 8, 1);
    raftlog_release(log, 1, 8, 1);
    append(log, 9, 9, 2);
    size_t segments;
    uint64_t retained = raftlog_retained(log, &segments);
    cr_expect_leq(retained, 10000);
    cr_expect_geq(segments, 2);
    struct raftlog_location place;
    cr_expect_not(raftlog_find(log, 1, 3, &place), "the segment exceeds the retention limit");
    struct seen seen = read_from(log, 8);
    cr_assert_eq(seen.count, 2);
    cr_expect_eq(seen.indexes[0], 8);
    cr_expect_eq(raftlog_term(log, 1, 8), 1);
    cr_expect_eq(raftlog_term(log, 1, 9), 2);

    raftlog_close(&log);
    log = open_log(sim, 10000);
    cr_expect_eq(read_from(log, 8).count, 2, "the entries must survive a restart");
    raftlog_release(log, 1, 8, 1);
    raftlog_set_retained_max(log, 0);
    commit(log);
    cr_expect_eq(raftlog_retained(log, &segments), 0);
    cr_expect_not(raftlog_find(log, 1, 8, &place));
    raftlog_close(&log);
    sim_fs_free(&sim);
}

static void collect_released(void *visitor, const struct raftlog_record *record)
{
    if (record->kind == RAFTLOG_STATE) {
        *(uint64_t *)visitor = record->state.released.index;
    }
}

/* A restart without tables loads all entries after the recorded released index into memory. */
Test(raftlog_retained, records_released_index_for_retained_segments)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    struct raftlog *log = open_log(sim, 100000);
    const struct raftlog_record state = {
        .kind = RAFTLOG_STATE, .shard = 1, .term = 1, .state.replica = 1};
    raftlog_stage(log, &state);
    for (uint64_t index = 1; index <= 8; index++) {
        append(log, index, index, 1);
        raftlog_release(log, 1, index, 1);
    }
    append(log, 9, 9, 1);
    size_t segments;
    cr_expect_gt(raftlog_retained(log, &segments), 8 * 2500, "all segments must be retained");
    raftlog_close(&log);
    uint64_t released = 0;
    cr_assert_eq(raftlog_open(&fs, "raft", &options, collect_released, &released, &log, NULL),
                 NK_OK);
    cr_expect_eq(released, 8);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

/* The log must remain writable after another program has filled the disk. */
Test(raftlog_retained, full_disk_drops_retained_segments_before_using_reserve)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    const struct raftlog_options with_reserve = {.segment_bytes = 4096, .reserve_bytes = 32 << 10};
    struct raftlog *log;
    cr_assert_eq(raftlog_open(&fs, "raft", &with_reserve, ignore, NULL, &log, NULL), NK_OK);
    raftlog_set_retained_max(log, 100000);
    for (uint64_t index = 1; index <= 12; index++) {
        append(log, index, index, 1);
        raftlog_release(log, 1, index, 1);
    }
    append(log, 13, 13, 1);
    size_t segments;
    cr_assert_eq((raftlog_retained(log, &segments), segments), 12);
    for (uint64_t index = 14; index <= 22; index++) {
        sim_fs_limit_space(sim, sim_fs_used_bytes(sim));
        append(log, index, index, 1);
        uint64_t reserve_bytes;
        struct nk_file *reserve;
        cr_assert_eq(nk_fs_open(&fs, "raft/reserve", NK_FS_READ, &reserve), NK_OK);
        cr_assert_eq(nk_fs_size(&fs, reserve, &reserve_bytes), NK_OK);
        nk_fs_close(&fs, &reserve);
        cr_expect_eq(reserve_bytes, with_reserve.reserve_bytes, "entry %zu", (size_t)index);
    }
    (void)raftlog_retained(log, &segments);
    cr_expect_geq(segments, 1, "no more segments than necessary may be dropped");
    cr_expect_leq(segments, 3);
    cr_expect_eq(read_from(log, 13).count, 10);
    raftlog_close(&log);
    sim_fs_free(&sim);
}

Test(raftlog_retained, reads_only_durable_records_and_detects_dropped_segment)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct raftlog *log = open_log(sim, 100000);
    append(log, 1, 2, 1);
    struct raftlog_record record = {.kind = RAFTLOG_ENTRY, .shard = 1, .term = 1, .index = 3};
    raftlog_stage(log, &record);
    cr_expect_eq(read_from(log, 1).count, 2);
    struct raftlog_location place;
    struct raftlog_cursor reading;
    cr_assert(raftlog_find(log, 1, 1, &place));
    cr_assert(raftlog_read_begin(log, place, &reading));
    raftlog_release(log, 1, 3, 1);
    raftlog_set_retained_max(log, 0);
    commit(log);
    struct seen seen = {0};
    cr_expect_eq(raftlog_read(log, &reading, 100, collect_index, &seen), NK_NOT_FOUND);
    cr_expect_eq(seen.count, 0);
    raftlog_close(&log);
    sim_fs_free(&sim);
}
