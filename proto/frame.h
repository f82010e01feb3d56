#pragma once

/* The unit that travels between processes: a header of 12 bytes and one packed message.
 *
 *   0  u16  magic 0x4B4E ("NK", little-endian)
 *   2  u8   version of the frame and of all messages in it: 1
 *   3  u8   type: enum nk_frame_type
 *   4  u32  length of the message
 *   8  u32  crc32c of bytes 0..7 and the message
 *  12       the message, protobuf
 *
 * A frame with a higher version is NK_FORMAT_TOO_NEW; everything else that is wrong with one is
 * NK_CORRUPT.  Within a version messages only gain fields.
 *
 * Since 0.6.0, the message starts with an identity. It is encoded as the length-delimited protobuf
 * field 2047, which earlier releases skip. No message may use that field number. The field holds:
 *
 *   16   cluster ID of the sender, or zeros if the sender has not joined a cluster
 *        the sender and then the intended receiver, each as:
 *          u64  store ID
 *          u8   length of the role, followed by the role
 *          u8   length of the node ID, followed by the node ID
 *
 * Receivers ignore any further bytes in the field, so later releases can extend it. */

#include <protobuf-c/protobuf-c.h>

#include "common/base/arena.h"
#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/process_name.h"

#define NK_FRAME_HEADER_BYTES       ((size_t)12)
#define NK_FRAME_VERSION            1

/* Upper bound of the bytes that nk_frame_add_identity adds to a frame. */
#define NK_FRAME_IDENTITY_BYTES_MAX ((size_t)200)

enum nk_frame_type {
    NK_FRAME_SHARD_REQUESTS = 1,   /* gateway -> shardhost: ShardRequests */
    NK_FRAME_SHARD_REPLIES = 2,    /* shardhost -> gateway: ShardReplies */
    NK_FRAME_REGISTER = 3,         /* any -> gossip: Register */
    NK_FRAME_REGISTERED = 4,       /* gossip -> any: Registered */
    NK_FRAME_HEARTBEAT = 5,        /* any -> gossip: Heartbeat; answered by Registered */
    NK_FRAME_SHARD_REPORT = 6,     /* shardhost -> gossip: ShardReport */
    NK_FRAME_STATE_REQUEST = 7,    /* any -> gossip: StateRequest */
    NK_FRAME_STATE_UPDATE = 8,     /* gossip -> any: StateUpdate, by answer or publication */
    NK_FRAME_REGISTRY_REQUEST = 9, /* gossip -> gossip: RegistryRequest; answered by StateUpdate */
    NK_FRAME_PEER = 10,            /* shardhost -> shardhost: PeerFrame */
    NK_FRAME_CHECKPOINT_REQUEST = 11, /* shardhost -> shardhost: CheckpointRequest */
    NK_FRAME_CHECKPOINT_PIECE = 12,   /* the answer: CheckpointPiece */
    NK_FRAME_TYPE_LIMIT,
};

struct nk_frame_identity {
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES];
    struct nk_process_name sender;
    struct nk_process_name receiver;
};

/* A decoded frame. */
struct nk_frame {
    enum nk_frame_type type;
    /* False for a frame from a release before 0.6.0. `identity` is then all zeros. */
    bool has_identity;
    struct nk_frame_identity identity;
    /* The message without the identity. It is borrowed from the bytes of the frame. */
    struct nk_bytes message;
};

/* Appends one whole frame to `out`.  The message must fit NK_FRAME_BYTES_MAX (asserted: senders
 * bound their batches). */
void nk_frame_pack(struct nk_buf *out, enum nk_frame_type type, const ProtobufCMessage *message);

/* Packs a message in parts, so that what is added is not kept until the frame leaves.  Parts that
 * are packed one after the other are one message: lists are joined, and of other fields the last
 * one counts (protobuf's encoding).  `frame` begins empty; it is a frame once it is sealed. */
void nk_frame_add(struct nk_buf *frame, const ProtobufCMessage *part);
void nk_frame_add_bytes(struct nk_buf *frame, struct nk_bytes packed_part);
void nk_frame_seal(struct nk_buf *frame, enum nk_frame_type type);

/* Appends a copy of `frame` that carries `identity` to `out`. `frame` must be sealed, must not have
 * an identity, and must leave NK_FRAME_IDENTITY_BYTES_MAX of NK_FRAME_BYTES_MAX unused. */
void nk_frame_add_identity(struct nk_bytes frame, const struct nk_frame_identity *identity,
                           struct nk_buf *out);

/* Validates and decodes a frame. Returns NK_FORMAT_TOO_NEW or NK_CORRUPT as described above. */
NK_MUST_CHECK enum nk_err nk_frame_decode(struct nk_bytes frame, struct nk_frame *out_frame);

/* Like nk_frame_decode, but discards the identity. Roles must use nk_bus_accept instead.
 * *out_message is borrowed from `frame`. */
NK_MUST_CHECK enum nk_err nk_frame_parse(struct nk_bytes frame, enum nk_frame_type *out_type,
                                         struct nk_bytes *out_message);

/* Appends the packed message to `out`. */
void nk_pack(const ProtobufCMessage *message, struct nk_buf *out);

/* Decodes a message into `arena`, whose limit bounds what hostile bytes can cost; the message lives
 * until the arena is reset and is never freed by itself.  NULL: not a message of that type, or too
 * large for the arena.  Text fields are not checked for UTF-8 here. */
ProtobufCMessage *nk_unpack(const ProtobufCMessageDescriptor *type, struct nk_bytes bytes,
                            struct nk_arena *arena);
