#include "services/shardhost/lifecycle/replay.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

static void restart_after_position(struct replay *replay, struct raftlog_position position);
static raft_term term_at(const struct replay *replay, raft_index index);
static bool continues_log(const struct replay *replay, const struct raftlog_record *record);
static void restart_at_record(struct replay *replay, const struct raftlog_record *record);
static void add_entry(struct replay *replay, const struct raftlog_record *record);
static void truncate_entries(struct replay *replay, size_t count);
static enum nk_err check_entries(const struct replay *replay, const char **out_what);
static bool log_reaches_tables(const struct replay *replay);
static bool is_known_kind(const struct replay *replay, const struct replay_entry *entry);
static struct nk_bytes payload_of(const struct replay *replay, const struct replay_entry *entry);

static_assert((int)RAFT_ENTRY_CONFIGURATION == (int)RAFTLOG_CONFIGURATION_KIND,
              "the log must recognize configuration entries");

void replay_init(struct replay *replay, struct lsm_sequence applied)
{
    *replay = (struct replay){.applied = applied};
}

void replay_init_lost(struct replay *replay)
{
    *replay = (struct replay){.tables_lost = true};
}

void replay_deinit(struct replay *replay)
{
    nk_free(replay->entries);
    nk_buf_deinit(&replay->payloads);
}

void replay_add(struct replay *replay, const struct raftlog_record *record)
{
    replay->forgotten = false;
    switch (record->kind) {
    case RAFTLOG_STATE:
        replay->term = record->term;
        replay->vote = record->index;
        replay->replica = record->state.replica;
        replay->released = record->state.released;
        replay->never_written = record->state.never_written;
        replay->base = record->state.base;
        replay->had_base |= replay->base.index > 0;
        if (replay->tables_lost && replay->released.index >= replay->applied.index) {
            restart_after_position(replay, replay->released);
        }
        if (replay->tables_lost && replay->base.index == replay->applied.index) {
            restart_after_position(replay, replay->base);
        }
        break;
    case RAFTLOG_ENTRY:
        add_entry(replay, record);
        break;
    case RAFTLOG_COMMIT:
        replay->commit = (struct raftlog_position){record->index, record->term};
        break;
    case RAFTLOG_FORGET: {
        struct lsm_sequence applied = replay->applied;
        bool tables_lost = replay->tables_lost;
        replay_deinit(replay);
        replay_init(replay, tables_lost ? (struct lsm_sequence){0} : applied);
        replay->tables_lost = tables_lost;
        replay->forgotten = true;
        break;
    }
    }
}

/* ---- Replay without tables ----
 *
 * Without tables, the position at which the replay starts must be inferred from the log itself.
 * Raft treats all earlier entries as committed, so the starting position must be a released
 * position or a snapshot. An entry that is not contiguous with the preceding entries directly
 * follows such a position, but the STATE record that contains the position may appear later in the
 * log. */

static void restart_after_position(struct replay *replay, struct raftlog_position position)
{
    raft_term term = term_at(replay, position.index);
    bool conflicts = position.term != 0 && term != 0 && term != position.term;
    size_t skipped = (size_t)(position.index - replay->applied.index);
    if (conflicts || skipped > replay->count) {
        truncate_entries(replay, 0);
    } else if (skipped > 0) {
        replay->count -= skipped;
        memmove(replay->entries, replay->entries + skipped,
                replay->count * sizeof *replay->entries);
    }
    replay->applied.index = position.index;
    replay->applied.term = position.term != 0 ? position.term : term;
}

/* Returns the term of an entry, or 0 if it is unknown. */
static raft_term term_at(const struct replay *replay, raft_index index)
{
    if (index < replay->applied.index || index > replay_last_contiguous(replay)) {
        return 0;
    }
    size_t position = (size_t)(index - replay->applied.index);
    return position > 0 ? replay->entries[position - 1].term : replay->applied.term;
}

/* Returns whether the record is contiguous with the replayed entries. The result is false for the
 * first entry after a snapshot that replaced the log. */
static bool continues_log(const struct replay *replay, const struct raftlog_record *record)
{
    raft_index previous = record->index - 1;
    return previous >= replay->applied.index && previous <= replay_last_contiguous(replay) &&
           (previous != replay->base.index || term_at(replay, previous) == replay->base.term);
}

static void restart_at_record(struct replay *replay, const struct raftlog_record *record)
{
    raft_index previous = record->index - 1;
    truncate_entries(replay, 0);
    replay->applied = (struct lsm_sequence){
        /* A later STATE supplies the term if it is not known yet. */
        .term = previous == replay->base.index ? replay->base.term : 0,
        .index = previous,
    };
}

/* ---- Entries ---- */

/* Adds an entry. A gap is only recorded here and checked at the end, because a later record may
 * overwrite the entries after the gap. */
static void add_entry(struct replay *replay, const struct raftlog_record *record)
{
    if (replay->tables_lost && !continues_log(replay, record)) {
        restart_at_record(replay, record);
    }
    if (record->index > replay->applied.index && record->term < replay->applied.term) {
        /* The entry conflicts with the last entry in the tables (raftlog/FORMAT.md, section 4). */
        return;
    }
    replay->last = record->index;
    replay->missing = 0;

    /* The tables already contain this entry. */
    if (record->index <= replay->applied.index) {
        truncate_entries(replay, 0);
        return;
    }
    raft_index next = replay_last_contiguous(replay) + 1;
    if (record->index > next) {
        replay->missing = next;
        return;
    }
    truncate_entries(replay, (size_t)(record->index - replay->applied.index - 1));
    replay->entries =
        nk_grow(replay->entries, replay->count, &replay->capacity, sizeof *replay->entries);
    struct replay_entry *entry = &replay->entries[replay->count];
    entry->term = record->term;
    entry->index = record->index;
    entry->kind = record->entry_kind;
    entry->offset = replay->payloads.size;
    entry->size = record->payload.size;
    nk_buf_append(&replay->payloads, record->payload);
    replay->count++;
}

/* Truncates the entries to the first `count`. A log entry overwrites all earlier entries with the
 * same or a higher index. */
static void truncate_entries(struct replay *replay, size_t count)
{
    NK_ASSERT(count <= replay->count);
    replay->count = count;
    replay->payloads.size =
        count > 0 ? replay->entries[count - 1].offset + replay->entries[count - 1].size : 0;
}

raft_index replay_last_contiguous(const struct replay *replay)
{
    return replay->applied.index + replay->count;
}

/* A term and an index identify an entry and all its predecessors (the Log Matching Property), so a
 * record cannot commit the wrong entries, whatever has happened to the log since it was written. */
raft_index replay_commit(const struct replay *replay)
{
    struct raftlog_position commit = replay->commit;
    bool is_recovered =
        commit.index > replay->applied.index && commit.index <= replay_last_contiguous(replay);
    return is_recovered && term_at(replay, commit.index) == commit.term ? commit.index : 0;
}

/* A gap in the log means that the log continues after a snapshot, so the tables must contain that
 * snapshot. */
bool replay_tables_behind(const struct replay *replay)
{
    raft_index required =
        nk_max_u64(replay->released.index, replay->missing != 0 ? replay->base.index : 0);
    return replay->applied.term <= replay->term && replay_last_contiguous(replay) < required;
}

struct lsm_sequence replay_empty_position(const struct replay *replay)
{
    struct lsm_sequence released = {replay->released.term, replay->released.index};
    return replay->never_written ? released : (struct lsm_sequence){0};
}

/* The log must contain the shard's first entry, because a log without entries does not prove that
 * the shard was empty. */
bool replay_is_complete(const struct replay *replay)
{
    const char *what;
    return replay->applied.index == replay_empty_position(replay).index && replay->count > 0 &&
           !replay->had_base && replay_check(replay, &what) == NK_OK;
}

/* These checks mirror the assertions that Raft makes on restored state. */
enum nk_err replay_check(const struct replay *replay, const char **out_what)
{
    if (replay->applied.index > 0 && replay->term == 0) {
        *out_what = "the tables contain data, but the log has no record of the shard";
    } else if (replay->applied.term > replay->term) {
        *out_what = "the log has a lower term than the tables";
    } else if (replay_tables_behind(replay)) {
        *out_what = "the tables are missing entries that were truncated from the log";
    } else if (replay->missing != 0) {
        *out_what = "the log is missing an entry";
    } else if (!log_reaches_tables(replay)) {
        *out_what = "the log ends before the last entry in the tables";
    } else {
        return check_entries(replay, out_what);
    }
    return NK_CORRUPT;
}

/* A replica applies only entries from its own log, so its tables can be ahead of the log only after
 * a snapshot installation. */
static bool log_reaches_tables(const struct replay *replay)
{
    raft_index applied = replay->applied.index;
    return replay->last == 0 || replay->last >= applied || replay->released.index >= applied ||
           replay->base.index == applied;
}

static enum nk_err check_entries(const struct replay *replay, const char **out_what)
{
    raft_term term = replay->applied.term;
    for (size_t i = 0; i < replay->count; i++) {
        const struct replay_entry *entry = &replay->entries[i];
        if (entry->term < term || entry->term > replay->term) {
            *out_what = "log entry terms are out of order";
            return NK_CORRUPT;
        }
        if (!is_known_kind(replay, entry)) {
            *out_what = "a log entry was written by a newer version";
            return NK_FORMAT_TOO_NEW;
        }
        term = entry->term;
    }
    return NK_OK;
}

static bool is_known_kind(const struct replay *replay, const struct replay_entry *entry)
{
    struct raft_configuration configuration;
    return entry->kind == RAFT_ENTRY_NOOP || entry->kind == RAFT_ENTRY_COMMAND ||
           (entry->kind == RAFT_ENTRY_CONFIGURATION &&
            raft_configuration_decode(payload_of(replay, entry), &configuration));
}

static struct nk_bytes payload_of(const struct replay *replay, const struct replay_entry *entry)
{
    return nk_bytes_of(replay->payloads.data + entry->offset, entry->size);
}

struct raft_entry *replay_entries(const struct replay *replay)
{
    struct raft_entry *entries = nk_alloc_zero(replay->count, sizeof *entries);
    for (size_t i = 0; i < replay->count; i++) {
        const struct replay_entry *from = &replay->entries[i];
        entries[i].term = from->term;
        entries[i].index = from->index;
        entries[i].kind = (enum raft_entry_kind)from->kind;
        entries[i].payload = payload_of(replay, from);
    }
    return entries;
}
