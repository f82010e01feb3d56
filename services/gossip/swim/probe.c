/* The failure detector (SWIM, section 3.1). Each protocol period probes one member with a ping. If
 * no ack arrives in time, the ping is repeated and other members are sent a ping-req. Targets are
 * chosen in randomized round-robin order (section 4.3), so a crash is detected within 2n - 1
 * periods. */
#include "internal.h"

#define ROUND_TRIP_PERIOD_US (5 * NK_US_PER_SEC)

static bool is_unprobed(const struct swim *swim, const struct swim_entry *entry)
{
    return entry != swim->self && entry->member.state != SWIM_STATE_FAILED &&
           entry->round != swim->round;
}

static bool can_relay(const struct swim *swim, const struct swim_entry *entry)
{
    return entry != swim->self && entry != swim->probe.target &&
           entry->member.state == SWIM_STATE_ALIVE;
}

static struct swim_entry *next_target(struct swim *swim)
{
    struct swim_entry *target = swim_identity_holder(swim);
    if (target == NULL && swim->self != NULL &&
        swim_members_pick(swim, is_unprobed, &target, 1) == 0) {
        swim->round++;
        (void)swim_members_pick(swim, is_unprobed, &target, 1);
    }
    return target;
}

static void send_ping(struct swim *swim, const struct swim_member *target, uint32_t sequence)
{
    struct swim_writer writer;
    swim_start_packet(swim, SWIM_PING, sequence, target->node_id, target, SWIM_PACKET_BYTES_MAX,
                      &writer);
    swim_broadcast_write(swim, &writer);
    swim_packet_end(&writer, false);
}

/* Starts a probe, unless the previous one is still waiting for a distant member. */
void swim_probe_start(struct swim *swim)
{
    struct swim_probe *probe = &swim->probe;
    if (probe->target != NULL) {
        probe->retry_us = probe->retry_us == UINT64_MAX ? swim->now_us : probe->retry_us;
        swim_probe_indirect(swim);
        return;
    }
    struct swim_entry *target = next_target(swim);
    *probe = (struct swim_probe){.target = target, .sent_us = swim->now_us};
    if (target != NULL) {
        target->round = swim->round;
        probe->sequence = swim->last_sequence + 1;
        swim->last_sequence += 2;
        probe->retry_us = swim->now_us + swim_ack_timeout_us(target);
        target->timed_ping = probe->sequence;
        target->timed_ping_us = swim->now_us;
        swim->counts.probes++;
        send_ping(swim, &target->member, probe->sequence);
    }
}

void swim_probe_indirect(struct swim *swim)
{
    struct swim_probe *probe = &swim->probe;
    if (probe->target == NULL || swim->now_us < probe->retry_us) {
        return;
    }
    probe->retry_us = UINT64_MAX;
    const struct swim_member *target = &probe->target->member;
    send_ping(swim, target, probe->sequence + 1);
    struct swim_entry *relays[SWIM_INDIRECT_PROBES];
    size_t count = swim_members_pick(swim, can_relay, relays, SWIM_INDIRECT_PROBES);
    for (size_t i = 0; i < count; i++) {
        struct swim_writer writer;
        swim_start_packet(swim, SWIM_PING_REQUEST, probe->sequence + 1, target->node_id,
                          &relays[i]->member, SWIM_PACKET_BYTES_MAX, &writer);
        swim_broadcast_write(swim, &writer);
        swim_packet_end(&writer, false);
    }
}

/* Ends the current probe if it has timed out. A probe can span several protocol periods, either
 * because the member is distant or because a period ends early, for example when the seeds are
 * first resolved. */
void swim_probe_expire(struct swim *swim)
{
    struct swim_entry *target = swim->probe.target;
    if (target == NULL ||
        swim->now_us < swim->probe.sent_us + swim_probe_timeout_us(swim, target)) {
        return;
    }
    swim->probe.target = NULL;
    if (target == swim_identity_holder(swim)) {
        swim_identity_claim(swim);
    } else {
        swim_suspicion_start(swim, target);
    }
}

/* ---- Packets ---- */

static void send_ack(struct swim *swim, const struct swim_member *to, uint32_t sequence,
                     const char *node_id, size_t size_max)
{
    struct swim_writer writer;
    swim_start_packet(swim, SWIM_ACK, sequence, node_id, to, size_max, &writer);
    swim_broadcast_write(swim, &writer);
    swim_packet_end(&writer, false);
}

/* A process that has not claimed its node ID does not acknowledge pings, because it may have
 * inherited the address of a dead member. */
void swim_probe_receive_ping(struct swim *swim, const struct swim_header *header,
                             size_t response_max)
{
    if (swim->self != NULL && strcmp(header->node_id, swim->node_id) == 0) {
        send_ack(swim, &header->sender, header->sequence, swim->node_id, response_max);
    }
}

/* Only known members are probed, and only at their recorded address, so a forged ping-req cannot
 * direct traffic to an arbitrary host. */
void swim_probe_receive_request(struct swim *swim, const struct swim_header *header)
{
    const struct swim_entry *target = swim_members_find(swim, header->node_id);
    if (target == NULL || target == swim->self) {
        return;
    }
    struct swim_relay *relay = &swim->relays[swim->relay_next++ % SWIM_RELAYS];
    relay->sequence = ++swim->last_sequence;
    relay->requester_sequence = header->sequence;
    relay->requester = header->sender;
    send_ping(swim, &target->member, relay->sequence);
}

static void forward_ack(struct swim *swim, const struct swim_header *header)
{
    for (size_t i = 0; i < SWIM_RELAYS; i++) {
        struct swim_relay *relay = &swim->relays[i];
        if (relay->sequence != 0 && relay->sequence == header->sequence) {
            relay->sequence = 0;
            send_ack(swim, &relay->requester, relay->requester_sequence, header->node_id,
                     SWIM_PACKET_BYTES_MAX);
            return;
        }
    }
}

/* Updates the round-trip time estimate from an ack. Acks that arrive after their probe has timed
 * out are used too, so that the timeout can adapt to a sudden increase in latency. */
static void measure_round_trip(struct swim *swim, const struct swim_header *header)
{
    struct swim_entry *entry = swim_members_find(swim, header->sender.node_id);
    if (entry == NULL || entry->timed_ping == 0 || entry->timed_ping != header->sequence) {
        return;
    }
    entry->timed_ping = 0;
    swim->counts.rtt_us_last = swim->now_us - entry->timed_ping_us;
    swim->counts.rtt_count++;
    nk_round_trip_add(&entry->round_trip, swim->counts.rtt_us_last, swim->now_us,
                      ROUND_TRIP_PERIOD_US);
}

void swim_probe_receive_ack(struct swim *swim, const struct swim_header *header)
{
    struct swim_probe *probe = &swim->probe;
    measure_round_trip(swim, header);
    if (!swim_probe_has_sequence(probe, header->sequence) ||
        strcmp(header->node_id, probe->target->member.node_id) != 0) {
        forward_ack(swim, header);
        return;
    }
    swim->holder_acked = probe->target == swim_identity_holder(swim);
    probe->target = NULL;
}
