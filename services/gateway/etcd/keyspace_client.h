#pragma once

/* Sends the requests of keyspace.proto through the dispatcher, and decodes their responses.
 *
 * A call completes in a step of its tenant, so its `done` callback may start and cancel any call.
 * All functions must be called on the event loop thread. */

#include "services/gateway/etcd/errors.h"
#include "services/gateway/routing/dispatcher.h"

struct keyspace_client {
    /* The owner sets these fields and zeroes the others. The pointers are borrowed. */
    struct gateway_dispatcher *dispatcher;
    struct gateway_scheduler *scheduler;
    struct nk_clock clock;
    const uint8_t *cluster_id;
    uint64_t member_id;

    /* Ends the retries of persistent calls. */
    bool is_stopping;

    /* The calls that must be repeated, by the time at which they are due. */
    struct nk_heap due;
};

struct keyspace_call {
    /* The owner sets the fields in this group, and zeroes the others before the first use. */

    /* Receives the response, or NULL if the call has failed with `internal.request.err`. The
     * callback may reuse or free the call. */
    void (*done)(struct keyspace_call *call, const keyspace_response *response);

    /* The name of the keyspace, which is borrowed. If it is empty, the call is sent to the shard
     * `internal.shard`. */
    const char *keyspace;

    /* The instance that the keyspace must have (common/base/keyspace_instance.h). */
    uint64_t instance;

    /* Holds the decoded response. It must not have a limit. */
    struct nk_arena *arena;

    /* The client's request, which has the deadline and the charge. A persistent call may have no
     * parent, and its response is then charged to `charge` unless that is NULL. */
    struct gateway_request *parent;
    struct nk_charge *charge;

    /* The tenant of a call without a parent, and the charge for a response that is waiting for its
     * step, which may be NULL. */
    nk_user_id tenant;
    struct nk_charge *waiting_charge;

    /* Set to repeat a request for as long as the shard is unavailable or overloaded, unless the
     * parent's charge has been reclaimed. Each attempt then has the default timeout. An earlier
     * attempt of a write may arrive even after the call has completed, so the write must either be
     * harmless then, or set `is_at_most_once`, which ends the call at an unknown outcome. */
    bool is_persistent;
    bool is_at_most_once;

    /* The owner may read these fields. `response_bytes` is the packed size of the response. */
    bool is_running;
    size_t response_bytes;
    struct gateway_internal_request internal;

    /* The remaining fields are private. */
    struct keyspace_client *client;
    struct nk_buf message;
    uint64_t wait_us;
    uint32_t retry_count;
    struct nk_heap_node due;

    /* Until `step` runs, the response is either decoded or packed. */
    struct gateway_step step;
    const keyspace_response *response;
    struct nk_buf packed;
    size_t charged_bytes;
};

/* Releases a client that has no running calls. */
void keyspace_client_deinit(struct keyspace_client *client);

/* These functions set the keyspace of the message and start a call, which must not be running. */
void keyspace_client_read(struct keyspace_client *client, struct keyspace_call *call,
                          keyspace_read *read);
void keyspace_client_write(struct keyspace_client *client, struct keyspace_call *call,
                           keyspace_write *write);

/* Drops a call without its callback. Does nothing if the call is not running. */
void keyspace_call_cancel(struct keyspace_call *call);

/* Logs that a response does not match its request, and stores an internal error in
 * `internal.request`. */
void keyspace_call_reject_response(struct keyspace_call *call);

/* Schedules the retries that are due. */
void keyspace_client_tick(struct keyspace_client *client);

/* Returns the time of the next tick, or UINT64_MAX. */
uint64_t keyspace_client_next_us(const struct keyspace_client *client);

/* These functions return the route of a keyspace's shard, and whether its leader is known and
 * reachable. */
const struct gateway_route *keyspace_client_route(const struct keyspace_client *client,
                                                  const char *keyspace);
bool keyspace_client_has_leader(const struct keyspace_client *client, const char *keyspace);

/* Returns the header of a response from this gateway. */
etcd_header keyspace_client_header(const struct keyspace_client *client, int64_t revision,
                                   uint64_t raft_term);
