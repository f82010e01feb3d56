#include "forge.h"

#include "common/base/codec.h"
#include "common/base/crc32c.h"

static void put_node_id(struct forged *packet, const char *node_id)
{
    size_t size = strlen(node_id);
    packet->bytes[packet->size++] = (uint8_t)size;
    memcpy(packet->bytes + packet->size, node_id, size);
    packet->size += size;
}

void forge_add(struct forged *packet, const struct swim_member *member)
{
    packet->bytes[packet->size++] = (uint8_t)member->state;
    put_node_id(packet, member->node_id);
    uint8_t *rest = packet->bytes + packet->size;
    nk_put_u64(rest, member->incarnation);
    nk_put_u32(rest + 8, member->refutations);
    memcpy(rest + 12, member->address.ip, 16);
    nk_put_u16(rest + 28, member->address.port);
    nk_put_u16(rest + 30, member->bus_port);
    nk_put_u64(rest + 32, member->cluster);
    packet->size += 40;
}

void forge_begin(struct forged *packet, uint8_t type, uint32_t number,
                 const struct swim_member *sender, const char *node_id)
{
    nk_put_u16(packet->bytes, 0x534E);
    packet->bytes[2] = 2;
    packet->bytes[3] = type;
    nk_put_u32(packet->bytes + 8, number);
    packet->bytes[12] = 0;
    packet->size = 13;
    forge_add(packet, sender);
    put_node_id(packet, node_id);
}

void forge_fill(struct forged *packet, size_t size)
{
    memset(packet->bytes + packet->size, 0, size - packet->size);
    packet->size = size;
}

void forge_end(struct forged *packet)
{
    uint32_t crc = nk_crc32c(nk_bytes_of(packet->bytes, 4));
    crc = nk_crc32c_extend(crc, nk_bytes_of(packet->bytes + 8, packet->size - 8));
    nk_put_u32(packet->bytes + 4, crc);
}
