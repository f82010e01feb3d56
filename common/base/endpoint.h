#pragma once

/* An IP address and a port. IPv4 addresses are stored in IPv4-mapped form (::ffff:a.b.c.d, RFC
 * 4291, section 2.5.5.2), so that every address has a single representation. */

#include "common/base/assert.h"
#include "common/base/text.h"

struct nk_endpoint {
    uint8_t ip[16];

    /* The port, or 0 if it is unknown. */
    uint16_t port;
};

static_assert(sizeof(struct nk_endpoint) == 18, "memcmp requires a struct without padding");

static inline bool nk_endpoint_equal(const struct nk_endpoint *a, const struct nk_endpoint *b)
{
    return memcmp(a, b, sizeof *a) == 0;
}

/* Converts a struct sockaddr_in or sockaddr_in6. Returns a zeroed endpoint for other families. */
struct nk_endpoint nk_endpoint_of(const void *address);

bool nk_endpoint_is_ipv4(const struct nk_endpoint *endpoint);

/* Returns false if the IP address is all zeros, which stands for an unknown address. */
bool nk_endpoint_has_ip(const struct nk_endpoint *endpoint);

/* Returns whether the address is in 127.0.0.0/8 or is ::1. */
bool nk_endpoint_is_loopback(const struct nk_endpoint *endpoint);

static inline bool nk_endpoint_same_host(const struct nk_endpoint *a, const struct nk_endpoint *b)
{
    return memcmp(a->ip, b->ip, sizeof a->ip) == 0;
}

/* Appends the endpoint in the form "10.0.0.1:7447" or "[2001:db8:0:0:0:0:0:1]:7447". */
void nk_endpoint_add(struct nk_text *text, const struct nk_endpoint *endpoint);

#define NK_ENDPOINT_TEXT_BYTES ((size_t)48)
