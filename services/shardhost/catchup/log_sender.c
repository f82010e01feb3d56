/* A feed goes through the log in passes:
 *
 *   join   the groups say from which entry on they need the log; a pass begins at the oldest
 *   read   a worker takes the next piece of the log, and of that the entries that they need
 *   send   each group appends its entries of the piece, as the peer has room for them
 *   wait   until they are on the follower's disk: what is lost or refused before is sent again
 *
 * and so on.  A group leaves the pass when it has come to the entries in memory.  If one needs
 * entries from before the piece, because it comes late or its follower was cut off, the next pass
 * begins at once: those that are further on join it there.
 *
 * So a feed takes the memory of one piece, and a follower that is slow slows down the feed. */

#include "services/shardhost/catchup/log_sender.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/limits.h"
#include "services/shardhost/replica/admission.h"

#define PIECE_BYTES ((size_t)(4 * NK_MIB)) /* of the log */
#define GATHER_US   (200 * NK_US_PER_MS) /* until the groups of a store that is back have spoken */
#define LOOK_US     (5 * NK_US_PER_MS)
#define PATIENCE_US (5 * NK_US_PER_SEC) /* then a piece does not wait for the last groups */
#define PASSES_MAX  2                   /* in which nothing could be sent */

struct log_sender {
    struct nk_list feeds;

    /* The time of the next search for stores that need a feed. */
    uint64_t scan_due_us;
};

/* What a group needs, and what the piece has of that. */
struct part {
    raft_index from; /* the pass has not come to this entry yet; 0: the group is not in the pass */
    bool wanted;
    size_t room;  /* records of the shard in the piece, void ones too */
    size_t first; /* in feed->entries; that is the entry `from` */
    size_t count;
};

struct feed {
    struct nk_job job;
    struct host *host;
    struct nk_list link;       /* host->feeds */
    uint64_t store;            /* where the followers are */
    struct raftlog_reading at; /* where the pass is; segment 0: before its begin */
    uint64_t piece_offset;     /* where in that segment the piece began */
    bool leaves_some;          /* the pass does not wait for groups that take nothing */
    size_t passes;             /* since something could be sent */
    uint64_t look_us;
    uint64_t moved_us; /* when the piece was read, or some of it was sent */

    /* Also the worker's, while it reads. */
    bool reading;
    enum nk_err err;
    struct part *parts;  /* by shard */
    struct nk_buf bytes; /* the records of the piece that are wanted */
    struct raft_entry *entries;
    uint32_t *shards; /* that the piece has entries of */
    size_t shard_count;
};

/* ---- Reading ---- */

static void take_record(void *visitor, const struct raftlog_record *record)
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

/* An entry voids those before it with the same or a higher index.  Void ones of which the first is
 * missing are left out. */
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
        bool is_void = place < part->count && NK_BUG_INJECTED(void_entries_fed);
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
    feed->err = raftlog_read(feed->host->log, &feed->at, PIECE_BYTES, take_record, feed);
    sort_records(feed);
}

static void read_done(struct nk_job *job)
{
    struct feed *feed = NK_CONTAINER_OF(job, struct feed, job);
    struct host *host = feed->host;
    host->jobs_running--;
    feed->reading = false;
    feed->moved_us = host_now_us(host);
    feed->look_us = feed->moved_us;
    nk_counter_add(&host->metrics.feed_read_bytes, feed->at.place.offset - feed->piece_offset);
    if (feed->err != NK_OK) { /* the segment is gone, or cannot be read now */
        feed->shard_count = 0;
        feed->at.place.segment = 0;
        feed->look_us += NK_US_PER_SEC;
    }
}

static void begin_read(struct feed *feed)
{
    struct host *host = feed->host;
    nk_buf_clear(&feed->bytes);
    feed->piece_offset = feed->at.place.offset;
    feed->job = (struct nk_job){.run = read_run, .done = read_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &feed->job) == NK_OK) {
        host->jobs_running++;
        feed->reading = true;
    }
}

/* ---- Groups ---- */

/* What the follower on the store lacks, and may get now. */
static bool find_lack(const struct replica *replica, uint64_t store, struct raft_lack *out_lack)
{
    size_t position = 0;
    if (!nk_list_linked(&replica->lacking) || admission_spares(replica, store)) {
        return false;
    }
    while (raft_next_lack(replica->raft, &position, out_lack)) {
        if (out_lack->store == store) {
            return true;
        }
    }
    return false;
}

/* Goes on with the groups that are in the pass, and takes in those whose entries are still to come.
 * Returns their number; *out_earliest: where a pass for the others begins. */
static size_t join(struct feed *feed, struct raftlog_place *out_earliest)
{
    struct host *host = feed->host;
    size_t count = 0;
    *out_earliest = (struct raftlog_place){0};
    for (uint32_t id = 0; id < host->shard_count; id++) {
        struct part *part = &feed->parts[id];
        part->from = part->wanted ? part->from : 0; /* the last piece was read without it */
        part->wanted = false;
    }
    for (struct nk_list *at = host->queues.lacking.next; at != &host->queues.lacking;) {
        struct replica *replica = NK_CONTAINER_OF(at, struct replica, lacking);
        struct part *part = &feed->parts[replica->shard_id];
        struct raftlog_place place;
        struct raft_lack lack;
        at = at->next;
        if (!find_lack(replica, feed->store, &lack)) {
            continue;
        }
        if (feed->passes > PASSES_MAX ||
            !raftlog_find(host->log, replica->shard_id, lack.next, &place)) {
            struct raft_event none = {.type = RAFT_EVENT_OLDER, .u.catchup.store = feed->store};
            (void)replica_step(replica, &none, NULL); /* it needs a checkpoint */
            continue;
        }
        const struct raftlog_place *now = &feed->at.place;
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

/* Goes on to the next piece; false: no group needs one. */
static bool go_on(struct feed *feed)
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
    struct raftlog_place earliest;
    size_t joined = join(feed, &earliest);
    if (earliest.segment != 0 && (joined == 0 || !feed->leaves_some)) {
        for (uint32_t id = 0; id < host->shard_count; id++) {
            feed->parts[id].from = 0;
        }
        feed->at.place = earliest;
        feed->leaves_some = false;
        feed->passes += joined == 0;
        joined = join(feed, &earliest);
    }
    if (joined > 0 && raftlog_read_begin(host->log, feed->at.place, &feed->at)) {
        begin_read(feed);
    } else {
        feed->at.place.segment = 0; /* the log has come to its end without them */
    }
    return joined > 0;
}

/* ---- Sending ---- */

/* How many of the entries may leave now.  What a later leader has overwritten is void. */
static size_t count_entries(const struct feed *feed, const struct replica *replica,
                            const struct raft_entry *entries, size_t count)
{
    const struct host *host = feed->host;
    size_t room = peers_room(host->peers, feed->store);
    size_t fitting = 0;
    for (size_t bytes = 0; fitting < count; fitting++) {
        bytes += entries[fitting].payload.size;
        if (fitting > 0 && (bytes > room || fitting >= host->config->raft.max_entries_per_append)) {
            break;
        }
    }
    while (fitting > 0 && !NK_BUG_INJECTED(void_entries_fed) &&
           raftlog_term(host->log, replica->shard_id, entries[fitting - 1].index) !=
               entries[fitting - 1].term) {
        fitting--;
    }
    return fitting;
}

static void send_entries(struct feed *feed, struct replica *replica, struct part *part,
                         const struct raft_lack *lack)
{
    struct host *host = feed->host;
    size_t passed = (size_t)(lack->next - part->from);
    const struct raft_entry *entries = feed->entries + part->first + passed;
    size_t count = count_entries(feed, replica, entries, part->count - passed);
    uint64_t previous_term = raftlog_term(host->log, replica->shard_id, lack->next - 1);
    bool is_late = previous_term == 0 && lack->next > 1; /* their segment went meanwhile */
    if (count == 0 || is_late) {
        part->count = passed; /* those that count come later, or with a checkpoint */
        return;
    }
    struct raft_event event = {.type = RAFT_EVENT_OLDER};
    event.u.catchup = (struct raft_older){
        .store = feed->store,
        .previous_term = NK_BUG_INJECTED(fed_behind_wrong_term) ? entries[0].term : previous_term,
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

/* Whether the group has got all that the piece has for it. */
static bool serve(struct feed *feed, uint32_t id)
{
    struct replica *replica = feed->host->by_id[id];
    struct part *part = &feed->parts[id];
    struct raft_lack lack;
    if (replica == NULL) { /* its replica here was deleted meanwhile */
        return true;
    }
    while (find_lack(replica, feed->store, &lack) && lack.next >= part->from &&
           lack.next < part->from + part->count) {
        if (!lack.open) {
            feed->passes = 0; /* it waits for the follower */
            return false;
        }
        if (peers_room(feed->host->peers, feed->store) == 0) {
            return false;
        }
        send_entries(feed, replica, part, &lack);
    }
    return !find_lack(replica, feed->store, &lack) || lack.next < part->from ||
           lack.match + 1 >= part->from + part->count;
}

/* False: the feed is over. */
static bool run(struct feed *feed)
{
    struct host *host = feed->host;
    uint64_t now_us = host_now_us(host);
    if (feed->reading || now_us < feed->look_us) {
        return true;
    }
    if (!peers_heard(host->peers, feed->store)) {
        return false;
    }
    feed->look_us = now_us + LOOK_US;
    bool served = true;
    for (size_t i = 0; i < feed->shard_count; i++) {
        served &= serve(feed, feed->shards[i]);
    }
    if (!served && now_us < feed->moved_us + PATIENCE_US) {
        return true;
    }
    feed->leaves_some |= !served;
    return go_on(feed);
}

/* ---- All feeds ---- */

static void feed_free(struct feed *feed)
{
    nk_list_remove(&feed->link);
    nk_buf_deinit(&feed->bytes);
    nk_free(feed->entries);
    nk_free(feed->parts);
    nk_free(feed->shards);
    nk_free(feed);
}

static void begin_feed(struct host *host, uint64_t store)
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

static void find_stores(struct host *host)
{
    for (const struct nk_list *at = host->queues.lacking.next; at != &host->queues.lacking;
         at = at->next) {
        const struct replica *replica = NK_CONTAINER_OF(at, struct replica, lacking);
        size_t position = 0;
        struct raft_lack lack;
        while (raft_next_lack(replica->raft, &position, &lack)) {
            if (peers_heard(host->peers, lack.store) && !admission_spares(replica, lack.store)) {
                begin_feed(host, lack.store);
            }
        }
    }
}

void log_sender_run(struct host *host)
{
    uint64_t now_us = host_now_us(host);
    if (host->stopping) {
        return;
    }
    if (!nk_list_empty(&host->queues.lacking) && now_us >= host->log_sender->scan_due_us) {
        host->log_sender->scan_due_us = now_us + GATHER_US / 4;
        find_stores(host);
    }
    for (struct nk_list *at = host->log_sender->feeds.next; at != &host->log_sender->feeds;) {
        struct feed *feed = NK_CONTAINER_OF(at, struct feed, link);
        at = at->next;
        if (!run(feed)) {
            feed_free(feed);
        }
    }
}

uint64_t log_sender_next_us(const struct host *host)
{
    uint64_t next_us =
        nk_list_empty(&host->queues.lacking) ? UINT64_MAX : host->log_sender->scan_due_us;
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
