/* A poll is held only if all of its cursors are at the applied index. From then on, every change is
 * tested against the poll when it is applied. The poll therefore knows without reading the history
 * that a shard has had no matching change, and its cursor advances even if the changes of other
 * keys have been evicted in the meantime. A live poll continues to test changes after its response,
 * until the gateway's next poll takes over the result.
 *
 * Held polls are not in the table of pending requests, because an idle watch must not keep the host
 * from being idle, or delay a graceful shutdown. */

#include "services/shardhost/api/watch_poll.h"

#include "common/base/alloc.h"
#include "common/base/key_range.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/watch.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/api/read.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/change_history.h"

#define STATE(name)          NORIKV__INTERNAL__V1__WATCH_SHARD_STATE__WATCH_SHARD_STATE_##name

/* A gateway normally has one poll in progress at each shardhost. */
#define HELD_POLLS_MAX       ((size_t)1024)

/* The longest time for which a poll is held, which limits the lifetime of an abandoned poll. */
#define WAIT_MS_MAX          ((uint64_t)10000)

/* How long an answered poll waits for its successor. A gateway that takes longer has stalled. */
#define SUCCESSOR_WAIT_US    ((uint64_t)(5 * NK_US_PER_SEC))

#define HISTORY_STEPS        ((uint64_t)NORIKV__INTERNAL__V1__WATCH_HISTORY__WATCH_HISTORY_STEPS)

/* A held poll is answered when the history has advanced this far, so that the gateway can issue
 * resume tokens with recent cursors. */
#define REPORT_STEPS         (HISTORY_STEPS / 16)

/* The approximate size of a WatchEntry, excluding its events. */
#define ENTRY_OVERHEAD_BYTES ((size_t)24)

typedef Norikv__Internal__V1__WatchPoll poll_message;
typedef Norikv__Internal__V1__WatchShardState shard_state;

struct polled_shard {
    uint32_t id;

    /* Whether the gateway has sent a cursor, and the value that it sent. In an answered poll,
     * `sent_cursor` is the cursor at the time of the response. */
    bool has_cursor;
    uint64_t sent_cursor;

    /* The shard has no unreported matching change up to this index. */
    uint64_t cursor;

    /* Set if every change after `cursor` has been tested, and none has matched. */
    bool quiet;

    /* Set if the replica counts as the confirmed leader only once a quorum has confirmed `read`. */
    bool needs_quorum;
    struct raft_read read;
};

struct poll {
    struct nk_list link;
    struct caller caller;
    bool is_live;

    /* For a held poll, when the response is due, which is 0 once a change has matched. For an
     * answered poll, when it is dropped. */
    uint64_t due_us;

    /* The number of leading shards that may still be waiting for a quorum. A poll is held until
     * this number is 0, even if a change matches. */
    size_t confirming_count;

    /* The position of the history when the poll was last evaluated. */
    uint64_t history_position;

    /* The bounds of the ranges point into `bounds`. */
    struct nk_key_range ranges[NK_WATCH_RANGES_MAX];
    size_t range_count;
    struct nk_buf bounds;

    /* The shards in the order of the request. `slots` is indexed by shard ID, and holds the
     * position in `shards` plus one, or 0 if the shard is not polled. */
    struct polled_shard *shards;
    size_t shard_count;
    uint32_t *slots;
};

struct watch_poll {
    struct nk_list held;
    size_t held_count;

    /* The live polls that have been answered and wait for their successors. */
    struct nk_list answered;
    size_t answered_count;

    /* The earliest `due_us` of all polls, or an earlier time. */
    uint64_t due_us;

    /* Set if a held poll may be waiting for a quorum, which every tick then checks. */
    bool has_confirming;

    /* Holds the response that is being built. */
    struct nk_arena arena;
};

struct response {
    struct host *host;
    Norikv__Internal__V1__WatchPollResponse message;
    size_t entry_capacity;
    size_t entry_bytes;

    /* The number of changes that have been read from the history. */
    size_t change_count;
};

/* ---- Parsing ---- */

static void free_poll(struct poll *poll)
{
    nk_buf_deinit(&poll->bounds);
    nk_free(poll->shards);
    nk_free(poll->slots);
    nk_free(poll);
}

/* Copies a bound into poll->bounds, which must have enough capacity. */
static struct nk_bytes copy_bound(struct poll *poll, ProtobufCBinaryData bound)
{
    nk_buf_append(&poll->bounds, nk_bytes_of(bound.data, bound.len));
    return nk_bytes_of(poll->bounds.data + poll->bounds.size - bound.len, bound.len);
}

static bool parse_ranges(const poll_message *message, struct poll *poll)
{
    if (message->n_ranges == 0 || message->n_ranges > NK_WATCH_RANGES_MAX) {
        return false;
    }
    size_t bytes = 0;
    for (size_t i = 0; i < message->n_ranges; i++) {
        const Norikv__Internal__V1__WatchRange *range = message->ranges[i];
        if (nk_max_size(range->start.len, range->end.len) > sizeof(struct nk_key_bound)) {
            return false;
        }
        bytes += range->start.len + range->end.len;
    }
    nk_buf_reserve(&poll->bounds, bytes + 1);
    for (size_t i = 0; i < message->n_ranges; i++) {
        struct nk_key_range *range = &poll->ranges[poll->range_count++];
        range->start = copy_bound(poll, message->ranges[i]->start);
        range->end = copy_bound(poll, message->ranges[i]->end);
        if (nk_key_range_is_empty(*range) ||
            (i > 0 && nk_key_range_ends_after(poll->ranges[i - 1], range->start))) {
            return false;
        }
    }
    return true;
}

static bool parse_shards(const struct host *host, const poll_message *message, struct poll *poll)
{
    size_t count = message->n_shard + message->n_new_shard;
    if (message->n_shard != message->n_cursor || count > host->total_shards) {
        return false;
    }
    poll->shards = nk_alloc_zero(count + 1, sizeof *poll->shards);
    poll->slots = nk_alloc_zero(host->total_shards, sizeof *poll->slots);
    for (size_t i = 0; i < count; i++) {
        bool has_cursor = i < message->n_shard;
        uint32_t id = has_cursor ? message->shard[i] : message->new_shard[i - message->n_shard];
        if (id >= host->total_shards || poll->slots[id] != 0) {
            return false;
        }
        uint64_t cursor = has_cursor ? message->cursor[i] : 0;
        poll->shards[poll->shard_count++] = (struct polled_shard){
            .id = id, .has_cursor = has_cursor, .sent_cursor = cursor, .cursor = cursor};
        poll->slots[id] = (uint32_t)poll->shard_count;
    }
    return true;
}

static bool poll_contains_key(const struct poll *poll, struct nk_bytes key)
{
    /* Find the first range that ends after the key. */
    size_t low = 0;
    size_t high = poll->range_count;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (nk_key_range_ends_after(poll->ranges[middle], key)) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    return low < poll->range_count && nk_bytes_compare(key, poll->ranges[low].start) >= 0;
}

/* ---- Building a response ---- */

/* Appends a WatchResponse with one event. Concatenated messages decode as one message with all of
 * their events. */
static void pack_event(const struct kv_change *change, struct nk_buf *out)
{
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = change->version.term;
    version.index = change->version.index;
    Norikv__V1__KeyValue kv = NORIKV__V1__KEY_VALUE__INIT;
    kv.key = nk_binary_of(change->key);
    kv.value = nk_binary_of(change->value);
    kv.version = &version;
    kv.ttl_ms = change->ttl_ms;
    Norikv__V1__Event event = NORIKV__V1__EVENT__INIT;
    event.type = change->type == KV_CHANGE_PUT      ? NORIKV__V1__EVENT__TYPE__PUT
                 : change->type == KV_CHANGE_DELETE ? NORIKV__V1__EVENT__TYPE__DELETE
                                                    : NORIKV__V1__EVENT__TYPE__EXPIRE;
    event.kv = &kv;
    Norikv__V1__Event *events[] = {&event};
    Norikv__V1__WatchResponse message = NORIKV__V1__WATCH_RESPONSE__INIT;
    message.events = events;
    message.n_events = 1;
    nk_pack(&message.base, out);
}

/* Adds the packed events of one log entry. Returns false if they do not fit. */
static bool add_entry(struct response *response, uint32_t shard, uint64_t index,
                      struct nk_bytes events)
{
    Norikv__Internal__V1__WatchPollResponse *message = &response->message;
    size_t bytes = response->entry_bytes + ENTRY_OVERHEAD_BYTES + events.size;
    if (message->n_entries > 0 && bytes > NK_WATCH_POLL_BYTES_SOFT) {
        message->full = true;
        return false;
    }
    struct nk_arena *arena = &response->host->watch_poll->arena;
    Norikv__Internal__V1__WatchEntry *entry = nk_arena_alloc(arena, sizeof *entry);
    norikv__internal__v1__watch_entry__init(entry);
    entry->shard = shard;
    entry->index = index;
    entry->events.data = memcpy(nk_arena_alloc(arena, events.size), events.data, events.size);
    entry->events.len = events.size;
    message->entries = nk_grow(message->entries, message->n_entries, &response->entry_capacity,
                               sizeof *message->entries);
    message->entries[message->n_entries++] = entry;
    response->entry_bytes = bytes;
    return true;
}

/* Marks the response as full and returns true if the poll may examine no more changes. */
static bool stop_if_over_budget(struct response *response)
{
    bool exhausted = response->change_count >= WATCH_POLL_CHANGES_SOFT;
    response->message.full = response->message.full || exhausted;
    return exhausted;
}

/* Adds the shard's matching entries after its cursor, and returns the new cursor. */
static uint64_t add_entries(struct response *response, const struct poll *poll,
                            const struct polled_shard *shard, uint64_t applied)
{
    struct change_history *history = response->host->change_history;
    struct nk_buf *events = &response->host->scratch;
    if (change_history_seek(history, shard->id, shard->cursor) && stop_if_over_budget(response)) {
        return shard->cursor;
    }
    struct kv_change change;
    bool more = change_history_next(history, &change);
    while (more) {
        uint64_t index = change.version.index;
        if (stop_if_over_budget(response)) {
            return index - 1;
        }
        nk_buf_clear(events);
        for (; more && change.version.index == index;
             more = change_history_next(history, &change)) {
            response->change_count++;
            if (!poll_contains_key(poll, change.key)) {
                continue;
            }
            if (response->message.full) {
                return index - 1;
            }
            pack_event(&change, events);
        }
        if (events->size > 0 && !add_entry(response, shard->id, index, nk_buf_bytes(events))) {
            return index - 1;
        }
    }
    return nk_max_u64(shard->cursor, applied);
}

static void add_cursor(struct response *response, const struct polled_shard *shard)
{
    Norikv__Internal__V1__WatchPollResponse *message = &response->message;
    message->shard[message->n_shard++] = shard->id;
    message->cursor[message->n_cursor++] = shard->cursor;
}

static void add_report(struct response *response, uint32_t shard, shard_state state,
                       uint64_t commit_index)
{
    Norikv__Internal__V1__WatchShardReport *report =
        nk_arena_alloc(&response->host->watch_poll->arena, sizeof *report);
    norikv__internal__v1__watch_shard_report__init(report);
    report->shard = shard;
    report->state = state;
    report->commit_index = commit_index;
    response->message.reports[response->message.n_reports++] = report;
}

/* Adds the entries, the cursor and the report of one shard, and advances shard->cursor. */
static void add_shard(struct response *response, const struct poll *poll,
                      struct polled_shard *shard)
{
    struct host *host = response->host;
    const struct replica *replica = host->by_shard[shard->id];
    bool reads_history = shard->has_cursor && !shard->quiet;
    shard->quiet = false;
    if (replica == NULL || replica->state != REPLICA_RUNNING || fencing_is_fenced(host)) {
        add_report(response, shard->id, STATE(UNAVAILABLE), 0);
        return;
    }
    struct raft_status status;
    raft_get_status(replica->raft, host_now_us(host) / NK_US_PER_MS, &status);
    if (reads_history && shard->cursor < change_history_floor(host->change_history, shard->id)) {
        nk_counter_add(&host->metrics.watch_history_misses, 1);
        add_report(response, shard->id, STATE(HISTORY_LOST), 0);
        return;
    }
    if (replica_check_open(replica, NULL) != NK_OK) {
        add_report(response, shard->id, STATE(UNAVAILABLE), 0);
        return;
    }
    shard->cursor = reads_history ? add_entries(response, poll, shard, status.applied)
                                  : nk_max_u64(shard->cursor, status.applied);
    shard->quiet = shard->cursor >= status.applied;
    bool is_confirmed = status.confirmed && (!shard->needs_quorum ||
                                             raft_read_check(replica->raft, &shard->read) == NK_OK);
    if (shard->has_cursor ? shard->cursor > shard->sent_cursor : is_confirmed) {
        add_cursor(response, shard);
    }
    if (!is_confirmed) {
        add_report(response, shard->id, STATE(UNCONFIRMED), 0);
        return;
    }
    response->message.lease_age_ms =
        (uint32_t)nk_max_u64(response->message.lease_age_ms, status.lease_age_ms);
    if (shard->cursor < status.commit) {
        add_report(response, shard->id, STATE(BEHIND), status.commit);
    }
}

/* Evaluates all shards and responds. If `may_hold` is set and there are neither entries nor
 * reports, returns false instead of responding. */
static bool respond_to_poll(struct host *host, struct poll *poll, bool may_hold)
{
    struct nk_arena *arena = &host->watch_poll->arena;
    struct response response = {.host = host,
                                .message = NORIKV__INTERNAL__V1__WATCH_POLL_RESPONSE__INIT};
    Norikv__Internal__V1__WatchPollResponse *message = &response.message;
    message->shard = nk_arena_alloc(arena, poll->shard_count * sizeof *message->shard);
    message->cursor = nk_arena_alloc(arena, poll->shard_count * sizeof *message->cursor);
    message->reports = nk_arena_alloc(arena, poll->shard_count * sizeof *message->reports);
    message->recovery = membership_version(host).recovery;
    message->history_position = change_history_position(host->change_history, HISTORY_STEPS);
    poll->history_position = message->history_position;
    for (size_t i = 0; i < poll->shard_count; i++) {
        add_shard(&response, poll, &poll->shards[i]);
    }
    bool responds = !may_hold || message->n_entries > 0 || message->n_reports > 0;
    if (responds) {
        replies_add(host->replies, poll->caller, NK_OK, NULL, &message->base);
    }
    nk_free(message->entries);
    nk_arena_reset(arena);
    return responds;
}

/* ---- Answered polls ---- */

/* Takes ownership of a poll that has been answered, and keeps it if it will have a successor. */
static void retire_poll(struct host *host, struct poll *poll)
{
    struct watch_poll *polls = host->watch_poll;
    if (!poll->is_live || polls->answered_count == HELD_POLLS_MAX) {
        free_poll(poll);
        return;
    }
    for (size_t i = 0; i < poll->shard_count; i++) {
        poll->shards[i].sent_cursor = poll->shards[i].cursor;
    }
    poll->due_us = host_now_us(host) + SUCCESSOR_WAIT_US;
    polls->due_us = nk_min_u64(polls->due_us, poll->due_us);
    nk_list_append(&polls->answered, &poll->link);
    polls->answered_count++;
}

static void drop_answered_poll(struct watch_poll *polls, struct poll *poll)
{
    nk_list_remove(&poll->link);
    polls->answered_count--;
    free_poll(poll);
}

static bool have_same_ranges(const struct poll *a, const struct poll *b)
{
    bool same = a->range_count == b->range_count;
    for (size_t i = 0; same && i < a->range_count; i++) {
        same = nk_bytes_equal(a->ranges[i].start, b->ranges[i].start) &&
               nk_bytes_equal(a->ranges[i].end, b->ranges[i].end);
    }
    return same;
}

/* Advances the cursors of `poll` past the changes that `previous` has tested since its response. */
static void inherit_cursors(struct poll *poll, const struct poll *previous)
{
    for (size_t i = 0; i < poll->shard_count; i++) {
        struct polled_shard *shard = &poll->shards[i];
        uint32_t slot = previous->slots[shard->id];
        const struct polled_shard *tested = slot != 0 ? &previous->shards[slot - 1] : NULL;
        if (tested != NULL && shard->has_cursor && shard->cursor >= tested->sent_cursor) {
            shard->cursor = nk_max_u64(shard->cursor, tested->cursor);
            shard->quiet = tested->quiet;
        }
    }
}

/* Lets a live poll replace the answered poll of the same gateway, if there is one. */
static void succeed_answered_poll(struct watch_poll *polls, struct poll *poll)
{
    NK_LIST_FOR_EACH (struct poll, previous, &polls->answered, link) {
        if (previous->caller.peer == poll->caller.peer) {
            if (have_same_ranges(poll, previous)) {
                inherit_cursors(poll, previous);
            }
            drop_answered_poll(polls, previous);
            return;
        }
    }
}

/* ---- Confirmation ---- */

/* Starts a read index for each shard on which a default read would need one. If this host does not
 * lead a shard, the read keeps the term 0, which no quorum confirms. */
static void request_quorums(struct host *host, struct poll *poll)
{
    uint64_t now_us = host_now_us(host);
    for (size_t i = 0; i < poll->shard_count; i++) {
        struct polled_shard *shard = &poll->shards[i];
        struct replica *replica = host->by_shard[shard->id];
        bool is_running = replica != NULL && replica->state == REPLICA_RUNNING;
        shard->needs_quorum = !is_running || read_wait_of(replica, NK_CONSISTENCY_LEASE, now_us) ==
                                                 READ_WAIT_READ_INDEX;
        if (is_running && shard->needs_quorum &&
            replica_begin_read_index(replica, &shard->read) != NK_OK) {
            shard->read = (struct raft_read){0};
        }
    }
    poll->confirming_count = poll->shard_count;
}

/* Returns whether a shard of the poll is waiting for its quorum. A leader that has lost its lease
 * is not awaited, because it would delay the events of the other shards. */
static bool awaits_quorum(const struct host *host, struct poll *poll)
{
    for (; poll->confirming_count > 0; poll->confirming_count--) {
        const struct polled_shard *shard = &poll->shards[poll->confirming_count - 1];
        const struct replica *replica = host->by_shard[shard->id];
        if (shard->needs_quorum && replica != NULL && replica->state == REPLICA_RUNNING &&
            raft_read_check(replica->raft, &shard->read) == NK_WOULD_BLOCK) {
            struct raft_status status;
            raft_get_status(replica->raft, host_now_us(host) / NK_US_PER_MS, &status);
            if (status.confirmed) {
                return true;
            }
        }
    }
    return false;
}

/* ---- Held polls ---- */

static void hold_poll(struct host *host, struct poll *poll, uint64_t wait_ms)
{
    struct watch_poll *polls = host->watch_poll;
    poll->due_us = host_now_us(host) + wait_ms * NK_US_PER_MS;
    polls->due_us = nk_min_u64(polls->due_us, poll->due_us);
    polls->has_confirming |= poll->confirming_count > 0;
    nk_list_append(&polls->held, &poll->link);
    nk_gauge_set(&host->metrics.watch_polls, (int64_t)++polls->held_count);
}

static void remove_held_poll(struct host *host, struct poll *poll)
{
    nk_list_remove(&poll->link);
    nk_gauge_set(&host->metrics.watch_polls, (int64_t)--host->watch_poll->held_count);
}

void watch_poll_serve(struct host *host, struct caller caller,
                      const Norikv__Internal__V1__ShardRequest *request)
{
    nk_arena_reset(&host->decode);
    const poll_message *message = (const poll_message *)nk_unpack(
        &norikv__internal__v1__watch_poll__descriptor,
        nk_bytes_of(request->request.data, request->request.len), &host->decode);
    struct poll *poll = nk_alloc_zero(1, sizeof *poll);
    poll->caller = caller;
    if (message == NULL || !parse_ranges(message, poll) || !parse_shards(host, message, poll)) {
        replies_add(host->replies, caller, NK_INVALID, "malformed WatchPoll", NULL);
        free_poll(poll);
        return;
    }
    poll->is_live = message->live;

    /* All watches of the gateway fail if large reads delay its live poll for a few seconds. */
    poll->caller.tenant = message->live ? NK_SEND_TENANT_CLUSTER : NK_SEND_TENANT_NATIVE;
    if (poll->is_live) {
        succeed_answered_poll(host->watch_poll, poll);
    }
    uint32_t wait_ms = message->wait_ms;
    if (message->quorum_wait_ms > 0) {
        request_quorums(host, poll);
        wait_ms = awaits_quorum(host, poll) ? message->quorum_wait_ms : 0;
    }
    if (poll->confirming_count == 0 &&
        respond_to_poll(host, poll, wait_ms > 0 && message->n_new_shard == 0)) {
        retire_poll(host, poll);
    } else if (host->watch_poll->held_count < HELD_POLLS_MAX) {
        hold_poll(host, poll, nk_min_u64(wait_ms, WAIT_MS_MAX));
    } else {
        replies_add(host->replies, caller, NK_BUSY, "OVERLOADED: too many pending watch polls",
                    NULL);
        free_poll(poll);
    }
}

void watch_poll_wake(struct host *host, struct caller caller,
                     const Norikv__Internal__V1__ShardRequest *)
{
    NK_LIST_FOR_EACH (struct poll, poll, &host->watch_poll->held, link) {
        if (poll->caller.peer == caller.peer) {
            poll->due_us = 0;
            host->watch_poll->due_us = 0;
        }
    }
    replies_add(host->replies, caller, NK_OK, NULL, NULL);
}

void watch_poll_cancel(struct host *host, struct caller caller)
{
    NK_LIST_FOR_EACH (struct poll, poll, &host->watch_poll->held, link) {
        if (poll->caller.peer == caller.peer && poll->caller.id == caller.id) {
            remove_held_poll(host, poll);
            free_poll(poll);
            return;
        }
    }
}

/* Tests a change against a poll. Returns true if the shard was quiet and no longer is. */
static bool test_change(struct poll *poll, uint32_t shard_id, const struct kv_change *change)
{
    uint32_t slot = poll->slots[shard_id];
    if (slot == 0 || !poll->shards[slot - 1].quiet) {
        return false;
    }
    struct polled_shard *shard = &poll->shards[slot - 1];
    if (change->type != KV_CHANGE_RESET) {
        if (change->version.index <= shard->cursor || !poll_contains_key(poll, change->key)) {
            return false;
        }
        shard->cursor = change->version.index - 1;
    }
    shard->quiet = false;
    return true;
}

void watch_poll_observe(const struct replica *replica, const struct kv_change *change)
{
    struct watch_poll *polls = replica->host->watch_poll;
    NK_LIST_FOR_EACH (struct poll, poll, &polls->answered, link) {
        (void)test_change(poll, replica->shard_id, change);

        /* The log of the shard may have been replaced, so forget the earlier tests as well. */
        if (change->type == KV_CHANGE_RESET) {
            poll->slots[replica->shard_id] = 0;
        }
    }
    if (nk_list_empty(&polls->held)) {
        return;
    }
    uint64_t position = change_history_position(replica->host->change_history, HISTORY_STEPS);
    NK_LIST_FOR_EACH (struct poll, poll, &polls->held, link) {
        bool has_matched = test_change(poll, replica->shard_id, change);
        if (poll->confirming_count == 0 &&
            (has_matched || position - poll->history_position >= REPORT_STEPS)) {
            poll->due_us = 0;
            polls->due_us = 0;
        }
    }
}

uint64_t watch_poll_tick(struct host *host)
{
    struct watch_poll *polls = host->watch_poll;
    if (host->tick_us < polls->due_us && !polls->has_confirming) {
        return polls->due_us;
    }
    polls->has_confirming = false;
    polls->due_us = UINT64_MAX;
    NK_LIST_FOR_EACH_SAFE (struct poll, poll, &polls->answered, link) {
        if (poll->due_us <= host->tick_us) {
            drop_answered_poll(polls, poll);
        } else {
            polls->due_us = nk_min_u64(polls->due_us, poll->due_us);
        }
    }
    NK_LIST_FOR_EACH_SAFE (struct poll, poll, &polls->held, link) {
        if (poll->due_us <= host->tick_us ||
            (poll->confirming_count > 0 && !awaits_quorum(host, poll))) {
            (void)respond_to_poll(host, poll, false);
            remove_held_poll(host, poll);
            retire_poll(host, poll);
        } else {
            polls->has_confirming |= poll->confirming_count > 0;
            polls->due_us = nk_min_u64(polls->due_us, poll->due_us);
        }
    }
    return polls->due_us;
}

void watch_poll_open(struct host *host)
{
    struct watch_poll *polls = nk_alloc_zero(1, sizeof *polls);
    nk_list_init(&polls->held);
    nk_list_init(&polls->answered);
    polls->due_us = UINT64_MAX;
    nk_arena_init(&polls->arena, 64 * NK_KIB, 0);
    host->watch_poll = polls;
}

void watch_poll_close(struct host *host)
{
    NK_LIST_FOR_EACH_SAFE (struct poll, poll, &host->watch_poll->held, link) {
        remove_held_poll(host, poll);
        free_poll(poll);
    }
    NK_LIST_FOR_EACH_SAFE (struct poll, poll, &host->watch_poll->answered, link) {
        drop_answered_poll(host->watch_poll, poll);
    }
    nk_arena_deinit(&host->watch_poll->arena);
    nk_free(host->watch_poll);
    host->watch_poll = NULL;
}
