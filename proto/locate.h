#pragma once

/* The UDP protocol with which a standalone process finds a gossip process. It sends a request to
 * its seeds, and each gossip process responds with its bus port. Both datagrams are 32 bytes long,
 * so the protocol cannot be used to amplify traffic to a spoofed address. Integers are
 * little-endian.
 *
 *    0  u16  magic number 0x4C4E ("NL")
 *    2  u8   version, currently 1
 *    3  u8   1 for a request, 2 for a response
 *    4  u32  request ID
 *    8  16   request: the sender's cluster ID, or zeros
 *            response: the source IP address of the request
 *   24  u32  request: bit 16 is set if only a member of that cluster may respond, and the other
 *            bits are the tag of the node that the sender expects at the destination, or zeros
 *            response: the TCP port of the bus, at the response's source address
 *   28  u32  CRC-32C of the preceding bytes */

#include "common/base/bytes.h"
#include "common/base/endpoint.h"
#include "common/base/limits.h"

#define NK_LOCATE_BYTES ((size_t)32)

/* Selects the gossip processes that may respond. */
struct nk_locate_filter {
    /* Only processes in this cluster, or in no cluster, respond. An ID of all zeros matches every
     * cluster. */
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES];
    /* If true, processes that have not joined a cluster do not respond. */
    bool members_only;
    /* The nk_locate_node_tag of the member that the sender last saw at the destination, or 0. It
     * does not affect which processes respond. */
    uint32_t expected_node;
};

/* Returns a nonzero hash that stands for a node ID in a request. */
uint32_t nk_locate_node_tag(const char *node_id);

void nk_locate_encode_request(uint32_t number, const struct nk_locate_filter *filter,
                              uint8_t out_request[NK_LOCATE_BYTES]);

/* Reads the filter of a request. Returns false if the datagram is not a request. */
bool nk_locate_read_filter(struct nk_bytes datagram, struct nk_locate_filter *out_filter);

/* Builds the response to a request. Returns false if the datagram is not a request. */
bool nk_locate_encode_response(struct nk_bytes datagram, const struct nk_endpoint *from,
                               uint16_t bus_port, uint8_t out_response[NK_LOCATE_BYTES]);

/* Parses the response to request `number`, and returns false for any other datagram. *out_bus is
 * the gossip process's bus address, and *out_self is this process's IP address as seen by the
 * responder. */
bool nk_locate_read(struct nk_bytes datagram, const struct nk_endpoint *from, uint32_t number,
                    struct nk_endpoint *out_bus, struct nk_endpoint *out_self);
