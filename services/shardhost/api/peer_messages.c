/* An entry is replicated as follows:
 *
 *     leader     propose -> stage -> peer_messages_flush sends the append ... -> commit
 *     follower   peer_messages_receive -> stage -> group commit -> response
 *
 * The append is sent at the end of the event loop iteration that proposed the entry, in parallel
 * with the leader's own disk write. Raft generates the follower's response when its group commit
 * completes.
 *
 * Liveness events are broadcast to all shards, because they are rare and an irrelevant Raft step
 * takes less than a microsecond. Heartbeats are frequent, so the shards that need them are tracked
 * in lists. */

#include "services/shardhost/api/peer_messages.h"

#include <stdlib.h>

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/bus/bus.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/replica/disk_pressure.h"
#include "services/shardhost/control/joins.h"
#include "services/shardhost/catchup/entry_cache.h"
#include "services/shardhost/maintenance/lease_table.h"
#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/lifecycle/store_reset.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/control/registry_leader.h"
#include "services/shardhost/control/stalled_copies.h"
#include "services/shardhost/lifecycle/destroy.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/control/group_review.h"
#include "services/shardhost/repair/verification.h"
#include "services/shardhost/repair/release_check.h"
#include "services/shardhost/repair/set_aside.h"
#include "services/shardhost/replica/warming.h"
#include "services/shardhost/transport/peer_stream.h"

/* Higher replica IDs are rejected, so that the ID space cannot be exhausted. */
#define ID_LIMIT     ((raft_id)1 << 60)

/* An upper bound on valid log times. No correct clock reaches this value. */
#define LOG_MS_LIMIT ((uint64_t)1 << 60)

static void process_peer_events(struct host *host);
static void receive_raft_message(struct host *host, const struct peers_event *event);
static void step_all_replicas(struct host *host, enum raft_event_type type, uint64_t store);
static void step_unconfirmed_leaders(struct host *host, uint64_t store);
static void send_commit_indexes(struct host *host, enum work_queue queue, uint64_t store);
static void send_appends(struct replica *replica, uint64_t store, size_t window_bytes);

void peer_messages_receive(struct host *host, nk_peer from, struct nk_bytes content)
{
    nk_counter_add(&host->metrics.peer_received_bytes, content.size);
    if (!peers_receive(host->peers, from, nk_bus_last_identity(host->context->bus), content)) {
        nk_counter_add(&host->metrics.dropped_frames, 1);
    }
    process_peer_events(host);
}

static void receive_membership_message(struct host *host, uint64_t store,
                                       const Norikv__Internal__V1__MembershipMessage *message)
{
    bool valid = true;
    switch (message->body_case) {
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_REGISTRY:
        valid =
            membership_receive(host, nk_bytes_of(message->registry.data, message->registry.len));
        break;
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_JOIN_REQUEST:
        valid = joins_receive(host, store, message->join_request);
        break;
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_UNJOINED_STORE:
        valid = joins_receive_unjoined_store(host, message->unjoined_store);
        break;
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_REMOVAL_CHECK_REQUEST:
        removal_check_respond(host, store, message->removal_check_request);
        break;
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_REMOVAL_CHECK_RESPONSE:
        registry_leader_receive_removal_check(host, message->removal_check_response);
        break;
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_SNAPSHOT_PROGRESS:
        stalled_copies_receive_progress(host, store, message->snapshot_progress->shard);
        break;
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_RELEASE_CHECK_REQUEST:
        release_check_respond(host, store, message->release_check_request);
        break;
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_RELEASE_CHECK_RESPONSE:
        release_check_receive(host, message->release_check_response);
        break;
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_LEASE_HANDOVER:
        valid = lease_table_receive_handover(host, message->lease_handover);
        break;
    default:
        /* Ignore unknown message types, which a newer release may send. */
        break;
    }
    nk_counter_add(&host->metrics.dropped_frames, !valid);
}

/* Warms the replicas of the current Raft message and of the messages that follow it. */
static void warm_recipients(const struct host *host, const struct peers_event *event)
{
    uint32_t shards[NK_WARM_GROUP_MAX] = {event->shard};
    size_t count = 1 + peers_peek_shards(host->peers, NK_WARM_GROUP_MAX - 1, &shards[1]);
    warming_load_shards(host, shards, count,
                        event->message->entry_count > 0 ? WARM_LOG : WARM_RAFT_ONLY);
}

static void process_peer_events(struct host *host)
{
    size_t message_count = 0;
    struct peers_event event;
    while (peers_next(host->peers, &event)) {
        switch (event.type) {
        case PEERS_MESSAGE:
            if (message_count++ % NK_WARM_GROUP_MAX == 0) {
                warm_recipients(host, &event);
            }
            receive_raft_message(host, &event);
            break;
        case PEERS_MEMBERSHIP_MESSAGE:
            receive_membership_message(host, event.store, event.membership);
            break;
        case PEERS_DIGEST:
            verification_receive(host, event.store, event.digest);
            break;
        case PEERS_STREAM_BEGAN:
            nk_counter_add(&host->metrics.peer_losses, 1);
            group_review_wake(host);
            step_all_replicas(host, RAFT_EVENT_STREAM_BEGAN, event.store);
            break;
        case PEERS_SUPPORT_GIVEN_ENDED:
            log_truncation_update_retention(host, host_now_us(host));
            step_all_replicas(host, RAFT_EVENT_SUPPORT_GIVEN_ENDED, event.store);
            break;
        case PEERS_SUPPORT_RECEIVED_ENDED:
            step_all_replicas(host, RAFT_EVENT_SUPPORT_RECEIVED, event.store);
            break;
        case PEERS_HEARTBEAT_ACKNOWLEDGED:
            step_unconfirmed_leaders(host, event.store);
            break;
        case PEERS_BEFORE_HEARTBEAT:
            send_commit_indexes(host, WORK_SEND, event.store);
            send_commit_indexes(host, WORK_SEND_WITH_HEARTBEAT, event.store);
            break;
        }
    }
}

/* ---- Messages ---- */

/* Returns whether the message should create a replica. That is the case if a candidate or leader
 * addresses a replica ID that this store has never had. */
static bool should_create_replica(const struct host *host, const struct peers_event *event)
{
    enum raft_message_type type = event->message->type;
    return host->by_shard[event->shard] == NULL &&
           event->message->to > host->replica_ids.highest[event->shard] &&
           event->message->to < ID_LIMIT &&
           (type == RAFT_MESSAGE_APPEND || type == RAFT_MESSAGE_VOTE ||
            type == RAFT_MESSAGE_PRE_VOTE);
}

/* Reserves space for the part of the shard that a learner has yet to receive. The permanent
 * learner of a group of two is not a new copy. Like a voter, it reserves space for each
 * snapshot (snapshot_space.h). The same applies to a learner whose data is set aside. */
static void reserve_copy(struct replica *replica, const struct raft_message *message)
{
    if (message->copy_bytes > 0 && !copy_space_is_reserved(replica) &&
        replica->snapshot_space.state == SNAPSHOT_SPACE_UNCHECKED &&
        !set_aside_is_required(replica) &&
        !(replica_is_written(replica) && raft_current_configuration(replica->raft)->count == 2)) {
        uint64_t copied_bytes = nk_min_u64(replica_size_bytes(replica), message->copy_bytes);
        copy_space_reserve(replica, message->copy_bytes - copied_bytes, message->commit);
    }
}

static bool carries_log_time(const struct peers_event *event)
{
    return event->time.log_ms != 0 && event->time.log_ms < LOG_MS_LIMIT;
}

/* Records the log time that a peer has reported. Must be called before the message is passed to
 * Raft, because the message may be the vote that makes this replica the leader. */
static void receive_log_time_report(struct replica *replica, const struct peers_event *event)
{
    if (!carries_log_time(event) || event->message->type == RAFT_MESSAGE_APPEND) {
        return;
    }
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    struct log_time time = {event->time.log_ms, event->time.term};
    uint64_t now_us = host_now_us(replica->host);
    if (!replica->is_leader || !log_clock_is_stamped(&replica->clock)) {
        log_clock_receive_report(&replica->clock, members, event->message->from, time, now_us);
    }
    if (replica->is_leader) {
        log_clock_catch_up(&replica->clock, members, replica->replica_id, now_us);
    }
}

/* Synchronizes the log clock with the leader's. Must be called after the message has been passed to
 * Raft, because the leader's time is valid only for a log that contains the leader's entries. */
static void follow_leader_clock(struct replica *replica, const struct peers_event *event)
{
    const struct raft_message *message = event->message;
    if (carries_log_time(event) && message->type == RAFT_MESSAGE_APPEND && !replica->is_leader) {
        /* The append was sent after raft_fresh_ms, because that time is derived from a heartbeat
         * reply that preceded the append. */
        log_clock_follow(&replica->clock, (struct log_time){event->time.log_ms, message->term},
                         raft_fresh_ms(replica->raft) * NK_US_PER_MS, host_now_us(replica->host));
    }
}

/* Returns whether the message is addressed to a newer replica of the same shard on this store. The
 * newer replica can be created only after the existing replica has been destroyed. The leader will
 * resend the message. */
static bool is_for_successor(const struct replica *replica, const struct raft_message *message)
{
    return replica != NULL && replica->replica_id != 0 && replica->replica_id < message->to;
}

/* Returns the limit on a follower's unapplied entries, which keeps a follower with a slow disk
 * within the host's request budget. A withdrawn host accepts no entries, because its log would
 * otherwise never become idle under load. */
static size_t follower_budget_bytes(const struct host *host)
{
    if (host->withdrawn) {
        return 0;
    }
    return host_bytes(host) < host->config->memory.pending_bytes / 2 ? REPLICA_ENTRY_BYTES_MAX : 1;
}

static void receive_raft_message(struct host *host, const struct peers_event *event)
{
    if (event->shard >= host->shard_count) {
        return;
    }
    struct replica *replica = host->by_shard[event->shard];
    struct raft_message copy = *event->message;
    const struct raft_message *message = &copy;
    if (copy.to == 0 && replica != NULL && replica->is_leader) {
        /* destroy_probe_leaders leaves the recipient at 0, because it does not know the leader's
         * replica ID. */
        copy.to = replica->replica_id;
    }
    if (should_create_replica(host, event) && copy_space_admit(host, message) &&
        lifecycle_create_replica(host, event->shard, message->to, message->first_configuration,
                                 &replica) != NK_OK) {
        /* The sender retries on the next stream or election. */
        return;
    }
    if (replica != NULL && message->divergence_index != 0) {
        set_aside_receive_announcement(replica, message->divergence_index);
    }

    /* A replica that failed to open has no known ID. Treat it as existing, because it may open
     * successfully after a restart. */
    bool exists =
        replica != NULL && (replica->replica_id == message->to || replica->replica_id == 0);
    struct raft_message reply;
    if (exists && replica_is_participating(replica)) {
        struct raft_event received = {.type = RAFT_EVENT_MESSAGE, .u.message = message};
        reserve_copy(replica, message);
        receive_log_time_report(replica, event);
        replica_step_with_budget(replica, follower_budget_bytes(host), SIZE_MAX, &received);
        follow_leader_clock(replica, event);
        if (message->not_found) {
            /* A member may have to be replaced. */
            group_review_wake(host);
        }
    } else if (raft_reply_for_absent_replica(message, exists || is_for_successor(replica, message),
                                             &reply)) {
        peers_send(host->peers, event->shard, &reply, (struct peers_time){0});
    }
    if (replica != NULL && !replica->is_leader &&
        raft_message_removes_replica(message, replica->replica_id, replica->term)) {
        destroy_begin(replica);
    }
}

/* ---- Liveness events ---- */

static void step_all_replicas(struct host *host, enum raft_event_type type, uint64_t store)
{
    struct raft_event event = {.type = type, .u.store = store};
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        if (replica_is_participating(replica)) {
            (void)replica_step(replica, &event, NULL);
        }
    }
}

static void step_unconfirmed_leaders(struct host *host, uint64_t store)
{
    struct raft_event event = {.type = RAFT_EVENT_SUPPORT_RECEIVED, .u.store = store};
    struct work_batch batch;
    work_queue_take_all(host, WORK_CONFIRM, &batch);
    struct replica *replica;
    while ((replica = work_batch_pop(&batch)) != NULL) {
        (void)replica_step(replica, &event, NULL);
    }
}

/* ---- Appends ---- */

/* Sends the commit index to the followers on `store`. This must precede every heartbeat or
 * heartbeat response to that peer. */
static void send_commit_indexes(struct host *host, enum work_queue queue, uint64_t store)
{
    /* The entries for a contended stream wait for their turn in peer_messages_flush. */
    bool must_wait = queue == WORK_SEND && peers_contended_stream(host->peers, store) != NULL;
    struct work_batch batch;
    work_queue_take_all(host, queue, &batch);
    struct replica *replica;
    while ((replica = warming_pop(&batch)) != NULL) {
        work_queue_add(replica, queue);
        for (size_t i = 0; i < replica->last_step.pending_append_count; i++) {
            if (replica->last_step.pending_appends[i].store == store) {
                bool withheld = must_wait || disk_pressure_withholds_entries(replica, store);
                send_appends(replica, store,
                             withheld ? 0 : peers_available_window(replica->host->peers, store));
                break;
            }
        }
    }
}

static void send_appends(struct replica *replica, uint64_t store, size_t window_bytes)
{
    struct raft_event event = {.type = RAFT_EVENT_SEND, .u.send = {store, window_bytes}};
    (void)replica_step(replica, &event, NULL);
}

/* Returns whether the replica on `store` is a learner or is being promoted to a voter. */
static bool is_new_member(const struct replica *replica, uint64_t store)
{
    const struct raft_configuration *configuration = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        if (member->store == store && member->before != RAFT_VOTER) {
            return true;
        }
    }
    return false;
}

/* Sends the urgent appends of a replica. If a peer's send window or disk is full, no entries are
 * sent to that peer, and other messages for the peer are delayed until the next heartbeat. Returns
 * false if none of the peers with an urgent append can receive entries. */
static bool send_urgent_appends(struct replica *replica)
{
    uint64_t stores[2 * RAFT_MEMBERS_MAX];
    size_t count = 0;
    for (size_t i = 0; i < replica->last_step.pending_append_count && count < NK_COUNT_OF(stores);
         i++) {
        if (replica->last_step.pending_appends[i].now) {
            stores[count++] = replica->last_step.pending_appends[i].store;
        }
    }
    bool any_reachable = false;
    for (size_t i = 0; i < count; i++) {
        if (disk_pressure_withholds_entries(replica, stores[i])) {
            continue;
        }
        bool reachable = peers_is_reachable(replica->host->peers, stores[i]);
        any_reachable |= reachable;
        size_t window_bytes = peers_available_window(replica->host->peers, stores[i]);
        if (window_bytes > 0) {
            send_appends(replica, stores[i], window_bytes);
        } else if (reachable && is_new_member(replica, stores[i])) {
            peers_record_catch_up(replica->host->peers);
        }
    }
    return any_reachable;
}

/* The appends of a replica that wait for a contended stream. */
struct append_turn {
    struct peer_stream_turn rank;
    struct peer_stream *stream;
    struct replica *replica;
    uint64_t store;
};

static int compare_append_turns(const void *left, const void *right)
{
    const struct append_turn *a = left;
    const struct append_turn *b = right;
    return a->store != b->store ? (a->store < b->store ? -1 : 1)
                                : peer_stream_compare_turns(&a->rank, &b->rank);
}

/* Divides the free part of each contended window among the shards by bytes. */
static void send_appends_in_turns(struct host *host)
{
    struct nk_buf waiting = {0};
    WORK_QUEUE_FOR_EACH (replica, host, WORK_SEND) {
        for (size_t i = 0; i < replica->last_step.pending_append_count; i++) {
            uint64_t store = replica->last_step.pending_appends[i].store;
            struct peer_stream *stream = peers_contended_stream(host->peers, store);
            if (stream != NULL && peer_stream_available_window(stream) > 0 &&
                replica->last_step.pending_appends[i].now &&
                !disk_pressure_withholds_entries(replica, store)) {
                struct append_turn turn = {
                    peer_stream_turn_of(stream, replica->shard_id, replica->log.entry_bytes),
                    stream, replica, store};
                nk_buf_append(&waiting, nk_bytes_of(&turn, sizeof turn));
            }
        }
    }
    struct append_turn *turns = (struct append_turn *)(void *)waiting.data;
    size_t count = waiting.size / sizeof *turns;
    if (count > 1) {
        qsort(turns, count, sizeof *turns, compare_append_turns);
    }
    for (size_t i = 0; i < count; i++) {
        const struct append_turn *turn = &turns[i];
        size_t window_bytes = peers_available_window(host->peers, turn->store);
        if (window_bytes > 0 && work_queue_contains(turn->replica, WORK_SEND)) {
            size_t before = peer_stream_queued_bytes(turn->stream);
            send_appends(turn->replica, turn->store, window_bytes);
            peer_stream_charge(turn->stream, &turn->rank,
                               nk_subtract_or_zero(peer_stream_queued_bytes(turn->stream), before));
        }
    }
    nk_buf_deinit(&waiting);
}

uint64_t peer_messages_flush(struct host *host)
{
    entry_cache_trim(host);
    if (!work_queue_is_empty(host, WORK_SEND) && peers_are_contended(host->peers)) {
        send_appends_in_turns(host);
    }
    struct work_batch batch;
    work_queue_take_all(host, WORK_SEND, &batch);
    struct replica *replica;
    while ((replica = work_batch_pop(&batch)) != NULL) {
        work_queue_add(replica, WORK_SEND);

        /* Retry when a heartbeat is sent or a new stream starts. */
        if (!send_urgent_appends(replica)) {
            work_queue_remove(replica, WORK_SEND);
            work_queue_remove(replica, WORK_SEND_WITH_HEARTBEAT);
            work_queue_add(replica, WORK_SEND_WITH_HEARTBEAT);
        }
    }
    peers_flush(host->peers);
    uint64_t sent_bytes = peers_sent_bytes(host->peers);
    nk_counter_add(&host->metrics.peer_sent_bytes,
                   sent_bytes - nk_counter_get(&host->metrics.peer_sent_bytes));
    nk_counter_add(&host->metrics.unadmitted_frames, peers_take_unadmitted_frames(host->peers));
    return UINT64_MAX;
}

/* ---- Timers ---- */

static void report_backoff(struct host *host)
{
    int64_t backoff_ms = (int64_t)liveness_backoff_ms(peers_liveness(host->peers));
    int64_t previous_us = nk_gauge_get(&host->metrics.election_backoff_us);
    if (backoff_ms != 0 && previous_us == 0) {
        nk_log_info(&host->env->log, "shardhost",
                    "a node was paused; extending the election timeout",
                    NK_LOG_NUMBER("backoff_ms", (uint64_t)backoff_ms));
    } else if (backoff_ms == 0 && previous_us != 0) {
        nk_log_info(&host->env->log, "shardhost", "restored the configured election timeout",
                    NK_LOG_NUMBER("timeout_ms", host->config->raft.election_timeout_min_ms));
    }
    nk_gauge_set(&host->metrics.election_backoff_us, backoff_ms * (int64_t)NK_US_PER_MS);
}

uint64_t peer_messages_tick(struct host *host)
{
    if (peer_addresses_are_stale(host)) {
        peer_addresses_update(host);
        store_reset_update_marker(host);
        group_review_wake(host);
    }
    peers_tick(host->peers);
    process_peer_events(host);
    report_backoff(host);
    return UINT64_MAX;
}

uint64_t peer_messages_next_tick_us(const struct host *host)
{
    return peers_next_tick_us(host->peers);
}
