/* Infection-style dissemination (SWIM, section 4.1). Each membership update is piggybacked on about
 * 3 log(n) outgoing packets, so that it reaches every member with high probability. The updates
 * with the fewest transmissions are sent first.
 *
 * Suspicions and refutations are urgent because they start and stop timeouts. They are therefore
 * also sent in bursts of dedicated packets.
 *
 * A process does not queue its own state for transmission, because every packet header contains
 * it. */
#include "internal.h"

#define RETRANSMIT_MULTIPLIER 3
#define BURSTS_PER_UPDATE     3

void swim_broadcast_enqueue(struct swim *swim, struct swim_entry *entry)
{
    uint32_t log = 1;
    while (swim->entry_count >> log != 0) {
        log++;
    }
    entry->transmits_left = RETRANSMIT_MULTIPLIER * log;
    nk_list_remove(&entry->broadcasts);
    nk_list_prepend(&swim->broadcasts, &entry->broadcasts);
}

void swim_broadcast_expedite(struct swim *swim)
{
    swim->bursts_left = BURSTS_PER_UPDATE;
    swim->burst_due_us = nk_max_u64(swim->burst_due_us, swim->now_us);
}

void swim_broadcast_write(struct swim *swim, struct swim_writer *writer)
{
    struct nk_list sent;
    nk_list_init(&sent);
    while (!nk_list_empty(&swim->broadcasts)) {
        struct swim_entry *entry = NK_LIST_FIRST(struct swim_entry, &swim->broadcasts, broadcasts);
        if (entry != swim->self && !swim_packet_add(writer, &entry->member)) {
            break;
        }
        nk_list_remove(&entry->broadcasts);
        if (entry != swim->self && --entry->transmits_left > 0) {
            nk_list_append(&sent, &entry->broadcasts);
        }
    }
    while (!nk_list_empty(&sent)) {
        struct nk_list *entry = sent.next;
        nk_list_remove(entry);
        nk_list_append(&swim->broadcasts, entry);
    }
}
