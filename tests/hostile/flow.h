#pragma once

/* A flow is a group of callers that call one method with requests from one template. Each caller
 * starts its next call when its last call has ended. */

#include "tests/hostile/connection.h"
#include "tests/hostile/flow_shape.h"
#include "tests/hostile/request.h"

struct nodes {
    struct tls_network network;
    size_t count;

    /* The number of connections that have been assigned to a node in rotation. */
    size_t assigned_count;
    struct sockaddr_in addresses[PROTOCOL_COUNT][64];
};

struct flow;

struct flow *flow_new(const struct flow_shape *shape, struct tenant *tenant, struct nodes *nodes,
                      uint64_t now_us);

/* Prints the numbers of successful and failed calls and the last error, and closes the
 * connections. */
void flow_free(struct flow *flow);

/* Transfers data, and ends and starts calls. Returns whether it has transferred anything. */
bool flow_step(struct flow *flow, uint64_t now_us);

/* Returns whether the flow is still waiting for its first handshakes. */
bool flow_is_connecting(const struct flow *flow);

/* Lets the open calls end, but starts no further calls. */
void flow_drain(struct flow *flow);
bool flow_is_finished(const struct flow *flow);
