#pragma once

/* The condition of a shard, which is independent of how many of its replicas are available. A
 * shard's leader derives the condition from durable state and reports it, so that health checks,
 * placement and backups all act on the same value. The functions keep no state and may be called on
 * any thread. */

/* The values are sent in ReplicationReport.condition, so add new values at the end. */
enum nk_shard_condition {
    NK_SHARD_SERVING = 0,

    /* The shard's contents are missing or may be out of date. An operator must restore the shard or
     * accept its contents. */
    NK_SHARD_AWAITING_RESTORE,

    /* A restore has started to write the shard, and has not finished. */
    NK_SHARD_RESTORING,

    /* The shard's replicas have different contents. */
    NK_SHARD_DIVERGED,
    NK_SHARD_CONDITION_COUNT,
};

/* Returns whether a shard in this condition rejects all client requests. */
static inline bool nk_shard_is_closed(enum nk_shard_condition condition)
{
    return condition == NK_SHARD_AWAITING_RESTORE || condition == NK_SHARD_RESTORING;
}

/* Returns the code that /health and the metrics use for a condition, as a static string. */
static inline const char *nk_shard_condition_code(enum nk_shard_condition condition)
{
    static const char *const codes[NK_SHARD_CONDITION_COUNT] = {"serving", "awaiting_restore",
                                                                "restoring", "diverged"};
    return codes[condition];
}
