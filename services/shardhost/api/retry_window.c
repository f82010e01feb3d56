#include "services/shardhost/api/retry_window.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/injected_bug.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/membership/clock_offsets.h"
#include "services/shardhost/membership/membership.h"

/* A record outlives its window by this margin, because the cluster time of a later leader may be
 * behind that of the leader that created the record. For a write without a window, the margin
 * covers the transit time of the last retry. The manual documents the value. */
#define MARGIN_MS     ((uint64_t)10000)

/* A window may exceed the maximum by this much, because the client may have obtained the time from
 * another node. */
#define EXCESS_MS_MAX ((uint64_t)1000)

#define MESSAGE_SIZE  ((size_t)160)

void retry_window_serve_time(struct host *host, struct caller caller,
                             const Norikv__Internal__V1__ShardRequest *)
{
    Norikv__V1__GetTimeResponse response = NORIKV__V1__GET_TIME_RESPONSE__INIT;
    uint64_t now_us;
    response.time_ms = clock_offsets_cluster_time(host, &now_us).high_ms;
    response.idempotency_ttl_ms = membership_settings(host).idempotency_ttl_ms;
    replies_add(host->replies, caller, NK_OK, NULL, &response.base);
}

bool retry_window_admit(const struct request *write, uint64_t retry_until_ms,
                        struct kv_stamp *stamp)
{
    struct host *host = write->replica->host;
    uint64_t ttl_ms = membership_settings(host).idempotency_ttl_ms;
    if (retry_until_ms == 0) {
        /* The gateway resends the write until its deadline, however short the TTL is. */
        uint64_t timeout_us =
            write->deadline_us - nk_min_u64(write->received_us, write->deadline_us);
        stamp->session_ttl_ms = nk_max_u64(ttl_ms, timeout_us / NK_US_PER_MS) + MARGIN_MS;
        return true;
    }
    uint64_t now_us;
    struct median_wall_time now = clock_offsets_cluster_time(host, &now_us);
    char message[MESSAGE_SIZE];
    if (retry_until_ms < now.high_ms && !NK_BUG_INJECTED(late_attempt_accepted)) {
        (void)snprintf(message, sizeof message,
                       "RETRY_WINDOW: retry_until_ms passed %" PRIu64
                       " ms ago; this attempt had no effect",
                       now.high_ms - retry_until_ms);
    } else if (retry_until_ms > now.high_ms + ttl_ms + EXCESS_MS_MAX) {
        (void)snprintf(message, sizeof message,
                       "RETRY_WINDOW: retry_until_ms is %" PRIu64
                       " ms ahead; the maximum is %" PRIu64 " ms (limits.idempotency_ttl_ms)",
                       retry_until_ms - now.high_ms, ttl_ms);
    } else {
        /* Both times refer to `now_us`. If the process paused between two readings, an attempt
         * could pass the check and still be stamped after its record has expired. */
        uint64_t remaining_ms = retry_until_ms - nk_min_u64(now.low_ms, retry_until_ms);
        stamp->time.log_ms = log_clock_now_ms(&write->replica->clock, now_us);
        stamp->session_ttl_ms = nk_min_u64(remaining_ms, ttl_ms + EXCESS_MS_MAX) + MARGIN_MS;
        return true;
    }
    replies_add(host->replies, write->caller, NK_RETRY_WINDOW, message, NULL);
    return false;
}
