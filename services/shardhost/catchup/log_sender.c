/* A feed catches up the followers on one store. It scans the log in passes, repeating these steps:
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
 * A feed therefore holds one chunk in memory, and advances at the speed of its slowest follower. */

#include "services/shardhost/catchup/log_sender.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/limits.h"
#include "services/shardhost/replica/admission.h"

/* The amount of log that is read at a time. */
#define CHUNK_BYTES      ((size_t)(4 * NK_MIB))

/* The delay before the first pass, during which the groups of a returning store can join. */
#define GATHER_US        (200 * NK_US_PER_MS)
#define POLL_INTERVAL_US (5 * NK_US_PER_MS)

/* How long a chunk is retained for groups that make no progress. */
#define STALL_TIMEOUT_US (5 * NK_US_PER_SEC)

/* After this many passes without progress, the remaining followers receive snapshots. */
#define PASSES_MAX       2

struct log_sender {
    struct nk_list feeds;

    /* The time of the next search for stores that need a feed. */
    uint64_t scan_due_us;
};

/* The position of one group in the pass, and its entries in the current chunk. */
struct part {
    /* The next index that the group needs, or 0 if the group is not in the pass. */
    raft_index from;
    bool wanted;

    /* The number of the shard's records in the chunk, including overwritten entries. */
    size_t room;

    /* The position of the entry `from` in feed->entries. */
    size_t first;
    size_t count;
};

struct feed {
    struct nk_job job;
    struct host *host;
    struct nk_list link;

    /* The store of the followers. */
    uint64_t store;

    /* The read position. Its segment is 0 before a pass has started. */
    struct raftlog_cursor at;

    /* The offset of the current chunk in that segment. */
    uint64_t piece_offset;

    /* Set if the pass no longer waits for stalled groups. */
    bool leaves_some;

    /* The number of passes since an entry was last sent. */
    size_t passes;
    uint64_t look_us;

    /* When the chunk was read or an entry was last sent. */
    uint64_t moved_us;

    /* The worker owns the following fields while `reading` is set. */
    bool reading;
    enum nk_err err;

    /* Indexed by shard ID. */
    struct part *parts;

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
    struct feed *feed = visitor;
    if (record->kind != RAFTLOG_ENTRY || record->shard >= feed->host->shard_count) {
        return;
    }
    struct part *part = &feed->parts[record->shard];
    if (part->wanted && record->index >= part->from) {
        feed->shards[feed->shard_count] = record->shard;
        feed->shard_count += part->room == 0;
        part->room++;
        raftlog_record_encode(record, &feed->bytes);
    }
}

/* Groups the chunk's entries by shard. An entry overwrites earlier entries with the same or a
 * higher index. Entries that follow a gap are skipped. */
static void sort_records(struct feed *feed)
{
    size_t total = 0;
    for (size_t i = 0; i < feed->shard_count; i++) {
        struct part *part = &feed->parts[feed->shards[i]];
        part->first = total;
        total += part->room;
    }
    nk_free(feed->entries);
    feed->entries = nk_alloc_zero(total, sizeof *feed->entries);
    struct nk_bytes left = nk_buf_bytes(&feed->bytes);
    struct raftlog_record record;
    while (left.size > 0 && raftlog_record_decode(&left, &record) == NK_OK) {
        struct part *part = &feed->parts[record.shard];
        uint64_t place = record.index - part->from;
        bool is_void = place < part->count && NK_BUG_INJECTED(overwritten_entries_sent);
        if (place <= part->count && !is_void) {
            part->count = (size_t)place + 1;
            feed->entries[part->first + place] = (struct raft_entry){
                .index = record.index,
                .term = record.term,
                .kind = (enum raft_entry_kind)record.entry_kind,
                .payload = record.payload,
            };
        }
    }
}

static void read_run(struct nk_job *job)
{
    struct feed *feed = NK_CONTAINER_OF(job, struct feed, job);
    feed->err = raftlog_read(feed->host->log, &feed->at, CHUNK_BYTES, collect_record, feed);
    sort_records(feed);
}

static void read_done(struct nk_job *job)
{
    struct feed *feed = NK_CONTAINER_OF(job, struct feed, job);
    struct host *host = feed->host;
    job_counter_end(&host->jobs);
    feed->reading = false;
    feed->moved_us = host_now_us(host);
    feed->look_us = feed->moved_us;
    nk_counter_add(&host->metrics.feed_read_bytes, feed->at.place.offset - feed->piece_offset);

    /* The segment was deleted or is temporarily unreadable, so restart the pass. */
    if (feed->err != NK_OK) {
        feed->shard_count = 0;
        feed->at.place.segment = 0;
        feed->look_us += NK_US_PER_SEC;
    }
}

static void start_chunk_read(struct feed *feed)
{
    struct host *host = feed->host;
    nk_buf_clear(&feed->bytes);
    feed->piece_offset = feed->at.place.offset;
    feed->job = (struct nk_job){.run = read_run, .done = read_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &feed->job) == NK_OK) {
        job_counter_begin(&host->jobs);
        feed->reading = true;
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
        admission_withholds_entries(replica, store)) {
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
static size_t join_groups_to_pass(struct feed *feed, struct raftlog_location *out_earliest)
{
    struct host *host = feed->host;
    size_t count = 0;
    *out_earliest = (struct raftlog_location){0};
    for (uint32_t id = 0; id < host->shard_count; id++) {
        struct part *part = &feed->parts[id];

        /* A group drops out of the pass if the previous chunk was read without it. */
        part->from = part->wanted ? part->from : 0;
        part->wanted = false;
    }
    WORK_QUEUE_FOR_EACH (replica, host, WORK_CATCHUP) {
        struct part *part = &feed->parts[replica->shard_id];
        struct raftlog_location place;
        struct raft_lagging_follower lack;
        if (!find_missing_entries(replica, feed->store, &lack)) {
            continue;
        }
        if (feed->passes > PASSES_MAX ||
            !raftlog_find(host->log, replica->shard_id, lack.next, &place)) {
            struct raft_event none = {.type = RAFT_EVENT_CATCHUP, .u.catchup.store = feed->store};

            /* The follower needs a snapshot. */
            (void)replica_step(replica, &none, NULL);
            continue;
        }
        const struct raftlog_location *now = &feed->at.place;
        bool ahead = place.segment > now->segment ||
                     (place.segment == now->segment && place.offset >= now->offset);
        bool joined = part->from != 0 && lack.next >= part->from;
        if (now->segment != 0 && (ahead || joined)) {
            part->from = lack.next;
            part->wanted = true;
            count++;
        } else if (out_earliest->segment == 0 || place.segment < out_earliest->segment) {
            *out_earliest = place;
        }
    }
    return count;
}

/* Starts reading the next chunk. Returns false if no group needs it. */
static bool advance_to_next_chunk(struct feed *feed)
{
    struct host *host = feed->host;
    for (size_t i = 0; i < feed->shard_count; i++) {
        feed->parts[feed->shards[i]].from += feed->parts[feed->shards[i]].count;
    }
    feed->shard_count = 0;
    for (uint32_t id = 0; id < host->shard_count; id++) {
        feed->parts[id].room = 0;
        feed->parts[id].count = 0;
    }
    struct raftlog_location earliest;
    size_t joined = join_groups_to_pass(feed, &earliest);
    if (earliest.segment != 0 && (joined == 0 || !feed->leaves_some)) {
        for (uint32_t id = 0; id < host->shard_count; id++) {
            feed->parts[id].from = 0;
        }
        feed->at.place = earliest;
        feed->leaves_some = false;
        feed->passes += joined == 0;
        joined = join_groups_to_pass(feed, &earliest);
    }
    if (joined > 0 && raftlog_read_begin(host->log, feed->at.place, &feed->at)) {
        start_chunk_read(feed);
    } else {
        /* No group needs the rest of the log, so the pass is complete. */
        feed->at.place.segment = 0;
    }
    return joined > 0;
}

/* ---- Sending ---- */

/* Returns how many of the entries can be sent now, excluding entries that a later leader has
 * overwritten. */
static size_t count_sendable_entries(const struct feed *feed, const struct replica *replica,
                                     const struct raft_entry *entries, size_t count)
{
    const struct host *host = feed->host;
    size_t room = peers_available_window(host->peers, feed->store);
    size_t fitting = 0;
    for (size_t bytes = 0; fitting < count; fitting++) {
        bytes += entries[fitting].payload.size;
        if (fitting > 0 && (bytes > room || fitting >= host->config->raft.max_entries_per_append)) {
            break;
        }
    }
    while (fitting > 0 && !NK_BUG_INJECTED(overwritten_entries_sent) &&
           raftlog_term(host->log, replica->shard_id, entries[fitting - 1].index) !=
               entries[fitting - 1].term) {
        fitting--;
    }
    return fitting;
}

static void send_entries(struct feed *feed, struct replica *replica, struct part *part,
                         const struct raft_lagging_follower *lack)
{
    struct host *host = feed->host;
    size_t passed = (size_t)(lack->next - part->from);
    const struct raft_entry *entries = feed->entries + part->first + passed;
    size_t count = count_sendable_entries(feed, replica, entries, part->count - passed);
    uint64_t previous_term = raftlog_term(host->log, replica->shard_id, lack->next - 1);

    /* The segment with the preceding entry may have been deleted in the meantime. */
    bool is_late = previous_term == 0 && lack->next > 1;
    if (count == 0 || is_late) {
        /* The valid entries are later in the log, or will arrive in a snapshot. */
        part->count = passed;
        return;
    }
    struct raft_event event = {.type = RAFT_EVENT_CATCHUP};
    event.u.catchup = (struct raft_catchup){
        .store = feed->store,
        .previous_term =
            NK_BUG_INJECTED(catchup_wrong_previous_term) ? entries[0].term : previous_term,
        .entries = entries,
        .count = count,
    };
    uint64_t sent_bytes = 0;
    for (size_t i = 0; i < count; i++) {
        sent_bytes += entries[i].payload.size;
    }
    nk_counter_add(&host->metrics.fed_bytes, sent_bytes);
    feed->passes = 0;
    feed->moved_us = host_now_us(host);
    (void)replica_step(replica, &event, NULL);
}

/* Sends a group's entries from the current chunk. Returns whether the group is finished with the
 * chunk. */
static bool send_chunk_to_group(struct feed *feed, uint32_t id)
{
    struct replica *replica = feed->host->by_id[id];
    struct part *part = &feed->parts[id];
    struct raft_lagging_follower lack;

    /* The local replica may have been destroyed in the meantime. */
    if (replica == NULL) {
        return true;
    }
    while (find_missing_entries(replica, feed->store, &lack) && lack.next >= part->from &&
           lack.next < part->from + part->count) {
        if (!lack.open) {
            /* Waiting for the follower's response does not count as a failed pass. */
            feed->passes = 0;
            return false;
        }
        if (peers_available_window(feed->host->peers, feed->store) == 0) {
            return false;
        }
        send_entries(feed, replica, part, &lack);
    }
    return !find_missing_entries(replica, feed->store, &lack) || lack.next < part->from ||
           lack.match + 1 >= part->from + part->count;
}

/* Advances a feed. Returns false if the feed is finished. */
static bool advance_feed(struct feed *feed)
{
    struct host *host = feed->host;
    uint64_t now_us = host_now_us(host);
    if (feed->reading || now_us < feed->look_us) {
        return true;
    }
    if (!peers_is_reachable(host->peers, feed->store)) {
        return false;
    }
    feed->look_us = now_us + POLL_INTERVAL_US;
    bool served = true;
    for (size_t i = 0; i < feed->shard_count; i++) {
        served &= send_chunk_to_group(feed, feed->shards[i]);
    }
    if (!served && now_us < feed->moved_us + STALL_TIMEOUT_US) {
        return true;
    }
    feed->leaves_some |= !served;
    return advance_to_next_chunk(feed);
}

/* ---- Feed management ---- */

static void feed_free(struct feed *feed)
{
    nk_list_remove(&feed->link);
    nk_buf_deinit(&feed->bytes);
    nk_free(feed->entries);
    nk_free(feed->parts);
    nk_free(feed->shards);
    nk_free(feed);
}

static void start_feed(struct host *host, uint64_t store)
{
    for (struct nk_list *at = host->log_sender->feeds.next; at != &host->log_sender->feeds;
         at = at->next) {
        if (NK_CONTAINER_OF(at, struct feed, link)->store == store) {
            return;
        }
    }
    struct feed *feed = nk_alloc_zero(1, sizeof *feed);
    feed->host = host;
    feed->store = store;
    feed->parts = nk_alloc_zero(host->shard_count, sizeof *feed->parts);
    feed->shards = nk_alloc_zero(host->shard_count + (size_t)1, sizeof *feed->shards);
    feed->look_us = host_now_us(host) + GATHER_US;
    nk_list_append(&host->log_sender->feeds, &feed->link);
}

static void start_needed_feeds(struct host *host)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_CATCHUP) {
        size_t position = 0;
        struct raft_lagging_follower lack;
        while (raft_next_lagging_follower(replica->raft, &position, &lack)) {
            if (peers_is_reachable(host->peers, lack.store) &&
                !admission_withholds_entries(replica, lack.store)) {
                start_feed(host, lack.store);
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
        host->log_sender->scan_due_us = now_us + GATHER_US / 4;
        start_needed_feeds(host);
    }
    for (struct nk_list *at = host->log_sender->feeds.next; at != &host->log_sender->feeds;) {
        struct feed *feed = NK_CONTAINER_OF(at, struct feed, link);
        at = at->next;
        if (!advance_feed(feed)) {
            feed_free(feed);
        }
    }
    return UINT64_MAX;
}

uint64_t log_sender_next_us(const struct host *host)
{
    uint64_t next_us =
        work_queue_is_empty(host, WORK_CATCHUP) ? UINT64_MAX : host->log_sender->scan_due_us;
    for (const struct nk_list *at = host->log_sender->feeds.next; at != &host->log_sender->feeds;
         at = at->next) {
        const struct feed *feed = NK_CONTAINER_OF(at, struct feed, link);
        next_us = feed->reading ? next_us : nk_min_u64(next_us, feed->look_us);
    }
    return next_us;
}

void log_sender_close(struct host *host)
{
    while (!nk_list_empty(&host->log_sender->feeds)) {
        feed_free(NK_CONTAINER_OF(host->log_sender->feeds.next, struct feed, link));
    }
    nk_free(host->log_sender);
    host->log_sender = NULL;
}

void log_sender_open(struct host *host)
{
    host->log_sender = nk_alloc_zero(1, sizeof *host->log_sender);
    nk_list_init(&host->log_sender->feeds);
}
