#pragma once

/* Sends `synced` and the resume tokens of subscriptions, and positions a subscription at the token
 * in its request. This header is private to the watch directory. */

#include "services/gateway/watch/subscription.h"

struct token_issuer {
    const struct subscription_context *context;

    /* The subscriptions that receive tokens, ordered by the time of their next token. */
    struct nk_heap timers;

    /* The token of the subscriptions that span all shards and are not lagging. It is built on
     * first use in each tick, and is empty before that. */
    struct nk_buf shared_token;
};

/* `context` is borrowed. */
void token_issuer_init(struct token_issuer *issuer, const struct subscription_context *context);
void token_issuer_deinit(struct token_issuer *issuer);

/* Detaches the shards in which the request's token is behind the live feed, or fails the
 * subscription if the token is not valid here. The live feed must have passed the subscription's
 * first barrier, so that a genuine token cannot be ahead of it. */
void token_issuer_resume(struct token_issuer *issuer, struct subscription *subscription);

/* Marks the subscriptions whose token is due as changed. All tokens are due when writes have
 * overwritten a quarter of a shardhost's history. Call it in every tick, after the feeds have run
 * and before token_issuer_update. */
void token_issuer_tick(struct token_issuer *issuer);

/* Adds `synced` or a token to the response if one is due, and sets the timer for the next token. */
void token_issuer_update(struct token_issuer *issuer, struct subscription *subscription);

/* Stops the timer of a subscription. */
void token_issuer_remove(struct token_issuer *issuer, struct subscription *subscription);

/* Returns the time of the next token, or UINT64_MAX if none is scheduled. */
uint64_t token_issuer_next_us(const struct token_issuer *issuer);
