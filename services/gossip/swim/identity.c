/* Detects and resolves node ID conflicts.
 *
 * A node ID belongs to the highest incarnation. To keep a misconfigured process from displacing a
 * live member, a new process first learns the current holder of its node ID from a seed and probes
 * it. The process claims the ID if the probe times out. It also claims the ID if it receives its
 * own probe, because it then has the address of its predecessor. */
#include "internal.h"

/* Members can know a machine under different addresses. To keep the address stable, it is replaced
 * only after no member has reported it for this long. */
#define OWN_IP_EXPIRY_US (30 * NK_US_PER_SEC)

struct swim_entry *swim_identity_holder(const struct swim *swim)
{
    struct swim_entry *holder = swim->self == NULL ? swim_members_find(swim, swim->node_id) : NULL;
    return holder != NULL && holder->member.state != SWIM_STATE_FAILED ? holder : NULL;
}

void swim_identity_try_claim(struct swim *swim)
{
    if (swim->self == NULL && swim_identity_holder(swim) == NULL &&
        swim->now_us >= swim->claim_after_us) {
        swim_identity_claim(swim);
    }
}

/* A holder with the maximum incarnation can only be forged. It cannot be superseded, so the claim
 * waits until the entry expires. */
void swim_identity_claim(struct swim *swim)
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
    swim->holder_acked = false;
    swim->probe.target = NULL;
    swim->self = swim_members_put(swim, &self);

    /* Start a new period immediately to announce the claim. */
    swim->period_due_us = swim->now_us;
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

void swim_identity_handle_report(struct swim *swim, const struct swim_member *report, bool direct)
{
    const struct swim_member *self = swim->self != NULL ? &swim->self->member : NULL;
    if (self != NULL && report->incarnation < self->incarnation) {
        /* The report is about a predecessor or about a process that is going to lose the
         * conflict. */
        return;
    }
    if (self != NULL && report->incarnation == self->incarnation) {
        record_own_ip(swim, &report->address);
        swim_suspicion_refute(swim, report);
        return;
    }
    if (self != NULL) {
        swim->self = NULL;
        swim->probe.target = NULL;

        /* Start a new period immediately to probe the new holder. */
        swim->period_due_us = swim->now_us;
    }
    swim_members_merge(swim, report, direct);
}

/* Handles a packet that this process sent to itself. That happens if a seed or the recorded holder
 * of the node ID has this process's address. */
void swim_identity_handle_own_packet(struct swim *swim, const struct swim_header *header)
{
    const struct swim_probe *probe = &swim->probe;
    if (swim_probe_has_sequence(probe, header->sequence) &&
        probe->target == swim_identity_holder(swim) && header->type == SWIM_PING) {
        swim->probe.target = NULL;
        swim_identity_claim(swim);
    }
}
