#include "packet.h"

#include "common/base/assert.h"
#include "common/base/crc32c.h"

#define MAGIC            0x534E
#define VERSION_MIN      2
#define VERSION_STORES   3
#define VERSION_OFFSET   2
#define CRC_OFFSET       4
#define SEQUENCE_OFFSET  8
#define MORE_OFFSET      12
#define SENDER_OFFSET    13

#define NODE_ID_BYTES    (1 + NK_NODE_ID_BYTES_MAX)
#define MEMBER_BYTES_MAX (1 + NODE_ID_BYTES + 8 + 4 + 16 + 2 + 2 + 8 + 8)

/* A packet must hold the header and several members with node IDs of maximum length. */
static_assert(SENDER_OFFSET + MEMBER_BYTES_MAX + NODE_ID_BYTES + 4 * MEMBER_BYTES_MAX <
                  SWIM_PACKET_BYTES_MAX,
              "a push-pull packet must hold at least one member");

/* ---- Reading ---- */

static bool node_id_valid(struct nk_bytes node_id)
{
    for (size_t i = 0; i < node_id.size; i++) {
        uint8_t byte = node_id.data[i];
        bool letter = (byte >= 'a' && byte <= 'z') || (byte >= 'A' && byte <= 'Z');
        bool digit = byte >= '0' && byte <= '9';
        if (!letter && !digit && byte != '.' && byte != '_' && byte != '-') {
            return false;
        }
    }
    return node_id.size <= NK_NODE_ID_BYTES_MAX;
}

/* Reads a node ID and fails the reader if it is invalid. The caller must check for an empty ID. */
static void read_node_id(struct nk_reader *reader, char *out_node_id)
{
    struct nk_bytes node_id = nk_read_bytes(reader, nk_read_u8(reader));
    if (reader->failed || !node_id_valid(node_id)) {
        reader->failed = true;
        return;
    }
    if (node_id.size > 0) {
        memcpy(out_node_id, node_id.data, node_id.size);
    }
    out_node_id[node_id.size] = '\0';
}

/* Reads a member record. The maximum incarnation is rejected, so that incrementing cannot
 * overflow. */
static void read_member(struct nk_reader *reader, bool has_store, struct swim_member *out_member)
{
    memset(out_member, 0, sizeof *out_member);
    out_member->state = (enum swim_state)nk_read_u8(reader);
    read_node_id(reader, out_member->node_id);
    out_member->incarnation = nk_read_u64(reader);
    out_member->refutations = nk_read_u32(reader);
    struct nk_bytes ip = nk_read_bytes(reader, sizeof out_member->address.ip);
    out_member->address.port = nk_read_u16(reader);
    out_member->bus_port = nk_read_u16(reader);
    out_member->cluster = nk_read_u64(reader);
    out_member->store = has_store ? nk_read_u64(reader) : 0;
    reader->failed |= out_member->state > SWIM_STATE_FAILED || out_member->node_id[0] == '\0' ||
                      out_member->incarnation == 0 || out_member->incarnation == UINT64_MAX;
    if (!reader->failed) {
        memcpy(out_member->address.ip, ip.data, ip.size);
    }
}

bool swim_packet_next(const struct swim_header *header, struct nk_reader *members,
                      struct swim_member *out_member)
{
    if (nk_reader_remaining(members) == 0 || *members->next == 0) {
        return false;
    }
    read_member(members, header->has_stores, out_member);
    members->failed |= out_member->address.port == 0;
    return !members->failed;
}

static bool members_valid(const struct swim_header *header, struct nk_reader members)
{
    struct swim_member member;
    while (swim_packet_next(header, &members, &member)) {
    }
    while (!members.failed && nk_reader_remaining(&members) > 0) {
        members.failed = nk_read_u8(&members) != 0;
    }
    return !members.failed;
}

/* Returns the checksum of a packet, which covers everything except the checksum's own field. */
static uint32_t compute_checksum(struct nk_bytes packet)
{
    struct nk_bytes rest =
        nk_bytes_of(packet.data + SEQUENCE_OFFSET, packet.size - SEQUENCE_OFFSET);
    return nk_crc32c_extend(nk_crc32c(nk_bytes_of(packet.data, CRC_OFFSET)), rest);
}

static bool checksum_valid(struct nk_bytes packet)
{
    return nk_get_u32(packet.data + CRC_OFFSET) == compute_checksum(packet);
}

bool swim_packet_decode(struct nk_bytes packet, struct swim_header *out_header,
                        struct nk_reader *out_members)
{
    if (packet.size < SENDER_OFFSET || packet.size > SWIM_PACKET_BYTES_MAX ||
        nk_get_u16(packet.data) != MAGIC || packet.data[VERSION_OFFSET] < VERSION_MIN ||
        packet.data[VERSION_OFFSET] > VERSION_STORES || packet.data[3] < SWIM_PING ||
        packet.data[3] > SWIM_SYNC_RESPONSE || !checksum_valid(packet) ||
        packet.data[MORE_OFFSET] > 1) {
        return false;
    }
    out_header->type = (enum swim_packet_type)packet.data[3];
    out_header->sequence = nk_get_u32(packet.data + SEQUENCE_OFFSET);
    out_header->more = packet.data[MORE_OFFSET] == 1;
    out_header->has_stores = packet.data[VERSION_OFFSET] == VERSION_STORES;
    struct nk_reader reader =
        nk_reader_of(nk_bytes_of(packet.data + SENDER_OFFSET, packet.size - SENDER_OFFSET));
    read_member(&reader, out_header->has_stores, &out_header->sender);
    read_node_id(&reader, out_header->node_id);
    *out_members = reader;
    return !reader.failed && out_header->sender.state <= SWIM_STATE_ALIVE &&
           members_valid(out_header, reader);
}

/* ---- Writing ---- */

static void write_bytes(struct swim_packet *packet, const void *bytes, size_t size)
{
    memcpy(packet->bytes + packet->size, bytes, size);
    packet->size += size;
}

static void write_node_id(struct swim_packet *packet, const char *node_id)
{
    uint8_t size = (uint8_t)strlen(node_id);
    write_bytes(packet, &size, 1);
    write_bytes(packet, node_id, size);
}

static size_t store_bytes(const struct swim_packet *packet)
{
    return packet->bytes[VERSION_OFFSET] == VERSION_STORES ? sizeof(uint64_t) : 0;
}

static void write_member(struct swim_packet *packet, const struct swim_member *member)
{
    uint8_t numbers[8 + 4];
    nk_put_u64(numbers, member->incarnation);
    nk_put_u32(numbers + 8, member->refutations);
    uint8_t rest[2 + 2 + 8];
    nk_put_u16(rest, member->address.port);
    nk_put_u16(rest + 2, member->bus_port);
    nk_put_u64(rest + 4, member->cluster);
    uint8_t state = (uint8_t)member->state;
    write_bytes(packet, &state, 1);
    write_node_id(packet, member->node_id);
    write_bytes(packet, numbers, sizeof numbers);
    write_bytes(packet, member->address.ip, sizeof member->address.ip);
    write_bytes(packet, rest, sizeof rest);
    uint8_t store[sizeof(uint64_t)];
    nk_put_u64(store, member->store);
    write_bytes(packet, store, store_bytes(packet));
}

void swim_packet_begin(struct swim_writer *writer, const struct swim_header *header,
                       size_t size_max)
{
    struct swim_packet *packet = writer->packet;
    writer->size_max = nk_min_size(size_max, SWIM_PACKET_BYTES_MAX);
    nk_put_u16(packet->bytes, MAGIC);
    packet->bytes[VERSION_OFFSET] = header->has_stores ? VERSION_STORES : VERSION_MIN;
    packet->bytes[3] = (uint8_t)header->type;
    nk_put_u32(packet->bytes + SEQUENCE_OFFSET, header->sequence);
    packet->bytes[MORE_OFFSET] = 0;
    packet->size = SENDER_OFFSET;
    write_member(packet, &header->sender);
    write_node_id(packet, header->node_id);
}

bool swim_packet_add(struct swim_writer *writer, const struct swim_member *member)
{
    struct swim_packet *packet = writer->packet;
    size_t size = MEMBER_BYTES_MAX - NK_NODE_ID_BYTES_MAX - sizeof(uint64_t) +
                  strlen(member->node_id) + store_bytes(packet);
    if (packet->size + size > writer->size_max) {
        return false;
    }
    if (!nk_endpoint_is_loopback(&member->address) || nk_endpoint_is_loopback(&packet->to)) {
        write_member(packet, member);
    }
    return true;
}

void swim_packet_set_more(struct swim_writer *writer)
{
    writer->packet->bytes[MORE_OFFSET] = 1;
}

void swim_packet_end(struct swim_writer *writer, bool pad)
{
    struct swim_packet *packet = writer->packet;
    if (pad) {
        memset(packet->bytes + packet->size, 0, SWIM_PACKET_BYTES_MAX - packet->size);
        packet->size = SWIM_PACKET_BYTES_MAX;
    }
    nk_put_u32(packet->bytes + CRC_OFFSET,
               compute_checksum(nk_bytes_of(packet->bytes, packet->size)));
}
