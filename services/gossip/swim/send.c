/* Writes the common prefix of all packets, which identifies the sender and carries any suspicion
 * that the receiver must refute. */
#include "internal.h"

#include "common/base/alloc.h"

static struct swim_packet *next_packet(struct swim *swim)
{
    swim->packets =
        nk_grow(swim->packets, swim->packet_count, &swim->packet_capacity, sizeof *swim->packets);
    return &swim->packets[swim->packet_count++];
}

void swim_start_packet(struct swim *swim, enum swim_packet_type type, uint32_t sequence,
                       const char *node_id, const struct swim_member *to, size_t size_max,
                       struct swim_writer *out_writer)
{
    struct swim_header header = {.type = type, .sequence = sequence};
    if (swim->self != NULL) {
        header.sender = swim->self->member;
    } else {
        memcpy(header.sender.node_id, swim->node_id, sizeof swim->node_id);
        header.sender.incarnation = swim->incarnation;
        header.sender.cluster = swim->cluster;
    }
    header.sender.address = swim->advertised;
    memcpy(header.node_id, node_id, strlen(node_id));
    out_writer->packet = next_packet(swim);
    out_writer->packet->to = to->address;
    swim_packet_begin(out_writer, &header, size_max);
    const struct swim_entry *known = swim_members_find(swim, to->node_id);
    if (known != NULL && known != swim->self &&
        (known->member.state != SWIM_STATE_ALIVE || known->member.incarnation != to->incarnation)) {
        (void)swim_packet_add(out_writer, &known->member);
    }
}
