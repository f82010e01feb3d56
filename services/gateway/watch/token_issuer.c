#include "services/gateway/watch/token_issuer.h"

/* A stream that has had events gets a token after the short interval, and an idle stream after the
 * long one. The times of idle tokens are rounded down, so that many streams share one wakeup and
 * one encoded token. */
#define TOKEN_INTERVAL_MIN_US  ((uint64_t)NK_US_PER_SEC)
#define TOKEN_INTERVAL_IDLE_US ((uint64_t)(9500 * NK_US_PER_MS))
#define TOKEN_GRANULARITY_US   ((uint64_t)(250 * NK_US_PER_MS))

void token_issuer_init(struct token_issuer *issuer, const struct subscription_context *context)
{
    *issuer = (struct token_issuer){.context = context};
    nk_heap_init(&issuer->timers);
}

void token_issuer_deinit(struct token_issuer *issuer)
{
    nk_heap_deinit(&issuer->timers);
    nk_buf_deinit(&issuer->shared_token);
}

void token_issuer_resume(struct token_issuer *issuer, struct subscription *subscription)
{
    static const char foreign_text[] = "resume_token is from another cluster, or from before a "
                                       "restore or recovery; start a new watch with "
                                       "send_initial_state";
    const struct resume_token *token = &subscription->request.token;
    if (memcmp(token->cluster_id, issuer->context->cluster_id, NK_CLUSTER_ID_BYTES) != 0 ||
        token->recovery != issuer->context->recovery) {
        subscription_fail(subscription, NK_OUT_OF_RANGE, foreign_text);
        return;
    }
    struct shard_span shards = subscription->shards;
    uint32_t token_limit = token->shards.first + token->shards.count;
    if (token->shards.first > shards.first || token_limit < shards.first + shards.count ||
        token_limit > issuer->context->feeds.total_shards) {
        subscription_fail(subscription, NK_INVALID,
                          "resume_token was issued for a different key or range");
        return;
    }
    subscription->token_sent_us = issuer->context->feeds.now_us;
    struct nk_reader cursors = subscription->request.cursors;
    for (uint32_t shard = token->shards.first; shard < token_limit; shard++) {
        uint64_t cursor = nk_read_varint(&cursors);
        if (shard < shards.first || shard >= shards.first + shards.count) {
            continue;
        }
        uint64_t live_cursor = feed_cursor(issuer->context->live, shard);
        if (cursor > live_cursor) {
            subscription_fail(subscription, NK_OUT_OF_RANGE, foreign_text);
        } else if (cursor < live_cursor) {
            subscription_set_cursor(subscription, shard, cursor);
        }
    }
}

static void add_token(struct token_issuer *issuer, struct subscription *subscription, bool synced)
{
    struct nk_buf own_token = {0};
    bool is_shared = subscription->shards.count > 1 && !subscription_is_lagging(subscription);
    struct nk_buf *token = is_shared ? &issuer->shared_token : &own_token;
    if (token->size == 0) {
        subscription_encode_token(subscription, token);
    }
    subscription_add_token(subscription, nk_buf_bytes(token), synced);
    nk_buf_deinit(&own_token);
}

/* Returns false if the client has stopped reading, because tokens must not accumulate for it. */
static bool accepts_token(const struct subscription *subscription)
{
    return subscription->has_new_events || subscription_backlog_bytes(subscription) == 0 ||
           !subscription_is_full(subscription);
}

static uint64_t token_due_us(const struct subscription *subscription)
{
    if (subscription->token_is_stale && !subscription_is_lagging(subscription) &&
        accepts_token(subscription)) {
        return 0;
    }
    if (subscription->has_new_events) {
        return subscription->token_sent_us + TOKEN_INTERVAL_MIN_US;
    }
    uint64_t due_us = subscription->token_sent_us + TOKEN_INTERVAL_IDLE_US;
    return due_us - due_us % TOKEN_GRANULARITY_US;
}

void token_issuer_update(struct token_issuer *issuer, struct subscription *subscription)
{
    uint64_t now_us = issuer->context->feeds.now_us;
    bool becomes_synced = subscription->state == SUBSCRIPTION_SYNCING &&
                          !subscription_is_lagging(subscription) &&
                          !nk_list_linked(&subscription->barrier_link);
    if (becomes_synced) {
        subscription->state = SUBSCRIPTION_SYNCED;
    }
    if (!subscription_can_issue_token(subscription)) {
        return;
    }
    if (becomes_synced || now_us >= token_due_us(subscription)) {
        subscription->token_sent_us = now_us;
        if (becomes_synced || accepts_token(subscription)) {
            add_token(issuer, subscription, becomes_synced);

            /* The token of a lagging subscription is as old as the first event that it lacks. */
            subscription->token_is_stale = subscription_is_lagging(subscription);
        }
    }
    struct nk_heap_node *timer = &subscription->token_timer;
    if (!nk_heap_contains(timer) || timer->order != token_due_us(subscription)) {
        nk_heap_remove(&issuer->timers, timer);
        timer->order = token_due_us(subscription);
        nk_heap_push(&issuer->timers, timer);
    }
}

void token_issuer_remove(struct token_issuer *issuer, struct subscription *subscription)
{
    nk_heap_remove(&issuer->timers, &subscription->token_timer);
}

void token_issuer_tick(struct token_issuer *issuer)
{
    nk_buf_clear(&issuer->shared_token);
    bool all_stale = feed_take_history_turnover(issuer->context->live);
    struct nk_heap_node *timer;
    while ((timer = nk_heap_peek(&issuer->timers)) != NULL &&
           (all_stale || timer->order <= issuer->context->feeds.now_us)) {
        struct subscription *subscription =
            NK_CONTAINER_OF(timer, struct subscription, token_timer);
        subscription->token_is_stale = subscription->token_is_stale || all_stale;
        token_issuer_remove(issuer, subscription);
        subscription_mark_changed(subscription);
    }
}

uint64_t token_issuer_next_us(const struct token_issuer *issuer)
{
    const struct nk_heap_node *timer = nk_heap_peek(&issuer->timers);
    return timer != NULL ? timer->order : UINT64_MAX;
}
