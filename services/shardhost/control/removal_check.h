#pragma once

/* A removal check queries the leader of every shard to determine whether the shard's Raft group
 * depends on a set of stores. The leader of the system shard runs a removal check to verify that a
 * store can safely be marked as removed.
 *
 * Responses to earlier rounds are ignored, so a shard whose leader does not respond to the current
 * round is treated as unconfirmed. All functions must be called on the event loop thread. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "proto/norikv/internal/v1/membership.pb-c.h"

struct host;

enum removal_check_question {
    /* The group can make progress without the stores, because the other members follow the leader
     * and form a quorum. A member counts only if it has replied to a heartbeat that was sent during
     * the round, because a member remains reachable for a while after it has failed. */
    REMOVAL_CHECK_STORES_NOT_NEEDED,

    /* None of the stores is a member, and the group has its expected number of complete
     * replicas. */
    REMOVAL_CHECK_STORES_REPLACED,
};

/* The zero value is a removal check that has not started. Only removal_check.c accesses the
 * fields. */
struct removal_check {
    uint64_t id;
    enum removal_check_question question;
    uint64_t started_us;
    uint64_t requested_us;

    /* The IDs of the stores in question, as uint64_t. */
    struct nk_buf stores;

    /* The combined responses, with one byte of `enum finding` flags for each shard. */
    struct nk_buf findings;
};

void removal_check_deinit(struct removal_check *check);

/* Starts a new round unless a recent round is in progress. Must be called periodically, because a
 * leader responds to the first request of a round by sending heartbeats, and reports its findings
 * when the request is repeated. The host must have a registry.
 *
 * Returns false if the current round concerns another question or other stores, in which case the
 * caller must ignore the findings and retry. That round is not interrupted, because concurrent
 * callers would otherwise prevent each other from finishing. */
[[nodiscard]] bool removal_check_refresh(struct host *host, struct removal_check *check,
                                         enum removal_check_question question,
                                         const uint64_t *stores, size_t count);

/* Returns the number of shards whose leaders have not confirmed the question of the current round.
 * If there is such a shard, *out_first is set to the lowest such shard ID. */
size_t removal_check_count_unconfirmed(const struct removal_check *check, uint32_t *out_first);

/* Returns the number of shards below `shard_limit` that have one of the stores as a member, or
 * whose leaders have not responded. */
size_t removal_check_count_memberships(const struct removal_check *check, uint32_t shard_limit);

/* Returns whether the leaders have had enough time to respond to the current round. */
bool removal_check_timed_out(const struct host *host, const struct removal_check *check);

/* Responds to the request of the peer `store`. */
void removal_check_respond(struct host *host, uint64_t store,
                           const Norikv__Internal__V1__RemovalCheckRequest *request);

/* Adds a response to the removal check. A response to another round is ignored. */
void removal_check_receive(struct removal_check *check,
                           const Norikv__Internal__V1__RemovalCheckResponse *response);
