/* How an entry reaches the other replicas:
 *
 *     leader     propose, stage -> replication_flush: append          -> durable here and on one
 *     follower     replication_receive -> stage -> group commit -> reply   more: committed
 *
 * An append leaves at the end of the turn that proposed its entries, while the own disk writes
 * them.  A follower replies when its group commit has ended; raft makes the reply then.
 *
 * Events about a peer concern all shards that have a replica there.  They are rare, so they simply
 * go to every shard: a step of a shard that they do not concern takes less than a microsecond.
 * Heartbeats come and leave all the time, and have lists of their own. */

#include "services/shardhost/replication.h"

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "services/shardhost/disk_quorum.h"
#include "services/shardhost/joins.h"
#include "services/shardhost/leaderships.h"
#include "services/shardhost/log_space.h"
#include "services/shardhost/lost_data.h"
#include "services/shardhost/membership.h"
#include "services/shardhost/peer_addresses.h"
#include "services/shardhost/registry_leader.h"
#include "services/shardhost/removals.h"
#include "services/shardhost/replicas.h"

#define ID_LIMIT     ((raft_id)1 << 60)  /* above it room for new ones could run out */
#define LOG_MS_LIMIT ((uint64_t)1 << 60) /* no clock gets there */

static void carry_out(struct host *host);
static void take_message(struct host *host, const struct peers_event *event);
static void step_all(struct host *host, enum raft_event_type type, uint64_t store);
static void step_listed(struct host *host, uint64_t store);
static void tell_followers(struct nk_list *list, uint64_t store);
static void send_due(struct shard *shard, uint64_t store, size_t room);
static void free_entries(struct host *host);

void replication_receive(struct host *host, nk_peer from, struct nk_bytes content)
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
            growth_wake(&host->growth);
            step_all(host, RAFT_EVENT_STREAM_BEGAN, event.store);
            break;
        case PEERS_SUPPORT_GIVEN_ENDED:
            log_space_update_retention(host, host_now_us(host));
            step_all(host, RAFT_EVENT_SUPPORT_GIVEN_ENDED, event.store);
            break;
        case PEERS_SUPPORT_RECEIVED_ENDED:
            step_all(host, RAFT_EVENT_SUPPORT_RECEIVED, event.store);
            break;
        case PEERS_HEARTBEAT_ANSWERED:
            step_listed(host, event.store);
            break;
        case PEERS_HEARTBEAT_LEAVES:
            tell_followers(&host->sending, event.store);
            tell_followers(&host->telling, event.store);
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
static void step_within(struct shard *shard, size_t unapplied_bytes, size_t retained_bytes,
                        const struct raft_event *event)
{
    raft_set_budget(shard->raft, unapplied_bytes, retained_bytes);
    (void)shard_step(shard, event, NULL);
    raft_set_budget(shard->raft, SHARD_ENTRY_BYTES_MAX, SIZE_MAX);
}

static bool carries_log_time(const struct peers_event *event)
{
    return event->time.log_ms != 0 && event->time.log_ms < LOG_MS_LIMIT;
}

/* Runs before the step, because the message may be the vote that makes this replica the leader. */
static void receive_log_time_report(struct shard *shard, const struct peers_event *event)
{
    if (!carries_log_time(event) || event->message->type == RAFT_MESSAGE_APPEND) {
        return;
    }
    const struct raft_configuration *members = raft_current_configuration(shard->raft);
    struct log_time time = {event->time.log_ms, event->time.term};
    uint64_t now_us = host_now_us(shard->host);
    log_clock_receive_report(&shard->clock, members, event->message->from, time, now_us);
    if (shard->leads) {
        log_clock_catch_up(&shard->clock, members, shard->replica, now_us);
    }
}

/* Runs after the step, because the leader's clock is valid only for a log that has its entries. */
static void follow_leader_clock(struct shard *shard, const struct peers_event *event)
{
    const struct raft_message *message = event->message;
    if (carries_log_time(event) && message->type == RAFT_MESSAGE_APPEND && !shard->leads) {
        log_clock_follow(&shard->clock, (struct log_time){event->time.log_ms, message->term},
                         host_now_us(shard->host));
    }
}

/* The message is for the next replica here, which comes when this one has been deleted: the leader
 * sends it again. */
static bool is_for_next(const struct shard *shard, const struct raft_message *message)
{
    return shard != NULL && shard->replica != 0 && shard->replica < message->to;
}

static void take_message(struct host *host, const struct peers_event *event)
{
    if (event->shard >= host->shard_count) {
        return;
    }
    struct shard *shard = host->by_id[event->shard];
    struct raft_message copy = *event->message;
    const struct raft_message *message = &copy;
    if (copy.to == 0 && shard != NULL && shard->leads) {
        copy.to = shard->replica; /* removals_ask */
    }
    if (creates(host, event) && replicas_create(host, event->shard, message->to,
                                                message->first_configuration, &shard) != NK_OK) {
        return; /* the next stream or campaign tries again */
    }
    /* One that could not be opened does not know its id, and may be whole at the next start. */
    bool exists = shard != NULL && (shard->replica == message->to || shard->replica == 0);
    struct raft_message reply;
    if (exists && shard_takes_part(shard)) {
        struct raft_event received = {.type = RAFT_EVENT_MESSAGE, .u.message = message};
        receive_log_time_report(shard, event);
        /* A follower whose disk does not keep up takes no more than all requests may. */
        bool room = host_bytes(host) < NK_SHARDHOST_BYTES_MAX / 2;
        step_within(shard, room ? SHARD_ENTRY_BYTES_MAX : 1, SIZE_MAX, &received);
        follow_leader_clock(shard, event);
        if (message->not_found) {
            growth_wake(&host->growth); /* a member may have to be replaced */
        }
    } else if (raft_answer_absent(message, exists || is_for_next(shard, message), &reply)) {
        peers_send(host->peers, event->shard, &reply, (struct peers_time){0});
    }
    if (shard != NULL && !shard->leads && raft_removes(message, shard->replica, shard->term)) {
        removals_begin(shard);
    }
}

/* ---- Events about a peer ---- */

static void step_all(struct host *host, enum raft_event_type type, uint64_t store)
{
    struct raft_event event = {.type = type, .u.store = store};
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        if (shard_takes_part(shard)) {
            (void)shard_step(shard, &event, NULL);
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
    move_list(&host->unconfirmed, &list);
    while (!nk_list_empty(&list)) {
        struct shard *shard = NK_CONTAINER_OF(list.next, struct shard, unconfirmed);
        nk_list_remove(&shard->unconfirmed);
        (void)shard_step(shard, &event, NULL);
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
        struct shard *shard = NK_CONTAINER_OF(list.next, struct shard, sending);
        nk_list_remove(&shard->sending);
        nk_list_append(due, &shard->sending);
        for (size_t i = 0; i < shard->due_count; i++) {
            if (shard->due[i].store == store) {
                bool spared = disk_quorum_spares(shard, store);
                send_due(shard, store, spared ? 0 : peers_room(shard->host->peers, store));
                break;
            }
        }
    }
}

static void send_due(struct shard *shard, uint64_t store, size_t room)
{
    struct raft_event event = {.type = RAFT_EVENT_SEND, .u.send = {store, room}};
    (void)shard_step(shard, &event, NULL);
}

/* A peer without room gets nothing now: entries wait until it confirms frames, or has room on its
 * disk, and all else leaves with the next heartbeat.  False: no peer that is due now takes any. */
static bool send_now(struct shard *shard)
{
    uint64_t stores[2 * RAFT_MEMBERS_MAX];
    size_t count = 0;
    for (size_t i = 0; i < shard->due_count && count < NK_COUNT_OF(stores); i++) {
        if (shard->due[i].now) {
            stores[count++] = shard->due[i].store;
        }
    }
    bool any = false;
    for (size_t i = 0; i < count; i++) {
        if (disk_quorum_spares(shard, stores[i])) {
            continue;
        }
        any |= peers_heard(shard->host->peers, stores[i]);
        size_t room = peers_room(shard->host->peers, stores[i]);
        if (room > 0) {
            send_due(shard, stores[i], room);
        }
    }
    return any;
}

void replication_flush(struct host *host)
{
    struct nk_list list;
    free_entries(host);
    move_list(&host->sending, &list);
    while (!nk_list_empty(&list)) {
        struct shard *shard = NK_CONTAINER_OF(list.next, struct shard, sending);
        nk_list_remove(&shard->sending);
        nk_list_append(&host->sending, &shard->sending);
        if (!send_now(shard)) { /* looked at again when a heartbeat leaves or a stream begins */
            nk_list_remove(&shard->sending);
            nk_list_append(&host->telling, &shard->sending);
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
        const struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        if (shard_takes_part(shard) && shard->entries_awaited == awaited) {
            sum += nk_min_size(shard->retained_bytes, level);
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

static void cut(struct shard *shard, size_t level)
{
    bool may_step = shard->may_lead || replication_may_campaign(shard->host);
    if (shard->retained_bytes > level && may_step) {
        const struct raft_event event = {.type = RAFT_EVENT_TICK};
        step_within(shard, SHARD_ENTRY_BYTES_MAX, level, &event);
    }
}

/* Once raft.snapshot_log_bytes is used up, an eighth of it is freed.  Entries go first that no
 * replica is waiting for: those for replicas that are away, and those that followers keep for the
 * case that they lead.  Of equal groups the largest are cut. */
static void free_entries(struct host *host)
{
    size_t wanted = (size_t)host->config->raft.snapshot_log_bytes;
    if (host->retained_bytes <= wanted) {
        return;
    }
    wanted -= wanted / 8;
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        shard->entries_awaited = shard_takes_part(shard) && raft_entries_awaited(shard->raft);
    }
    size_t awaited_level = find_level(host, true, wanted);
    size_t awaited_bytes = sum_up_to(host, true, awaited_level);
    size_t other_level = find_level(host, false, wanted - awaited_bytes);
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        if (shard_takes_part(shard)) {
            cut(shard, shard->entries_awaited ? awaited_level : other_level);
        }
    }
}

/* ---- Handing over ---- */

bool replication_may_campaign(const struct host *host)
{
    return !host->stopping && !disk_log_is_slow(&host->disk, host_now_us(host));
}

static void hand_over(struct shard *shard)
{
    if (shard_transfer(shard, 0) == NK_INVALID) { /* no other voter follows */
        struct raft_event event = {.type = RAFT_EVENT_RESIGN};
        (void)shard_step(shard, &event, NULL);
    }
}

void replication_stop(struct host *host)
{
    /* The others hear that this host gets none.  Else they spread theirs and give some back. */
    leaderships_tick(host);
    peers_ask_all(host->peers);
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        if (shard->leads && shard_has_others(shard)) {
            hand_over(shard);
        }
    }
}

bool replication_has_others(const struct host *host)
{
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        if (shard_has_others(NK_CONTAINER_OF(at, struct shard, link))) {
            return true;
        }
    }
    return false;
}

bool replication_stopped(const struct host *host)
{
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        const struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        if (shard_has_others(shard) && (shard->leads || shard->leader_store == 0)) {
            return false;
        }
    }
    return true;
}

/* ---- Time ---- */

void replication_tick(struct host *host)
{
    uint64_t generation = nk_member_generation(host->member);
    if (generation != host->connected_generation) {
        host->connected_generation = generation;
        peer_addresses_follow(host);
        lost_data_keep_mark(host);
        growth_wake(&host->growth);
    }
    peers_tick(host->peers);
    carry_out(host);
}

uint64_t replication_next_tick_us(const struct host *host)
{
    return peers_next_tick_us(host->peers);
}
