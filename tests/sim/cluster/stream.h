#pragma once

/* A key watch at a gateway. The stream decodes the responses and rejects errors that the API
 * does not allow. Its owner sets the fields of the first group and zeroes the others. */

#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/gateway.h"
#include "tests/sim/cluster/frontend.h"

enum stream_state {
    STREAM_CLOSED,
    STREAM_OPEN,

    /* The owner has closed the stream, and receives no further responses. */
    STREAM_CLOSING,
};

struct stream {
    struct sim_world *world;

    /* Delivers a response, which is valid during the call. */
    void (*received)(struct stream *stream, const Norikv__V1__WatchResponse *response);

    /* Called when the state has become STREAM_CLOSED. The loss of the gateway is reported as
     * NK_INTERRUPTED. */
    void (*closed)(struct stream *stream, enum nk_err err);

    /* The size of the unconsumed responses at which the gateway stops delivering, or 0 for the
     * default. */
    size_t window_bytes;

    /* The owner may read the fields of this group. */
    enum stream_state state;
    struct sim_process *gateway;
    size_t unconsumed_bytes;

    /* The remaining fields are private to stream.c. */
    struct frontend_connection connection;
    struct gateway_watch watch;
    struct nk_buf request;
};

/* Opens a stream that is closed. Returns false if the gateway is not running. `closed` may
 * be called before this function returns. */
bool stream_open(struct stream *stream, struct sim_process *gateway,
                 const Norikv__V1__WatchRequest *request);

/* Starts to close the stream. Does nothing unless the stream is open. */
void stream_close(struct stream *stream);

/* Reports to the gateway that all responses so far have been consumed. */
void stream_consume(struct stream *stream);

/* Frees the memory of a closed stream. */
void stream_deinit(struct stream *stream);
