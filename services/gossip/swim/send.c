/* Writes the common prefix of all packets, which identifies the sender and carries any suspicion
 * that the receiver must refute, and sends bursts of updates. */
#include "internal.h"

#include "common/base/alloc.h"

/* The number of receivers of a burst, and the minimum time between two bursts. */
#define BURST_FANOUT      3
#define BURST_INTERVAL_US (100 * NK_US_PER_MS)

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
    header.has_stores = swim->sends_stores;
    if (swim->self != NULL) {
        header.sender = swim->self->member;
    } else {
        memcpy(header.sender.node_id, swim->node_id, sizeof swim->node_id);
        header.sender.incarnation = swim->incarnation;
        header.sender.cluster = swim->cluster;
        header.sender.store = swim->store;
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

static bool is_burst_receiver(const struct swim *swim, const struct swim_entry *entry)
{
    return entry != swim->self && entry->member.state != SWIM_STATE_FAILED;
}

/* A burst consists of acks that match no probe, because a receiver applies the updates in such
 * an ack and sends no response. */
void swim_send_burst(struct swim *swim)
{
    if (swim->bursts_left == 0 || swim->now_us < swim->burst_due_us) {
        return;
    }
    swim->bursts_left--;
    swim->burst_due_us = swim->now_us + BURST_INTERVAL_US;
    struct swim_entry *receivers[BURST_FANOUT];
    size_t count = swim_members_pick(swim, is_burst_receiver, receivers, BURST_FANOUT);
    for (size_t i = 0; i < count; i++) {
        struct swim_writer writer;
        swim_start_packet(swim, SWIM_ACK, 0, "", &receivers[i]->member, SWIM_PACKET_BYTES_MAX,
                          &writer);
        swim_broadcast_write(swim, &writer);
        swim_packet_end(&writer, false);
    }
}
