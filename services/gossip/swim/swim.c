/* The entry points of the state machine. All timers are evaluated at the start of a protocol
 * period, except for the ack timeout, the suspicion timeouts and the interval between bursts. */
#include "internal.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* If a step is this late, the host was paused or starved of CPU and may have missed acks. */
#define PAUSE_US            (300 * NK_US_PER_MS)

/* The maximum size of a response relative to its request. The source address may be spoofed, so the
 * limit prevents amplification attacks (RFC 9000, section 8.1). */
#define AMPLIFICATION_LIMIT 3

void swim_open(const struct swim_options *options, struct swim **out_swim)
{
    size_t size = strlen(options->node_id);
    NK_ASSERT(size > 0);
    NK_ASSERT(size <= NK_NODE_ID_BYTES_MAX);
    NK_ASSERT(options->incarnation > 0);
    NK_ASSERT(options->incarnation < UINT64_MAX);
    struct swim *swim = nk_alloc_zero(1, sizeof *swim);
    memcpy(swim->node_id, options->node_id, size + 1);
    swim->bus_port = options->bus_port;
    swim->advertised = options->advertised;
    swim->first_response_us = nk_max_u64(options->first_response_us, SWIM_PERIOD_US);
    swim->incarnation = options->incarnation;
    swim->claim_after_us = options->has_seeds ? UINT64_MAX : 0;
    swim->round = 1;
    swim->next_tick_us = UINT64_MAX;
    swim->suspicion_due_us = UINT64_MAX;
    nk_prng_init(&swim->prng, options->seed);
    swim->last_sequence = (uint32_t)nk_prng_next(&swim->prng);
    nk_list_init(&swim->broadcasts);
    *out_swim = swim;
}

void swim_close(struct swim **swim_p)
{
    if (swim_p == NULL || *swim_p == NULL) {
        return;
    }
    struct swim *swim = *swim_p;
    for (size_t i = 0; i < swim->entry_count; i++) {
        nk_free(swim->entries[i]);
    }
    nk_free(swim->entries);
    nk_free(swim->packets);
    nk_free(swim->events);
    nk_free(swim->banned_stores);
    nk_free(swim);
    *swim_p = NULL;
}

void swim_set_seeds(struct swim *swim, const struct nk_endpoint *seeds, size_t count)
{
    NK_ASSERT(count <= SWIM_SEEDS_MAX);
    if (swim->seed_count == 0) {
        swim->period_due_us = swim->now_us;
    }
    struct swim_seed before[SWIM_SEEDS_MAX];
    size_t count_before = swim->seed_count;
    memcpy(before, swim->seeds, count_before * sizeof *before);
    for (size_t i = 0; i < count; i++) {
        swim->seeds[i] = (struct swim_seed){.address = seeds[i]};
        for (size_t j = 0; j < count_before; j++) {
            if (nk_endpoint_equal(&before[j].address, &seeds[i])) {
                swim->seeds[i] = before[j];
            }
        }
    }
    swim->seed_count = count;
}

const char *swim_seed_node(const struct swim *swim, const struct nk_endpoint *seed)
{
    for (size_t i = 0; i < swim->seed_count; i++) {
        if (nk_endpoint_equal(&swim->seeds[i].address, seed) && swim->seeds[i].node_id[0] != '\0') {
            return swim->seeds[i].node_id;
        }
    }
    for (size_t i = 0; i < swim->entry_count; i++) {
        const struct swim_member *member = &swim->entries[i]->member;
        if (member->state == SWIM_STATE_ALIVE && nk_endpoint_equal(&member->address, seed)) {
            return member->node_id;
        }
    }
    return NULL;
}

uint64_t swim_seed_cluster(const struct swim *swim, const struct nk_endpoint *seed)
{
    for (size_t i = 0; i < swim->seed_count; i++) {
        if (nk_endpoint_equal(&swim->seeds[i].address, seed) && swim->seeds[i].cluster != 0) {
            return swim->seeds[i].cluster;
        }
    }

    /* A seed is not contacted while a member has its address. The member is not looked up by its
     * node ID, because another cluster may use the same ID. */
    for (size_t i = 0; i < swim->entry_count; i++) {
        const struct swim_member *member = &swim->entries[i]->member;
        if (member->state == SWIM_STATE_ALIVE && nk_endpoint_equal(&member->address, seed)) {
            return member->cluster;
        }
    }
    return 0;
}

void swim_set_cluster(struct swim *swim, uint64_t cluster)
{
    swim->cluster_changed |= cluster != swim->cluster;
    swim->cluster = cluster;
}

void swim_set_store(struct swim *swim, uint64_t store)
{
    swim->cluster_changed |= store != swim->store;
    swim->store = store;
    swim->sends_stores = true;
}

void swim_ban_store(struct swim *swim, uint64_t store)
{
    NK_ASSERT(store != 0);
    swim->banned_stores = nk_grow(swim->banned_stores, swim->banned_count, &swim->banned_capacity,
                                  sizeof *swim->banned_stores);
    swim->banned_stores[swim->banned_count++] = store;
    swim->cluster_changed = true;
}

const struct swim_member *swim_foreign(const struct swim *swim)
{
    return swim->foreign.state != 0 ? &swim->foreign : NULL;
}

/* ---- Steps ---- */

static void begin_step(struct swim *swim, uint64_t now_us)
{
    NK_ASSERT(now_us >= swim->now_us);
    swim->now_us = now_us;
    swim->packet_count = 0;
    swim->event_count = 0;
    if (swim->next_tick_us != UINT64_MAX && now_us > swim->next_tick_us + PAUSE_US) {
        swim->probe.target = NULL;
        swim_suspicion_extend(swim, now_us - swim->next_tick_us);
        swim->next_tick_us = UINT64_MAX;
    }
    if (swim->cluster_changed) {
        swim_cluster_join(swim);
    }
}

static void end_step(struct swim *swim, struct swim_output *out_output)
{
    const struct swim_probe *probe = &swim->probe;
    swim->next_tick_us = nk_min_u64(swim->period_due_us, swim->suspicion_due_us);
    if (swim->bursts_left > 0) {
        swim->next_tick_us = nk_min_u64(swim->next_tick_us, swim->burst_due_us);
    }
    if (probe->target != NULL) {
        swim->next_tick_us = nk_min_u64(swim->next_tick_us, probe->retry_us);
    }

    /* A deadline in the past would make the next step count the same pause again. */
    swim->next_tick_us = nk_max_u64(swim->next_tick_us, swim->now_us);
    *out_output = (struct swim_output){
        .packets = swim->packets,
        .packet_count = swim->packet_count,
        .events = swim->events,
        .event_count = swim->event_count,
        .next_tick_us = swim->next_tick_us,
    };
}

void swim_tick(struct swim *swim, uint64_t now_us, struct swim_output *out_output)
{
    begin_step(swim, now_us);
    if (swim->claim_after_us == UINT64_MAX) {
        swim->claim_after_us = now_us + swim->first_response_us;
    }
    if (now_us >= swim->period_due_us) {
        swim_probe_expire(swim);
        swim_suspicion_expire(swim);
        swim_identity_try_claim(swim);
        swim->period_due_us = now_us + SWIM_PERIOD_US;
        swim_probe_start(swim);
        swim_push_pull_start(swim);
    } else {
        swim_probe_indirect(swim);
        swim_suspicion_expire(swim);
    }
    swim_send_burst(swim);
    end_step(swim, out_output);
}

void swim_contact(struct swim *swim, const struct nk_endpoint *address, uint64_t now_us,
                  struct swim_output *out_output)
{
    begin_step(swim, now_us);
    swim_push_pull_contact(swim, address);
    end_step(swim, out_output);
}

static void apply_report(struct swim *swim, const struct swim_member *report, bool direct)
{
    if (swim_cluster_rejects(swim, report, false)) {
        return;
    }
    if (strcmp(report->node_id, swim->node_id) == 0) {
        swim_identity_handle_report(swim, report, direct);
    } else {
        swim_members_merge(swim, report, direct);
    }
}

static void dispatch_packet(struct swim *swim, const struct swim_header *header, const char *last,
                            size_t response_max)
{
    switch (header->type) {
    case SWIM_PING:
        swim_probe_receive_ping(swim, header, response_max);
        break;
    case SWIM_PING_REQUEST:
        swim_probe_receive_request(swim, header);
        break;
    case SWIM_ACK:
        swim_probe_receive_ack(swim, header);
        break;
    case SWIM_SYNC:
        swim_push_pull_receive(swim, header, response_max);
        break;
    case SWIM_SYNC_RESPONSE:
        swim_push_pull_record_seed(swim, header);
        swim_push_pull_receive_response(swim, header, last);
        break;
    }
}

/* Sends an empty response to a process from another cluster, so that it also detects the
 * mismatch. A process of a banned store uses the response to connect to this process, and thereby
 * learns of the ban. The response omits the holder of the receiver's node ID, which the receiver
 * would try to supersede. */
static void send_cluster_mismatch(struct swim *swim, const struct swim_header *header)
{
    struct swim_writer writer;
    const struct swim_member receiver = {.address = header->sender.address};
    swim_start_packet(swim, SWIM_SYNC_RESPONSE, header->sequence, "", &receiver,
                      SWIM_PACKET_BYTES_MAX, &writer);
    swim_packet_end(&writer, false);
}

static void record_sender(struct swim *swim, struct swim_member sender,
                          const struct nk_endpoint *address)
{
    const struct swim_entry *known = swim_members_find(swim, sender.node_id);
    if (address == NULL && known != NULL && known->member.incarnation == sender.incarnation) {
        address = &known->member.address;
    }
    if (address != NULL && sender.state == SWIM_STATE_ALIVE) {
        sender.address = *address;
        apply_report(swim, &sender, true);
    }
}

bool swim_read_sender(struct nk_bytes packet, struct swim_member *out_sender)
{
    struct swim_header header;
    struct nk_reader members;
    if (!swim_packet_decode(packet, &header, &members)) {
        return false;
    }
    *out_sender = header.sender;
    return true;
}

void swim_receive(struct swim *swim, const struct nk_endpoint *from,
                  const struct nk_endpoint *address, struct nk_bytes packet, uint64_t now_us,
                  struct swim_output *out_output)
{
    begin_step(swim, now_us);
    struct swim_header header;
    struct nk_reader members;
    bool valid = from->port != 0 && swim_packet_decode(packet, &header, &members);
    header.sender.address = *from;
    if (valid && header.type == SWIM_SYNC_RESPONSE) {
        swim_cluster_record_seed(swim, &header);
    }
    if (!valid) {
        swim->counts.malformed++;
    } else if (strcmp(header.sender.node_id, swim->node_id) == 0 &&
               header.sender.incarnation == swim->incarnation) {
        swim_identity_handle_own_packet(swim, &header);
        if (header.type == SWIM_SYNC) {
            swim_push_pull_record_seed(swim, &header);
        }
    } else if (swim_cluster_rejects(swim, &header.sender, true)) {
        if (header.type == SWIM_SYNC) {
            send_cluster_mismatch(swim, &header);
        }
    } else {
        record_sender(swim, header.sender, address);
        char last[NK_NODE_ID_BYTES_MAX + 1] = "";
        struct swim_member member;
        while (swim_packet_next(&header, &members, &member)) {
            apply_report(swim, &member, false);
            memcpy(last, member.node_id, sizeof last);
        }
        dispatch_packet(swim, &header, last, AMPLIFICATION_LIMIT * packet.size);
    }
    end_step(swim, out_output);
}

/* ---- Accessors ---- */

size_t swim_member_count(const struct swim *swim)
{
    return swim->entry_count;
}

const struct swim_member *swim_member_at(const struct swim *swim, size_t i)
{
    NK_ASSERT(i < swim->entry_count);
    return &swim->entries[i]->member;
}

struct nk_endpoint swim_own_ip(const struct swim *swim)
{
    return swim->own_ip;
}

bool swim_holds_node_id(const struct swim *swim)
{
    return swim->self != NULL;
}

const struct swim_member *swim_conflict(const struct swim *swim)
{
    const struct swim_entry *holder = swim_identity_holder(swim);
    return holder != NULL && swim->holder_acked ? &holder->member : NULL;
}

const struct swim_counts *swim_counts(const struct swim *swim)
{
    return &swim->counts;
}
