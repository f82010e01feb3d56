/* Push-pull synchronization of the full member table. It lets new processes join, repairs updates
 * that dissemination missed, and merges the sides of a healed partition.
 *
 * The initiator sends as many members as fit in one packet, in node ID order. The receiver responds
 * with its own members from the same starting point. The next exchange resumes where the shorter of
 * the two lists stopped. */
#include "internal.h"

/* Writes the members whose node ID is greater than `after`. Sets `out_last` to the last ID written,
 * or to "" if all remaining members fit. */
static void write_members(struct swim *swim, const char *after, struct swim_writer *writer,
                          char *out_last)
{
    const char *last = "";
    size_t i = swim_members_upper_bound(swim, after);
    while (i < swim->entry_count &&
           (swim->entries[i] == swim->self || swim_packet_add(writer, &swim->entries[i]->member))) {
        last = swim->entries[i]->member.node_id;
        i++;
    }
    if (i < swim->entry_count) {
        swim_packet_set_more(writer);
        memcpy(out_last, last, strlen(last) + 1);
    } else {
        out_last[0] = '\0';
    }
}

/* Sends a push-pull request. It is padded to the maximum size, so that the response is never larger
 * than the request. */
static void send_push_pull(struct swim *swim, const struct swim_member *to, const char *after,
                           uint32_t sequence)
{
    struct swim_push_pull *sync = &swim->sync;
    sync->sequence = sequence;
    memmove(sync->after, after, strlen(after) + 1);
    struct swim_writer writer;
    swim_start_packet(swim, SWIM_SYNC, sync->sequence, sync->after, to, SWIM_PACKET_BYTES_MAX,
                      &writer);
    write_members(swim, sync->after, &writer, sync->last);
    swim_packet_end(&writer, true);
}

static void start_push_pull(struct swim *swim, const struct swim_member *to, const char *after)
{
    send_push_pull(swim, to, after, ++swim->last_sequence);
}

/* Starts an exchange with a seed. All exchanges with the same seed use the same sequence number, so
 * that a response is accepted even if it takes longer than a protocol period. */
static void contact_seed(struct swim *swim, struct swim_seed *seed)
{
    if (seed->sequence == 0) {
        seed->sequence = ++swim->last_sequence;
    }
    send_push_pull(swim, &(struct swim_member){.address = seed->address}, "", seed->sequence);
}

void swim_push_pull_contact(struct swim *swim, const struct nk_endpoint *address)
{
    const struct swim_member unknown = {.address = *address};
    start_push_pull(swim, &unknown, "");
}

/* ---- Choosing partners ---- */

static bool is_partner(const struct swim *swim, const struct swim_entry *entry)
{
    return entry != swim->self && entry->member.state == SWIM_STATE_ALIVE;
}

static bool is_failed(const struct swim *, const struct swim_entry *entry)
{
    return entry->member.state == SWIM_STATE_FAILED;
}

static bool has_live_member_at(const struct swim *swim, const struct nk_endpoint *address)
{
    for (size_t i = 0; i < swim->entry_count; i++) {
        if (is_partner(swim, swim->entries[i]) &&
            nk_endpoint_equal(&swim->entries[i]->member.address, address)) {
            return true;
        }
    }
    return false;
}

static bool is_self(const struct swim *swim, const struct swim_seed *seed)
{
    return strcmp(seed->node_id, swim->node_id) == 0;
}

/* Contacts every seed if no live member is known. Otherwise, contacts a single seed, chosen among
 * the seeds whose address does not belong to a live member. */
static void contact_seeds(struct swim *swim, bool alone)
{
    size_t first = swim->seed_count > 0 ? nk_prng_below(&swim->prng, swim->seed_count) : 0;
    for (size_t i = 0; i < swim->seed_count; i++) {
        struct swim_seed *seed = &swim->seeds[(first + i) % swim->seed_count];
        if (!has_live_member_at(swim, &seed->address) && !is_self(swim, seed)) {
            contact_seed(swim, seed);
            if (!alone) {
                return;
            }
        }
    }
}

/* Starts the push-pull exchanges of this protocol period with the seeds, one failed member and one
 * live member. The live member is contacted last, because only the most recently started exchange
 * can continue beyond its first packet. */
void swim_push_pull_start(struct swim *swim)
{
    struct swim_entry *failed;
    struct swim_entry *partner;
    bool alone = swim_members_pick(swim, is_partner, &partner, 1) == 0;
    contact_seeds(swim, alone);
    if (swim_members_pick(swim, is_failed, &failed, 1) > 0) {
        start_push_pull(swim, &failed->member, "");
    }
    if (!alone) {
        start_push_pull(swim, &partner->member, "");
    }
}

/* ---- Packets ---- */

void swim_push_pull_record_seed(struct swim *swim, const struct swim_header *header)
{
    for (size_t i = 0; i < swim->seed_count; i++) {
        struct swim_seed *seed = &swim->seeds[i];
        if (seed->sequence == header->sequence && header->sequence != 0) {
            memcpy(seed->node_id, header->sender.node_id, sizeof seed->node_id);
        }
    }
}

void swim_push_pull_receive(struct swim *swim, const struct swim_header *header,
                            size_t response_max)
{
    struct swim_writer writer;
    char last[NK_NODE_ID_BYTES_MAX + 1];
    swim_start_packet(swim, SWIM_SYNC_RESPONSE, header->sequence, "", &header->sender, response_max,
                      &writer);
    write_members(swim, header->node_id, &writer, last);
    swim_packet_end(&writer, false);
}

void swim_push_pull_receive_response(struct swim *swim, const struct swim_header *header,
                                     const char *last)
{
    struct swim_push_pull *sync = &swim->sync;
    if (swim_identity_holder(swim) != NULL && swim->probe.target == NULL && !swim->holder_acked) {
        /* Start a new protocol period immediately to probe the member that uses this process's node
         * ID. */
        swim->period_due_us = swim->now_us;
    }
    if (sync->sequence == 0 || header->sequence != sync->sequence) {
        return;
    }
    sync->sequence = 0;
    swim->claim_after_us = swim->now_us;
    swim_identity_try_claim(swim);
    const char *next = sync->last;
    if (header->more && (next[0] == '\0' || strcmp(last, next) < 0)) {
        next = last;
    }
    if (strcmp(next, sync->after) > 0) {
        start_push_pull(swim, &header->sender, next);
    }
}
