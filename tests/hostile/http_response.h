#pragma once

#include "tests/hostile/call.h"

/* The state of an HTTP/1.1 response. */
struct http_response {
    struct nk_buf head;
    bool has_head;
    bool is_chunked;
    uint64_t remaining_bytes;

    /* The last bytes of the body, in which the end of a chunked body is recognized. */
    uint64_t last_bytes;
};

/* Consumes input, and records the outcome in the call. Returns true at the end of the response. */
bool http_response_receive(struct http_response *response, struct nk_bytes input,
                           struct call *call);
