/* A stream catches up the followers on one store. It scans the log in passes, repeating these
 * steps:
 *
 *   1. Join: each group reports the first entry that it needs. A pass starts at the oldest one.
 *   2. Read: a worker reads the next chunk of the log and extracts the needed entries.
 *   3. Send: each group sends its entries from the chunk, as the send window allows.
 *   4. Wait: the chunk is retained until the entries are durable on the follower, so that lost or
 *      rejected appends can be resent.
 *
 * A group leaves the pass when it reaches the entries that are cached in memory. If a group needs
 * entries that precede the current chunk, because it joined late or its follower's log was
 * truncated, a new pass starts immediately. The other groups rejoin when that pass reaches their
 * positions.
 *
 * A stream therefore holds one chunk in memory, and advances at the speed of its slowest
 * follower. */

#include "services/shardhost/catchup/log_sender.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/injected_bug.h"
#include "common/base/limits.h"
#include "services/shardhost/replica/disk_pressure.h"

/* The amount of log that is read at a time. */
#define CHUNK_BYTES      ((size_t)(4 * NK_MIB))

/* The delay before the first pass. When a store reconnects, the delay allows all of its lagging
 * groups to be included in the same pass. */
#define START_DELAY_US   (200 * NK_US_PER_MS)
#define POLL_INTERVAL_US (5 * NK_US_PER_MS)

/* How long a chunk is retained for groups that make no progress. */
#define STALL_TIMEOUT_US (5 * NK_US_PER_SEC)

/* The delay after a failed read. It doubles with each consecutive failure. */
#define RETRY_US_MIN     NK_US_PER_SEC
#define RETRY_US_MAX     (8 * NK_US_PER_SEC)

/* After this many passes without progress, the remaining followers receive snapshots. */
#define IDLE_PASSES_MAX  2

struct log_sender {
    struct nk_list streams;

    /* The time of the next search for stores that need a stream. */
    uint64_t scan_due_us;
};

/* The position of one group in the pass, and its entries in the current chunk. */
struct group_cursor {
    /* The next index that the group needs, or 0 if the group is not in the pass. */
    raft_index from;
    bool in_pass;

    /* The number of the shard's records in the chunk, including overwritten entries. */
    size_t record_count;

    /* The position of the entry `from` in stream->entries. */
    size_t first;
    size_t count;
};

struct log_stream {
    struct nk_job job;
    struct host *host;
    struct nk_list link;

    /* The store of the followers. */
    uint64_t store;

    /* The read position. Its segment is 0 before a pass has started. */
    struct raftlog_cursor cursor;

    /* The offset of the current chunk in that segment. */
    uint64_t chunk_offset;

    /* Set if the pass no longer waits for stalled groups. */
    bool skips_stalled_groups;

    /* The number of passes since an entry was last sent. */
    size_t idle_passes;

    uint32_t failed_reads;
    uint64_t poll_due_us;

    /* When the chunk was read or an entry was last sent. */
    uint64_t progress_us;

    /* When an entry was last sent, or all groups last finished a chunk. Finished chunks do not
     * count while `stalled` is set, because each new pass reads the same chunks again. */
    uint64_t advanced_us;

    /* Set if a chunk has timed out since an entry was last sent. */
    bool stalled;

    /* The worker owns the following fields while `reading` is set. */
    bool reading;
    enum nk_err err;

    /* Indexed by shard ID. */
    struct group_cursor *groups;

    /* The needed records of the current chunk. */
    struct nk_buf bytes;
    struct raft_entry *entries;

    /* The shards that have entries in the current chunk. */
    uint32_t *shards;
    size_t shard_count;
};

/* ---- Reading ---- */

static void collect_record(void *visitor, const struct raftlog_record *record)
{
    struct log_stream *stream = visitor;
    if (record->kind != RAFTLOG_ENTRY || record->shard >= stream->host->shard_count) {
        return;
    }
    struct group_cursor *group = &stream->groups[record->shard];
    if (group->in_pass && record->index >= group->from) {
        stream->shards[stream->shard_count] = record->shard;
        stream->shard_count += group->record_count == 0;
        group->record_count++;
        raftlog_record_encode(record, &stream->bytes);
    }
}

/* Groups the chunk's entries by shard. An entry overwrites earlier entries with the same or a
 * higher index. Entries that follow a gap are skipped. */
static void sort_records(struct log_stream *stream)
{
    size_t total = 0;
    for (size_t i = 0; i < stream->shard_count; i++) {
        struct group_cursor *group = &stream->groups[stream->shards[i]];
        group->first = total;
        total += group->record_count;
    }
    nk_free(stream->entries);
    stream->entries = nk_alloc_zero(total, sizeof *stream->entries);
    struct nk_bytes remaining = nk_buf_bytes(&stream->bytes);
    struct raftlog_record record;
    while (remaining.size > 0 && raftlog_record_decode(&remaining, &record) == NK_OK) {
        struct group_cursor *group = &stream->groups[record.shard];
        uint64_t position = record.index - group->from;
        if (position <= group->count) {
            group->count = (size_t)position + 1;
            stream->entries[group->first + position] = (struct raft_entry){
                .index = record.index,
                .term = record.term,
                .kind = (enum raft_entry_kind)record.entry_kind,
                .payload = record.payload,
            };
        }
    }
}

static void read_log_run(struct nk_job *job)
{
    struct log_stream *stream = NK_CONTAINER_OF(job, struct log_stream, job);
    stream->err =
        raftlog_read(stream->host->log, &stream->cursor, CHUNK_BYTES, collect_record, stream);
    sort_records(stream);
}

static void read_log_done(struct nk_job *job)
{
    struct log_stream *stream = NK_CONTAINER_OF(job, struct log_stream, job);
    struct host *host = stream->host;
    job_counter_end(&host->jobs);
    stream->reading = false;
    stream->progress_us = host_now_us(host);
    stream->poll_due_us = stream->progress_us;
    nk_counter_add(&host->metrics.catchup_read_bytes,
                   stream->cursor.place.offset - stream->chunk_offset);

    /* The segment was deleted or is temporarily unreadable, so restart the pass. */
    if (stream->err != NK_OK) {
        stream->shard_count = 0;
        stream->cursor.place.segment = 0;
        stream->poll_due_us += nk_backoff(RETRY_US_MIN, RETRY_US_MAX, stream->failed_reads++);
    } else {
        stream->failed_reads = 0;
    }
}

static void start_chunk_read(struct log_stream *stream)
{
    struct host *host = stream->host;
    nk_buf_clear(&stream->bytes);
    stream->chunk_offset = stream->cursor.place.offset;
    stream->job = (struct nk_job){.run = read_log_run, .done = read_log_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &stream->job) == NK_OK) {
        job_counter_begin(&host->jobs);
        stream->reading = true;
    }
}

/* ---- Groups ---- */

/* Finds the entries that the follower on `store` is missing. Returns false if it needs no entries
 * from the log or may not receive any now. */
static bool find_missing_entries(const struct replica *replica, uint64_t store,
                                 struct raft_lagging_follower *out_lagging)
{
    size_t position = 0;
    if (!work_queue_contains(replica, WORK_CATCHUP) ||
        disk_pressure_withholds_entries(replica, store)) {
        return false;
    }
    while (raft_next_lagging_follower(replica->raft, &position, out_lagging)) {
        if (out_lagging->store == store) {
            return true;
        }
    }
    return false;
}

/* Selects the groups whose next entries are still ahead of the read position, and returns their
 * number. Sets *out_earliest to the position at which a pass for the remaining groups must
 * start. */
static size_t join_groups_to_pass(struct log_stream *stream, struct raftlog_location *out_earliest)
{
    struct host *host = stream->host;
    size_t count = 0;
    *out_earliest = (struct raftlog_location){0};
    for (uint32_t id = 0; id < host->shard_count; id++) {
        struct group_cursor *group = &stream->groups[id];

        /* A group is removed from the pass if its entries were not extracted from the previous
         * chunk. */
        group->from = group->in_pass ? group->from : 0;
        group->in_pass = false;
    }
    WORK_QUEUE_FOR_EACH (replica, host, WORK_CATCHUP) {
        struct group_cursor *group = &stream->groups[replica->shard_id];
        struct raftlog_location location;
        struct raft_lagging_follower follower;
        if (!find_missing_entries(replica, stream->store, &follower)) {
            continue;
        }
        if (stream->idle_passes > IDLE_PASSES_MAX ||
            !raftlog_find(host->log, replica->shard_id, follower.next, &location)) {
            struct raft_event no_entries = {.type = RAFT_EVENT_CATCHUP,
                                            .u.catchup.store = stream->store};

            /* The follower needs a snapshot. */
            (void)replica_step(replica, &no_entries, NULL);
            continue;
        }
        const struct raftlog_location *position = &stream->cursor.place;
        bool ahead = location.segment > position->segment ||
                     (location.segment == position->segment && location.offset >= position->offset);
        bool joined = group->from != 0 && follower.next >= group->from;
        if (position->segment != 0 && (ahead || joined)) {
            group->from = follower.next;
            group->in_pass = true;
            count++;
        } else if (out_earliest->segment == 0 || location.segment < out_earliest->segment) {
            *out_earliest = location;
        }
    }
    return count;
}

/* Starts reading the next chunk. Returns false if no group needs it. */
static bool advance_to_next_chunk(struct log_stream *stream)
{
    struct host *host = stream->host;
    for (size_t i = 0; i < stream->shard_count; i++) {
        stream->groups[stream->shards[i]].from += stream->groups[stream->shards[i]].count;
    }
    stream->shard_count = 0;
    for (uint32_t id = 0; id < host->shard_count; id++) {
        stream->groups[id].record_count = 0;
        stream->groups[id].count = 0;
    }
    struct raftlog_location earliest;
    size_t joined = join_groups_to_pass(stream, &earliest);
    if (earliest.segment != 0 && (joined == 0 || !stream->skips_stalled_groups)) {
        for (uint32_t id = 0; id < host->shard_count; id++) {
            stream->groups[id].from = 0;
        }
        stream->cursor.place = earliest;
        stream->skips_stalled_groups = false;
        stream->idle_passes += joined == 0;
        joined = join_groups_to_pass(stream, &earliest);
    }
    if (joined > 0 && raftlog_read_begin(host->log, stream->cursor.place, &stream->cursor)) {
        start_chunk_read(stream);
    } else {
        /* No group needs the rest of the log, so the pass is complete. */
        stream->cursor.place.segment = 0;
    }
    return joined > 0;
}

/* ---- Sending ---- */

/* Returns how many of the entries can be sent now, excluding entries that a later leader has
 * overwritten. */
static size_t count_sendable_entries(const struct log_stream *stream, const struct replica *replica,
                                     const struct raft_entry *entries, size_t count)
{
    const struct host *host = stream->host;
    size_t window_bytes = peers_available_window(host->peers, stream->store);
    size_t sendable = 0;
    for (size_t bytes = 0; sendable < count; sendable++) {
        bytes += entries[sendable].payload.size;
        if (sendable > 0 &&
            (bytes > window_bytes || sendable >= host->config->raft.max_entries_per_append)) {
            break;
        }
    }
    while (sendable > 0 &&
           raftlog_term(host->log, replica->shard_id, entries[sendable - 1].index) !=
               entries[sendable - 1].term) {
        sendable--;
    }
    return sendable;
}

static void send_entries(struct log_stream *stream, struct replica *replica,
                         struct group_cursor *group, const struct raft_lagging_follower *follower)
{
    struct host *host = stream->host;
    size_t skipped = (size_t)(follower->next - group->from);
    const struct raft_entry *entries = stream->entries + group->first + skipped;
    size_t count = count_sendable_entries(stream, replica, entries, group->count - skipped);
    uint64_t previous_term = raftlog_term(host->log, replica->shard_id, follower->next - 1);

    /* The segment with the preceding entry may have been deleted in the meantime. */
    bool previous_is_missing = previous_term == 0 && follower->next > 1;
    if (count == 0 || previous_is_missing) {
        /* The valid entries are later in the log, or will arrive in a snapshot. */
        group->count = skipped;
        return;
    }
    peers_record_catch_up(host->peers);
    struct raft_event event = {.type = RAFT_EVENT_CATCHUP};
    event.u.catchup = (struct raft_catchup){
        .store = stream->store,
        .previous_term =
            NK_BUG_INJECTED(catchup_wrong_previous_term) ? entries[0].term : previous_term,
        .entries = entries,
        .count = count,
    };
    uint64_t sent_bytes = 0;
    for (size_t i = 0; i < count; i++) {
        sent_bytes += entries[i].payload.size;
    }
    nk_counter_add(&host->metrics.catchup_sent_bytes, sent_bytes);
    stream->idle_passes = 0;
    stream->stalled = false;
    stream->progress_us = stream->advanced_us = host_now_us(host);
    (void)replica_step(replica, &event, NULL);
}

/* Sends a group's entries from the current chunk. Returns whether the group is finished with the
 * chunk. */
static bool send_chunk_to_group(struct log_stream *stream, uint32_t id)
{
    struct replica *replica = stream->host->by_shard[id];
    struct group_cursor *group = &stream->groups[id];
    struct raft_lagging_follower follower;

    /* The local replica may have been destroyed in the meantime. */
    if (replica == NULL) {
        return true;
    }
    while (find_missing_entries(replica, stream->store, &follower) &&
           follower.next >= group->from && follower.next < group->from + group->count) {
        if (!follower.open) {
            /* Waiting for the follower's response does not count as a failed pass. */
            stream->idle_passes = 0;
            return false;
        }
        if (peers_available_window(stream->host->peers, stream->store) == 0) {
            return false;
        }
        send_entries(stream, replica, group, &follower);
    }
    return !find_missing_entries(replica, stream->store, &follower) ||
           follower.next < group->from || follower.match + 1 >= group->from + group->count;
}

/* Advances a stream. Returns false if the stream is finished. */
static bool advance_stream(struct log_stream *stream)
{
    struct host *host = stream->host;
    uint64_t now_us = host_now_us(host);
    if (stream->reading || now_us < stream->poll_due_us) {
        return true;
    }
    if (!peers_is_reachable(host->peers, stream->store)) {
        return false;
    }
    stream->poll_due_us = now_us + POLL_INTERVAL_US;
    bool all_sent = true;
    for (size_t i = 0; i < stream->shard_count; i++) {
        all_sent &= send_chunk_to_group(stream, stream->shards[i]);
    }
    if (!all_sent && now_us < stream->progress_us + STALL_TIMEOUT_US) {
        return true;
    }
    stream->skips_stalled_groups |= !all_sent;
    stream->stalled |= !all_sent;
    stream->advanced_us = stream->stalled ? stream->advanced_us : now_us;
    return advance_to_next_chunk(stream);
}

/* ---- Stream management ---- */

static void free_stream(struct log_stream *stream)
{
    nk_list_remove(&stream->link);
    nk_buf_deinit(&stream->bytes);
    nk_free(stream->entries);
    nk_free(stream->groups);
    nk_free(stream->shards);
    nk_free(stream);
}

static void start_stream(struct host *host, uint64_t store)
{
    NK_LIST_FOR_EACH (const struct log_stream, other, &host->log_sender->streams, link) {
        if (other->store == store) {
            return;
        }
    }
    struct log_stream *stream = nk_alloc_zero(1, sizeof *stream);
    stream->host = host;
    stream->store = store;
    stream->groups = nk_alloc_zero(host->shard_count, sizeof *stream->groups);
    stream->shards = nk_alloc_zero(host->shard_count + (size_t)1, sizeof *stream->shards);
    stream->poll_due_us = host_now_us(host) + START_DELAY_US;
    nk_list_append(&host->log_sender->streams, &stream->link);
}

static void start_needed_streams(struct host *host)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_CATCHUP) {
        size_t position = 0;
        struct raft_lagging_follower follower;
        while (raft_next_lagging_follower(replica->raft, &position, &follower)) {
            if (peers_is_reachable(host->peers, follower.store) &&
                !disk_pressure_withholds_entries(replica, follower.store)) {
                start_stream(host, follower.store);
            }
        }
    }
}

uint64_t log_sender_run(struct host *host)
{
    uint64_t now_us = host_now_us(host);
    if (host->stopping) {
        return UINT64_MAX;
    }
    if (!work_queue_is_empty(host, WORK_CATCHUP) && now_us >= host->log_sender->scan_due_us) {
        host->log_sender->scan_due_us = now_us + START_DELAY_US / 4;
        start_needed_streams(host);
    }
    NK_LIST_FOR_EACH_SAFE (struct log_stream, stream, &host->log_sender->streams, link) {
        if (!advance_stream(stream)) {
            free_stream(stream);
        }
    }
    return UINT64_MAX;
}

uint64_t log_sender_next_us(const struct host *host)
{
    uint64_t next_us =
        work_queue_is_empty(host, WORK_CATCHUP) ? UINT64_MAX : host->log_sender->scan_due_us;
    NK_LIST_FOR_EACH (const struct log_stream, stream, &host->log_sender->streams, link) {
        next_us = stream->reading ? next_us : nk_min_u64(next_us, stream->poll_due_us);
    }
    return next_us;
}

uint64_t log_sender_advanced_us(const struct host *host, uint64_t store)
{
    NK_LIST_FOR_EACH (const struct log_stream, stream, &host->log_sender->streams, link) {
        if (stream->store == store) {
            return stream->advanced_us;
        }
    }
    return 0;
}

void log_sender_close(struct host *host)
{
    NK_LIST_FOR_EACH_SAFE (struct log_stream, stream, &host->log_sender->streams, link) {
        free_stream(stream);
    }
    nk_free(host->log_sender);
    host->log_sender = NULL;
}

void log_sender_open(struct host *host)
{
    host->log_sender = nk_alloc_zero(1, sizeof *host->log_sender);
    nk_list_init(&host->log_sender->streams);
}
