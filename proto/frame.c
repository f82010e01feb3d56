#include "proto/frame.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/limits.h"

#define FRAME_MAGIC    0x4B4E

/* The protobuf tag of field 2047 with wire type 2, read as a little-endian u16. The identity is
 * placed at the start of the message rather than at the end, because clients control the last bytes
 * of some messages and could forge a trailing identity. */
#define IDENTITY_TAG   0x7FFA

/* Added to the role code of a name that includes a store ID. */
#define NAME_HAS_STORE 0x80

/* The roles, indexed by their codes. A role that is not listed has code 0 and is sent as text. */
static const char *const role_names[] = {NULL, "shardhost", "gateway", "gossip", "admin"};

static uint32_t frame_crc(const uint8_t *header, struct nk_bytes message)
{
    return nk_crc32c_extend(nk_crc32c(nk_bytes_of(header, 8)), message);
}

static void pack_message(struct nk_buf *out, const ProtobufCMessage *message)
{
    size_t size = protobuf_c_message_get_packed_size(message);
    size_t packed = protobuf_c_message_pack(message, nk_buf_extend(out, size));
    NK_ASSERT(packed == size);
}

/* Writes the header in front of a message that is already in the frame. */
static void write_header(uint8_t *frame, size_t frame_size, enum nk_frame_type type)
{
    NK_ASSERT(frame_size <= NK_FRAME_BYTES_MAX);
    size_t size = frame_size - NK_FRAME_HEADER_BYTES;
    nk_put_u16(frame, FRAME_MAGIC);
    frame[2] = NK_FRAME_VERSION;
    frame[3] = (uint8_t)type;
    nk_put_u32(frame + 4, (uint32_t)size);
    nk_put_u32(frame + 8, frame_crc(frame, nk_bytes_of(frame + NK_FRAME_HEADER_BYTES, size)));
}

void nk_frame_pack(struct nk_buf *out, enum nk_frame_type type, const ProtobufCMessage *message)
{
    size_t start = out->size;
    (void)nk_buf_extend(out, NK_FRAME_HEADER_BYTES);
    pack_message(out, message);
    write_header(out->data + start, out->size - start, type);
}

void nk_frame_add_bytes(struct nk_buf *frame, struct nk_bytes packed_part)
{
    if (frame->size == 0) {
        (void)nk_buf_extend(frame, NK_FRAME_HEADER_BYTES);
    }
    nk_buf_append(frame, packed_part);
}

void nk_frame_add(struct nk_buf *frame, const ProtobufCMessage *part)
{
    nk_frame_add_bytes(frame, nk_bytes_of(NULL, 0));
    pack_message(frame, part);
}

void nk_frame_seal(struct nk_buf *frame, enum nk_frame_type type)
{
    write_header(frame->data, frame->size, type);
}

static uint8_t role_code(const char *role)
{
    for (size_t code = 1; code < NK_COUNT_OF(role_names); code++) {
        if (strcmp(role, role_names[code]) == 0) {
            return (uint8_t)code;
        }
    }
    return 0;
}

static size_t name_size(const struct nk_process_name *name, uint8_t code)
{
    size_t store_size = name->store != 0 ? sizeof name->store : 0;
    size_t role_size = code == 0 ? 1 + strlen(name->role) : 0;
    return 1 + store_size + role_size + 1 + strlen(name->node_id);
}

static void encode_text(const char *text, struct nk_buf *out)
{
    struct nk_bytes bytes = nk_bytes_of_string(text);
    nk_buf_append_u8(out, (uint8_t)bytes.size);
    nk_buf_append(out, bytes);
}

static void encode_name(const struct nk_process_name *name, uint8_t code, struct nk_buf *out)
{
    nk_buf_append_u8(out, (uint8_t)(name->store != 0 ? code | NAME_HAS_STORE : code));
    if (name->store != 0) {
        nk_put_u64(nk_buf_extend(out, 8), name->store);
    }
    if (code == 0) {
        encode_text(name->role, out);
    }
    encode_text(name->node_id, out);
}

void nk_frame_add_identity(struct nk_bytes frame, const struct nk_frame_identity *identity,
                           struct nk_buf *out)
{
    NK_ASSERT(frame.size >= NK_FRAME_HEADER_BYTES);
    size_t start = out->size;
    (void)nk_buf_extend(out, NK_FRAME_HEADER_BYTES);
    nk_put_u16(nk_buf_extend(out, 2), IDENTITY_TAG);
    uint8_t length[NK_VARINT_BYTES_MAX];
    uint8_t sender_code = role_code(identity->sender.role);
    uint8_t receiver_code = role_code(identity->receiver.role);
    size_t size = NK_CLUSTER_ID_BYTES + name_size(&identity->sender, sender_code) +
                  name_size(&identity->receiver, receiver_code);
    nk_buf_append(out, nk_bytes_of(length, nk_put_varint(length, size)));
    nk_buf_append(out, nk_bytes_of(identity->cluster_id, NK_CLUSTER_ID_BYTES));
    encode_name(&identity->sender, sender_code, out);
    encode_name(&identity->receiver, receiver_code, out);
    nk_buf_append(
        out, nk_bytes_of(frame.data + NK_FRAME_HEADER_BYTES, frame.size - NK_FRAME_HEADER_BYTES));
    write_header(out->data + start, out->size - start, (enum nk_frame_type)frame.data[3]);
}

/* Copies a string of printable ASCII characters to `out_text`, which must be zeroed. */
static void decode_text(struct nk_reader *reader, char *out_text, size_t capacity)
{
    struct nk_bytes text = nk_read_bytes(reader, nk_read_u8(reader));
    reader->failed |= text.size >= capacity;
    for (size_t i = 0; !reader->failed && i < text.size; i++) {
        reader->failed = text.data[i] < ' ' || text.data[i] > '~';
        out_text[i] = (char)text.data[i];
    }
}

static void decode_name(struct nk_reader *reader, struct nk_process_name *out_name)
{
    uint8_t first = nk_read_u8(reader);
    size_t code = first % NAME_HAS_STORE;
    out_name->store = first >= NAME_HAS_STORE ? nk_read_u64(reader) : 0;
    if (code == 0) {
        decode_text(reader, out_name->role, sizeof out_name->role);
    } else if (code < NK_COUNT_OF(role_names)) {
        memcpy(out_name->role, role_names[code], strlen(role_names[code]));
    } else {
        reader->failed = true;
    }
    decode_text(reader, out_name->node_id, sizeof out_name->node_id);
}

/* Moves the identity, if there is one, out of frame->message. Returns false if it is malformed. */
static bool decode_identity(struct nk_frame *frame)
{
    struct nk_reader message = nk_reader_of(frame->message);
    if (nk_read_u16(&message) != IDENTITY_TAG) {
        return true;
    }
    struct nk_reader field = nk_reader_of(nk_read_bytes(&message, nk_read_varint(&message)));
    struct nk_bytes cluster_id = nk_read_bytes(&field, NK_CLUSTER_ID_BYTES);
    decode_name(&field, &frame->identity.sender);
    decode_name(&field, &frame->identity.receiver);
    if (message.failed || field.failed) {
        return false;
    }
    memcpy(frame->identity.cluster_id, cluster_id.data, NK_CLUSTER_ID_BYTES);
    frame->has_identity = true;
    frame->message = nk_read_bytes(&message, nk_reader_remaining(&message));
    return true;
}

enum nk_err nk_frame_decode(struct nk_bytes frame, struct nk_frame *out_frame)
{
    if (frame.size < NK_FRAME_HEADER_BYTES || frame.size > NK_FRAME_BYTES_MAX ||
        nk_get_u16(frame.data) != FRAME_MAGIC) {
        return NK_CORRUPT;
    }
    struct nk_bytes message =
        nk_bytes_of(frame.data + NK_FRAME_HEADER_BYTES, frame.size - NK_FRAME_HEADER_BYTES);
    if (nk_get_u32(frame.data + 4) != message.size ||
        nk_get_u32(frame.data + 8) != frame_crc(frame.data, message)) {
        return NK_CORRUPT;
    }
    if (frame.data[2] != NK_FRAME_VERSION) {
        return frame.data[2] > NK_FRAME_VERSION ? NK_FORMAT_TOO_NEW : NK_UNSUPPORTED;
    }
    if (frame.data[3] == 0 || frame.data[3] >= NK_FRAME_TYPE_LIMIT) {
        return NK_CORRUPT;
    }
    struct nk_frame decoded = {.type = (enum nk_frame_type)frame.data[3], .message = message};
    if (!decode_identity(&decoded)) {
        return NK_CORRUPT;
    }
    *out_frame = decoded;
    return NK_OK;
}

static void *arena_allocate(void *arena, size_t size)
{
    return nk_arena_try(arena, size);
}

static void arena_free(void *, void *)
{
}

ProtobufCMessage *nk_unpack(const ProtobufCMessageDescriptor *type, struct nk_bytes bytes,
                            struct nk_arena *arena)
{
    ProtobufCAllocator allocator = {arena_allocate, arena_free, arena};
    static const uint8_t empty = 0;
    return protobuf_c_message_unpack(type, &allocator, bytes.size,
                                     bytes.size > 0 ? bytes.data : &empty);
}

void nk_pack(const ProtobufCMessage *message, struct nk_buf *out)
{
    size_t size = protobuf_c_message_get_packed_size(message);
    if (size > 0) {
        (void)protobuf_c_message_pack(message, nk_buf_extend(out, size));
    }
}
