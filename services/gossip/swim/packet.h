#pragma once

/* The bytes of a packet.  Numbers are little-endian.
 *
 *    0  u16  magic 0x534E ("NS")
 *    2  u8   version: 1
 *    3  u8   type: enum swim_packet_type
 *    4  u32  crc32c of bytes 0..3 and everything behind byte 8
 *    8  u32  number: of the probe or exchange; an answer repeats it
 *   12  u8   1: the sender has members behind the last one here (exchanges)
 *   13       the sender, as a member; state 0 while it has no name
 *            u8 size and a node id: what the type says, else empty
 *            members, up to the end of the packet or up to zeros, which fill it
 *
 * A member is
 *
 *    u8 state, u8 size and node id, u64 incarnation, u32 refutations,
 *    16 bytes IP address, u16 port, u16 bus port, u64 cluster
 *
 * The sender's address is swim_options.advertised, which may be zeros. Versions before 0.7.0 write
 * zeros and ignore it. All other members have an address. */

#include "common/base/codec.h"

#include "swim.h"

enum swim_packet_type {
    SWIM_PING = 1,         /* node id: of the one who shall answer */
    SWIM_PING_REQUEST = 2, /* node id: of the one to be probed */
    SWIM_ACK = 3,          /* node id: of the one who was probed */
    SWIM_SYNC = 4,         /* members behind this node id, and a wish for the receiver's */
    SWIM_SYNC_ANSWER = 5,
};

struct swim_head {
    enum swim_packet_type type;
    uint32_t number;
    bool more;
    struct swim_member sender;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
};

/* ---- Reading ---- */

/* Checks the whole packet.  False: it is none.  `out_members` is then for swim_packet_next. */
bool swim_packet_open(struct nk_bytes packet, struct swim_head *out_head,
                      struct nk_reader *out_members);
bool swim_packet_next(struct nk_reader *members, struct swim_member *out_member);

/* ---- Writing ---- */

/* A packet under construction has at most `size_max` bytes; the head always fits. */
struct swim_writer {
    struct swim_packet *packet;
    size_t size_max;
};

/* `to` is the address of the packet. */
void swim_packet_begin(struct swim_writer *writer, const struct swim_head *head, size_t size_max);

/* False: it does not fit.  A member that is reached by the loopback address is told to no other
 * machine, for which that address is its own: then true, and nothing is written. */
bool swim_packet_add(struct swim_writer *writer, const struct swim_member *member);
void swim_packet_say_more(struct swim_writer *writer);
void swim_packet_end(struct swim_writer *writer, bool fill);
