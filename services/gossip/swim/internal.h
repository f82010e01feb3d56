#pragma once

/* The state and internal functions shared by the files of the SWIM library. README.md describes how
 * the files fit together. */

#include "common/base/list.h"
#include "common/base/prng.h"
#include "common/base/round_trip.h"

#include "packet.h"

/* The number of members that receive a ping-req for one probe (k in SWIM, section 3.1). */
#define SWIM_INDIRECT_PROBES 3

/* The maximum number of concurrent indirect probes on behalf of other members. */
#define SWIM_RELAYS          64

struct swim_entry {
    struct swim_member member;

    /* When the member entered its current state. */
    uint64_t since_us;

    /* The last round in which the member was probed. */
    uint64_t round;

    /* Links the entry into the broadcast queue while its state is being disseminated. */
    struct nk_list broadcasts;

    /* The number of remaining transmissions, which is positive while the entry is queued. */
    uint32_t transmits_left;

    /* The round-trip time in microseconds. It is preserved when the member restarts at the same
     * address. */
    struct nk_round_trip round_trip;

    /* The sequence number and send time of the first ping of the latest probe, which are used to
     * measure the round-trip time. The sequence number is reset to 0 when the ack arrives. */
    uint32_t timed_ping;
    uint64_t timed_ping_us;
};

/* The current probe. */
struct swim_probe {
    /* The member being probed, or NULL if no ack is outstanding. */
    struct swim_entry *target;

    /* The sequence number of the first ping. Retransmitted and indirect pings use sequence + 1, so
     * that their acks do not distort the round-trip time estimate. */
    uint32_t sequence;
    uint64_t sent_us;

    /* When the ping is repeated and the ping-reqs are sent, or UINT64_MAX if that has already
     * happened in this period. */
    uint64_t retry_us;
};

/* Returns whether a probe is in progress and has sent a ping with this number. */
static inline bool swim_probe_has_sequence(const struct swim_probe *probe, uint32_t sequence)
{
    return probe->target != NULL && (uint32_t)(sequence - probe->sequence) <= 1;
}

/* An indirect probe on behalf of another member, to which the ack is forwarded. */
struct swim_relay {
    /* The sequence number of the outgoing ping, or 0 if the slot is free. */
    uint32_t sequence;
    uint32_t requester_sequence;
    struct swim_member requester;
};

/* The most recent push-pull exchange. Members are exchanged in node ID order, one packet at a
 * time. */
struct swim_push_pull {
    uint32_t sequence;

    /* The last packet covered the node IDs in (after, last]. An empty `last` means no upper
     * bound. */
    char after[NK_NODE_ID_BYTES_MAX + 1];
    char last[NK_NODE_ID_BYTES_MAX + 1];
};

/* An address that is contacted to discover other members. */
struct swim_seed {
    struct nk_endpoint address;

    /* The sequence number of all exchanges with this seed, or 0 before the first exchange. */
    uint32_t sequence;

    /* The node ID of the process that responded, or "" if there has been no response. */
    char node_id[NK_NODE_ID_BYTES_MAX + 1];

    /* The cluster of the process that responded last, or 0. */
    uint64_t cluster;
};

struct swim {
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    uint16_t bus_port;
    struct nk_endpoint advertised;
    uint64_t first_response_us;

    /* The result of swim_own_ip, and when a member last reported it. */
    struct nk_endpoint own_ip;
    uint64_t own_ip_reported_us;

    uint64_t incarnation;
    uint64_t cluster;

    /* The cluster that this process accepts until it joins one. This is the cluster that a seed
     * reported last, or else the first cluster that was received in any packet, or 0. */
    uint64_t candidate;

    /* The argument of swim_set_store, and whether that function has been called. */
    uint64_t store;
    bool sends_stores;

    uint64_t *banned_stores;
    size_t banned_count;
    size_t banned_capacity;

    /* Set if the member table does not reflect `cluster`, `store` or the bans yet. The next step
     * updates it. */
    bool cluster_changed;

    /* The last sender from another cluster. Its state is 0 if there has been no such sender. */
    struct swim_member foreign;
    struct nk_prng prng;

    /* The time of the current step. */
    uint64_t now_us;

    /* The deadline returned by the previous step. */
    uint64_t next_tick_us;

    /* The member table, sorted by node ID. */
    struct swim_entry **entries;
    size_t entry_count;
    size_t entry_capacity;

    /* The broadcast queue. Entries with the fewest transmissions come first. */
    struct nk_list broadcasts;

    /* The number of remaining bursts, and the earliest time of the next burst. */
    uint32_t bursts_left;
    uint64_t burst_due_us;

    /* When the suspicion timeouts are checked next, or UINT64_MAX if there is no suspect. */
    uint64_t suspicion_due_us;

    /* The member table entry of this process, or NULL while the process has not claimed its node
     * ID. */
    struct swim_entry *self;

    /* The node ID is not claimed before this time unless a seed responds. */
    uint64_t claim_after_us;

    /* Set if another process that uses the same node ID has acknowledged a probe. */
    bool holder_acked;

    uint64_t period_due_us;

    /* The current round. Every member is probed once per round. */
    uint64_t round;
    struct swim_probe probe;

    /* The last sequence number assigned to a probe or an exchange. */
    uint32_t last_sequence;
    struct swim_relay relays[SWIM_RELAYS];
    size_t relay_next;
    struct swim_push_pull sync;
    struct swim_seed seeds[SWIM_SEEDS_MAX];
    size_t seed_count;

    struct swim_packet *packets;
    size_t packet_count;
    size_t packet_capacity;
    struct swim_member *events;
    size_t event_count;
    size_t event_capacity;
    struct swim_counts counts;
};

/* ---- members.c ---- */

struct swim_entry *swim_members_find(const struct swim *swim, const char *node_id);

/* Returns the index of the first member whose node ID is greater than `node_id`. */
size_t swim_members_upper_bound(const struct swim *swim, const char *node_id);

/* Adds or replaces a member, emits an event and queues a broadcast. */
struct swim_entry *swim_members_put(struct swim *swim, const struct swim_member *member);
void swim_members_remove(struct swim *swim, struct swim_entry *entry);

/* Applies a report about a member if it is newer than the known state. `direct` is true if the
 * report comes from the member itself. */
void swim_members_merge(struct swim *swim, const struct swim_member *report, bool direct);

/* Selects up to `count` members uniformly at random among the members that satisfy `matches`.
 * Returns the number selected. */
size_t swim_members_pick(struct swim *swim,
                         bool (*matches)(const struct swim *, const struct swim_entry *),
                         struct swim_entry **out_entries, size_t count);

/* ---- identity.c ---- */

/* Claims the node ID if the seeds have had time to respond and no live member uses the ID. */
void swim_identity_try_claim(struct swim *swim);

/* Takes over the node ID from a failed member or from a previous incarnation of this process. */
void swim_identity_claim(struct swim *swim);

/* Returns the other live member that uses this process's node ID, or NULL if there is no such
 * member. */
struct swim_entry *swim_identity_holder(const struct swim *swim);

/* Handles a report about a member with this process's node ID. */
void swim_identity_handle_report(struct swim *swim, const struct swim_member *report, bool direct);
void swim_identity_handle_own_packet(struct swim *swim, const struct swim_header *header);

/* ---- cluster.c ---- */

/* Returns whether the member belongs to another cluster. `direct` is true if the member sent the
 * packet itself. */
bool swim_cluster_rejects(struct swim *swim, const struct swim_member *member, bool direct);
void swim_cluster_join(struct swim *swim);

/* Records the sender's cluster if the packet is the response of a seed, and removes the members of
 * any cluster that is no longer accepted as a result. */
void swim_cluster_record_seed(struct swim *swim, const struct swim_header *header);

/* ---- suspicion.c ---- */

void swim_suspicion_start(struct swim *swim, struct swim_entry *entry);
void swim_suspicion_refute(struct swim *swim, const struct swim_member *report);

/* Fails the suspects whose timeout has expired, removes the members that failed long ago, and
 * updates suspicion_due_us. */
void swim_suspicion_expire(struct swim *swim);

/* Extends all suspicion timeouts after a local pause, during which no refutation could be
 * received. */
void swim_suspicion_extend(struct swim *swim, uint64_t span_us);

/* ---- probe.c ---- */

void swim_probe_start(struct swim *swim);
void swim_probe_expire(struct swim *swim);

/* Repeats the ping and sends the ping-reqs if the ack timeout has expired. */
void swim_probe_indirect(struct swim *swim);
void swim_probe_receive_ping(struct swim *swim, const struct swim_header *header,
                             size_t response_max);
void swim_probe_receive_request(struct swim *swim, const struct swim_header *header);
void swim_probe_receive_ack(struct swim *swim, const struct swim_header *header);

/* ---- timeouts.c ---- */

/* Returns the time after which a ping is repeated and the ping-reqs are sent. */
uint64_t swim_ack_timeout_us(const struct swim_entry *entry);

/* Returns the time after which a probe without an ack has failed. */
uint64_t swim_probe_timeout_us(const struct swim *swim, const struct swim_entry *entry);

/* Returns the time that a suspect has to refute the suspicion. */
uint64_t swim_suspicion_timeout_us(const struct swim *swim, const struct swim_entry *entry);

/* ---- dissemination.c ---- */

void swim_broadcast_enqueue(struct swim *swim, struct swim_entry *entry);
void swim_broadcast_write(struct swim *swim, struct swim_writer *writer);

/* Schedules bursts, which send the queued updates without waiting for the next probe. */
void swim_broadcast_expedite(struct swim *swim);

/* ---- push_pull.c ---- */

void swim_push_pull_start(struct swim *swim);
void swim_push_pull_contact(struct swim *swim, const struct nk_endpoint *address);
void swim_push_pull_receive(struct swim *swim, const struct swim_header *header,
                            size_t response_max);
void swim_push_pull_receive_response(struct swim *swim, const struct swim_header *header,
                                     const char *last);

/* Records the node ID of the process that responded to a request sent to a seed. If the seed is
 * this process's own address, the process receives its own request instead of a response. */
void swim_push_pull_record_seed(struct swim *swim, const struct swim_header *header);

/* ---- send.c ---- */

/* Sends the queued updates to a few random members if a burst is due. */
void swim_send_burst(struct swim *swim);

/* Starts building a packet for `to`. Only the address, node ID and incarnation of `to` are used. If
 * the member table lists the receiver as suspect or failed, or with a different incarnation, that
 * record is added to the packet first so that the receiver can refute it. The Lifeguard paper calls
 * this the buddy system. */
void swim_start_packet(struct swim *swim, enum swim_packet_type type, uint32_t sequence,
                       const char *node_id, const struct swim_member *to, size_t size_max,
                       struct swim_writer *out_writer);
