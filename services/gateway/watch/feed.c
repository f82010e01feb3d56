#include "services/gateway/watch/feed.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/rpc/rpc_client.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "services/gateway/watch/messages.h"

#define SHARD_STATE(name) NORIKV__INTERNAL__V1__WATCH_SHARD_STATE__WATCH_SHARD_STATE_##name

/* How long a shardhost may hold a poll. This is the interval at which idle shards are confirmed. */
#define POLL_WAIT_MS      1000

/* How long a shardhost may wait for the quorums that confirm a barrier. A shard without a quorum
 * must not delay the response until the other shards of the poll have stalled. */
#define QUORUM_WAIT_MS    ((uint32_t)(FEED_STALL_US / NK_US_PER_MS / 2))

/* The first retries have no delay, because a leader often reports that it is behind just before it
 * applies an entry, and because another replica can usually respond at once. */
#define IMMEDIATE_RETRIES 2

/* A quarter of the history. A shardhost reports its position after every sixteenth, so a client's
 * token is at most 5/16 of the history old when it disconnects. If another half is overwritten
 * before it resumes, 3/16 remain for the gateway to read the missed events. */
#define TURNOVER_STEPS    ((uint64_t)NORIKV__INTERNAL__V1__WATCH_HISTORY__WATCH_HISTORY_STEPS / 4)

/* In feed_shard.without_history, this bit represents the leader. The lower bits represent the
 * positions in the shard's list of replicas, which may not include a new leader yet. */
#define LEADER_BIT        ((uint64_t)1 << 63)
static_assert(NK_CLUSTER_REPLICAS_MAX < 63, "each replica needs a bit below LEADER_BIT");

/* Barriers and polls are numbered with *stamps*. A stamp is the monotonic time in microseconds,
 * increased if necessary so that a barrier's stamp is above those of all earlier polls and not
 * above those of later polls. If a confirmed leader responds to a poll, its commit index includes
 * every entry that was committed before the poll was sent, so a cursor that reaches this index has
 * passed all barriers up to the poll's stamp. While a shard has a barrier to pass, its polls
 * request the confirmation of a quorum, so that barriers do not depend on the leader's clock. */

struct feed_shard {
    /* Links the shard into `poll->shards`, or into the feed's `unassigned` list if `poll` is NULL.
     * The shard is in neither list unless it is `active`. */
    struct nk_list link;
    struct poll *poll;
    bool active;

    /* Set if the last poll found the shard current, so that the next poll may wait. */
    bool current;
    uint64_t cursor;
    uint64_t progress_us;

    /* The number of polls since the last progress, and the earliest time for the next poll. */
    uint32_t attempt_count;
    uint64_t retry_us;

    /* The replicas that have reported that their history does not reach back to the cursor. */
    uint64_t without_history;

    /* The shard has passed all barriers up to `passed_stamp`. If `target_stamp` is not 0, the shard
     * passes that stamp when its cursor reaches `target_index`. */
    uint64_t passed_stamp;
    uint64_t target_stamp;
    uint64_t target_index;

    /* The results from the response that is being processed. `left_out` is set if the replica may
     * have further entries that did not fit, which is no reason to delay the next poll. */
    Norikv__Internal__V1__WatchShardState state;
    uint64_t commit_index;
    bool advanced;
    bool left_out;
};

enum poll_state { POLL_IDLE, POLL_SENT, POLL_COMPLETED };

/* The poll at one shardhost. An idle poll has shards only while the feed is assigning them. */
struct poll {
    struct feed *feed;
    uint32_t node;
    enum poll_state state;
    struct nk_list shards;
    uint64_t stamp;

    /* Set if the shardhost may hold the poll, and has not been asked to respond with `wake`. */
    bool waits;
    struct gateway_internal_request internal;
    struct gateway_internal_request wake;

    /* The request message while the poll is sent, and then the response. */
    struct nk_buf message;

    /* The latest WatchPollResponse.history_position, and its value at the last turnover. */
    uint64_t history_position;
    uint64_t turnover_position;
};

struct feed {
    struct feed_options options;
    struct feed_context *context;
    uint64_t recovery;
    uint64_t router_generation;

    /* Indexed by shard number. */
    struct feed_shard *shards;
    uint32_t active_count;
    struct nk_list unassigned;

    /* Indexed by node number. The elements are allocated on first use. */
    struct poll **polls;
    size_t poll_count;

    /* The stamps of the latest poll and the latest barrier. */
    uint64_t poll_stamp;
    uint64_t barrier_stamp;

    /* The time at which the polls and the unassigned shards must be examined, and the earliest time
     * at which a shard can have stalled. */
    uint64_t due_us;
    uint64_t stall_check_us;

    /* Set if a history has advanced by TURNOVER_STEPS since the last turnover. */
    bool turnover_due;
};

static uint32_t number_of(const struct feed *feed, const struct feed_shard *shard)
{
    return (uint32_t)(shard - feed->shards);
}

/* Moves a shard to the end of `poll`, or of the unassigned shards if `poll` is NULL. */
static void assign_shard(struct feed *feed, struct feed_shard *shard, struct poll *poll)
{
    nk_list_remove(&shard->link);
    nk_list_append(poll != NULL ? &poll->shards : &feed->unassigned, &shard->link);
    shard->poll = poll;
}

void feed_open(const struct feed_options *options, struct feed **out_feed)
{
    struct feed *feed = nk_alloc(sizeof *feed);
    *feed = (struct feed){
        .options = *options,
        .context = options->context,
        .recovery = options->context->recovery,
        .shards = nk_alloc_zero(options->context->total_shards, sizeof *feed->shards),
        .due_us = UINT64_MAX,
        .stall_check_us = UINT64_MAX,
    };
    nk_list_init(&feed->unassigned);
    *out_feed = feed;
}

void feed_close(struct feed **feed)
{
    if (*feed == NULL) {
        return;
    }
    for (size_t node = 0; node < (*feed)->poll_count; node++) {
        struct poll *poll = (*feed)->polls[node];
        gateway_dispatcher_cancel((*feed)->context->dispatcher, &poll->internal.request);
        gateway_dispatcher_cancel((*feed)->context->dispatcher, &poll->wake.request);
        nk_buf_deinit(&poll->message);
        nk_free(poll);
    }
    nk_free((*feed)->polls);
    nk_free((*feed)->shards);
    nk_free(*feed);
    *feed = NULL;
}

void feed_add_shard(struct feed *feed, uint32_t shard, uint64_t cursor)
{
    struct feed_shard *added = &feed->shards[shard];
    if (added->active) {
        return;
    }
    uint64_t now_us = feed->context->now_us;
    *added = (struct feed_shard){.active = true, .cursor = cursor, .progress_us = now_us};
    nk_list_append(&feed->unassigned, &added->link);
    feed->active_count++;
    feed->due_us = 0;
    feed->stall_check_us = nk_min_u64(feed->stall_check_us, now_us + FEED_STALL_US);
}

void feed_remove_shard(struct feed *feed, uint32_t shard)
{
    struct feed_shard *removed = &feed->shards[shard];
    if (removed->active) {
        nk_list_remove(&removed->link);
        *removed = (struct feed_shard){0};
        feed->active_count--;
    }
}

uint32_t feed_shard_count(const struct feed *feed)
{
    return feed->active_count;
}

static void restart_shard(struct feed *feed, uint32_t shard)
{
    feed_remove_shard(feed, shard);
    feed_add_shard(feed, shard, FEED_CURSOR_NONE);
}

static void fail_shard(struct feed *feed, struct feed_shard *shard, enum nk_err err)
{
    feed->options.failed(feed->options.ctx, number_of(feed, shard), err);
    restart_shard(feed, number_of(feed, shard));
}

void feed_restart(struct feed *feed)
{
    feed->recovery = feed->context->recovery;
    for (uint32_t shard = 0; shard < feed->context->total_shards; shard++) {
        if (feed->shards[shard].active) {
            restart_shard(feed, shard);
        }
    }
}

uint64_t feed_cursor(const struct feed *feed, uint32_t shard)
{
    return feed->shards[shard].active ? feed->shards[shard].cursor : FEED_CURSOR_NONE;
}

uint64_t feed_start_barrier(struct feed *feed)
{
    NK_ASSERT(feed->options.live);
    feed->barrier_stamp = nk_max_u64(feed->context->now_us, feed->poll_stamp + 1);
    feed->due_us = 0;
    return feed->barrier_stamp;
}

uint64_t feed_last_barrier(const struct feed *feed, uint32_t shard)
{
    return feed->shards[shard].passed_stamp;
}

bool feed_take_history_turnover(struct feed *feed)
{
    if (!feed->turnover_due) {
        return false;
    }
    feed->turnover_due = false;
    for (size_t node = 0; node < feed->poll_count; node++) {
        feed->polls[node]->turnover_position = feed->polls[node]->history_position;
    }
    return true;
}

/* ---- Responses ---- */

static void poll_done(struct gateway_request *request)
{
    struct poll *poll = NK_CONTAINER_OF(request, struct poll, internal.request);
    poll->state = POLL_COMPLETED;
    nk_buf_clear(&poll->message);
    if (request->err == NK_OK) {
        nk_buf_append(&poll->message, request->response);
    }
    poll->feed->due_us = 0;
    poll->feed->context->tick_due = true;
}

/* Returns the state of a shard, or NULL if the shard was never in the poll or has left it. */
static struct feed_shard *shard_in_poll(const struct poll *poll, uint32_t shard)
{
    struct feed_shard *found = &poll->feed->shards[shard];
    return found->poll == poll ? found : NULL;
}

/* Advances a cursor and moves the shard to the end of its poll. If the response was full, the next
 * poll therefore starts with the shards that were left out. */
static void advance_cursor(struct feed *feed, struct feed_shard *shard, uint64_t cursor)
{
    shard->cursor = cursor;
    shard->advanced = true;
    assign_shard(feed, shard, shard->poll);
}

/* Delivers the entries of a response, and records its cursors and reports in the shards. Returns
 * false if the work is used up first. The cursors then let another call continue. */
static bool apply_response(struct feed *feed, struct poll *poll,
                           const watch_poll_response *response)
{
    for (size_t i = 0; i < response->n_entries; i++) {
        const Norikv__Internal__V1__WatchEntry *entry = response->entries[i];
        struct feed_shard *shard = shard_in_poll(poll, entry->shard);
        if (shard != NULL && entry->index > shard->cursor) {
            if (feed->context->work <= 0) {
                return false;
            }
            feed->options.entry(feed->options.ctx, entry->shard, entry->index,
                                nk_bytes_of(entry->events.data, entry->events.len));
            advance_cursor(feed, shard, entry->index);
        }
    }
    for (size_t i = 0; i < response->n_shard; i++) {
        struct feed_shard *shard = shard_in_poll(poll, response->shard[i]);
        if (shard != NULL &&
            (shard->cursor == FEED_CURSOR_NONE || response->cursor[i] > shard->cursor)) {
            advance_cursor(feed, shard, response->cursor[i]);
        }
    }
    for (size_t i = 0; i < response->n_reports; i++) {
        struct feed_shard *shard = shard_in_poll(poll, response->reports[i]->shard);
        if (shard != NULL) {
            shard->state = response->reports[i]->state;
            shard->commit_index = response->reports[i]->commit_index;
            shard->left_out = response->full && (shard->state == SHARD_STATE(BEHIND) ||
                                                 shard->state == SHARD_STATE(UNCONFIRMED));
        }
    }
    return true;
}

/* Records the barriers that a shard has passed. `stamp` is the latest stamp for which the commit
 * index of a confirmed leader in the response is valid. */
static void pass_barriers(struct feed_shard *shard, uint64_t stamp)
{
    if (shard->state == SHARD_STATE(CURRENT)) {
        shard->passed_stamp = nk_max_u64(shard->passed_stamp, stamp);
    }
    if (shard->target_stamp != 0 && shard->cursor >= shard->target_index) {
        shard->passed_stamp = nk_max_u64(shard->passed_stamp, shard->target_stamp);
        shard->target_stamp = 0;
    }

    /* A busy shard may never be current. Keep the oldest target, so that the cursor reaches it. */
    if (shard->state == SHARD_STATE(BEHIND) && shard->target_stamp == 0) {
        shard->target_stamp = stamp;
        shard->target_index = shard->commit_index;
    }
}

/* Records that a node lacks the history of a shard. Returns true if all replicas lack it. */
static bool exclude_replica(const struct feed *feed, struct feed_shard *shard, uint32_t node)
{
    const struct gateway_route *route =
        gateway_router_route(feed->context->router, number_of(feed, shard));
    shard->without_history |= node == route->leader ? LEADER_BIT : 0;
    bool all = route->replica_count > 0;
    for (uint32_t i = 0; i < route->replica_count; i++) {
        shard->without_history |= route->replicas[i] == node ? (uint64_t)1 << i : 0;
        all = all && (shard->without_history >> i & 1) != 0;
    }
    return all && (route->leader == GATEWAY_NODE_NONE || shard->without_history >= LEADER_BIT);
}

static bool is_reachable(const struct feed *feed, uint32_t node)
{
    return node != GATEWAY_NODE_NONE && gateway_router_node(feed->context->router, node)->reachable;
}

/* Returns the node from which to read a shard, or GATEWAY_NODE_NONE if no candidate is
 * reachable. */
static uint32_t pick_node(const struct feed *feed, const struct feed_shard *shard)
{
    const struct gateway_router *router = feed->context->router;
    uint32_t number = number_of(feed, shard);
    if (shard->without_history < LEADER_BIT) {
        return gateway_router_pick(router, number, GATEWAY_NODE_NONE, shard->attempt_count);
    }
    const struct gateway_route *route = gateway_router_route(router, number);
    for (uint32_t i = 0; i < route->replica_count; i++) {
        uint32_t position = (shard->attempt_count + i) % route->replica_count;
        if ((shard->without_history >> position & 1) == 0 &&
            is_reachable(feed, route->replicas[position])) {
            return route->replicas[position];
        }
    }
    return GATEWAY_NODE_NONE;
}

/* Returns whether the leader lacks the history of a shard, and either no other replica is left to
 * try, or the last one has neither provided the history nor reported that it lacks it. */
static bool awaits_history(const struct feed *feed, const struct feed_shard *shard)
{
    return shard->without_history >= LEADER_BIT && !shard->left_out &&
           (shard->state != SHARD_STATE(HISTORY_LOST) ||
            pick_node(feed, shard) == GATEWAY_NODE_NONE);
}

/* Updates a shard after the response from `node` has been applied, and schedules its next poll.
 * `lease_age_us` is the time since the leases of the confirmed leaders in the response expired. */
static void finish_shard(struct feed *feed, struct feed_shard *shard, uint32_t node, uint64_t stamp,
                         uint64_t lease_age_us)
{
    uint64_t now_us = feed->context->now_us;
    if (shard->cursor == FEED_CURSOR_NONE) {
        shard->state = SHARD_STATE(UNAVAILABLE);
    } else {
        pass_barriers(shard, stamp);
    }
    shard->current = shard->state == SHARD_STATE(CURRENT);
    bool progressed = shard->advanced;
    if (feed->options.live) {
        progressed = shard->current || (shard->advanced && shard->state == SHARD_STATE(BEHIND));
    }
    if (progressed || (shard->left_out && !feed->options.live)) {
        /* A leader whose lease has expired proves only that the shard was current at that time. */
        uint64_t age_us = feed->options.live ? nk_min_u64(lease_age_us, now_us) : 0;
        shard->progress_us = nk_max_u64(shard->progress_us, now_us - age_us);
    }
    if (progressed || shard->advanced) {
        shard->attempt_count = 0;
        shard->without_history = 0;
    } else if (!shard->left_out && shard->attempt_count++ >= IMMEDIATE_RETRIES) {
        shard->retry_us = now_us + nk_rpc_backoff_us(shard->attempt_count - 1 - IMMEDIATE_RETRIES);
    }
    if (shard->state == SHARD_STATE(HISTORY_LOST) && exclude_replica(feed, shard, node)) {
        fail_shard(feed, shard, NK_OUT_OF_RANGE);
    } else if (shard->advanced && feed->options.advanced != NULL) {
        feed->options.advanced(feed->options.ctx, number_of(feed, shard), shard->cursor);
    } else if (feed->options.history_missing != NULL && awaits_history(feed, shard)) {
        feed->options.history_missing(feed->options.ctx, number_of(feed, shard));
    }
}

/* Returns the response of a completed poll, or NULL if there is no usable response. */
static const watch_poll_response *decode_response(struct feed *feed, const struct poll *poll)
{
    struct feed_context *context = feed->context;
    if (poll->internal.request.err != NK_OK) {
        return NULL;
    }
    const watch_poll_response *response = watch_poll_response_decode(
        nk_buf_bytes(&poll->message), context->total_shards, &context->arena);
    if (response == NULL) {
        nk_log_error(
            context->log, "gateway.watch", "received a malformed watch response",
            NK_LOG_TEXT("node_id", gateway_router_node(context->router, poll->node)->node_id));
        return NULL;
    }
    context->recovery = nk_max_u64(context->recovery, response->recovery);
    return response->recovery == feed->recovery ? response : NULL;
}

/* Reports the cursors that a part of a response has advanced. */
static void report_partial_progress(struct feed *feed, struct poll *poll)
{
    NK_LIST_FOR_EACH_SAFE (struct feed_shard, shard, &poll->shards, link) {
        if (shard->advanced && feed->options.advanced != NULL) {
            feed->options.advanced(feed->options.ctx, number_of(feed, shard), shard->cursor);
        }
    }
}

/* Leaves the poll completed if the work is used up before its last entry. */
static void finish_poll(struct feed *feed, struct poll *poll)
{
    const watch_poll_response *response = decode_response(feed, poll);
    NK_LIST_FOR_EACH (struct feed_shard, shard, &poll->shards, link) {
        shard->state = response != NULL ? SHARD_STATE(CURRENT) : SHARD_STATE(UNAVAILABLE);
        shard->left_out = false;
    }
    uint64_t stamp = 0;
    uint64_t lease_age_us = 0;
    if (response != NULL && !apply_response(feed, poll, response)) {
        report_partial_progress(feed, poll);
        nk_arena_reset(&feed->context->arena);
        return;
    }
    if (response != NULL) {
        /* If the shardhost has restarted, the difference wraps around and causes a turnover. */
        poll->history_position = response->history_position;
        feed->turnover_due |= poll->history_position - poll->turnover_position >= TURNOVER_STEPS;
        lease_age_us = (uint64_t)response->lease_age_ms * NK_US_PER_MS;

        /* Double the age of the lease to allow for the drift between the two clocks. */
        stamp = poll->stamp - nk_min_u64(poll->stamp, 2 * lease_age_us);
    }
    NK_LIST_FOR_EACH_SAFE (struct feed_shard, shard, &poll->shards, link) {
        assign_shard(feed, shard, NULL);
        finish_shard(feed, shard, poll->node, stamp, lease_age_us);
    }
    poll->state = POLL_IDLE;
    nk_buf_deinit(&poll->message);
    nk_arena_reset(&feed->context->arena);
}

/* ---- Requests ---- */

static struct poll *poll_at(struct feed *feed, uint32_t node)
{
    if (node >= feed->poll_count) {
        feed->polls = nk_realloc(feed->polls, (node + 1) * sizeof *feed->polls);
    }
    for (; feed->poll_count <= node; feed->poll_count++) {
        struct poll *poll = nk_alloc_zero(1, sizeof *poll);
        poll->feed = feed;
        poll->node = (uint32_t)feed->poll_count;
        nk_list_init(&poll->shards);
        feed->polls[feed->poll_count] = poll;
    }
    return feed->polls[node];
}

/* Packs the request into poll->message, and decides whether the poll waits. */
static void encode_poll(struct feed *feed, struct poll *poll)
{
    const struct range_cover *cover = feed->options.cover;
    Norikv__Internal__V1__WatchRange ranges[NK_WATCH_RANGES_MAX];
    Norikv__Internal__V1__WatchRange *range_pointers[NK_WATCH_RANGES_MAX];
    for (size_t i = 0; i < cover->count; i++) {
        norikv__internal__v1__watch_range__init(&ranges[i]);
        ranges[i].start = nk_binary_of(cover->ranges[i].start);
        ranges[i].end = nk_binary_of(cover->ranges[i].end);
        range_pointers[i] = &ranges[i];
    }
    struct nk_arena *arena = &feed->context->arena;
    size_t total_shards = feed->context->total_shards;
    Norikv__Internal__V1__WatchPoll message = NORIKV__INTERNAL__V1__WATCH_POLL__INIT;
    message.ranges = range_pointers;
    message.n_ranges = cover->count;
    message.shard = nk_arena_alloc(arena, total_shards * sizeof *message.shard);
    message.cursor = nk_arena_alloc(arena, total_shards * sizeof *message.cursor);
    message.new_shard = nk_arena_alloc(arena, total_shards * sizeof *message.new_shard);
    message.live = feed->options.live;
    poll->waits = feed->options.live;
    NK_LIST_FOR_EACH (struct feed_shard, shard, &poll->shards, link) {
        if (shard->cursor == FEED_CURSOR_NONE) {
            message.new_shard[message.n_new_shard++] = number_of(feed, shard);
        } else {
            message.shard[message.n_shard++] = number_of(feed, shard);
            message.cursor[message.n_cursor++] = shard->cursor;
        }
        if (shard->passed_stamp < feed->barrier_stamp) {
            message.quorum_wait_ms = QUORUM_WAIT_MS;
        }
        poll->waits = poll->waits && shard->current && message.quorum_wait_ms == 0;
    }
    message.wait_ms = poll->waits ? POLL_WAIT_MS : 0;
    nk_buf_clear(&poll->message);
    nk_pack(&message.base, &poll->message);
    nk_arena_reset(arena);
}

static void send_poll(struct feed *feed, struct poll *poll)
{
    struct feed_context *context = feed->context;
    encode_poll(feed, poll);
    poll->stamp = nk_max_u64(context->now_us, feed->barrier_stamp);
    feed->poll_stamp = poll->stamp;
    poll->state = POLL_SENT;
    poll->internal = (struct gateway_internal_request){
        .request = {.op = GATEWAY_OP_WATCH_POLL,
                    .message = nk_buf_bytes(&poll->message),
                    .deadline_us = context->now_us + FEED_STALL_US,
                    .done = poll_done},
        .destination = GATEWAY_TO_NODE,
        .node = poll->node,
    };
    nk_counter_add(&context->polls, 1);
    gateway_dispatcher_submit(context->dispatcher, &poll->internal, context->now_us);
}

/* The result is irrelevant, because the poll completes anyway when its wait ends or its link
 * fails. */
static void wake_done(struct gateway_request *)
{
}

/* Asks the shardhost to respond now if it may be holding the poll. Canceling the poll would discard
 * the progress that its cursors have made, and other keys may have displaced that part of the
 * history. */
static void wake_poll(struct feed *feed, struct poll *poll)
{
    if (poll->state != POLL_SENT || !poll->waits) {
        return;
    }
    struct feed_context *context = feed->context;
    poll->waits = false;
    gateway_dispatcher_cancel(context->dispatcher, &poll->wake.request);
    poll->wake = (struct gateway_internal_request){
        .request = {.op = GATEWAY_OP_WATCH_WAKE,
                    .deadline_us = context->now_us + POLL_WAIT_MS * NK_US_PER_MS,
                    .done = wake_done},
        .destination = GATEWAY_TO_NODE,
        .node = poll->node,
    };
    gateway_dispatcher_submit(context->dispatcher, &poll->wake, context->now_us);
}

/* Adds each unassigned shard that is due to the poll of its node, and sends these polls. If the
 * node already has a poll, the shard remains unassigned until that poll has completed. */
static void send_polls(struct feed *feed)
{
    uint64_t now_us = feed->context->now_us;
    NK_LIST_FOR_EACH_SAFE (struct feed_shard, shard, &feed->unassigned, link) {
        if (shard->retry_us > now_us) {
            feed->due_us = nk_min_u64(feed->due_us, shard->retry_us);
            continue;
        }
        uint32_t node = pick_node(feed, shard);
        if (node == GATEWAY_NODE_NONE) {
            continue;
        }
        struct poll *poll = poll_at(feed, node);
        if (poll->state == POLL_IDLE) {
            shard->advanced = false;
            assign_shard(feed, shard, poll);
        } else {
            wake_poll(feed, poll);
        }
    }
    for (size_t node = 0; node < feed->poll_count; node++) {
        struct poll *poll = feed->polls[node];
        if (poll->state == POLL_IDLE && !nk_list_empty(&poll->shards)) {
            send_poll(feed, poll);
        }
    }
}

/* Wakes the polls that include a shard whose leader has moved. The replicas without history are
 * forgotten, because their positions may have changed. */
static void follow_routes(struct feed *feed)
{
    for (size_t node = 0; node < feed->poll_count; node++) {
        struct poll *poll = feed->polls[node];
        bool leader_moved = false;
        NK_LIST_FOR_EACH (struct feed_shard, shard, &poll->shards, link) {
            shard->without_history = 0;
            leader_moved = leader_moved || pick_node(feed, shard) != poll->node;
        }
        if (leader_moved) {
            wake_poll(feed, poll);
        }
    }
    NK_LIST_FOR_EACH (struct feed_shard, shard, &feed->unassigned, link) {
        shard->without_history = 0;
        shard->retry_us = 0;
    }
}

/* Fails the shards that have made no progress for FEED_STALL_US. If the leader lacks the history
 * and no other replica has provided it by then, the history counts as lost, because an unreachable
 * replica will probably lose its history in a restart. A history whose response is waiting for the
 * gateway has not stalled. */
static void fail_stalled_shards(struct feed *feed)
{
    feed->stall_check_us = UINT64_MAX;
    for (uint32_t i = 0; i < feed->context->total_shards; i++) {
        struct feed_shard *shard = &feed->shards[i];
        if (!shard->active) {
            continue;
        }
        uint64_t stall_us = shard->progress_us + FEED_STALL_US;
        bool is_waiting =
            !feed->options.live && shard->poll != NULL && shard->poll->state == POLL_COMPLETED;
        if (stall_us > feed->context->now_us || is_waiting) {
            feed->stall_check_us = nk_min_u64(feed->stall_check_us, stall_us);
        } else {
            bool lost = shard->without_history >= LEADER_BIT;
            fail_shard(feed, shard, lost ? NK_OUT_OF_RANGE : NK_INTERRUPTED);
        }
    }
}

bool feed_tick(struct feed *feed)
{
    uint64_t generation = gateway_router_generation(feed->context->router);
    if (generation == feed->router_generation && feed->context->now_us < feed_next_us(feed)) {
        return false;
    }
    bool processed = false;
    bool is_unfinished = false;
    for (size_t node = 0; node < feed->poll_count; node++) {
        struct poll *poll = feed->polls[node];
        if (poll->state == POLL_COMPLETED) {
            if (feed->options.live) {
                feed->context->work = GATEWAY_STEP_WORK;
            }
            if (feed->context->work > 0) {
                finish_poll(feed, poll);
                processed = true;
            }
            is_unfinished |= poll->state == POLL_COMPLETED;
        } else if (poll->stamp < feed->barrier_stamp) {
            wake_poll(feed, poll);
        }
    }
    if (feed->context->now_us >= feed->stall_check_us) {
        fail_stalled_shards(feed);
    }
    if (generation != feed->router_generation) {
        feed->router_generation = generation;
        follow_routes(feed);
    }
    feed->due_us = is_unfinished ? 0 : UINT64_MAX;
    feed->context->tick_due |= is_unfinished;
    send_polls(feed);
    return processed;
}

uint64_t feed_next_us(const struct feed *feed)
{
    return nk_min_u64(feed->due_us, feed->stall_check_us);
}
