#pragma once

/* Builds SWIM packets in the format of services/gossip/swim/packet.h without using the encoder
 * under test. */

#include "services/gossip/swim/swim.h"

struct forged {
    size_t size;
    uint8_t bytes[2 * SWIM_PACKET_BYTES_MAX];
};

enum { FORGE_PING = 1, FORGE_PING_REQUEST, FORGE_ACK, FORGE_SYNC, FORGE_SYNC_RESPONSE };

/* Writes the header. A sender with state 0 has not claimed its node ID. */
void forge_begin(struct forged *packet, uint8_t type, uint32_t number,
                 const struct swim_member *sender, const char *node_id);
void forge_add(struct forged *packet, const struct swim_member *member);

/* Pads the packet with zeros to `size` bytes. */
void forge_fill(struct forged *packet, size_t size);

/* Writes the checksum. */
void forge_end(struct forged *packet);
