/* How an entry reaches the other replicas:
 *
 *     leader     propose, stage -> replication_flush: append          -> durable here and on one
 *     follower     peer_messages_receive -> stage -> group commit -> reply   more: committed
 *
 * An append leaves at the end of the turn that proposed its entries, while the own disk writes
 * them.  A follower replies when its group commit has ended; raft makes the reply then.
 *
 * Events about a peer concern all shards that have a replica there.  They are rare, so they simply
 * go to every shard: a step of a shard that they do not concern takes less than a microsecond.
 * Heartbeats come and leave all the time, and have lists of their own. */

#include "services/shardhost/api/peer_messages.h"

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "services/shardhost/replica/admission.h"
#include "services/shardhost/cluster/joins.h"
#include "services/shardhost/cluster/leader_balance.h"
#include "services/shardhost/maintenance/log_gc.h"
#include "services/shardhost/lifecycle/store_reset.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/cluster/registry_leader.h"
#include "services/shardhost/lifecycle/destroy.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/cluster/replica_repair.h"

#define ID_LIMIT     ((raft_id)1 << 60)  /* above it room for new ones could run out */
#define LOG_MS_LIMIT ((uint64_t)1 << 60) /* no clock gets there */

static void carry_out(struct host *host);
static void take_message(struct host *host, const struct peers_event *event);
static void step_all(struct host *host, enum raft_event_type type, uint64_t store);
static void step_listed(struct host *host, uint64_t store);
static void tell_followers(struct nk_list *list, uint64_t store);
static void send_due(struct replica *replica, uint64_t store, size_t room);
static void free_entries(struct host *host);

void peer_messages_receive(struct host *host, nk_peer from, struct nk_bytes content)
{
    nk_counter_add(&host->metrics.peer_received_bytes, content.size);
    if (!peers_receive(host->peers, from, content)) {
        nk_counter_add(&host->metrics.dropped_frames, 1);
    }
    carry_out(host);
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
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_SURVEY_REQUEST:
        survey_respond(host, store, message->survey_request);
        break;
    case NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_SURVEY_RESPONSE:
        registry_leader_receive_survey(host, message->survey_response);
        break;
    default:
        /* A later release sent the message. */
        break;
    }
    nk_counter_add(&host->metrics.dropped_frames, !valid);
}

static void carry_out(struct host *host)
{
    struct peers_event event;
    while (peers_next(host->peers, &event)) {
        switch (event.type) {
        case PEERS_MESSAGE:
            take_message(host, &event);
            break;
        case PEERS_MEMBERSHIP_MESSAGE:
            receive_membership_message(host, event.store, event.membership);
            break;
        case PEERS_STREAM_BEGAN:
            nk_counter_add(&host->metrics.peer_losses, 1);
            replica_repair_wake(host);
            step_all(host, RAFT_EVENT_STREAM_BEGAN, event.store);
            break;
        case PEERS_SUPPORT_GIVEN_ENDED:
            log_gc_update_retention(host, host_now_us(host));
            step_all(host, RAFT_EVENT_SUPPORT_GIVEN_ENDED, event.store);
            break;
        case PEERS_SUPPORT_RECEIVED_ENDED:
            step_all(host, RAFT_EVENT_SUPPORT_RECEIVED, event.store);
            break;
        case PEERS_HEARTBEAT_ANSWERED:
            step_listed(host, event.store);
            break;
        case PEERS_HEARTBEAT_LEAVES:
            tell_followers(&host->queues.sending, event.store);
            tell_followers(&host->queues.heartbeat, event.store);
            break;
        }
    }
}

/* ---- Messages ---- */

/* Whether the message creates its replica: a candidate or a leader counts on one with an id that is
 * new here. */
static bool creates(const struct host *host, const struct peers_event *event)
{
    enum raft_message_type type = event->message->type;
    return host->by_id[event->shard] == NULL &&
           event->message->to > host->replica_ids.highest[event->shard] &&
           event->message->to < ID_LIMIT &&
           (type == RAFT_MESSAGE_APPEND || type == RAFT_MESSAGE_VOTE ||
            type == RAFT_MESSAGE_PRE_VOTE);
}

/* One step in which raft keeps to other bounds than those of its group: what all groups have
 * together is bounded here. */
static void step_within(struct replica *replica, size_t unapplied_bytes, size_t retained_bytes,
                        const struct raft_event *event)
{
    raft_set_budget(replica->raft, unapplied_bytes, retained_bytes);
    (void)replica_step(replica, event, NULL);
    raft_set_budget(replica->raft, REPLICA_ENTRY_BYTES_MAX, SIZE_MAX);
}

static bool carries_log_time(const struct peers_event *event)
{
    return event->time.log_ms != 0 && event->time.log_ms < LOG_MS_LIMIT;
}

/* Runs before the step, because the message may be the vote that makes this replica the leader. */
static void receive_log_time_report(struct replica *replica, const struct peers_event *event)
{
    if (!carries_log_time(event) || event->message->type == RAFT_MESSAGE_APPEND) {
        return;
    }
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    struct log_time time = {event->time.log_ms, event->time.term};
    uint64_t now_us = host_now_us(replica->host);
    log_clock_receive_report(&replica->clock, members, event->message->from, time, now_us);
    if (replica->leads) {
        log_clock_catch_up(&replica->clock, members, replica->replica_id, now_us);
    }
}

/* Runs after the step, because the leader's clock is valid only for a log that has its entries. */
static void follow_leader_clock(struct replica *replica, const struct peers_event *event)
{
    const struct raft_message *message = event->message;
    if (carries_log_time(event) && message->type == RAFT_MESSAGE_APPEND && !replica->leads) {
        log_clock_follow(&replica->clock, (struct log_time){event->time.log_ms, message->term},
                         host_now_us(replica->host));
    }
}

/* The message is for the next replica here, which comes when this one has been deleted: the leader
 * sends it again. */
static bool is_for_next(const struct replica *replica, const struct raft_message *message)
{
    return replica != NULL && replica->replica_id != 0 && replica->replica_id < message->to;
}

static void take_message(struct host *host, const struct peers_event *event)
{
    if (event->shard >= host->shard_count) {
        return;
    }
    struct replica *replica = host->by_id[event->shard];
    struct raft_message copy = *event->message;
    const struct raft_message *message = &copy;
    if (copy.to == 0 && replica != NULL && replica->leads) {
        copy.to = replica->replica_id; /* destroy_probe_leaders */
    }
    if (creates(host, event) &&
        lifecycle_create_replica(host, event->shard, message->to, message->first_configuration,
                                 &replica) != NK_OK) {
        return; /* the next stream or campaign tries again */
    }
    /* One that could not be opened does not know its id, and may be whole at the next start. */
    bool exists =
        replica != NULL && (replica->replica_id == message->to || replica->replica_id == 0);
    struct raft_message reply;
    if (exists && replica_takes_part(replica)) {
        struct raft_event received = {.type = RAFT_EVENT_MESSAGE, .u.message = message};
        receive_log_time_report(replica, event);
        /* A follower whose disk does not keep up takes no more than all requests may. */
        bool room = host_bytes(host) < NK_SHARDHOST_BYTES_MAX / 2;
        step_within(replica, room ? REPLICA_ENTRY_BYTES_MAX : 1, SIZE_MAX, &received);
        follow_leader_clock(replica, event);
        if (message->not_found) {
            replica_repair_wake(host); /* a member may have to be replaced */
        }
    } else if (raft_answer_absent(message, exists || is_for_next(replica, message), &reply)) {
        peers_send(host->peers, event->shard, &reply, (struct peers_time){0});
    }
    if (replica != NULL && !replica->leads &&
        raft_removes(message, replica->replica_id, replica->term)) {
        destroy_begin(replica);
    }
}

/* ---- Events about a peer ---- */

static void step_all(struct host *host, enum raft_event_type type, uint64_t store)
{
    struct raft_event event = {.type = type, .u.store = store};
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct replica *replica = NK_CONTAINER_OF(at, struct replica, link);
        if (replica_takes_part(replica)) {
            (void)replica_step(replica, &event, NULL);
        }
    }
}

/* Steps may take shards out of these lists and put them back at the end; so the walk takes each out
 * of a list that only it knows. */
static void move_list(struct nk_list *from, struct nk_list *to)
{
    nk_list_init(to);
    if (!nk_list_empty(from)) {
        nk_list_insert_before(from->next, to);
        nk_list_remove(from);
    }
}

static void step_listed(struct host *host, uint64_t store)
{
    struct raft_event event = {.type = RAFT_EVENT_SUPPORT_RECEIVED, .u.store = store};
    struct nk_list list;
    move_list(&host->queues.unconfirmed, &list);
    while (!nk_list_empty(&list)) {
        struct replica *replica = NK_CONTAINER_OF(list.next, struct replica, unconfirmed);
        nk_list_remove(&replica->unconfirmed);
        (void)replica_step(replica, &event, NULL);
    }
}

/* ---- Appends ---- */

/* G11: before a heartbeat or a reply leaves for the peer, followers there are told the commit
 * index. */
static void tell_followers(struct nk_list *due, uint64_t store)
{
    struct nk_list list;
    move_list(due, &list);
    while (!nk_list_empty(&list)) {
        struct replica *replica = NK_CONTAINER_OF(list.next, struct replica, sending);
        nk_list_remove(&replica->sending);
        nk_list_append(due, &replica->sending);
        for (size_t i = 0; i < replica->due_count; i++) {
            if (replica->due[i].store == store) {
                bool spared = admission_spares(replica, store);
                send_due(replica, store, spared ? 0 : peers_room(replica->host->peers, store));
                break;
            }
        }
    }
}

static void send_due(struct replica *replica, uint64_t store, size_t room)
{
    struct raft_event event = {.type = RAFT_EVENT_SEND, .u.send = {store, room}};
    (void)replica_step(replica, &event, NULL);
}

/* A peer without room gets nothing now: entries wait until it confirms frames, or has room on its
 * disk, and all else leaves with the next heartbeat.  False: no peer that is due now takes any. */
static bool send_now(struct replica *replica)
{
    uint64_t stores[2 * RAFT_MEMBERS_MAX];
    size_t count = 0;
    for (size_t i = 0; i < replica->due_count && count < NK_COUNT_OF(stores); i++) {
        if (replica->due[i].now) {
            stores[count++] = replica->due[i].store;
        }
    }
    bool any = false;
    for (size_t i = 0; i < count; i++) {
        if (admission_spares(replica, stores[i])) {
            continue;
        }
        any |= peers_heard(replica->host->peers, stores[i]);
        size_t room = peers_room(replica->host->peers, stores[i]);
        if (room > 0) {
            send_due(replica, stores[i], room);
        }
    }
    return any;
}

void replication_flush(struct host *host)
{
    struct nk_list list;
    free_entries(host);
    move_list(&host->queues.sending, &list);
    while (!nk_list_empty(&list)) {
        struct replica *replica = NK_CONTAINER_OF(list.next, struct replica, sending);
        nk_list_remove(&replica->sending);
        nk_list_append(&host->queues.sending, &replica->sending);
        if (!send_now(replica)) { /* looked at again when a heartbeat leaves or a stream begins */
            nk_list_remove(&replica->sending);
            nk_list_append(&host->queues.heartbeat, &replica->sending);
        }
    }
    peers_flush(host->peers);
    uint64_t sent_bytes = peers_sent_bytes(host->peers);
    nk_counter_add(&host->metrics.peer_sent_bytes,
                   sent_bytes - nk_counter_get(&host->metrics.peer_sent_bytes));
    nk_counter_add(&host->metrics.unadmitted_frames, peers_take_unadmitted_frames(host->peers));
}

/* ---- Entries kept for other replicas ---- */

/* How much the groups whose entries are awaited, or the others, keep if each keeps at most `level`
 * bytes. */
static size_t sum_up_to(const struct host *host, bool awaited, size_t level)
{
    size_t sum = 0;
    for (const struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        const struct replica *replica = NK_CONTAINER_OF(at, struct replica, link);
        if (replica_takes_part(replica) && replica->entries_awaited == awaited) {
            sum += nk_min_size(replica->retained_bytes, level);
        }
    }
    return sum;
}

/* The highest level at which they keep at most `bytes`. */
static size_t find_level(const struct host *host, bool awaited, size_t bytes)
{
    size_t level = 0;
    for (size_t step = SIZE_MAX / 4 + 1; step > 0; step /= 2) {
        if (step <= bytes + 1 && sum_up_to(host, awaited, level + step) <= bytes) {
            level += step;
        }
    }
    return level;
}

static void cut(struct replica *replica, size_t level)
{
    bool may_step = replica->may_lead || replication_may_campaign(replica->host);
    if (replica->retained_bytes > level && may_step) {
        const struct raft_event event = {.type = RAFT_EVENT_TICK};
        step_within(replica, REPLICA_ENTRY_BYTES_MAX, level, &event);
    }
}

/* Once raft.snapshot_log_bytes is used up, an eighth of it is freed.  Entries go first that no
 * replica is waiting for: those for replicas that are away, and those that followers keep for the
 * case that they lead.  Of equal groups the largest are cut. */
static void free_entries(struct host *host)
{
    size_t wanted = (size_t)host->config->raft.snapshot_log_bytes;
    if (host->totals.retained_bytes <= wanted) {
        return;
    }
    wanted -= wanted / 8;
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct replica *replica = NK_CONTAINER_OF(at, struct replica, link);
        replica->entries_awaited =
            replica_takes_part(replica) && raft_entries_awaited(replica->raft);
    }
    size_t awaited_level = find_level(host, true, wanted);
    size_t awaited_bytes = sum_up_to(host, true, awaited_level);
    size_t other_level = find_level(host, false, wanted - awaited_bytes);
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct replica *replica = NK_CONTAINER_OF(at, struct replica, link);
        if (replica_takes_part(replica)) {
            cut(replica, replica->entries_awaited ? awaited_level : other_level);
        }
    }
}

/* ---- Handing over ---- */

bool replication_may_campaign(const struct host *host)
{
    return !host->stopping && !disk_log_is_slow(&host->disk, host_now_us(host));
}

static void hand_over(struct replica *replica)
{
    if (replica_transfer(replica, 0) == NK_INVALID) { /* no other voter follows */
        struct raft_event event = {.type = RAFT_EVENT_RESIGN};
        (void)replica_step(replica, &event, NULL);
    }
}

void replication_stop(struct host *host)
{
    /* The others hear that this host gets none.  Else they spread theirs and give some back. */
    leader_balance_tick(host);
    peers_ask_all(host->peers);
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct replica *replica = NK_CONTAINER_OF(at, struct replica, link);
        if (replica->leads && replica_has_others(replica)) {
            hand_over(replica);
        }
    }
}

bool replication_has_others(const struct host *host)
{
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        if (replica_has_others(NK_CONTAINER_OF(at, struct replica, link))) {
            return true;
        }
    }
    return false;
}

bool replication_stopped(const struct host *host)
{
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        const struct replica *replica = NK_CONTAINER_OF(at, struct replica, link);
        if (replica_has_others(replica) && (replica->leads || replica->leader_store == 0)) {
            return false;
        }
    }
    return true;
}

/* ---- Time ---- */

void peer_messages_tick(struct host *host)
{
    if (peer_addresses_are_stale(host)) {
        peer_addresses_follow(host);
        store_reset_keep_mark(host);
        replica_repair_wake(host);
    }
    peers_tick(host->peers);
    carry_out(host);
}

uint64_t peer_messages_next_tick_us(const struct host *host)
{
    return peers_next_tick_us(host->peers);
}
