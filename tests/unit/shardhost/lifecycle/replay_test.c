/* Tests log replay, including entries that were overwritten, never committed or superseded by a
 * snapshot.
 *
 * Logs are written as strings. "3.2" is entry 3 of term 2, and "t2" is a STATE of term 2. "t2r5" is
 * a STATE that has released the entries up to 5. "t2b9" is a STATE with a snapshot at index 9, and
 * "t2b9.1" also gives the snapshot's term. "c3.2" is a COMMIT record, and "f" is a FORGET
 * record. */

#include <criterion/criterion.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/shardhost/lifecycle/replay.h"

TestSuite(shardhost_replay, .timeout = 10);

struct replay_case {
    const char *what;
    struct lsm_sequence tables;
    const char *log;

    /* The recovered entries, or the expected error message. */
    const char *expected;
};

static uint64_t number_after(const char **text)
{
    char *end;
    uint64_t number = strtoull(*text + 1, &end, 10);
    *text = end;
    return number;
}

static struct raftlog_position position_after(const char **text)
{
    struct raftlog_position position = {.index = number_after(text)};
    if (**text == '.') {
        position.term = number_after(text);
    }
    return position;
}

static void add_state(struct replay *replay, const char **text)
{
    struct raftlog_record record = {.kind = RAFTLOG_STATE, .term = number_after(text)};
    if (**text == 'r') {
        record.state.released = position_after(text);
    } else if (**text == 'b') {
        record.state.base = position_after(text);
    }
    replay_add(replay, &record);
}

static void add_entry(struct replay *replay, const char **text)
{
    static const uint8_t payload[32];
    struct raftlog_record record = {.kind = RAFTLOG_ENTRY, .entry_kind = RAFT_ENTRY_COMMAND};
    *text -= 1;
    record.index = number_after(text);
    record.term = number_after(text);
    NK_ASSERT(record.index <= sizeof payload);
    record.payload = nk_bytes_of(payload, (size_t)record.index);
    replay_add(replay, &record);
}

static void add_log(struct replay *replay, const char *log)
{
    while (*log != '\0') {
        if (*log == 't') {
            add_state(replay, &log);
        } else if (*log == 'c') {
            struct raftlog_position commit = position_after(&log);
            replay_add(replay, &(struct raftlog_record){.kind = RAFTLOG_COMMIT,
                                                        .term = commit.term,
                                                        .index = commit.index});
        } else if (*log == 'f') {
            replay_add(replay, &(struct raftlog_record){.kind = RAFTLOG_FORGET});
            log++;
        } else {
            add_entry(replay, &log);
        }
        log += *log == ' ';
    }
}

static void replay_log(struct replay *replay, struct lsm_sequence tables, const char *log)
{
    replay_init(replay, tables);
    add_log(replay, log);
}

static void expect_outcome(const struct replay_case *test_case)
{
    struct replay replay;
    replay_log(&replay, test_case->tables, test_case->log);
    char found[256];
    struct nk_text text;
    nk_text_init(&text, found, sizeof found);
    const char *what = NULL;
    if (replay_check(&replay, &what) != NK_OK) {
        nk_text_add(&text, what);
    } else {
        struct raft_entry *entries = replay_entries(&replay);
        for (size_t i = 0; i < replay.count; i++) {
            nk_text_printf(&text, "%s%" PRIu64 ".%" PRIu64, i > 0 ? " " : "", entries[i].index,
                           entries[i].term);
            cr_expect_eq(entries[i].payload.size, entries[i].index);
        }
        nk_free(entries);
    }
    cr_expect_str_eq(found, test_case->expected, "%s: %s", test_case->what, found);
    replay_deinit(&replay);
}

Test(shardhost_replay, accepts_valid_follower_logs)
{
    static const struct replay_case cases[] = {
        {"entries above the tables", {1, 2}, "t1 1.1 2.1 3.1 4.1", "3.1 4.1"},
        {"an overwritten tail", {1, 1}, "t1 1.1 2.1 3.1 4.1 t2 3.2", "2.1 3.2"},
        {"only overwritten entries", {0, 0}, "t1 7.1 8.1 t2 1.2 2.2", "1.2 2.2"},
        {"a snapshot ahead of the log", {3, 9}, "t1 1.1 2.1 t3b9", ""},
        {"a released position ahead of the log", {3, 9}, "t1 1.1 2.1 t3r9", ""},
        {"entries after the snapshot", {3, 9}, "t1 1.1 2.1 t3b9 10.3 t4b9 11.4", "10.3 11.4"},
        {"a snapshot that conflicts", {3, 2}, "t1 1.1 2.1 3.1 t2 4.2 t3b2", ""},
        {"entries after the snapshot", {3, 2}, "t1 1.1 2.1 3.1 t2 4.2 t3b2 3.3", "3.3"},
        {"a snapshot that does not conflict", {1, 2}, "t1 1.1 2.1 3.1 t2 4.2 t3b2", "3.1 4.2"},
        {"a snapshot that was not installed", {1, 1}, "t1 1.1 2.1 t3b9", "2.1"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        expect_outcome(&cases[i]);
    }
}

Test(shardhost_replay, commits_only_the_entry_that_a_record_names)
{
    static const struct {
        const char *what;
        struct lsm_sequence tables;
        const char *log;
        raft_index commit;
    } cases[] = {
        {"no record", {1, 1}, "t1 1.1 2.1 3.1", 0},
        {"the last record", {0, 0}, "t1 1.1 c1.1 2.1 3.1 c2.1 4.1", 2},
        {"an overwritten tail", {0, 0}, "t1 1.1 2.1 3.1 c2.1 t2 3.2", 2},
        {"an entry in the tables", {1, 3}, "t1 1.1 2.1 c2.1 3.1 4.1", 0},
        {"a later snapshot", {3, 9}, "t1 1.1 2.1 c2.1 t3b9 10.3", 0},
        {"a snapshot that was not installed", {0, 0}, "t1 1.1 2.1 c2.1 t3b9", 2},
        {"a missing entry", {0, 0}, "t1 1.1 2.1 c3.1", 0},
        {"an entry of another term", {0, 0}, "t1 1.1 2.1 c2.1 t2 2.2", 0},
        {"an earlier replica", {0, 0}, "t1 1.1 2.1 c2.1 f t1 1.1 2.1", 0},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct replay replay;
        replay_log(&replay, cases[i].tables, cases[i].log);
        cr_expect_eq(replay_commit(&replay), cases[i].commit, "%s", cases[i].what);
        replay_deinit(&replay);
    }
}

Test(shardhost_replay, infers_the_log_start_without_tables)
{
    static const struct {
        const char *log;
        struct lsm_sequence begin;
        raft_index last;
        raft_term last_term;
    } cases[] = {
        {"t1 1.1 2.1 3.1", {0, 0}, 3, 1},
        {"t1 5.1 6.1 7.1 t1r4.1", {1, 4}, 7, 1},
        {"t1 1.1 2.1 3.1 t1r2", {1, 2}, 3, 1},
        {"t1 5.1 6.1 7.1 t2 6.2 t2r5.1", {1, 5}, 6, 2},
        {"t1 5.1 6.1 t2 4.2 5.2 6.2 t2r3.1", {1, 3}, 6, 2},
        /* The last entry of a snapshot is committed, but the next entry may not be. */
        {"t1 1.1 2.1 t5b15.3 16.5", {3, 15}, 16, 5},
        {"t5 16.5 17.5 t5b15.3", {3, 15}, 17, 5},
        {"t1 1.1 2.1 3.1 t3b2.3 3.3", {3, 2}, 3, 3},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct replay replay;
        replay_init_lost(&replay);
        add_log(&replay, cases[i].log);
        const char *what = "";
        cr_expect_eq(replay_check(&replay, &what), NK_OK, "%s: %s", cases[i].log, what);
        cr_expect_eq(replay.applied.index, cases[i].begin.index, "%s", cases[i].log);
        cr_expect_eq(replay.applied.term, cases[i].begin.term, "%s", cases[i].log);
        struct raft_entry *entries = replay_entries(&replay);
        cr_assert_eq(replay_last_contiguous(&replay), cases[i].last, "%s", cases[i].log);
        cr_expect_eq(entries[replay.count - 1].index, cases[i].last, "%s", cases[i].log);
        cr_expect_eq(entries[replay.count - 1].term, cases[i].last_term, "%s", cases[i].log);
        cr_expect_eq(entries[replay.count - 1].payload.size, cases[i].last, "%s", cases[i].log);
        nk_free(entries);
        replay_deinit(&replay);
    }
}

Test(shardhost_replay, rejects_inconsistent_logs)
{
    static const struct replay_case cases[] = {
        {"no log", {1, 1}, "", "the tables contain data, but the log has no record of the shard"},
        {"an old log", {3, 5}, "t2", "the log has a lower term than the tables"},
        {"old tables",
         {1, 2},
         "t1r5 3.1",
         "the tables are missing entries that were truncated from the log"},
        {"a gap", {1, 2}, "t1 4.1", "the log is missing an entry"},
        {"a truncated log",
         {1, 5},
         "t1 1.1 2.1",
         "the log ends before the last entry in the tables"},
        {"another snapshot",
         {1, 5},
         "t1 1.1 2.1 t1b9",
         "the log ends before the last entry in the tables"},
        {"decreasing terms", {1, 1}, "t5 2.3 3.2", "log entry terms are out of order"},
        {"a term without a STATE", {1, 1}, "t5 2.6", "log entry terms are out of order"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        expect_outcome(&cases[i]);
    }
}

Test(shardhost_replay, forget_record_clears_the_replica)
{
    struct replay replay;
    replay_log(&replay, (struct lsm_sequence){0, 0}, "t4b9 1.4 2.4");
    struct raftlog_record forget = {.kind = RAFTLOG_FORGET};
    replay_add(&replay, &forget);
    cr_expect_eq(replay.count, 0);
    cr_expect_eq(replay.term, 0);
    cr_expect_eq(replay.base.index, 0);
    cr_expect_eq(replay.last, 0);
    cr_expect(replay.forgotten);
    struct raftlog_record state = {.kind = RAFTLOG_STATE};
    replay_add(&replay, &state);
    cr_expect_not(replay.forgotten, "a new replica has replaced the destroyed one");
    replay_deinit(&replay);
}

Test(shardhost_replay, complete_log_needs_the_first_entry_and_no_snapshot)
{
    static const struct {
        const char *log;
        bool complete;
    } cases[] = {
        {"t1 1.1 2.1 3.1", true},
        {"t1 1.1 2.1 t2r2 2.2 3.2", true},
        /* The log does not contain the first entry. */
        {"t1", false},
        {"t1r2 3.1", false},
        {"t1 1.1 2.1 t1r3", false},
        /* Entries 1 and 2 may never have been committed. */
        {"t1 1.1 2.1 t3b2 3.3 t3r2", false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct replay replay;
        replay_log(&replay, (struct lsm_sequence){0, 0}, cases[i].log);
        cr_expect_eq(replay_is_complete(&replay), cases[i].complete, "%s", cases[i].log);
        replay_deinit(&replay);
    }
}
