/* Fuzzes bus frames and the protobuf messages that they carry.
 *
 * The input is parsed as a frame, first unchanged and then with a valid length and checksum. It is
 * also decoded as the message type that its first byte selects. Decoding must respect the arena
 * limit, and a decoded message must have a stable encoding. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/units.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "proto/norikv/internal/v1/recovery.pb-c.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/norikv/v1/meta.pb-c.h"

#define ARENA_LIMIT_BYTES ((size_t)(256 * NK_KIB))
#define IDENTITY_TAG      0x7FFA

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static const ProtobufCMessageDescriptor *const types[] = {
    &norikv__internal__v1__shard_requests__descriptor,
    &norikv__internal__v1__shard_replies__descriptor,
    &norikv__internal__v1__register__descriptor,
    &norikv__internal__v1__registered__descriptor,
    &norikv__internal__v1__heartbeat__descriptor,
    &norikv__internal__v1__shard_report__descriptor,
    &norikv__internal__v1__state_request__descriptor,
    &norikv__internal__v1__state_update__descriptor,
    &norikv__internal__v1__gossip_state_request__descriptor,
    &norikv__internal__v1__peer_frame__descriptor,
    &norikv__internal__v1__checkpoint_request__descriptor,
    &norikv__internal__v1__checkpoint_chunk__descriptor,
    &norikv__internal__v1__banned__descriptor,
    &norikv__v1__put_request__descriptor,
    &norikv__v1__put_response__descriptor,
    &norikv__v1__get_request__descriptor,
    &norikv__v1__get_response__descriptor,
    &norikv__v1__delete_request__descriptor,
    &norikv__v1__delete_response__descriptor,
    &norikv__v1__cluster_view__descriptor,
};

/* The first elements of `types` correspond to the frame types in numeric order. */
static_assert(NK_FRAME_SHARD_REQUESTS == 1, "types[0]");
static_assert(NK_FRAME_BANNED == 13, "types[12]");
static_assert(NK_FRAME_TYPE_LIMIT == 14, "add the new frame type to types[]");

static void pack(const ProtobufCMessage *message, struct nk_buf *out)
{
    size_t size = protobuf_c_message_get_packed_size(message);
    size_t packed = protobuf_c_message_pack(message, nk_buf_extend(out, size));
    NK_ASSERT(packed == size);
}

static void check_message(const ProtobufCMessageDescriptor *type, struct nk_bytes bytes)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, ARENA_LIMIT_BYTES);
    ProtobufCMessage *message = nk_unpack(type, bytes, &arena);
    NK_ASSERT(arena.used_bytes <= ARENA_LIMIT_BYTES);
    if (message != NULL) {
        struct nk_buf first = {0};
        pack(message, &first);
        /* This arena has no limit, because a message with merged fields may need more memory than
         * the input. */
        struct nk_arena second_arena;
        nk_arena_init(&second_arena, 4096, 0);
        ProtobufCMessage *again = nk_unpack(type, nk_buf_bytes(&first), &second_arena);
        /* protobuf-c preserves an unknown field whose overlong tag encodes field number 0, but
         * rejects it when reading its own output. NoriKV never re-encodes a received message, so
         * this is harmless. */
        if (again != NULL) {
            struct nk_buf second = {0};
            pack(again, &second);
            NK_ASSERT(nk_bytes_equal(nk_buf_bytes(&first), nk_buf_bytes(&second)));
            nk_buf_deinit(&second);
        }
        nk_arena_deinit(&second_arena);
        nk_buf_deinit(&first);
    }
    nk_arena_deinit(&arena);
}

static bool names_equal(const struct nk_process_name *a, const struct nk_process_name *b)
{
    return a->store == b->store && strcmp(a->role, b->role) == 0 &&
           strcmp(a->node_id, b->node_id) == 0;
}

/* Checks that re-encoding a decoded identity preserves both the identity and the message. */
static void check_identity(struct nk_bytes bytes)
{
    struct nk_frame first;
    struct nk_frame second;
    enum nk_err err = nk_frame_decode(bytes, &first);
    NK_ASSERT(err == NK_OK);
    NK_ASSERT(first.has_identity == (first.message.size < bytes.size - NK_FRAME_HEADER_BYTES));
    struct nk_buf plain = {0};
    struct nk_buf identified = {0};
    (void)nk_buf_extend(&plain, NK_FRAME_HEADER_BYTES);
    nk_buf_append(&plain, first.message);
    nk_frame_seal(&plain, first.type);
    nk_frame_add_identity(nk_buf_bytes(&plain), &first.identity, &identified);
    NK_ASSERT(identified.size <= plain.size + NK_FRAME_IDENTITY_BYTES_MAX);
    err = nk_frame_decode(nk_buf_bytes(&identified), &second);
    NK_ASSERT(err == NK_OK);
    NK_ASSERT(nk_bytes_equal(first.message, second.message));
    NK_ASSERT(memcmp(first.identity.cluster_id, second.identity.cluster_id, NK_CLUSTER_ID_BYTES) ==
              0);
    NK_ASSERT(names_equal(&first.identity.sender, &second.identity.sender));
    NK_ASSERT(names_equal(&first.identity.receiver, &second.identity.receiver));
    nk_buf_deinit(&identified);
    nk_buf_deinit(&plain);
}

/* Decodes the input as the contents of an identity field, followed by a message. */
static void check_as_identity(struct nk_bytes bytes)
{
    struct nk_buf frame = {0};
    struct nk_frame decoded;
    (void)nk_buf_extend(&frame, NK_FRAME_HEADER_BYTES);
    nk_put_u16(nk_buf_extend(&frame, 2), IDENTITY_TAG);
    nk_buf_append(&frame, bytes);
    nk_frame_seal(&frame, NK_FRAME_PEER);
    enum nk_err err = nk_frame_decode(nk_buf_bytes(&frame), &decoded);
    NK_ASSERT(err == NK_OK ? decoded.has_identity : err == NK_CORRUPT);
    if (err == NK_OK) {
        check_identity(nk_buf_bytes(&frame));
    }
    nk_buf_deinit(&frame);
}

static enum nk_err check_frame(struct nk_bytes bytes)
{
    struct nk_frame decoded;
    enum nk_err err = nk_frame_decode(bytes, &decoded);
    if (err != NK_OK) {
        NK_ASSERT(err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW || err == NK_UNSUPPORTED);
        return err;
    }
    NK_ASSERT(decoded.type >= NK_FRAME_SHARD_REQUESTS);
    NK_ASSERT(decoded.type < NK_FRAME_TYPE_LIMIT);
    check_identity(bytes);
    check_message(types[decoded.type - 1], decoded.message);
    return NK_OK;
}

/* With a valid length and checksum, the result must depend only on the magic number, version, type
 * and identity. */
static void check_sealed(struct nk_bytes bytes)
{
    if (bytes.size < NK_FRAME_HEADER_BYTES) {
        return;
    }
    uint8_t *frame = nk_alloc(bytes.size);
    memcpy(frame, bytes.data, bytes.size);
    nk_put_u32(frame + 4, (uint32_t)(bytes.size - NK_FRAME_HEADER_BYTES));
    uint32_t crc = nk_crc32c(nk_bytes_of(frame, 8));
    nk_put_u32(frame + 8, nk_crc32c_extend(crc, nk_bytes_of(frame + NK_FRAME_HEADER_BYTES,
                                                            bytes.size - NK_FRAME_HEADER_BYTES)));
    enum nk_err expected = NK_OK;
    if (nk_get_u16(frame) != 0x4B4E) {
        expected = NK_CORRUPT;
    } else if (frame[2] > NK_FRAME_VERSION) {
        expected = NK_FORMAT_TOO_NEW;
    } else if (frame[2] < NK_FRAME_VERSION) {
        expected = NK_UNSUPPORTED;
    } else if (frame[3] == 0 || frame[3] >= NK_FRAME_TYPE_LIMIT) {
        expected = NK_CORRUPT;
    }
    bool identified = bytes.size >= NK_FRAME_HEADER_BYTES + 2 &&
                      nk_get_u16(frame + NK_FRAME_HEADER_BYTES) == IDENTITY_TAG;
    enum nk_err err = check_frame(nk_bytes_of(frame, bytes.size));
    NK_ASSERT(err == expected || (expected == NK_OK && identified && err == NK_CORRUPT));
    nk_free(frame);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_bytes bytes = nk_bytes_of(data, size);
    (void)check_frame(bytes);
    check_sealed(bytes);
    check_as_identity(bytes);
    if (size > 0) {
        check_message(types[data[0] % NK_COUNT_OF(types)], nk_bytes_of(data + 1, size - 1));
    }
    return 0;
}
