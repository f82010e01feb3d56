#pragma once

/* Rejects the requests that are unlikely to complete before their deadlines, so that an overloaded
 * cluster spends little time on requests that would time out. README.md ("Rejection by deadline")
 * explains the rule. Only the requests of the same user count. Times are microseconds on the
 * monotonic clock. */

#include "common/base/map.h"
#include "services/gateway/request/request.h"

/* The fields are private. */
struct gateway_deadlines {
    /* Maps the IDs of users to their loads. A load outlasts its requests. */
    struct nk_map users;

    /* Maps the keys of the connections that have running requests to their senders. */
    struct nk_map senders;
};

void gateway_deadlines_init(struct gateway_deadlines *deadlines);
void gateway_deadlines_deinit(struct gateway_deadlines *deadlines);

/* Counts a request as running, and returns whether it has enough time left. Admin requests and
 * requests without an account always have. The request must be released in either case. */
bool gateway_deadlines_admit(struct gateway_deadlines *deadlines, struct gateway_request *request,
                             uint64_t now_us);

/* Records the result of a request. Does nothing if the request has not been counted. */
void gateway_deadlines_release(struct gateway_deadlines *deadlines, struct gateway_request *request,
                               uint64_t now_us);
