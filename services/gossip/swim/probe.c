/* In each period one member is probed: a ping; without an ack in time, a second one and pings by
 * other members (paper, 3.1).  Every member has its turn before one is probed again, in an order
 * that changes (4.3): so a crash is noticed within 2 n - 1 periods at most. */
#include "group.h"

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

void swim_probe_begin(struct swim *swim)
{
    struct swim_entry *target = next_target(swim);
    swim->probe = (struct swim_probe){.target = target, .sent_us = swim->now_us};
    if (target != NULL) {
        target->round = swim->round;
        swim->probe.number = ++swim->number_last;
        swim->counts.probes++;
        send_ping(swim, &target->member, swim->probe.number);
    }
}

void swim_probe_ask_helpers(struct swim *swim)
{
    struct swim_probe *probe = &swim->probe;
    if (probe->target == NULL || probe->helped ||
        swim->now_us < probe->sent_us + SWIM_ACK_TIMEOUT_US) {
        return;
    }
    probe->helped = true;
    const struct swim_member *target = &probe->target->member;
    send_ping(swim, target, probe->number);
    struct swim_entry *helpers[SWIM_HELPERS];
    size_t count = swim_members_pick(swim, is_helper, helpers, SWIM_HELPERS);
    for (size_t i = 0; i < count; i++) {
        struct swim_writer writer;
        swim_send(swim, SWIM_PING_REQUEST, probe->number, target->node_id, &helpers[i]->member,
                  SWIM_PACKET_BYTES_MAX, &writer);
        swim_news_write(swim, &writer);
        swim_packet_end(&writer, false);
    }
}

void swim_probe_end(struct swim *swim)
{
    struct swim_entry *target = swim->probe.target;
    swim->probe.target = NULL;
    if (target == NULL) {
        return;
    }
    if (target != swim_name_holder(swim)) {
        swim_suspicion_begin(swim, target);
    } else if (swim->now_us >= swim->probe.sent_us + SWIM_PERIOD_US) {
        /* A period ends early when the seeds become known. The holder of the name has not had time
         * to respond then, so it keeps the name and is probed again. */
        swim_name_take(swim);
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

void swim_probe_receive_ack(struct swim *swim, const struct swim_head *head)
{
    struct swim_probe *probe = &swim->probe;
    if (probe->target == NULL || head->number != probe->number ||
        strcmp(head->node_id, probe->target->member.node_id) != 0) {
        pass_on(swim, head);
        return;
    }
    swim->namesake_answers = probe->target == swim_name_holder(swim);
    if (!probe->helped) { /* else it is not known which ping was answered */
        swim->counts.rtt_us_last = swim->now_us - probe->sent_us;
        swim->counts.rtt_count++;
    }
    probe->target = NULL;
}
