#pragma once

/* The SWIM wire format. Integers are little-endian.
 *
 *    0  u16  magic 0x534E ("NS")
 *    2  u8   version: 2 or 3
 *    3  u8   enum swim_packet_type
 *    4  u32  CRC-32C of all other bytes
 *    8  u32  sequence number of the probe or exchange, echoed in the response
 *   12  u8   1 if the sender has more members than fit (push-pull only)
 *   13       the sender as a member record, with state 0 until it holds its node ID
 *            u8 length and a node ID, whose meaning depends on the type
 *            member records, optionally followed by zero padding
 *
 * A member record has this layout:
 *
 *    u8 state, u8 length and node ID, u64 incarnation, u32 refutations,
 *    16 bytes IP address, u16 port, u16 bus port, u64 cluster, and in version 3, u64 store
 *
 * The sender's address is swim_options.advertised, which may be zeros. All other members have an
 * address. */

#include "common/base/codec.h"

#include "swim.h"

enum swim_packet_type {
    /* The node ID in the header identifies the member that must acknowledge the ping. */
    SWIM_PING = 1,
    /* The node ID in the header identifies the member to probe. */
    SWIM_PING_REQUEST = 2,
    /* The node ID in the header identifies the member that was probed. An ack with an empty
     * node ID and sequence number 0 only carries updates. */
    SWIM_ACK = 3,
    /* Sends the members that sort after the node ID in the header, and requests the same range from
     * the receiver. */
    SWIM_SYNC = 4,
    SWIM_SYNC_RESPONSE = 5,
};

struct swim_header {
    enum swim_packet_type type;
    uint32_t sequence;
    bool more;

    /* Set for version 3. */
    bool has_stores;
    struct swim_member sender;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
};

/* ---- Reading ---- */

/* Validates the whole packet and decodes its header. Returns false if the packet is malformed.
 * Otherwise, `out_members` can be passed to swim_packet_next. */
bool swim_packet_decode(struct nk_bytes packet, struct swim_header *out_header,
                        struct nk_reader *out_members);
bool swim_packet_next(const struct swim_header *header, struct nk_reader *members,
                      struct swim_member *out_member);

/* ---- Writing ---- */

/* Builds a packet of at most `size_max` bytes. The header is always written. */
struct swim_writer {
    struct swim_packet *packet;
    size_t size_max;
};

/* Writes the header. The caller must have set writer->packet and its destination. */
void swim_packet_begin(struct swim_writer *writer, const struct swim_header *header,
                       size_t size_max);

/* Appends a member. Returns false if it does not fit. A member with a loopback address is skipped
 * if the destination is another machine, because the address is meaningless there. The function
 * returns true in that case. */
bool swim_packet_add(struct swim_writer *writer, const struct swim_member *member);
void swim_packet_set_more(struct swim_writer *writer);
void swim_packet_end(struct swim_writer *writer, bool pad);
