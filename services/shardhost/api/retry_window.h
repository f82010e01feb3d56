#pragma once

/* Reports the cluster time to clients, and enforces the retry windows that they derive from it. The
 * section "Retry windows" in README.md explains the rules. All functions must be called on the
 * event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Responds to Kv.GetTime. */
void retry_window_serve_time(struct host *host, struct caller caller,
                             const Norikv__Internal__V1__ShardRequest *request);

/* Checks a write whose retry window ends at the cluster time `retry_until_ms`, which is 0 if the
 * write has the default retention. If the write may be proposed, updates `stamp` so that the
 * idempotency record outlives the retries, and returns true. Otherwise, responds with
 * NK_RETRY_WINDOW and returns false. */
bool retry_window_admit(const struct request *write, uint64_t retry_until_ms,
                        struct kv_stamp *stamp);
