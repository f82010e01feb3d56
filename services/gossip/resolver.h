#pragma once

/* Translates the advertise_host settings of other processes into IP addresses.
 *
 * Each gossip process resolves the names itself, because a name often resolves to a loopback or
 * container address on the machine that it belongs to. Only IP addresses are passed to the bus,
 * because ZeroMQ would block all links of a process during a name lookup.
 *
 * A SWIM packet has space for an IP address and a port. A process that advertises a name sends a
 * tag instead of the IP address: the bytes FF 00, six zeros, and the xxHash64 of the name. The
 * receiver requests the name with the following datagram, and the response has the same layout and
 * size, so that it cannot amplify forged traffic. Numbers are little-endian.
 *
 *     0  u16  magic 0x484E ("NH")
 *     2  u8   version: 1
 *     3  u8   1: request, 2: response
 *     4  u64  the xxHash64 of the name
 *    12  256  response: the name, padded with zeros; request: zeros
 *
 * All functions must be called on the event loop thread, with times from the monotonic clock. */

#include "common/view/cluster.h"
#include "common/service/service.h"

struct gossip_resolver;

enum gossip_resolution {
    GOSSIP_RESOLVED,

    /* The first lookup of the name is in progress. The source address must not be used yet. */
    GOSSIP_RESOLVING,

    /* The process advertises no host, or the host has no usable address. The caller should use the
     * source address. */
    GOSSIP_UNRESOLVED,
};

/* Borrows `context` until gossip_resolver_close. */
void gossip_resolver_open(const struct nk_service_context *context,
                          struct gossip_resolver **out_resolver);
void gossip_resolver_close(struct gossip_resolver **resolver);

/* Returns the address or tag that this process sends in its SWIM packets, or zeros if
 * advertise_host is not set. */
struct nk_endpoint gossip_resolver_advertised(const struct gossip_resolver *resolver);

/* Resolves the address or tag in a SWIM packet from `source`. *out_address is written only if the
 * result is GOSSIP_RESOLVED. */
enum gossip_resolution gossip_resolver_sender(struct gossip_resolver *resolver,
                                              const struct nk_endpoint *advertised,
                                              const struct nk_endpoint *source, uint64_t now_us,
                                              struct nk_endpoint *out_address);

/* Resolves the advertise_host of a process whose bus is reached over TCP. If the result is
 * GOSSIP_RESOLVED, the host of its bus address has been replaced. */
enum gossip_resolution gossip_resolver_member(struct gossip_resolver *resolver,
                                              struct nk_cluster_member *member, uint64_t now_us);

/* Returns whether `address` is the advertised UDP address of this process. */
bool gossip_resolver_is_own(struct gossip_resolver *resolver, const struct nk_endpoint *address,
                            uint64_t now_us);

/* Processes a request for a name or a response. Returns false for any other datagram. */
bool gossip_resolver_receive(struct gossip_resolver *resolver, const struct nk_endpoint *from,
                             struct nk_bytes datagram);

/* Starts and completes lookups. Returns the time at which it must be called again. */
uint64_t gossip_resolver_tick(struct gossip_resolver *resolver, uint64_t now_us);

/* Returns the next sender that was waiting for the first lookup of its host name and whose lookup
 * has now completed. Stores the sender's source address in *out_source, or returns false if there
 * is no such sender. Each host name is reported only once. */
bool gossip_resolver_next_waiting(struct gossip_resolver *resolver, struct nk_endpoint *out_source);

/* Returns whether the addresses of any host name have changed since the previous call. */
bool gossip_resolver_take_change(struct gossip_resolver *resolver);
