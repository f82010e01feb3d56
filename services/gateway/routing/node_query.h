#pragma once

/* Sends one request to every shardhost, and passes on their reports as they arrive. All functions
 * must be called on the event loop thread. */

#include "common/registry/cluster_registry.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/routing/dispatcher.h"

struct node_query {
    /* The owner sets the fields in this group, and zeroes the others. The pointers are borrowed.
     * The registry determines which nodes are reported as missing. */
    struct gateway_dispatcher *dispatcher;
    const struct nk_cluster_registry *registry;
    enum gateway_op op;
    const ProtobufCMessageDescriptor *report_type;

    /* Holds the memory of the query. It must not have a limit. */
    struct nk_arena *arena;

    /* Receives a report, which is valid during the call, and returns false if it is invalid.
     * `node_id` is in the arena. Neither callback may call into the dispatcher. */
    bool (*add_report)(struct node_query *query, char *node_id, const ProtobufCMessage *report);

    /* Called once after the last report, and may free the query. */
    void (*done)(struct node_query *query);

    /* The nodes that have not delivered a valid report. */
    Norikv__V1__MissingNode **missing_nodes;
    size_t missing_count;

    /* The remaining fields are private. `pending_count` is the number of incomplete parts, plus one
     * while the parts are being submitted. */
    struct node_query_part *parts;
    size_t part_count;
    size_t pending_count;
};

/* Returns NK_UNAVAILABLE and appends the reason to `text` if the nodes are not known yet. */
enum nk_err node_query_check(const struct nk_cluster_registry *registry, struct nk_text *text);

/* Returns the deadline for the parts of a client's request. They get half of the time, so that a
 * node that hangs does not fail the entire call. */
uint64_t node_query_deadline_us(const struct gateway_dispatcher *dispatcher,
                                const struct gateway_request *request, uint64_t now_us);

/* Starts a query. `done` may be called before this function returns. */
void node_query_start(struct node_query *query, const ProtobufCMessage *message,
                      uint64_t deadline_us, uint64_t now_us);

/* Drops the remaining parts without calling `done`. */
void node_query_cancel(struct node_query *query);
