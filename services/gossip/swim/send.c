/* How each packet begins: who sends it, and what its receiver has to know about itself. */
#include "group.h"

#include "common/base/alloc.h"

static struct swim_packet *next_packet(struct swim *swim)
{
    swim->packets =
        nk_grow(swim->packets, swim->packet_count, &swim->packet_capacity, sizeof *swim->packets);
    return &swim->packets[swim->packet_count++];
}

void swim_send(struct swim *swim, enum swim_packet_type type, uint32_t number, const char *node_id,
               const struct swim_member *to, size_t size_max, struct swim_writer *out_writer)
{
    struct swim_head head = {.type = type, .number = number};
    if (swim->self != NULL) {
        head.sender = swim->self->member;
    } else {
        memcpy(head.sender.node_id, swim->node_id, sizeof swim->node_id);
        head.sender.incarnation = swim->incarnation;
        head.sender.cluster = swim->cluster;
    }
    head.sender.address = swim->advertised;
    memcpy(head.node_id, node_id, strlen(node_id));
    out_writer->packet = next_packet(swim);
    out_writer->packet->to = to->address;
    swim_packet_begin(out_writer, &head, size_max);
    const struct swim_entry *known = swim_members_find(swim, to->node_id);
    if (known != NULL && known != swim->self &&
        (known->member.state != SWIM_STATE_ALIVE || known->member.incarnation != to->incarnation)) {
        (void)swim_packet_add(out_writer, &known->member);
    }
}
