#pragma once

/* Rejects the requests that are unlikely to complete before their deadlines, so that an overloaded
 * cluster spends little time on requests that would time out. README.md ("Rejection by deadline")
 * explains the rule. Times are microseconds on the monotonic clock. */

#include "common/base/map.h"
#include "services/gateway/request/request.h"

/* The running requests of the gateway, of one of its users, or of one connection of a user. */
struct gateway_sender {
    struct gateway_sender_key {
        struct gateway_sender *parent;
        uint64_t id;
    } key;
    size_t count;

    /* The sum of the squares of the children's counts. */
    size_t squares;
};

struct gateway_op_load {
    size_t count;

    /* The moving averages of the latency, and of `count` when the same requests were admitted. */
    double latency_us;
    double admitted_count;
};

/* The fields are private. */
struct gateway_deadlines {
    struct gateway_sender root;

    /* Maps the keys of the users and connections that have running requests to their senders. */
    struct nk_map senders;

    /* Indexed by enum gateway_op. */
    struct gateway_op_load ops[GATEWAY_OP_END];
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
