#include "services/shardhost/lifecycle/replay.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"

static void begin_behind(struct replay *replay, struct raftlog_position position);
static raft_term term_at(const struct replay *replay, raft_index index);
static bool follows(const struct replay *replay, const struct raftlog_record *record);
static void begin_with(struct replay *replay, const struct raftlog_record *record);
static void add_entry(struct replay *replay, const struct raftlog_record *record);
static void cut_entries(struct replay *replay, size_t count);
static enum nk_err check_entries(const struct replay *replay, const char **out_what);
static bool log_reaches_tables(const struct replay *replay);
static bool known_kind(const struct replay *replay, const struct replay_entry *entry);
static struct nk_bytes payload_of(const struct replay *replay, const struct replay_entry *entry);

static_assert((int)RAFT_ENTRY_CONFIGURATION == (int)RAFTLOG_CONFIGURATION_KIND,
              "the log keeps the configuration in force");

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
            begin_behind(replay, replay->released);
        }
        if (replay->tables_lost && replay->base.index == replay->applied.index) {
            begin_behind(replay, replay->base);
        }
        break;
    case RAFTLOG_ENTRY:
        add_entry(replay, record);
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

/* ---- Without tables ----
 *
 * The log alone says where it begins.  Raft takes what is before that for committed, so it has to
 * be: released entries are, and those that a checkpoint had.  An entry that does not continue what
 * came before follows one of these, but the STATE that says so may come later. */

static void begin_behind(struct replay *replay, struct raftlog_position position)
{
    raft_term term = term_at(replay, position.index);
    bool conflicts = position.term != 0 && term != 0 && term != position.term;
    size_t passed = (size_t)(position.index - replay->applied.index);
    if (conflicts || passed > replay->count) {
        cut_entries(replay, 0);
    } else if (passed > 0) {
        replay->count -= passed;
        memmove(replay->entries, replay->entries + passed, replay->count * sizeof *replay->entries);
    }
    replay->applied.index = position.index;
    replay->applied.term = position.term != 0 ? position.term : term;
}

/* 0: not known. */
static raft_term term_at(const struct replay *replay, raft_index index)
{
    if (index < replay->applied.index || index > replay_whole_up_to(replay)) {
        return 0;
    }
    size_t place = (size_t)(index - replay->applied.index);
    return place > 0 ? replay->entries[place - 1].term : replay->applied.term;
}

/* False also for the first entry after a checkpoint that replaced what the log has. */
static bool follows(const struct replay *replay, const struct raftlog_record *record)
{
    raft_index before = record->index - 1;
    return before >= replay->applied.index && before <= replay_whole_up_to(replay) &&
           (before != replay->base.index || term_at(replay, before) == replay->base.term);
}

static void begin_with(struct replay *replay, const struct raftlog_record *record)
{
    raft_index before = record->index - 1;
    cut_entries(replay, 0);
    replay->applied = (struct lsm_sequence){
        .term = before == replay->base.index ? replay->base.term : 0, /* 0: not known yet */
        .index = before,
    };
}

/* ---- Entries ---- */

/* A gap between entries is no damage yet: a later record may void what is behind it.  So it is only
 * noted here, and judged after the whole log has been read. */
static void add_entry(struct replay *replay, const struct raftlog_record *record)
{
    if (replay->tables_lost && !follows(replay, record)) {
        begin_with(replay, record);
    }
    if (record->index > replay->applied.index && record->term < replay->applied.term) {
        return; /* it conflicts with the last entry of the tables: raftlog/FORMAT.md, 4 */
    }
    replay->last = record->index;
    replay->missing = 0;
    if (record->index <= replay->applied.index) { /* durable in tables */
        cut_entries(replay, 0);
        return;
    }
    raft_index next = replay_whole_up_to(replay) + 1;
    if (record->index > next) {
        replay->missing = next;
        return;
    }
    cut_entries(replay, (size_t)(record->index - replay->applied.index - 1));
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

/* Keeps the first `count` entries: an entry in the log voids all with the same or a higher
 * index. */
static void cut_entries(struct replay *replay, size_t count)
{
    NK_ASSERT(count <= replay->count);
    replay->count = count;
    replay->payloads.size =
        count > 0 ? replay->entries[count - 1].offset + replay->entries[count - 1].size : 0;
}

raft_index replay_whole_up_to(const struct replay *replay)
{
    return replay->applied.index + replay->count;
}

/* Behind a gap the log goes on after a checkpoint, which the tables had. */
bool replay_tables_behind(const struct replay *replay)
{
    raft_index had =
        nk_max_u64(replay->released.index, replay->missing != 0 ? replay->base.index : 0);
    return replay->applied.term <= replay->term && replay_whole_up_to(replay) < had;
}

struct lsm_sequence replay_empty_position(const struct replay *replay)
{
    struct lsm_sequence released = {replay->released.term, replay->released.index};
    return replay->never_written ? released : (struct lsm_sequence){0};
}

/* Entries from the first one on prove it: logs of 0.2.0 do not tell of what they have given up. */
bool replay_is_complete(const struct replay *replay)
{
    const char *what;
    return replay->applied.index == replay_empty_position(replay).index && replay->count > 0 &&
           !replay->had_base && replay_check(replay, &what) == NK_OK;
}

/* Raft asserts what is checked here. */
enum nk_err replay_check(const struct replay *replay, const char **out_what)
{
    if (replay->applied.index > 0 && replay->term == 0) {
        *out_what = "the tables have data, the log knows nothing of the shard";
    } else if (replay->applied.term > replay->term) {
        *out_what = "the log's term is behind that of the tables";
    } else if (replay_tables_behind(replay)) {
        *out_what = "the tables lack what the log has given up";
    } else if (replay->missing != 0) {
        *out_what = "the log lacks an entry";
    } else if (!log_reaches_tables(replay)) {
        *out_what = "the log ends before the tables do";
    } else {
        return check_entries(replay, out_what);
    }
    return NK_CORRUPT;
}

/* A replica applies nothing that its own log does not hold.  Its tables are ahead of the log only
 * if they came with a snapshot. */
static bool log_reaches_tables(const struct replay *replay)
{
    raft_index applied = replay->applied.index;
    return replay->last == 0 || replay->last >= applied || replay->released.index >= applied ||
           (replay->base.index == applied && !NK_BUG_INJECTED(checkpoint_taken_for_damage));
}

static enum nk_err check_entries(const struct replay *replay, const char **out_what)
{
    raft_term term = replay->applied.term;
    for (size_t i = 0; i < replay->count; i++) {
        const struct replay_entry *entry = &replay->entries[i];
        if (entry->term < term || entry->term > replay->term) {
            *out_what = "the terms of the log's entries are out of order";
            return NK_CORRUPT;
        }
        if (!known_kind(replay, entry)) {
            *out_what = "a later version wrote an entry of the log";
            return NK_FORMAT_TOO_NEW;
        }
        term = entry->term;
    }
    return NK_OK;
}

static bool known_kind(const struct replay *replay, const struct replay_entry *entry)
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
