#pragma once

/* The client side of relaying. A process that cannot reach another process opens a connection to
 * a shardhost that it can reach, and names the destination in every ShardRequests message on that
 * connection. The shardhost forwards the messages in both directions. proto/README.md describes
 * the protocol. */

#include "common/cluster/cluster.h"

/* Earlier releases ignore the destination and would execute the requests themselves. */
#define NK_RELAY_SINCE_VERSION ((uint32_t)0x000700)

/* Returns true if every shardhost of the cluster can act as a relay. */
static inline bool nk_relay_supported(const struct nk_cluster *cluster)
{
    return nk_cluster_version(cluster) >= NK_RELAY_SINCE_VERSION;
}

/* Returns true if the bus address is a Unix socket. Such a process shares the caller's network, so
 * it is neither useful as a relay nor in need of one. */
static inline bool nk_address_is_local(const char *bus_address)
{
    return strncmp(bus_address, "ipc:", 4) == 0;
}
