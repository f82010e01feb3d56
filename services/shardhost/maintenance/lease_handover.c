/* Passes the remaining times of the leases to the next leader, so that a leader transfer does not
 * restart the TTLs. Ignoring a handover is always safe, because it only shortens the TTLs. */

#include "services/shardhost/maintenance/lease_internal.h"

#include "common/base/alloc.h"

/* An upper bound on the encoded size of one lease. */
#define LEASE_BYTES ((size_t)24)

typedef Norikv__Internal__V1__LeaseHandover times_message;

struct lease_handover {
    /* The sender's term, and the monotonic time of its first message. */
    raft_term term;
    uint64_t received_us;

    /* The messages, one for each keyspace. They are allocated in `arena`. */
    times_message **messages;
    size_t count;
    struct nk_arena arena;
};

void lease_handover_discard(struct replica *replica)
{
    if (replica->leases.handover != NULL) {
        nk_arena_deinit(&replica->leases.handover->arena);
        nk_free(replica->leases.handover->messages);
        nk_free(replica->leases.handover);
        replica->leases.handover = NULL;
    }
}

/* Returns whether only the replica's current table can have acknowledged renewals since the times
 * of its handover were collected. A leader of an intervening term that committed no entry had no
 * table. The replica must lead, or must have just resigned. */
static bool is_from_predecessor(const struct replica *replica)
{
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    raft_term term = replica->leases.handover->term;
    return status.previous_term <= term && term < replica->term &&
           replica->term != replica->leases.discarded_term;
}

static void shorten_ttls(struct lease_keyspace *keyspace, const times_message *times,
                         uint64_t now_us)
{
    for (size_t i = 0; i < times->n_lease_id; i++) {
        /* A lease with a higher index has been granted or renewed since the handover. */
        struct lease *lease = lease_table_find_lease(keyspace, times->lease_id[i]);
        if (lease != NULL && lease->index <= times->applied_index) {
            lease->deadline_us =
                nk_min_u64(lease->deadline_us, now_us + times->remaining_ms[i] * NK_US_PER_MS);
            keyspace->due_us = nk_min_u64(keyspace->due_us, lease->deadline_us);
        }
    }
}

void lease_handover_apply(struct replica *replica)
{
    const struct lease_handover *handover = replica->leases.handover;
    const struct lease_table *table = lease_table_current(replica);
    uint64_t now_us = host_now_us(replica->host);
    if (handover == NULL || ((table == NULL || !table->is_loaded) &&
                             now_us - handover->received_us <= LEASE_OUTAGE_US)) {
        return;
    }
    bool is_valid = table != NULL && is_from_predecessor(replica) &&
                    log_clock_undelayed_ms(&replica->clock, now_us) <=
                        handover->messages[0]->available_ms + LEASE_OUTAGE_US / NK_US_PER_MS;
    for (size_t i = 0; is_valid && i < handover->count; i++) {
        struct lease_keyspace *keyspace;
        for (size_t at = 0; (keyspace = lease_next_keyspace(&table->keyspaces, &at)) != NULL;) {
            if (keyspace->state.keyspace_id == handover->messages[i]->keyspace_id) {
                shorten_ttls(keyspace, handover->messages[i], now_us);
            }
        }
    }
    lease_handover_discard(replica);
}

/* Omits the message if it might overflow the queue to the peer, which would lose Raft messages. */
static void send_times(const struct replica *replica, uint64_t store, times_message times)
{
    times.shard = replica->shard_id;
    times.term = replica->term;
    Norikv__Internal__V1__MembershipMessage message =
        NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
    message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_LEASE_HANDOVER;
    message.lease_handover = &times;
    size_t queued_bytes = peers_measure_network(replica->host->peers).queued_bytes;
    if (times.n_lease_id > 0 &&
        queued_bytes + times.n_lease_id * LEASE_BYTES <= NK_FRAME_BYTES_MAX / 2) {
        peers_send_membership(replica->host->peers, store, &message);
    }
}

static void send_table(const struct replica *replica, uint64_t store,
                       const struct lease_table *table)
{
    uint64_t now_us = host_now_us(replica->host);
    uint64_t log_ms = replica_time_ms(replica);
    times_message times = NORIKV__INTERNAL__V1__LEASE_HANDOVER__INIT;
    times.applied_index = replica_applied(replica).index;
    times.available_ms = log_ms - nk_min_u64((now_us - table->available_us) / NK_US_PER_MS, log_ms);
    struct lease_keyspace *keyspace;
    for (size_t at = 0; (keyspace = lease_next_keyspace(&table->keyspaces, &at)) != NULL;) {
        times.keyspace_id = keyspace->state.keyspace_id;
        times.n_lease_id = times.n_remaining_ms = lease_count(keyspace);
        times.lease_id = nk_alloc_zero(times.n_lease_id + 1, sizeof *times.lease_id);
        times.remaining_ms = nk_alloc_zero(times.n_lease_id + 1, sizeof *times.remaining_ms);
        for (size_t i = 0; i < times.n_lease_id; i++) {
            const struct lease *lease = &lease_array(keyspace)[i];
            uint64_t remaining_us = lease->deadline_us - nk_min_u64(lease->deadline_us, now_us);
            times.lease_id[i] = lease->id;
            times.remaining_ms[i] = (remaining_us + NK_US_PER_MS - 1) / NK_US_PER_MS;
        }
        send_times(replica, store, times);
        nk_free(times.lease_id);
        nk_free(times.remaining_ms);
    }
}

/* The times follow the resignation, so that they do not delay the election on a slow link. A leader
 * that resigns before it has loaded its table passes on the times that it has received. */
void lease_table_hand_over(struct replica *replica, uint64_t store)
{
    lease_handover_apply(replica);
    const struct lease_table *table = lease_table_current(replica);
    const struct lease_handover *handover = replica->leases.handover;
    if (table != NULL && table->is_loaded) {
        send_table(replica, store, table);
    } else if (handover != NULL && is_from_predecessor(replica)) {
        /* A delayed append may have set this replica's log time back. Subtract the difference,
         * because the successor uses that log time to detect an outage. */
        uint64_t now_us = host_now_us(replica->host);
        uint64_t omitted_ms = log_clock_undelayed_ms(&replica->clock, now_us) -
                              log_clock_now_ms(&replica->clock, now_us);
        for (size_t i = 0; i < handover->count; i++) {
            times_message times = *handover->messages[i];
            times.available_ms -= nk_min_u64(omitted_ms, times.available_ms);
            send_times(replica, store, times);
        }
    }
}

bool lease_table_receive_handover(struct host *host, const times_message *message)
{
    if (message->shard >= host->total_shards || message->n_lease_id != message->n_remaining_ms) {
        return false;
    }
    struct replica *replica = host->by_shard[message->shard];

    /* After two transfers in quick succession, the times of the first leader can arrive last. */
    if (replica == NULL ||
        (replica->leases.handover != NULL && replica->leases.handover->term > message->term)) {
        return true;
    }
    if (replica->leases.handover == NULL || replica->leases.handover->term != message->term) {
        lease_handover_discard(replica);
        replica->leases.handover = nk_alloc(sizeof *replica->leases.handover);
        *replica->leases.handover =
            (struct lease_handover){.term = message->term, .received_us = host_now_us(host)};
        nk_arena_init(&replica->leases.handover->arena, NK_KIB, 0);
    }
    struct lease_handover *handover = replica->leases.handover;
    struct nk_buf packed = {0};
    nk_pack(&message->base, &packed);
    handover->messages =
        nk_realloc(handover->messages, (handover->count + 1) * sizeof(times_message *));
    handover->messages[handover->count++] = (times_message *)nk_unpack(
        message->base.descriptor, nk_buf_bytes(&packed), &handover->arena);
    nk_buf_deinit(&packed);
    work_queue_add(replica, WORK_LEASES);
    host->lease_tables->due_us = 0;
    return true;
}
