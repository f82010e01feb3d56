#pragma once

/* An actor is a client that has at most one request in progress. This module sends each attempt to
 * a random gateway, cancels some attempts, retries, and rejects errors that the API does not allow.
 * A workload embeds struct actor as the first member of its client state. */

#include "tests/sim/cluster/data_api/messages.h"

enum retry_policy {
    /* Sends the request once. */
    RETRY_NEVER,

    /* Repeats a read until it succeeds. */
    RETRY_READ,

    /* Repeats a write that has an idempotency key until its outcome is known. The actor sometimes
     * repeats the write once more and checks that the response is the same. */
    RETRY_WRITE,
};

enum outcome {
    OUTCOME_OK,

    /* The condition of a put, a delete or a touch failed, or the snapshot of a scan was lost. */
    OUTCOME_REJECTED,

    /* The remaining outcomes are reported only with RETRY_NEVER. */
    OUTCOME_NO_EFFECT,
    OUTCOME_UNKNOWN,
};

struct actor;

struct actor_ops {
    const char *name;

    /* Called when no request is in progress: after a response, after actor_wake, and when the phase
     * changes. If it neither sends a request nor calls actor_wake, the actor becomes idle. */
    void (*step)(struct actor *actor);

    /* Reports the end of a request. With OUTCOME_OK, `response` is the decoded response, which is
     * valid during the call. The next step follows after a random delay. */
    void (*finish)(struct actor *actor, enum outcome outcome, const void *response);

    /* Returns whether the actor has completed the current phase. If not, it may append the cause to
     * `reason`. If this callback is NULL, the actor is done when it is idle. */
    bool (*is_done)(struct actor *actor, struct nk_text *reason);

    /* Frees the resources of the workload, but not the actor itself. May be NULL. */
    void (*close)(struct actor *actor);
};

struct actor {
    const struct actor_ops *ops;
    struct data_api *api;
    struct nk_list link;

    /* The longest pause between two requests during PHASE_LOAD. */
    uint64_t think_us_max;

    /* The workload sets this flag when it has completed PHASE_VERIFY. A phase change clears it. */
    bool verified;

    /* The gateway of the latest attempt. */
    struct sim_process *gateway;

    /* The remaining fields are private to actor.c. */
    struct sim_event step;
    struct sim_event cancel;

    /* The request in progress, or GATEWAY_OP_NONE. */
    enum gateway_op op;
    enum retry_policy retry;
    struct nk_buf message;
    struct actor_attempt *attempt;

    /* The error code and the content of a response that the next attempt must repeat. */
    struct nk_buf first_response;
};

/* Allocates `size` zeroed bytes that start with an actor, and schedules its first step. */
void *actor_open(struct data_api *api, const struct actor_ops *ops, size_t size,
                 uint64_t think_us_max);

/* Frees an actor. All gateways must have exited. */
void actor_close(struct actor *actor);

/* Schedules the next step. Does nothing while a request is in progress. */
void actor_wake(struct actor *actor, uint64_t delay_us);

/* Returns whether no request is in progress and no step is scheduled. */
bool actor_is_idle(const struct actor *actor);

/* These functions start a request, and must be called from the `step` callback. actor_send_op sends
 * the operation as a call of its own. */
void actor_send(struct actor *actor, enum gateway_op op, const ProtobufCMessage *request,
                enum retry_policy retry);
void actor_send_op(struct actor *actor, const Norikv__V1__Op *op, enum retry_policy retry);
