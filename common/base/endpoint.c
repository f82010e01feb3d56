#include "common/base/endpoint.h"

#include <netinet/in.h>

static const uint8_t ipv4_prefix[12] = {[10] = 0xff, [11] = 0xff};

bool nk_endpoint_is_ipv4(const struct nk_endpoint *endpoint)
{
    return memcmp(endpoint->ip, ipv4_prefix, sizeof ipv4_prefix) == 0;
}

bool nk_endpoint_has_ip(const struct nk_endpoint *endpoint)
{
    static const struct nk_endpoint unknown;
    return !nk_endpoint_same_host(endpoint, &unknown);
}

bool nk_endpoint_is_loopback(const struct nk_endpoint *endpoint)
{
    static const uint8_t ipv6_loopback[16] = {[15] = 1};
    return nk_endpoint_is_ipv4(endpoint)
               ? endpoint->ip[12] == 127
               : memcmp(endpoint->ip, ipv6_loopback, sizeof ipv6_loopback) == 0;
}

struct nk_endpoint nk_endpoint_of(const void *address)
{
    const struct sockaddr_in *ipv4 = address;
    const struct sockaddr_in6 *ipv6 = address;

    /* The port is at the same offset in both address families. */
    const uint8_t *port = (const uint8_t *)&ipv4->sin_port;
    struct nk_endpoint endpoint = {.port = 0};
    if (ipv4->sin_family == AF_INET) {
        memcpy(endpoint.ip, ipv4_prefix, sizeof ipv4_prefix);
        memcpy(endpoint.ip + sizeof ipv4_prefix, &ipv4->sin_addr, 4);
    } else if (ipv4->sin_family == AF_INET6) {
        memcpy(endpoint.ip, &ipv6->sin6_addr, sizeof endpoint.ip);
    } else {
        return endpoint;
    }
    endpoint.port = (uint16_t)(port[0] << 8 | port[1]);
    return endpoint;
}

static void add_group(struct nk_text *text, unsigned group)
{
    unsigned digits = 1;
    while (digits < 4 && group >> (4 * digits) != 0) {
        digits++;
    }
    nk_text_add_hex(text, group, digits);
}

void nk_endpoint_add(struct nk_text *text, const struct nk_endpoint *endpoint)
{
    if (nk_endpoint_is_ipv4(endpoint)) {
        for (size_t i = 12; i < 16; i++) {
            nk_text_add(text, i > 12 ? "." : "");
            nk_text_add_u64(text, endpoint->ip[i]);
        }
    } else {
        for (size_t i = 0; i < 16; i += 2) {
            nk_text_add(text, i > 0 ? ":" : "[");
            add_group(text, (unsigned)endpoint->ip[i] << 8 | endpoint->ip[i + 1]);
        }
        nk_text_add(text, "]");
    }
    nk_text_add(text, ":");
    nk_text_add_u64(text, endpoint->port);
}
