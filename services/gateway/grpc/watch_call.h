#pragma once

/* The sending side of a streaming call of Kv. It owns the call's watches, queues
 * their responses, and sends one response at a time, serving the watches in round-robin order.
 *
 * A response counts toward its watch's backlog until gRPC has written it, so the gateway stops
 * delivering to a client that does not read. All functions must be called on the worker's
 * thread. */

#include "services/gateway/grpc/internal.h"

enum watch_call_state {
    CALL_OPEN,
    /* The status will be sent when all watches have ended and their responses have been sent. */
    CALL_DRAINING,
    /* The status will be sent as soon as no response is in flight. */
    CALL_FINISHING,
    CALL_FINISHED,
};

/* The fields other than `base` are private. */
struct watch_call {
    struct frontend_call base;
    bool is_multiplexed;
    struct frontend_tag closed_tag;
    struct frontend_tag sent_tag;
    int canceled;

    /* The deadline of the call on the gateway's clock. */
    uint64_t deadline_us;

    /* Randomizes the keys of `by_id`, so that a client cannot choose IDs that collide. */
    uint64_t id_salt;

    /* Protects the remaining fields and the watches. */
    pthread_mutex_t lock;

    /* The call is freed when the owner has released it, gRPC has reported that it is closed, no
     * batch is in flight and `watches` is empty. */
    bool is_released;
    bool is_closed;
    bool is_sending;
    struct nk_list watches;

    /* The watches of a multiplexed call. */
    struct nk_map by_id;

    /* The watches that have queued responses, in round-robin order. */
    struct nk_list ready;

    /* The remaining responses of ended watches, which are sent first. */
    struct nk_list endings;

    /* The response in flight and its buffer, or NULL. */
    struct response *current;
    grpc_byte_buffer *buffer;
    bool metadata_sent;
    enum watch_call_state state;

    /* Set if the call is counted in worker->draining_watch_call_count. */
    bool has_drained;
    enum nk_err status_err;
    grpc_slice status_text;
};

/* Starts an admitted call. The caller holds a reference until watch_call_release. A multiplexed
 * call sends MultiWatchResponse messages. Any other call has one watch, whose error becomes the
 * status of the call. */
void watch_call_start(struct watch_call *call, bool is_multiplexed);

/* Opens a watch with a copy of the packed request. Fails the call if `id` is in use. */
void watch_call_add(struct watch_call *call, uint64_t id, enum gateway_watch_kind kind,
                    struct nk_bytes request);

/* Cancels a watch of a multiplexed call. An unknown ID is ignored, because the watch may have ended
 * while the request was in transit. */
void watch_call_cancel(struct watch_call *call, uint64_t id);

/* Cancels all watches and finishes the call with a copy of `text`, unless it has already
 * finished. */
void watch_call_fail(struct watch_call *call, enum nk_err err, const char *text);

/* Drops the caller's reference. The call continues until its last watch has ended. */
void watch_call_release(struct watch_call *call);
