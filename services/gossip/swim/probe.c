/* In each period one member is probed: a ping; without an ack in time, a second one and pings by
 * other members (paper, 3.1).  Every member has its turn before one is probed again, in an order
 * that changes (4.3): so a crash is noticed within 2 n - 1 periods at most. */
#include "group.h"

#define ROUND_TRIP_PERIOD_US (5 * NK_US_PER_SEC)

static bool is_next(const struct swim *swim, const struct swim_entry *entry)
{
    return entry != swim->self && entry->member.state != SWIM_STATE_FAILED &&
           entry->round != swim->round;
}

static bool is_helper(const struct swim *swim, const struct swim_entry *entry)
{
    return entry != swim->self && entry != swim->probe.target &&
           entry->member.state == SWIM_STATE_ALIVE;
}

static struct swim_entry *next_target(struct swim *swim)
{
    struct swim_entry *target = swim_name_holder(swim);
    if (target == NULL && swim->self != NULL && swim_members_pick(swim, is_next, &target, 1) == 0) {
        swim->round++;
        (void)swim_members_pick(swim, is_next, &target, 1);
    }
    return target;
}

static void send_ping(struct swim *swim, const struct swim_member *target, uint32_t number)
{
    struct swim_writer writer;
    swim_send(swim, SWIM_PING, number, target->node_id, target, SWIM_PACKET_BYTES_MAX, &writer);
    swim_news_write(swim, &writer);
    swim_packet_end(&writer, false);
}

/* Starts a probe, unless the previous one is still waiting for a distant member. */
void swim_probe_begin(struct swim *swim)
{
    struct swim_probe *probe = &swim->probe;
    if (probe->target != NULL) {
        probe->retry_us = probe->retry_us == UINT64_MAX ? swim->now_us : probe->retry_us;
        swim_probe_ask_helpers(swim);
        return;
    }
    struct swim_entry *target = next_target(swim);
    *probe = (struct swim_probe){.target = target, .sent_us = swim->now_us};
    if (target != NULL) {
        target->round = swim->round;
        probe->number = swim->number_last + 1;
        swim->number_last += 2;
        probe->retry_us = swim->now_us + swim_ack_timeout_us(target);
        target->timed_ping = probe->number;
        target->timed_ping_us = swim->now_us;
        swim->counts.probes++;
        send_ping(swim, &target->member, probe->number);
    }
}

void swim_probe_ask_helpers(struct swim *swim)
{
    struct swim_probe *probe = &swim->probe;
    if (probe->target == NULL || swim->now_us < probe->retry_us) {
        return;
    }
    probe->retry_us = UINT64_MAX;
    const struct swim_member *target = &probe->target->member;
    send_ping(swim, target, probe->number + 1);
    struct swim_entry *helpers[SWIM_HELPERS];
    size_t count = swim_members_pick(swim, is_helper, helpers, SWIM_HELPERS);
    for (size_t i = 0; i < count; i++) {
        struct swim_writer writer;
        swim_send(swim, SWIM_PING_REQUEST, probe->number + 1, target->node_id, &helpers[i]->member,
                  SWIM_PACKET_BYTES_MAX, &writer);
        swim_news_write(swim, &writer);
        swim_packet_end(&writer, false);
    }
}

/* Ends the probe if it has timed out. A probe can span several periods, because a member may be
 * distant and because a period ends early when, for example, the seeds become known. */
void swim_probe_end(struct swim *swim)
{
    struct swim_entry *target = swim->probe.target;
    if (target == NULL ||
        swim->now_us < swim->probe.sent_us + swim_probe_timeout_us(swim, target)) {
        return;
    }
    swim->probe.target = NULL;
    if (target == swim_name_holder(swim)) {
        swim_name_take(swim);
    } else {
        swim_suspicion_begin(swim, target);
    }
}

/* ---- Packets ---- */

static void send_ack(struct swim *swim, const struct swim_member *to, uint32_t number,
                     const char *node_id, size_t size_max)
{
    struct swim_writer writer;
    swim_send(swim, SWIM_ACK, number, node_id, to, size_max, &writer);
    swim_news_write(swim, &writer);
    swim_packet_end(&writer, false);
}

/* A process without a name may have the address of a member that is gone, and does not answer for
 * it. */
void swim_probe_receive_ping(struct swim *swim, const struct swim_head *head, size_t answer_max)
{
    if (swim->self != NULL && strcmp(head->node_id, swim->node_id) == 0) {
        send_ack(swim, &head->sender, head->number, swim->node_id, answer_max);
    }
}

/* Only members are probed for others, at the address that is known here: a packet cannot make this
 * process send to any other. */
void swim_probe_receive_request(struct swim *swim, const struct swim_head *head)
{
    const struct swim_entry *target = swim_members_find(swim, head->node_id);
    if (target == NULL || target == swim->self) {
        return;
    }
    struct swim_relay *relay = &swim->relays[swim->relay_next++ % SWIM_RELAYS];
    relay->number = ++swim->number_last;
    relay->number_asked = head->number;
    relay->asked_by = head->sender;
    send_ping(swim, &target->member, relay->number);
}

static void pass_on(struct swim *swim, const struct swim_head *head)
{
    for (size_t i = 0; i < SWIM_RELAYS; i++) {
        struct swim_relay *relay = &swim->relays[i];
        if (relay->number != 0 && relay->number == head->number) {
            relay->number = 0;
            send_ack(swim, &relay->asked_by, relay->number_asked, head->node_id,
                     SWIM_PACKET_BYTES_MAX);
            return;
        }
    }
}

/* An ack counts even if its probe has ended, so that the timeout can follow a sudden increase. */
static void measure_round_trip(struct swim *swim, const struct swim_head *head)
{
    struct swim_entry *entry = swim_members_find(swim, head->sender.node_id);
    if (entry == NULL || entry->timed_ping == 0 || entry->timed_ping != head->number) {
        return;
    }
    entry->timed_ping = 0;
    swim->counts.rtt_us_last = swim->now_us - entry->timed_ping_us;
    swim->counts.rtt_count++;
    nk_round_trip_add(&entry->round_trip, swim->counts.rtt_us_last, swim->now_us,
                      ROUND_TRIP_PERIOD_US);
}

void swim_probe_receive_ack(struct swim *swim, const struct swim_head *head)
{
    struct swim_probe *probe = &swim->probe;
    measure_round_trip(swim, head);
    if (!swim_probe_has_number(probe, head->number) ||
        strcmp(head->node_id, probe->target->member.node_id) != 0) {
        pass_on(swim, head);
        return;
    }
    swim->namesake_answers = probe->target == swim_name_holder(swim);
    probe->target = NULL;
}
