/* Exchanges of the whole state.  They let a process join, spread what news have missed, and bring
 * the sides of a healed partition together.
 *
 * A process sends its members in the order of their ids, as many as fit; the receiver answers with
 * its own from the same id on.  Where one of the two stopped earlier, the next exchange begins. */
#include "group.h"

/* Writes the members behind an id.  `out_last`: the last one told, "" if there are no more. */
static void write_members(struct swim *swim, const char *behind, struct swim_writer *writer,
                          char *out_last)
{
    const char *last = "";
    size_t i = swim_members_behind(swim, behind);
    while (i < swim->entry_count &&
           (swim->entries[i] == swim->self || swim_packet_add(writer, &swim->entries[i]->member))) {
        last = swim->entries[i]->member.node_id;
        i++;
    }
    if (i < swim->entry_count) {
        swim_packet_say_more(writer);
        memcpy(out_last, last, strlen(last) + 1);
    } else {
        out_last[0] = '\0';
    }
}

/* Filled up, so that the answer is no longer. */
static void call_with_number(struct swim *swim, const struct swim_member *to, const char *behind,
                             uint32_t number)
{
    struct swim_sync *sync = &swim->sync;
    sync->number = number;
    memmove(sync->behind, behind, strlen(behind) + 1);
    struct swim_writer writer;
    swim_send(swim, SWIM_SYNC, sync->number, sync->behind, to, SWIM_PACKET_BYTES_MAX, &writer);
    write_members(swim, sync->behind, &writer, sync->last);
    swim_packet_end(&writer, true);
}

static void call(struct swim *swim, const struct swim_member *to, const char *behind)
{
    call_with_number(swim, to, behind, ++swim->number_last);
}

/* All exchanges with a seed have one number, so that a response counts even if it takes longer than
 * a period. */
static void call_seed(struct swim *swim, struct swim_seed *seed)
{
    if (seed->number == 0) {
        seed->number = ++swim->number_last;
    }
    call_with_number(swim, &(struct swim_member){.address = seed->address}, "", seed->number);
}

void swim_sync_call_address(struct swim *swim, const struct nk_endpoint *address)
{
    const struct swim_member unknown = {.address = *address};
    call(swim, &unknown, "");
}

/* ---- Whom to call ---- */

static bool is_partner(const struct swim *swim, const struct swim_entry *entry)
{
    return entry != swim->self && entry->member.state == SWIM_STATE_ALIVE;
}

static bool is_lost(const struct swim *swim, const struct swim_entry *entry)
{
    (void)swim;
    return entry->member.state == SWIM_STATE_FAILED;
}

static bool is_reached(const struct swim *swim, const struct nk_endpoint *address)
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

/* All seeds while no other member is known; else one of those where none is. */
static void call_seeds(struct swim *swim, bool alone)
{
    size_t first = swim->seed_count > 0 ? nk_prng_below(&swim->prng, swim->seed_count) : 0;
    for (size_t i = 0; i < swim->seed_count; i++) {
        struct swim_seed *seed = &swim->seeds[(first + i) % swim->seed_count];
        if (!is_reached(swim, &seed->address) && !is_self(swim, seed)) {
            call_seed(swim, seed);
            if (!alone) {
                return;
            }
        }
    }
}

/* In each period: a live member, and where one may have come back.  The live one comes last, as
 * only the last exchange is carried on. */
void swim_sync_begin(struct swim *swim)
{
    struct swim_entry *lost;
    struct swim_entry *partner;
    bool alone = swim_members_pick(swim, is_partner, &partner, 1) == 0;
    call_seeds(swim, alone);
    if (swim_members_pick(swim, is_lost, &lost, 1) > 0) {
        call(swim, &lost->member, "");
    }
    if (!alone) {
        call(swim, &partner->member, "");
    }
}

/* ---- Packets ---- */

void swim_sync_note_seed(struct swim *swim, const struct swim_head *head)
{
    for (size_t i = 0; i < swim->seed_count; i++) {
        struct swim_seed *seed = &swim->seeds[i];
        if (seed->number == head->number && head->number != 0) {
            memcpy(seed->node_id, head->sender.node_id, sizeof seed->node_id);
        }
    }
}

void swim_sync_receive(struct swim *swim, const struct swim_head *head, size_t answer_max)
{
    struct swim_writer writer;
    char last[NK_NODE_ID_BYTES_MAX + 1];
    swim_send(swim, SWIM_SYNC_ANSWER, head->number, "", &head->sender, answer_max, &writer);
    write_members(swim, head->node_id, &writer, last);
    swim_packet_end(&writer, false);
}

void swim_sync_receive_answer(struct swim *swim, const struct swim_head *head, const char *last)
{
    struct swim_sync *sync = &swim->sync;
    if (swim_name_holder(swim) != NULL && swim->probe.target == NULL && !swim->namesake_answers) {
        swim->period_due_us = swim->now_us; /* to probe who has the name */
    }
    if (sync->number == 0 || head->number != sync->number) {
        return;
    }
    sync->number = 0;
    swim->ask_until_us = swim->now_us;
    swim_name_settle(swim);
    const char *next = sync->last;
    if (head->more && (next[0] == '\0' || strcmp(last, next) < 0)) {
        next = last;
    }
    if (strcmp(next, sync->behind) > 0) {
        call(swim, &head->sender, next);
    }
}
