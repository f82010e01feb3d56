#include "proto/locate.h"

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/hash.h"

#define MAGIC         0x4C4E
#define VERSION       1
#define TYPE_REQUEST  1
#define TYPE_RESPONSE 2
#define NUMBER_OFFSET 4
#define IP_OFFSET     8
#define VALUE_OFFSET  24
#define CRC_OFFSET    28
#define MEMBERS_ONLY  ((uint32_t)1 << 16)

static void encode_datagram(uint8_t type, uint32_t number, const uint8_t ip_or_cluster[16],
                            uint32_t filter_or_port, uint8_t *out)
{
    memset(out, 0, NK_LOCATE_BYTES);
    nk_put_u16(out, MAGIC);
    out[2] = VERSION;
    out[3] = type;
    nk_put_u32(out + NUMBER_OFFSET, number);
    memcpy(out + IP_OFFSET, ip_or_cluster, 16);
    nk_put_u32(out + VALUE_OFFSET, filter_or_port);
    nk_put_u32(out + CRC_OFFSET, nk_crc32c(nk_bytes_of(out, CRC_OFFSET)));
}

static bool has_type(struct nk_bytes datagram, uint8_t type)
{
    return datagram.size == NK_LOCATE_BYTES && nk_get_u16(datagram.data) == MAGIC &&
           datagram.data[2] == VERSION && datagram.data[3] == type &&
           nk_get_u32(datagram.data + CRC_OFFSET) ==
               nk_crc32c(nk_bytes_of(datagram.data, CRC_OFFSET));
}

uint32_t nk_locate_node_tag(const char *node_id)
{
    return ((uint32_t)nk_xxh64(nk_bytes_of_string(node_id), 0) & ~MEMBERS_ONLY) | 1;
}

void nk_locate_encode_request(uint32_t number, const struct nk_locate_filter *filter,
                              uint8_t out_request[NK_LOCATE_BYTES])
{
    encode_datagram(TYPE_REQUEST, number, filter->cluster_id,
                    filter->expected_node | (filter->members_only ? MEMBERS_ONLY : 0), out_request);
}

bool nk_locate_read_filter(struct nk_bytes datagram, struct nk_locate_filter *out_filter)
{
    if (!has_type(datagram, TYPE_REQUEST)) {
        return false;
    }
    memcpy(out_filter->cluster_id, datagram.data + IP_OFFSET, NK_CLUSTER_ID_BYTES);
    uint32_t value = nk_get_u32(datagram.data + VALUE_OFFSET);
    out_filter->members_only = (value & MEMBERS_ONLY) != 0;
    out_filter->expected_node = value & ~MEMBERS_ONLY;
    return true;
}

bool nk_locate_encode_response(struct nk_bytes datagram, const struct nk_endpoint *from,
                               uint16_t bus_port, uint8_t out_response[NK_LOCATE_BYTES])
{
    if (!has_type(datagram, TYPE_REQUEST)) {
        return false;
    }
    encode_datagram(TYPE_RESPONSE, nk_get_u32(datagram.data + NUMBER_OFFSET), from->ip, bus_port,
                    out_response);
    return true;
}

bool nk_locate_read(struct nk_bytes datagram, const struct nk_endpoint *from, uint32_t number,
                    struct nk_endpoint *out_bus, struct nk_endpoint *out_self)
{
    if (!has_type(datagram, TYPE_RESPONSE) || nk_get_u32(datagram.data + NUMBER_OFFSET) != number ||
        nk_get_u16(datagram.data + VALUE_OFFSET) == 0) {
        return false;
    }
    *out_bus = *from;
    out_bus->port = nk_get_u16(datagram.data + VALUE_OFFSET);
    *out_self = (struct nk_endpoint){.port = 0};
    memcpy(out_self->ip, datagram.data + IP_OFFSET, sizeof out_self->ip);
    return true;
}
