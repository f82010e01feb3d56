#pragma once

/* Where a datagram comes from or goes to: an IP address and a port.  An IPv4 address is mapped into
 * IPv6 (::ffff:a.b.c.d, RFC 4291 2.5.5.2), so each address has one form. */

#include "common/base/assert.h"
#include "common/base/text.h"

struct nk_endpoint {
    uint8_t ip[16];
    uint16_t port; /* 0: none */
};

static_assert(sizeof(struct nk_endpoint) == 18, "no padding: compared bytewise");

static inline bool nk_endpoint_equal(const struct nk_endpoint *a, const struct nk_endpoint *b)
{
    return memcmp(a, b, sizeof *a) == 0;
}

/* `address` is a struct sockaddr_in or sockaddr_in6.  Of another family: all zeros. */
struct nk_endpoint nk_endpoint_of(const void *address);

bool nk_endpoint_is_ipv4(const struct nk_endpoint *endpoint);

/* Returns false if the IP address is all zeros, which stands for an unknown address. */
bool nk_endpoint_has_ip(const struct nk_endpoint *endpoint);

/* The address of another process on this machine, which means nothing to other machines. */
bool nk_endpoint_is_loopback(const struct nk_endpoint *endpoint);

/* 127.0.0.1 or ::1, from where a proxy on this machine brings the requests of many clients. */
bool nk_endpoint_is_localhost(const struct nk_endpoint *endpoint);

static inline bool nk_endpoint_same_host(const struct nk_endpoint *a, const struct nk_endpoint *b)
{
    return memcmp(a->ip, b->ip, sizeof a->ip) == 0;
}

/* "10.0.0.1:7447", "[2001:db8:0:0:0:0:0:1]:7447". */
void nk_endpoint_add(struct nk_text *text, const struct nk_endpoint *endpoint);

#define NK_ENDPOINT_TEXT_BYTES ((size_t)48)
