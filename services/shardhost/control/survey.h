#pragma once

/* A survey queries the leader of every shard to determine whether the shard's Raft group depends on
 * a set of stores. The leader of the system shard runs a survey to verify that a store can safely
 * be marked as removed.
 *
 * Responses to earlier rounds are ignored, so a shard whose leader does not respond to the current
 * round is treated as unconfirmed. All functions must be called on the event loop thread. */

#include "common/base/buf.h"
#include "proto/norikv/internal/v1/membership.pb-c.h"

struct host;

enum survey_question {
    /* The group can make progress without the stores, because the other members follow the leader
     * and form a quorum. */
    SURVEY_STORES_NOT_NEEDED,

    /* None of the stores is a member of the group. */
    SURVEY_STORES_UNLISTED,

    /* None of the stores is a member, and the group has its expected number of complete
     * replicas. */
    SURVEY_STORES_REPLACED,
};

/* The zero value is a survey that has not started. Only survey.c accesses the fields. */
struct survey {
    uint64_t id;
    uint64_t started_us;
    uint64_t requested_us;

    /* The IDs of the stores in question, as uint64_t. */
    struct nk_buf stores;

    /* The combined responses, with one byte of `enum finding` flags for each shard. */
    struct nk_buf findings;
};

void survey_deinit(struct survey *survey);

/* Starts a new round unless a recent round for exactly these stores is in progress. Must be called
 * periodically, because the request is resent within a round to reach shards that were changing
 * leaders. The host must have a registry. */
void survey_refresh(struct host *host, struct survey *survey, const uint64_t *stores, size_t count);

/* Returns the number of shards below `shard_limit` whose leaders have not confirmed the condition
 * `question`. If there is such a shard, *out_first is set to the lowest such shard ID. */
size_t survey_count_unconfirmed(const struct survey *survey, enum survey_question question,
                                uint32_t shard_limit, uint32_t *out_first);

/* Returns whether the leaders have had enough time to respond to the current round. */
bool survey_timed_out(const struct host *host, const struct survey *survey);

/* Responds to the request of the peer `store`. */
void survey_respond(struct host *host, uint64_t store,
                    const Norikv__Internal__V1__SurveyRequest *request);

/* Adds a response to the survey. A response to another round is ignored. */
void survey_receive(struct survey *survey, const Norikv__Internal__V1__SurveyResponse *response);
