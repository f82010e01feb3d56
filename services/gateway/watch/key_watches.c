#include "services/gateway/watch/key_watches.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/map.h"
#include "services/gateway/request/status.h"
#include "services/gateway/watch/backfill.h"
#include "services/gateway/watch/token_issuer.h"

/* The longest time for which the live feed continues to read the range of a closed watch. */
#define COVER_REBUILD_US   ((uint64_t)(10 * NK_US_PER_SEC))

/* A request stays in memory while its watch is open, so it may exceed the largest token of the
 * cluster by no more than this size. */
#define REQUEST_BYTES_BASE ((size_t)(8 * NK_KIB))

#define ARENA_CHUNK_BYTES  ((size_t)(64 * NK_KIB))
#define ARENA_BYTES_MAX    (4 * NK_FRAME_BYTES_MAX)

/* The values of the "reason" label of the failure counter. */
enum failure_reason {
    FAILURE_OUT_OF_RANGE,
    FAILURE_UNAVAILABLE,
    FAILURE_OVERLOADED,
    FAILURE_DENIED,
    FAILURE_INVALID,
    FAILURE_REASON_COUNT,
};

struct key_watches {
    struct key_watches_options options;
    struct subscription_context context;
    struct backfill backfill;
    struct token_issuer tokens;

    /* Every subscription is in `subscriptions` and in `index`. It is also in `in_all_shards`, or in
     * the element of `in_one_shard` for its shard. */
    struct nk_list subscriptions;
    size_t count;
    struct range_index index;
    struct nk_list in_all_shards;
    struct nk_list *in_one_shard;

    /* The error with which `in_all_shards` has been failed in this tick, or NK_OK. */
    enum nk_err all_shards_err;

    /* The ranges that the live feed reads. `removed_count` subscriptions have been removed since
     * the cover was built, and it is built again at `cover_rebuild_us`. */
    struct range_cover cover;
    size_t removed_count;
    uint64_t cover_rebuild_us;

    /* Maps the ID of each user that has subscriptions to its struct watch_user. */
    struct nk_map users;

    struct nk_gauge open_gauge;
    struct nk_gauge bytes_gauge;
    struct nk_counter failures[FAILURE_REASON_COUNT];
};

/* ---- Metrics ---- */

static void register_metrics(struct key_watches *watches, struct nk_registry *registry)
{
    static const char *const reasons[FAILURE_REASON_COUNT] = {
        "out_of_range", "unavailable", "overloaded", "denied", "invalid",
    };
    nk_registry_gauge(registry, "gateway_key_watches", "Number of open watches of keys or ranges.",
                      &watches->open_gauge);
    nk_registry_gauge(registry, "gateway_key_watches_lagging",
                      "Number of key watches that have events waiting because the client reads "
                      "slowly, is receiving its initial state or has resumed.",
                      &watches->context.lagging);
    nk_registry_gauge(registry, "gateway_key_watch_buffered_bytes",
                      "Memory used by the events that have not been sent to watching clients yet, "
                      "in bytes. An event that several watches of a user share counts once.",
                      &watches->bytes_gauge);
    nk_registry_counter(registry, "gateway_key_watch_events_total",
                        "Total number of events delivered to key watches, including their initial "
                        "state.",
                        &watches->context.events);
    nk_registry_counter(registry, "gateway_key_watch_overflows_total",
                        "Total number of times that the gateway discarded the waiting events of a "
                        "key watch, which must then read them from the history.",
                        &watches->context.overflows);
    nk_registry_counter(registry, "gateway_key_watch_polls_total",
                        "Total number of requests for events sent to shardhosts.",
                        &watches->context.feeds.polls);
    for (size_t i = 0; i < FAILURE_REASON_COUNT; i++) {
        struct nk_metric metric = {
            .name = "gateway_key_watch_failures_total",
            .help = "Total number of key watches that the gateway rejected or ended with an error, "
                    "by reason.",
            .labels = {{"reason", reasons[i]}},
        };
        nk_registry_add_counter(registry, &metric, &watches->failures[i]);
    }
}

static void count_failure(struct key_watches *watches, enum nk_err err)
{
    enum failure_reason reason = FAILURE_INVALID;
    if (err == NK_OUT_OF_RANGE) {
        reason = FAILURE_OUT_OF_RANGE;
    } else if (err == NK_INTERRUPTED || err == NK_UNAVAILABLE) {
        reason = FAILURE_UNAVAILABLE;
    } else if (err == NK_BUSY) {
        reason = FAILURE_OVERLOADED;
    } else if (err == NK_DENIED || err == NK_UNAUTHENTICATED) {
        reason = FAILURE_DENIED;
    }
    nk_counter_add(&watches->failures[reason], 1);
}

/* ---- The live feed ---- */

/* Decides whether a subscription receives the entry at `index`. If the subscription is attached but
 * cannot accept the entry, detaches the shard just before the entry. */
static void offer_entry(struct subscription *subscription, uint32_t shard, uint64_t index,
                        size_t size)
{
    if (subscription_cursor(subscription, shard) == FEED_CURSOR_NONE &&
        !subscription_begin_entry(subscription, size)) {
        subscription_set_cursor(subscription, shard, index - 1);
    }
}

static bool follows_shard(const struct subscription *subscription, uint32_t shard)
{
    return subscription->state != SUBSCRIPTION_OPENING &&
           subscription->state != SUBSCRIPTION_FAILED &&
           shard - subscription->shards.first < subscription->shards.count;
}

static void deliver_entry(void *ctx, uint32_t shard, uint64_t index, struct nk_bytes events)
{
    struct key_watches *watches = ctx;
    uint64_t entry_number = ++watches->context.entry_number;
    size_t position = 0;
    struct offered_event offered = {.shard = shard, .index = index};
    while (watch_event_next(events, &position, &offered.event) == NK_OK) {
        struct nk_bytes key = offered.event.key;
        for (struct range_node *node = range_index_first(&watches->index, key); node != NULL;
             node = range_index_next(node, key)) {
            struct subscription *subscription =
                NK_CONTAINER_OF(node, struct subscription, index_node);
            watches->context.feeds.work -= FEED_MATCH_WORK;
            if (follows_shard(subscription, shard) && subscription->entry_number != entry_number) {
                subscription->entry_number = entry_number;
                offer_entry(subscription, shard, index, events.size);
            }
            if (follows_shard(subscription, shard) &&
                subscription_cursor(subscription, shard) == FEED_CURSOR_NONE) {
                subscription_add_event(subscription, &offered);
            }
        }
        offered_event_release(&offered);
    }
}

/* Fails the subscriptions in a list. A subscription without a position cannot have lost events. */
static void fail_subscriptions(struct nk_list *list, uint32_t shard, enum nk_err err)
{
    NK_LIST_FOR_EACH (struct subscription, subscription, list, shard_link) {
        if (err == NK_INTERRUPTED || subscription->state != SUBSCRIPTION_OPENING) {
            subscription_fail_shard(subscription, shard, err);
        }
    }
}

static void fail_shard(void *ctx, uint32_t shard, enum nk_err err)
{
    struct key_watches *watches = ctx;
    fail_subscriptions(&watches->in_one_shard[shard], shard, err);

    /* In a partition, all shards fail at once. Visit the watches that span them only once. */
    if (watches->all_shards_err != err && watches->all_shards_err != NK_INTERRUPTED) {
        watches->all_shards_err = err;
        fail_subscriptions(&watches->in_all_shards, shard, err);
    }
}

static struct shard_span shards_of_range(const struct key_watches *watches,
                                         struct nk_key_range range)
{
    uint32_t shard;
    if (gateway_router_shard_of_range(watches->context.feeds.router, range, &shard)) {
        return (struct shard_span){shard, 1};
    }
    return (struct shard_span){0, watches->options.total_shards};
}

static struct nk_list *list_of_shards(struct key_watches *watches, struct shard_span shards)
{
    return shards.count == 1 ? &watches->in_one_shard[shards.first] : &watches->in_all_shards;
}

/* Makes the live feed read exactly those of `shards` that have subscriptions. */
static void update_live_shards(struct key_watches *watches, struct shard_span shards)
{
    bool all_watched = !nk_list_empty(&watches->in_all_shards);
    for (uint32_t shard = shards.first; shard < shards.first + shards.count; shard++) {
        if (all_watched || !nk_list_empty(&watches->in_one_shard[shard])) {
            feed_add_shard(watches->context.live, shard, FEED_CURSOR_NONE);
        } else {
            feed_remove_shard(watches->context.live, shard);
        }
    }
}

/* Changes the shards of a subscription that has no cursors. A count of 0 means no shards. */
static void set_shards(struct key_watches *watches, struct subscription *subscription,
                       struct shard_span shards)
{
    struct shard_span previous = subscription->shards;
    subscription->shards = shards;
    nk_list_remove(&subscription->shard_link);
    if (shards.count > 0) {
        struct nk_list *list = list_of_shards(watches, shards);
        bool is_first = nk_list_empty(list);
        nk_list_append(list, &subscription->shard_link);
        if (is_first) {
            update_live_shards(watches, shards);
        }
    }
    if (previous.count > 0 && nk_list_empty(list_of_shards(watches, previous))) {
        update_live_shards(watches, previous);
    }
}

/* Drops the ranges of closed watches. The cost is linear, so the cover is rebuilt early only if as
 * many subscriptions have been removed as remain. */
static void rebuild_cover_if_due(struct key_watches *watches)
{
    if (watches->removed_count == 0 ||
        (watches->removed_count < watches->count &&
         watches->context.feeds.now_us < watches->cover_rebuild_us)) {
        return;
    }
    watches->removed_count = 0;
    range_cover_clear(&watches->cover);
    NK_LIST_FOR_EACH (struct subscription, subscription, &watches->subscriptions, link) {
        range_cover_add(&watches->cover, subscription->request.range);
    }
}

/* Invalidates all positions if a shardhost has reported a new recovery counter. */
static void follow_recovery(struct key_watches *watches)
{
    if (watches->context.recovery == watches->context.feeds.recovery) {
        return;
    }
    watches->context.recovery = watches->context.feeds.recovery;
    feed_restart(watches->context.live);
    NK_LIST_FOR_EACH (struct subscription, subscription, &watches->subscriptions, link) {
        if (subscription->state != SUBSCRIPTION_OPENING) {
            subscription_fail(subscription, NK_OUT_OF_RANGE,
                              "the cluster has been recovered from a loss of quorum; start a new "
                              "watch with send_initial_state");
        }
    }
}

/* ---- Opening ---- */

/* Gives a subscription its first position, which is that of the live feed or of its token. */
static void start_subscription(struct key_watches *watches, struct subscription *subscription)
{
    /* A gateway that had just started may have learned since then that hash tags are enabled. */
    if (subscription->shards.count > 1) {
        set_shards(watches, subscription, shards_of_range(watches, subscription->request.range));
    }
    subscription->state =
        subscription->request.send_initial_state ? SUBSCRIPTION_SCANNING : SUBSCRIPTION_SYNCING;
    if (subscription->request.resumes) {
        token_issuer_resume(&watches->tokens, subscription);
    }
}

static uint64_t last_barrier_of(const struct key_watches *watches, struct shard_span shards)
{
    uint64_t barrier = UINT64_MAX;
    for (uint32_t i = 0; i < shards.count && barrier > 0; i++) {
        barrier = nk_min_u64(barrier, feed_last_barrier(watches->context.live, shards.first + i));
    }
    return barrier;
}

/* Continues the subscriptions whose barrier the live feed has passed in all of their shards. */
static void complete_barriers(struct key_watches *watches)
{
    struct nk_list *waiting = &watches->context.awaiting_barrier;
    if (nk_list_empty(waiting)) {
        return;
    }
    uint64_t passed_in_all_shards =
        last_barrier_of(watches, (struct shard_span){0, watches->options.total_shards});
    NK_LIST_FOR_EACH_SAFE (struct subscription, subscription, waiting, barrier_link) {
        uint64_t passed = subscription->shards.count == 1
                              ? last_barrier_of(watches, subscription->shards)
                              : passed_in_all_shards;
        if (passed < subscription->barrier) {
            continue;
        }
        nk_list_remove(&subscription->barrier_link);
        subscription_mark_changed(subscription);
        if (subscription->state == SUBSCRIPTION_OPENING) {
            start_subscription(watches, subscription);
        }
    }
}

/* ---- Ticks ---- */

/* Sends the responses of the changed subscriptions, and closes the failed ones. */
static void process_changes(struct key_watches *watches)
{
    struct subscription *subscription;
    while ((subscription = NK_LIST_FIRST(struct subscription, &watches->context.changed,
                                         changed_link)) != NULL) {
        if (subscription->state == SUBSCRIPTION_FAILED) {
            struct gateway_watch *watch = subscription->watch;
            enum nk_err err = subscription->err;
            count_failure(watches, err);
            key_watches_remove(watches, watch);
            watches->options.failed(watches->options.ctx, watch, err);
            continue;
        }
        subscription_drain_queue(subscription);
        token_issuer_update(&watches->tokens, subscription);
        subscription_flush(subscription);
        backfill_schedule(&watches->backfill, subscription);
        nk_list_remove(&subscription->changed_link);
    }
}

void key_watches_tick(struct key_watches *watches, uint64_t now_us)
{
    struct subscription_context *context = &watches->context;
    context->feeds.now_us = now_us;
    context->feeds.tick_due = false;
    context->feeds.work = GATEWAY_STEP_WORK;
    watches->all_shards_err = NK_OK;
    rebuild_cover_if_due(watches);
    backfill_wake(&watches->backfill);

    /* The jobs run first, because a shard is attached when its job has reached the live feed. */
    backfill_run_jobs(&watches->backfill);
    bool live_advanced = feed_tick(context->live);
    follow_recovery(watches);
    if (live_advanced) {
        complete_barriers(watches);
    }
    token_issuer_tick(&watches->tokens);
    process_changes(watches);
    backfill_start_jobs(&watches->backfill);
}

uint64_t key_watches_next_us(const struct key_watches *watches)
{
    const struct subscription_context *context = &watches->context;
    if (context->feeds.tick_due) {
        return context->feeds.now_us;
    }
    uint64_t next_us =
        nk_min_u64(feed_next_us(context->live), backfill_next_us(&watches->backfill));
    next_us = nk_min_u64(next_us, token_issuer_next_us(&watches->tokens));
    return nk_max_u64(next_us, context->feeds.now_us);
}

/* ---- The set of watches ---- */

void key_watches_open(const struct key_watches_options *options, struct key_watches **out_watches)
{
    struct key_watches *watches = nk_alloc_zero(1, sizeof *watches);
    watches->options = *options;
    struct subscription_context *context = &watches->context;
    context->feeds.dispatcher = options->dispatcher;
    context->feeds.router = gateway_dispatcher_router(options->dispatcher);
    context->feeds.log = options->log;
    context->feeds.total_shards = options->total_shards;
    nk_arena_init(&context->feeds.arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    nk_list_init(&context->awaiting_barrier);
    nk_list_init(&context->changed);
    context->cluster_id = options->cluster_id;
    context->queue_bytes_max = options->queue_bytes_max;
    nk_map_init(&watches->users);
    struct feed_options live = {
        .context = &context->feeds,
        .live = true,
        .cover = &watches->cover,
        .entry = deliver_entry,
        .failed = fail_shard,
        .ctx = watches,
    };
    feed_open(&live, &context->live);
    backfill_init(&watches->backfill, context, &watches->options);
    nk_list_init(&watches->subscriptions);
    range_index_init(&watches->index, options->random_seed);
    nk_list_init(&watches->in_all_shards);
    watches->in_one_shard = nk_alloc_zero(options->total_shards, sizeof *watches->in_one_shard);
    for (uint32_t shard = 0; shard < options->total_shards; shard++) {
        nk_list_init(&watches->in_one_shard[shard]);
    }
    token_issuer_init(&watches->tokens, context);
    register_metrics(watches, options->metrics);
    *out_watches = watches;
}

void key_watches_close(struct key_watches **watches)
{
    NK_ASSERT((*watches)->count == 0);
    feed_close(&(*watches)->context.live);
    nk_arena_deinit(&(*watches)->context.feeds.arena);
    nk_map_deinit(&(*watches)->users);
    range_cover_clear(&(*watches)->cover);
    token_issuer_deinit(&(*watches)->tokens);
    nk_free((*watches)->in_one_shard);
    nk_free(*watches);
    *watches = NULL;
}

static enum nk_err admit_watch(struct key_watches *watches, const struct gateway_watch *watch,
                               struct nk_key_bound *storage, struct watch_request *out_request,
                               struct nk_text *text)
{
    size_t bytes_max = REQUEST_BYTES_BASE + watches->options.total_shards * NK_VARINT_BYTES_MAX;
    if (watch->message.size > bytes_max) {
        nk_text_printf(text, "the watch request has %zu bytes; the limit is %zu",
                       watch->message.size, bytes_max);
        return NK_TOO_LARGE;
    }
    enum nk_err err = watch_request_decode(watch->message, watches->options.key_bytes_max, storage,
                                           out_request, text);
    if (err == NK_OK) {
        err = gateway_authorizer_check_range(watches->options.authorizer, &watch->caller,
                                             out_request->range, text);
    }
    return err;
}

static struct watch_user *acquire_user(struct key_watches *watches, nk_user_id id)
{
    struct watch_user *user = nk_map_get(&watches->users, nk_map_key_u64(&id));
    if (user == NULL) {
        user = nk_alloc_zero(1, sizeof *user);
        user->id = id;
        user->pool = watch_pool_open(watches->options.budget, id, watches->options.random_seed,
                                     &watches->bytes_gauge);
        user->queues.pool = user->pool;
        nk_list_init(&user->with_queue);
        for (size_t i = 0; i < JOB_KIND_COUNT; i++) {
            nk_list_init(&user->jobs[i].ready);
            nk_list_init(&user->jobs[i].link);
        }
        (void)nk_map_put(&watches->users, nk_map_key_u64(&id), user);
    }
    user->subscription_count++;
    return user;
}

static void release_user(struct key_watches *watches, struct watch_user *user)
{
    if (--user->subscription_count > 0) {
        return;
    }
    for (size_t i = 0; i < JOB_KIND_COUNT; i++) {
        nk_list_remove(&user->jobs[i].link);
    }
    watch_pool_close(&user->pool);
    (void)nk_map_remove(&watches->users, nk_map_key_u64(&user->id));
    nk_free(user);
}

static struct subscription *new_subscription(struct key_watches *watches,
                                             struct gateway_watch *watch,
                                             const struct watch_request *request)
{
    struct nk_bytes end = request->range.end;
    struct subscription *subscription = nk_alloc_zero(1, sizeof *subscription + end.size);
    subscription->context = &watches->context;

    /* The shared memory must belong to the same user as the connection that is throttled for it. */
    const struct nk_account *account = watch->caller.account;
    subscription->user =
        acquire_user(watches, account != NULL ? nk_account_user(account) : watch->caller.tenant);
    subscription->watch = watch;
    subscription->request = *request;
    if (end.size > 0) {
        subscription->request.range.end.data = memcpy(subscription->range_end, end.data, end.size);
    }
    subscription->index_node.range = subscription->request.range;
    nk_list_init(&subscription->barrier_link);
    nk_list_init(&subscription->changed_link);
    nk_list_init(&subscription->shard_link);
    nk_list_init(&subscription->queue_link);
    nk_list_init(&subscription->backfill_link);
    nk_list_init(&subscription->wait_link);
    return subscription;
}

enum nk_err key_watches_add(struct key_watches *watches, struct gateway_watch *watch,
                            uint64_t now_us)
{
    char message[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, message, sizeof message);
    struct nk_key_bound storage;
    struct watch_request request;
    enum nk_err err = admit_watch(watches, watch, &storage, &request, &text);
    if (err != NK_OK) {
        nk_text_init(&text, watch->text, sizeof watch->text);
        gateway_status_text(gateway_status_of(err), message, &text);
        count_failure(watches, err);
        return err;
    }
    watches->context.feeds.now_us = now_us;
    struct subscription *subscription = new_subscription(watches, watch, &request);
    watch->entry = subscription;
    nk_list_append(&watches->subscriptions, &subscription->link);
    nk_gauge_set(&watches->open_gauge, (int64_t)++watches->count);
    range_index_insert(&watches->index, &subscription->index_node);
    range_cover_add(&watches->cover, request.range);
    set_shards(watches, subscription, shards_of_range(watches, request.range));
    subscription_await_barrier(subscription);
    return NK_OK;
}

void key_watches_remove(struct key_watches *watches, struct gateway_watch *watch)
{
    struct subscription *subscription = watch->entry;
    if (subscription == NULL) {
        return;
    }
    watch->entry = NULL;
    backfill_remove(&watches->backfill, subscription);
    subscription_release(subscription);
    set_shards(watches, subscription, (struct shard_span){0});
    range_index_remove(&watches->index, &subscription->index_node);
    token_issuer_remove(&watches->tokens, subscription);
    nk_list_remove(&subscription->barrier_link);
    nk_list_remove(&subscription->changed_link);
    nk_list_remove(&subscription->link);
    release_user(watches, subscription->user);
    nk_free(subscription);
    nk_gauge_set(&watches->open_gauge, (int64_t)--watches->count);
    if (watches->removed_count++ == 0) {
        watches->cover_rebuild_us = watches->context.feeds.now_us + COVER_REBUILD_US;
    }
}

void key_watches_fail(struct key_watches *watches, struct gateway_watch *watch, enum nk_err err,
                      const char *message)
{
    if (watch->entry != NULL) {
        subscription_fail(watch->entry, err, message);
        watches->context.feeds.tick_due = true;
    }
}

bool key_watches_consumed(struct key_watches *watches, struct gateway_watch *watch, size_t size)
{
    int64_t resume_bytes = watch_resume_bytes(watch);
    int64_t previous = atomic_fetch_sub(&watch->backlog_bytes, (int64_t)size);
    if (previous < resume_bytes || previous - (int64_t)size >= resume_bytes) {
        return false;
    }
    return !atomic_exchange(&watches->backfill.backlog_consumed, true);
}

void key_watches_reauthorize(struct key_watches *watches)
{
    NK_LIST_FOR_EACH (struct subscription, subscription, &watches->subscriptions, link) {
        char message[GATEWAY_TEXT_BYTES_MAX];
        struct nk_text text;
        nk_text_init(&text, message, sizeof message);
        enum nk_err err = gateway_authorizer_check_range(watches->options.authorizer,
                                                         &subscription->watch->caller,
                                                         subscription->request.range, &text);
        if (err != NK_OK) {
            subscription_fail(subscription, err, message);
        }
    }
}

void key_watches_stop(struct key_watches *watches)
{
    NK_LIST_FOR_EACH (struct subscription, subscription, &watches->subscriptions, link) {
        subscription_fail(subscription, NK_INTERRUPTED, KEY_WATCHES_STOPPING_TEXT);
    }
    process_changes(watches);
}
