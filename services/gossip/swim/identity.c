/* Detects and resolves node ID conflicts. If two processes use the same node ID, the process with
 * the higher incarnation wins. To keep a misconfigured process from displacing a live member, a new
 * process first finds out from a seed which member currently uses its node ID, and probes that
 * member. The new process claims the ID if the probe times out. It also claims the ID if it
 * receives its own probe, because that means that it has taken over the address of the previous
 * process. */
#include "internal.h"

/* Different members may see this machine at different IP addresses. To keep the recorded address
 * stable, it is replaced only after no member has reported it for this long. */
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

/* If the existing entry for the node ID has the maximum incarnation, it must have been forged. No
 * incarnation can supersede it, so the node ID is not claimed until the entry expires. */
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
        .store = swim->store,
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
        /* Ignore reports with a lower incarnation. They describe either a previous run of this
         * process or a conflicting process that will have to give up the node ID. */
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

        /* Start a new protocol period immediately to probe the process that now uses this node
         * ID. */
        swim->period_due_us = swim->now_us;
    }
    swim_members_merge(swim, report, direct);
}

/* Handles a packet that this process sent to itself. This happens if the address of a seed, or of
 * the member that previously used this node ID, is now the address of this process. */
void swim_identity_handle_own_packet(struct swim *swim, const struct swim_header *header)
{
    const struct swim_probe *probe = &swim->probe;
    if (swim_probe_has_sequence(probe, header->sequence) &&
        probe->target == swim_identity_holder(swim) && header->type == SWIM_PING) {
        swim->probe.target = NULL;
        swim_identity_claim(swim);
    }
}
