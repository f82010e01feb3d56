#pragma once

/* A frame is the unit of communication between processes. It consists of a 12-byte little-endian
 * header and one protobuf message:
 *
 *   0  u16  magic number 0x4B4E ("NK")
 *   2  u8   version of the frame and its messages, currently 2
 *   3  u8   enum nk_frame_type
 *   4  u32  length of the message
 *   8  u32  CRC-32C of bytes 0 to 7 and the message
 *
 * Decoding returns NK_FORMAT_TOO_NEW for a higher version, NK_UNSUPPORTED for a lower version, and
 * NK_CORRUPT for any other invalid frame. Within a version, messages may only gain fields.
 *
 * The bus inserts an identity at the start of the message, encoded as the length-delimited protobuf
 * field 2047. No message may use that field number. The field holds:
 *
 *   16   cluster ID of the sender, or zeros if the sender has not joined a cluster
 *        the sender and then the intended receiver, each as:
 *          u8   role: 1 shardhost, 2 gateway, 3 gossip, 4 admin, or 0 for any other name;
 *               plus 128 if the process has a store ID
 *          u64  store ID, if the process has one
 *          u8   length of the role, followed by the role, if its code is 0
 *          u8   length of the node ID, followed by the node ID
 *
 * Receivers ignore any further bytes in the field, so later releases can extend it. */

#include <protobuf-c/protobuf-c.h>

#include "common/base/arena.h"
#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/process_name.h"

#define NK_FRAME_HEADER_BYTES       ((size_t)12)
#define NK_FRAME_VERSION            2

/* Upper bound of the bytes that nk_frame_add_identity adds to a frame. */
#define NK_FRAME_IDENTITY_BYTES_MAX ((size_t)200)

/* Each type carries the message of the same name. README.md lists the senders and receivers. */
enum nk_frame_type : uint8_t {
    NK_FRAME_SHARD_REQUESTS = 1,
    NK_FRAME_SHARD_REPLIES = 2,
    NK_FRAME_REGISTER = 3,
    NK_FRAME_REGISTERED = 4,
    NK_FRAME_HEARTBEAT = 5,
    NK_FRAME_SHARD_REPORT = 6,
    NK_FRAME_STATE_REQUEST = 7,
    NK_FRAME_STATE_UPDATE = 8,
    NK_FRAME_GOSSIP_STATE_REQUEST = 9,
    NK_FRAME_PEER = 10,
    NK_FRAME_CHECKPOINT_REQUEST = 11,
    NK_FRAME_CHECKPOINT_CHUNK = 12,
    NK_FRAME_BANNED = 13,
    NK_FRAME_TYPE_LIMIT,
};

struct nk_frame_identity {
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES];
    struct nk_process_name sender;
    struct nk_process_name receiver;
};

struct nk_frame {
    enum nk_frame_type type;
    /* False for a frame that has not passed through a bus. `identity` is then all zeros. */
    bool has_identity;
    struct nk_frame_identity identity;
    /* The message without the identity. It is borrowed from the bytes of the frame. */
    struct nk_bytes message;
};

/* Appends a complete frame to `out`. The caller must ensure that it fits in NK_FRAME_BYTES_MAX. */
void nk_frame_pack(struct nk_buf *out, enum nk_frame_type type, const ProtobufCMessage *message);

/* Build a frame incrementally, so that the parts need not be retained until it is sent. Protobuf
 * merges concatenated messages: repeated fields are appended, and the last value of a scalar field
 * wins. Start with an empty buffer, add the parts, and call nk_frame_seal to write the header. */
void nk_frame_add(struct nk_buf *frame, const ProtobufCMessage *part);
void nk_frame_add_bytes(struct nk_buf *frame, struct nk_bytes packed_part);
void nk_frame_seal(struct nk_buf *frame, enum nk_frame_type type);

/* Appends a copy of `frame` to `out`, with `identity` added. `frame` must have been completed with
 * a header and must not already have an identity. Its size must not exceed NK_FRAME_BYTES_MAX -
 * NK_FRAME_IDENTITY_BYTES_MAX. */
void nk_frame_add_identity(struct nk_bytes frame, const struct nk_frame_identity *identity,
                           struct nk_buf *out);

/* Validates and decodes a frame. Returns one of the errors described above on failure.
 * Roles must use nk_bus_accept instead, which also checks the identity. */
enum nk_err nk_frame_decode(struct nk_bytes frame, struct nk_frame *out_frame);

/* Appends the packed message to `out`. */
void nk_pack(const ProtobufCMessage *message, struct nk_buf *out);

/* Decodes a message into `arena`, whose limit bounds the memory that malicious input can consume.
 * The message is valid until the arena is reset and must not be freed. Returns NULL if the input is
 * malformed or exceeds the limit. String fields are not validated as UTF-8. */
ProtobufCMessage *nk_unpack(const ProtobufCMessageDescriptor *type, struct nk_bytes bytes,
                            struct nk_arena *arena);
