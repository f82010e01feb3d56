#pragma once

/* UDP datagrams and DNS lookups, implemented by common/env_posix/udp_posix.c. Calls never block and
 * must be made on the event loop thread. An incoming datagram triggers a tick of the role. */

#include "common/base/endpoint.h"
#include "common/base/err.h"
#include "common/base/units.h"

/* The interval at which a caller polls for the result of a lookup, which triggers no tick. */
#define NK_LOOKUP_POLL_US (5 * NK_US_PER_MS)

struct nk_udp_ops {
    /* Sends a datagram on a best-effort basis. Errors are not reported. */
    void (*send)(void *ctx, const struct nk_endpoint *to, struct nk_bytes datagram);

    /* Receives the next datagram, truncated to `capacity`. Returns false if no datagram is
     * waiting. */
    bool (*receive)(void *ctx, struct nk_endpoint *out_from, uint8_t *out_data, size_t capacity,
                    size_t *out_size);

    /* Starts resolving a "host:port" address, which may take many seconds. Lookups of different
     * addresses run concurrently. The call has no effect if a lookup of the address has not been
     * collected yet, or if resources are exhausted, so the caller must repeat it while it waits. */
    void (*start_lookup)(void *ctx, const char *address);

    /* Collects up to `capacity` results of the completed lookup of `address`. There is no result if
     * the name could not be resolved. Returns true once per lookup, and false if the lookup is
     * still running or none was started. */
    bool (*collect_lookup)(void *ctx, const char *address, struct nk_endpoint *out_endpoints,
                           size_t capacity, size_t *out_count);

    /* Returns the bound port. */
    uint16_t (*port)(void *ctx);
};

struct nk_udp {
    /* NULL if this process does not use UDP. */
    const struct nk_udp_ops *ops;
    void *ctx;
};
