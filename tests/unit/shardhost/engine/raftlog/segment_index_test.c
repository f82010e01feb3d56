#include <criterion/criterion.h>

#include "services/shardhost/engine/raftlog/segment_index.h"

TestSuite(raftlog_segment_index, .timeout = 20);

static struct raftlog_segment_index segment_index;

static void setup(void)
{
    raftlog_index_init(&segment_index);
    raftlog_index_add_segment(&segment_index, 1, 0);
}

static void teardown(void)
{
    raftlog_index_deinit(&segment_index);
}

static void entry(uint32_t shard, uint64_t index)
{
    struct raftlog_record record = {
        .kind = RAFTLOG_ENTRY, .shard = shard, .term = 1, .index = index};
    raftlog_index_add_record(&segment_index, &record);
    cr_assert(raftlog_index_check(&segment_index));
}

static void add_record(enum raftlog_kind kind, uint32_t shard, uint64_t term)
{
    struct raftlog_record record = {.kind = kind, .shard = shard, .term = term};
    raftlog_index_add_record(&segment_index, &record);
    cr_assert(raftlog_index_check(&segment_index));
}

static void release(uint32_t shard, uint64_t index)
{
    raftlog_index_release(&segment_index, shard, (struct raftlog_position){index, 1});
}

/* Returns the contents of the shard's next STATE record. */
static struct raftlog_state next_state(uint32_t shard)
{
    struct raftlog_record record = {.kind = RAFTLOG_STATE, .shard = shard};
    raftlog_index_complete_state(&segment_index, &record);
    return record.state;
}

/* Returns the sequence number of the segment that can be dropped, or 0. */
static uint64_t droppable_segment(void)
{
    const struct raftlog_segment *segment = raftlog_index_droppable(&segment_index);
    return segment == NULL ? 0 : segment->sequence;
}

Test(raftlog_segment_index, newest_segment_is_not_droppable, .init = setup, .fini = teardown)
{
    cr_expect_eq(droppable_segment(), 0);
    raftlog_index_add_segment(&segment_index, 2, 1000);
    cr_expect_eq(droppable_segment(), 1);
}

Test(raftlog_segment_index, segment_is_held_until_last_entry_is_released, .init = setup,
     .fini = teardown)
{
    entry(1, 1);
    entry(1, 2);
    entry(2, 1);
    raftlog_index_add_segment(&segment_index, 2, 1000);
    entry(1, 3);
    release(1, 1);
    release(2, 5);
    cr_expect_eq(droppable_segment(), 0);
    const struct raftlog_hold *hold = raftlog_index_oldest_hold(&segment_index, NULL, NULL);
    cr_assert_not_null(hold);
    cr_expect_eq(hold->shard->id, 1);
    cr_expect_eq(hold->index_max, 2);
    release(1, 2);
    cr_expect_eq(droppable_segment(), 1);
    cr_expect_null(raftlog_index_oldest_hold(&segment_index, NULL, NULL),
                   "only the newest segment is held");
}

Test(raftlog_segment_index, overwritten_entries_release_their_segments, .init = setup,
     .fini = teardown)
{
    entry(1, 1);
    entry(1, 2);
    raftlog_index_add_segment(&segment_index, 2, 1000);
    entry(1, 3);
    entry(1, 4);
    raftlog_index_add_segment(&segment_index, 3, 1000);
    entry(1, 2);
    release(1, 1);
    cr_expect_eq(droppable_segment(), 1, "entry 2 in segment 1 was overwritten");
    raftlog_index_drop(&segment_index);
    cr_expect_eq(droppable_segment(), 2, "entries 3 and 4 in segment 2 were overwritten");
}

Test(raftlog_segment_index, entries_overwritten_in_same_segment_need_no_release, .init = setup,
     .fini = teardown)
{
    entry(1, 1);
    entry(1, 2);
    entry(1, 3);
    entry(1, 2);
    raftlog_index_add_segment(&segment_index, 2, 1000);
    release(1, 2);
    cr_expect_eq(droppable_segment(), 1);
}

Test(raftlog_segment_index, entries_below_released_index_create_no_hold, .init = setup,
     .fini = teardown)
{
    entry(1, 1);
    release(1, 10);
    entry(1, 2);
    raftlog_index_add_segment(&segment_index, 2, 1000);
    cr_expect_eq(droppable_segment(), 1);
    entry(1, 11);
    release(1, 4);
    raftlog_index_add_segment(&segment_index, 3, 1000);
    const struct raftlog_hold *hold = raftlog_index_oldest_hold(&segment_index, NULL, NULL);
    cr_assert_not_null(hold);
    cr_expect_eq(hold->segment->sequence, 2);
    cr_expect_eq(hold->index_max, 11, "the released index must not decrease");
}

Test(raftlog_segment_index, state_is_tracked_in_its_latest_segment, .init = setup, .fini = teardown)
{
    add_record(RAFTLOG_STATE, 1, 5);
    add_record(RAFTLOG_STATE, 2, 6);
    struct raftlog_segment *first = raftlog_index_droppable(&segment_index);
    cr_expect_null(first);
    raftlog_index_add_segment(&segment_index, 2, 1000);
    add_record(RAFTLOG_STATE, 1, 7);
    first = raftlog_index_droppable(&segment_index);
    cr_assert_not_null(first);
    struct raftlog_record record;
    cr_assert(raftlog_index_next_state(first, &record));
    cr_expect_eq(record.kind, RAFTLOG_STATE);
    cr_expect_eq(record.shard, 2);
    cr_expect_eq(record.term, 6);
    raftlog_index_add_record(&segment_index, &record);
    cr_expect_not(raftlog_index_next_state(first, &record));
}

/* The segment to drop contains entries that were released after the STATE record was written. */
Test(raftlog_segment_index, state_is_rewritten_after_release, .init = setup, .fini = teardown)
{
    entry(1, 1);
    raftlog_index_add_segment(&segment_index, 2, 1000);
    entry(1, 2);
    add_record(RAFTLOG_STATE, 1, 5);
    raftlog_index_add_segment(&segment_index, 3, 1000);
    release(1, 1);
    cr_assert_eq(droppable_segment(), 1);
    struct raftlog_record record;
    cr_assert(raftlog_index_next_state(raftlog_index_droppable(&segment_index), &record));
    cr_expect_eq(record.term, 5);
    cr_expect_eq(record.state.released.index, 1);
    raftlog_index_add_record(&segment_index, &record);
    cr_assert_not(raftlog_index_next_state(raftlog_index_droppable(&segment_index), &record));
    raftlog_index_drop(&segment_index);
    release(1, 2);
    cr_assert_eq(droppable_segment(), 2);
    cr_assert(raftlog_index_next_state(raftlog_index_droppable(&segment_index), &record));
    cr_expect_eq(record.state.released.index, 2);
    add_record(RAFTLOG_FORGET, 1, 0);
    cr_expect_eq(next_state(1).released.index, 0);
}

Test(raftlog_segment_index, forgotten_shard_has_no_holds_or_state, .init = setup, .fini = teardown)
{
    entry(1, 1);
    add_record(RAFTLOG_STATE, 1, 5);
    raftlog_index_add_segment(&segment_index, 2, 1000);
    entry(1, 2);
    cr_expect(raftlog_index_has_shard(&segment_index, 1));
    add_record(RAFTLOG_FORGET, 1, 0);
    cr_expect_not(raftlog_index_has_shard(&segment_index, 1));
    cr_expect_eq(droppable_segment(), 1);
    struct raftlog_record record;
    cr_expect_not(raftlog_index_next_state(raftlog_index_droppable(&segment_index), &record));
    entry(1, 1);
    raftlog_index_add_segment(&segment_index, 3, 1000);
    const struct raftlog_hold *hold = raftlog_index_oldest_hold(&segment_index, NULL, NULL);
    cr_assert_not_null(hold, "a recreated shard must start with no released entries");
    cr_expect_eq(hold->index_max, 1);
}

/* ---- Configurations ---- */

static void configure(uint32_t shard, uint64_t index, const char *configuration)
{
    struct raftlog_record record = {.kind = RAFTLOG_ENTRY,
                                    .shard = shard,
                                    .term = 1,
                                    .index = index,
                                    .entry_kind = RAFTLOG_CONFIGURATION_KIND,
                                    .payload = nk_bytes_of_string(configuration)};
    raftlog_index_add_record(&segment_index, &record);
}

/* Adds a STATE record in the same way as raftlog_stage. */
static void add_state(uint32_t shard, const struct raftlog_state *state)
{
    struct raftlog_record record = {.kind = RAFTLOG_STATE, .shard = shard, .state = *state};
    raftlog_index_complete_state(&segment_index, &record);
    raftlog_index_add_record(&segment_index, &record);
}

static void expect_configuration(uint32_t shard, uint64_t index, const char *expected)
{
    struct nk_bytes found = raftlog_index_configuration(&segment_index, shard, index);
    cr_expect(nk_bytes_equal(found, nk_bytes_of_string(expected)), "at %llu: %.*s, not %s",
              (unsigned long long)index, (int)found.size, (const char *)found.data, expected);
}

Test(raftlog_segment_index, state_preserves_configuration_at_released_index, .init = setup,
     .fini = teardown)
{
    struct raftlog_state first = {.replica = 8, .configuration = nk_bytes_of_string("first")};
    add_state(1, &first);
    entry(1, 1);
    configure(1, 2, "second");
    entry(1, 3);
    configure(1, 4, "third");
    expect_configuration(1, 1, "first");
    expect_configuration(1, 3, "second");
    expect_configuration(1, 9, "third");
    release(1, 3);
    struct raftlog_state state = next_state(1);
    cr_expect_eq(state.replica, 8);
    cr_expect(nk_bytes_equal(state.configuration, nk_bytes_of_string("second")));
    add_state(1, &(struct raftlog_state){0});
    expect_configuration(1, 3, "second");

    /* A new leader overwrites the configuration entry. */
    configure(1, 4, "another");
    expect_configuration(1, 4, "another");
    entry(1, 4);
    expect_configuration(1, 4, "second");
}

/* The snapshot installation may or may not complete, so entries that arrive in the meantime must
 * not clear the snapshot position (`base`). */
Test(raftlog_segment_index, base_is_repeated_until_released, .init = setup, .fini = teardown)
{
    struct raftlog_state first = {.replica = 8, .configuration = nk_bytes_of_string("first")};
    add_state(1, &first);
    entry(1, 1);
    struct raftlog_state install = {.base = {7, 4},
                                    .base_configuration = nk_bytes_of_string("at the base")};
    add_state(1, &install);
    entry(1, 2);
    release(1, 2);
    struct raftlog_state state = next_state(1);
    cr_expect_eq(state.base.index, 7);
    cr_expect_eq(state.base.term, 4);
    cr_expect(nk_bytes_equal(state.configuration, first.configuration));
    cr_expect(nk_bytes_equal(state.base_configuration, install.base_configuration));
    add_state(1, &(struct raftlog_state){0});
    release(1, 7);
    state = next_state(1);
    cr_expect_eq(state.base.index, 0);
    cr_expect_eq(state.released.index, 7);
    cr_expect(nk_bytes_equal(state.configuration, install.base_configuration));
    add_state(1, &(struct raftlog_state){0});
    expect_configuration(1, 7, "at the base");
}

/* Corrupt tables may be replaced by a snapshot that ends at the released index. */
Test(raftlog_segment_index, base_at_released_index_is_omitted, .init = setup, .fini = teardown)
{
    struct raftlog_state first = {.replica = 8, .configuration = nk_bytes_of_string("first")};
    add_state(1, &first);
    entry(1, 7);
    release(1, 7);
    struct raftlog_record install = {
        .kind = RAFTLOG_STATE,
        .shard = 1,
        .state.base = {7, 4},
        .state.base_configuration = nk_bytes_of_string("at the base"),
    };
    raftlog_index_complete_state(&segment_index, &install);
    cr_expect_eq(install.state.released.index, 7);
    cr_expect_eq(install.state.base.index, 0);
    cr_expect_eq(install.state.base_configuration.size, 0);
}

/* A snapshot supersedes entries that the later leader did not have. */
Test(raftlog_segment_index, entries_conflicting_with_released_entry_hold_nothing, .init = setup,
     .fini = teardown)
{
    entry(1, 1);
    entry(1, 9);
    raftlog_index_add_segment(&segment_index, 2, 1000);
    raftlog_index_release(&segment_index, 1, (struct raftlog_position){7, 1});
    cr_expect_eq(droppable_segment(), 0, "entry 9 has the same term");
    raftlog_index_release(&segment_index, 1, (struct raftlog_position){8, 2});
    cr_expect_eq(droppable_segment(), 1);
}
