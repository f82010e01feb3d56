/* Whether this process is the member of its name.
 *
 * A name belongs to the greatest incarnation.  So that a live member does not lose its name to a
 * process that was given the same one by mistake, a new process asks before it takes the name: it
 * learns from a seed who has it, and probes that member.  Without an answer the name is free; so it
 * is if the probe comes back to this process, which then has the address of its predecessor. */
#include "group.h"

/* Members can know a machine under different addresses. To keep the address stable, it is replaced
 * only after no member has reported it for this long. */
#define OWN_IP_EXPIRY_US (30 * NK_US_PER_SEC)

struct swim_entry *swim_name_holder(const struct swim *swim)
{
    struct swim_entry *holder = swim->self == NULL ? swim_members_find(swim, swim->node_id) : NULL;
    return holder != NULL && holder->member.state != SWIM_STATE_FAILED ? holder : NULL;
}

void swim_name_settle(struct swim *swim)
{
    if (swim->self == NULL && swim_name_holder(swim) == NULL &&
        swim->now_us >= swim->ask_until_us) {
        swim_name_take(swim);
    }
}

/* An incarnation that nothing is above can only be a forgery: it is forgotten in time. */
void swim_name_take(struct swim *swim)
{
    const struct swim_entry *holder = swim_members_find(swim, swim->node_id);
    if (holder != NULL && holder->member.incarnation >= swim->incarnation) {
        if (holder->member.incarnation + 1 == UINT64_MAX) {
            return;
        }
        swim->incarnation = holder->member.incarnation + 1;
    }
    struct swim_member self = {
        .incarnation = swim->incarnation,
        .state = SWIM_STATE_ALIVE,
        .bus_port = swim->bus_port,
        .cluster = swim->cluster,
    };
    memcpy(self.node_id, swim->node_id, sizeof self.node_id);
    swim->namesake_answers = false;
    swim->probe.target = NULL;
    swim->self = swim_members_put(swim, &self);
    swim->period_due_us = swim->now_us; /* to tell the others */
}

static void record_own_ip(struct swim *swim, const struct nk_endpoint *reported)
{
    if (!nk_endpoint_is_loopback(reported) &&
        (!nk_endpoint_has_ip(&swim->own_ip) || nk_endpoint_same_host(reported, &swim->own_ip) ||
         swim->now_us - swim->own_ip_reported_us >= OWN_IP_EXPIRY_US)) {
        memcpy(swim->own_ip.ip, reported->ip, sizeof swim->own_ip.ip);
        swim->own_ip_reported_us = swim->now_us;
    }
}

void swim_name_reported(struct swim *swim, const struct swim_member *report, bool heard)
{
    const struct swim_member *self = swim->self != NULL ? &swim->self->member : NULL;
    if (self != NULL && report->incarnation < self->incarnation) {
        return; /* a predecessor, or a process that is about to learn that the name is ours */
    }
    if (self != NULL && report->incarnation == self->incarnation) {
        record_own_ip(swim, &report->address);
        swim_suspicion_refute(swim, report);
        return;
    }
    if (self != NULL) {
        swim->self = NULL;
        swim->probe.target = NULL;
        swim->period_due_us = swim->now_us; /* to probe it */
    }
    swim_members_learn(swim, report, heard);
}

/* A packet of this process has come back: one of the seeds is its own address, or the member that
 * has its name was probed there. */
void swim_name_heard_self(struct swim *swim, const struct swim_head *head)
{
    const struct swim_probe *probe = &swim->probe;
    if (swim_probe_has_number(probe, head->number) && probe->target == swim_name_holder(swim) &&
        head->type == SWIM_PING) {
        swim->probe.target = NULL;
        swim_name_take(swim);
    }
}
