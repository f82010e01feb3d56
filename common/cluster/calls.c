#include "common/cluster/calls.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/map.h"
#include "common/base/round_trip.h"
#include "common/cluster/relay.h"

/* The backoff between attempts doubles from the first value up to the second. */
#define BACKOFF_MIN_US         (5 * NK_US_PER_MS)
#define BACKOFF_MAX_US         (160 * NK_US_PER_MS)

/* The timeout of the first attempt. It doubles after each timeout. */
#define ATTEMPT_TIMEOUT_US     NK_US_PER_SEC
#define ATTEMPT_TIMEOUT_US_MAX (4 * NK_US_PER_SEC)

/* An idle link is closed, because shardhosts send heartbeats on it. */
#define LINK_IDLE_US           (2 * NK_US_PER_SEC)

/* The timeouts above grow by these multiples of the round-trip time. A distant link stays open
 * longer because it takes long to set up. */
#define ATTEMPT_ROUND_TRIPS    4
#define LINK_IDLE_ROUND_TRIPS  20
#define ROUND_TRIP_US_MAX      NK_US_PER_SEC

/* How long the direct connection and then each relay may take to respond before the next relay is
 * tried. The time doubles whenever every relay has failed. */
#define RELAY_TRY_US           (500 * NK_US_PER_MS)
#define RELAY_DOUBLINGS_MAX    4

struct connection {
    /* 0 if the connection is closed. */
    nk_peer peer;

    /* When the first frame was sent and the last one was received, or 0 if there was none. */
    uint64_t first_sent_us;
    uint64_t heard_us;
};

/* The connections to one process. `relayed` is open only while `direct` has not responded. */
struct link {
    struct connection direct;
    struct connection relayed;
    uint64_t used_us;
    struct nk_round_trip round_trip;

    /* The number of relays that have been tried, and when to try the next one. */
    uint32_t relay_attempts;
    uint64_t relay_due_us;
};

struct nk_calls {
    const struct nk_env *env;
    const struct nk_member *member;
    struct nk_list calls;

    /* Maps "node_id/role/bus_address" to a struct link. */
    struct nk_map links;
    uint64_t id_last;

    /* The generation of the cluster state at the previous tick. */
    uint64_t generation;
};

void nk_calls_open(const struct nk_env *env, const struct nk_member *member,
                   struct nk_calls **out_calls)
{
    struct nk_calls *calls = nk_alloc_zero(1, sizeof *calls);
    calls->env = env;
    calls->member = member;
    nk_list_init(&calls->calls);
    nk_map_init(&calls->links);
    *out_calls = calls;
}

static void finish_call(struct nk_call *call, enum nk_err err, const char *text,
                        struct nk_bytes response)
{
    char copy[sizeof call->obstacle];

    /* Copy the text, because the callback may free the call. */
    if (text == call->obstacle) {
        (void)snprintf(copy, sizeof copy, "%s", text);
        text = copy;
    }
    nk_list_remove(&call->link);
    call->done(call, err, text, response);
}

void nk_calls_abandon(struct nk_calls *calls)
{
    while (!nk_list_empty(&calls->calls)) {
        finish_call(NK_CONTAINER_OF(calls->calls.next, struct nk_call, link), NK_CANCELLED,
                    "the process stops", (struct nk_bytes){0});
    }
}

static void close_connection(const struct nk_calls *calls, struct connection *connection)
{
    if (connection->peer != 0) {
        calls->env->net.ops->close(calls->env->net.ctx, connection->peer);
    }
    *connection = (struct connection){0};
}

static void close_link(struct nk_calls *calls, const struct nk_map_entry *entry)
{
    struct link *link = entry->value;
    close_connection(calls, &link->direct);
    close_connection(calls, &link->relayed);
    nk_free(nk_map_remove(&calls->links, nk_bytes_of(entry->key, entry->key_size)));
}

void nk_calls_close(struct nk_calls **calls)
{
    if (*calls == NULL) {
        return;
    }
    nk_calls_abandon(*calls);
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&(*calls)->links, &position)) != NULL) {
        close_link(*calls, entry);
    }
    nk_map_deinit(&(*calls)->links);
    nk_free(*calls);
    *calls = NULL;
}

static void set_last_error(struct nk_call *call, const char *error)
{
    (void)snprintf(call->obstacle, sizeof call->obstacle, "%s", error);
}

void nk_call_begin(struct nk_calls *calls, struct nk_call *call)
{
    call->id = ++calls->id_last;
    call->heard_us = nk_mono_us(&calls->env->clock);
    call->due_us = call->heard_us;
    call->attempts = 0;
    call->timeouts = 0;
    call->peer = 0;
    set_last_error(call, "no answer");
    nk_list_append(&calls->calls, &call->link);
}

void nk_call_cancel(struct nk_call *call)
{
    nk_list_remove(&call->link);
}

/* ---- Target selection ---- */

static const struct nk_cluster_member *find_live_member(const struct nk_cluster *cluster,
                                                        const char *node_id, const char *role)
{
    const struct nk_cluster_member *member = nk_cluster_member(cluster, node_id, role);
    return member != NULL && member->state != NK_MEMBER_FAILED ? member : NULL;
}

/* Picks the node to try as the leader. The leader hint from the last response takes priority.
 * Without a hint, attempts alternate between the leader known to gossip and the live shardhosts in
 * rotation. */
static const struct nk_cluster_member *find_leader(const struct nk_cluster *cluster,
                                                   const struct nk_call *call)
{
    const struct nk_cluster_member *found = find_live_member(cluster, call->node_id, "shardhost");
    const struct nk_cluster_shard *shard = nk_cluster_shard(cluster, call->shard);
    if (found == NULL && shard != NULL && call->attempts % 2 == 0) {
        found = find_live_member(cluster, shard->leader_node, "shardhost");
    }
    if (found != NULL) {
        return found;
    }
    const struct nk_cluster_member *hosts[NK_MEMBERS_MAX];
    size_t count = 0;
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->state != NK_MEMBER_FAILED) {
            hosts[count++] = member;
        }
    }
    return count > 0 ? hosts[(call->shard + call->attempts / 2) % count] : NULL;
}

static const struct nk_cluster_member *find_callee(const struct nk_calls *calls,
                                                   const struct nk_call *call)
{
    const struct nk_cluster *cluster = nk_member_cluster(calls->member);
    switch (call->callee) {
    case NK_CALLEE_LEADER:
        return find_leader(cluster, call);
    case NK_CALLEE_SHARDHOST:
        return find_live_member(cluster, call->node_id, "shardhost");
    case NK_CALLEE_ADMIN:
        return find_live_member(cluster, call->node_id, "admin");
    case NK_CALLEE_ACTIVE_ADMIN:
        break;
    }
    return nk_cluster_active_admin(cluster);
}

/* ---- Attempts ---- */

/* Returns the connection to `peer` and sets *out_link, or returns NULL. `peer` must not be 0. */
static struct connection *find_connection(const struct nk_calls *calls, nk_peer peer,
                                          struct link **out_link)
{
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&calls->links, &position)) != NULL) {
        struct link *link = entry->value;
        if (link->direct.peer == peer || link->relayed.peer == peer) {
            *out_link = link;
            return link->direct.peer == peer ? &link->direct : &link->relayed;
        }
    }
    return NULL;
}

/* The connection stays closed if it cannot be opened. */
static void open_connection(const struct nk_calls *calls, struct connection *connection,
                            const struct nk_cluster_member *member)
{
    close_connection(calls, connection);
    if (nk_net_connect(&calls->env->net, member->bus_address,
                       nk_process_name_of(member->role, member->node_id, 0),
                       &connection->peer) != NK_OK) {
        connection->peer = 0;
    }
}

static struct link *link_to(struct nk_calls *calls, const struct nk_cluster_member *callee,
                            uint64_t now_us)
{
    /* A link is bound to its receiver, so a process that takes over an address gets a new link. */
    char key[sizeof callee->node_id + sizeof callee->role + sizeof callee->bus_address];
    (void)snprintf(key, sizeof key, "%s/%s/%s", callee->node_id, callee->role, callee->bus_address);
    struct link *link = nk_map_get(&calls->links, nk_bytes_of_string(key));
    if (link == NULL) {
        link = nk_alloc(sizeof *link);
        *link = (struct link){.relay_due_us = now_us + RELAY_TRY_US};
        (void)nk_map_put(&calls->links, nk_bytes_of_string(key), link);
    }
    if (link->direct.peer == 0) {
        open_connection(calls, &link->direct, callee);
    }
    return link;
}

/* Sends `request` to the callee, or a greeting if it is NULL. Returns false if nothing was sent. */
static bool send_batch(const struct nk_calls *calls, struct link *link,
                       struct connection *connection, const struct nk_cluster_member *callee,
                       Norikv__Internal__V1__ShardRequest *request)
{
    if (connection->peer == 0) {
        return false;
    }
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = callee->incarnation;
    batch.requests = &request;
    batch.n_requests = request != NULL ? 1 : 0;
    if (connection == &link->relayed) {
        batch.destination_node = (char *)callee->node_id;
        batch.destination_role = (char *)callee->role;
    }
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_SHARD_REQUESTS, &batch.base);
    const struct nk_net *net = &calls->env->net;
    bool sent = net->ops->send(net->ctx, connection->peer, nk_buf_bytes(&frame)) == NK_OK;
    nk_buf_deinit(&frame);
    if (sent && connection->first_sent_us == 0) {
        connection->first_sent_us = nk_mono_us(&calls->env->clock);
    }
    return sent;
}

static void try_next_relay(const struct nk_calls *calls, struct link *link,
                           const struct nk_cluster_member *callee, uint64_t now_us)
{
    const struct nk_cluster *cluster = nk_member_cluster(calls->member);
    const struct nk_cluster_member *relays[NK_MEMBERS_MAX];
    size_t count = 0;
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->state != NK_MEMBER_FAILED &&
            !nk_address_is_local(member->bus_address) &&
            strcmp(member->node_id, callee->node_id) != 0) {
            relays[count++] = member;
        }
    }
    if (count > 0) {
        size_t doublings = nk_min_size(link->relay_attempts / count, RELAY_DOUBLINGS_MAX);
        link->relay_due_us = now_us + (RELAY_TRY_US << doublings);
        open_connection(calls, &link->relayed, relays[link->relay_attempts++ % count]);
    }
}

/* Returns the connection for the next attempt. While it is not known whether the callee can be
 * reached directly or through a relay, greets it on both connections and returns NULL. */
static struct connection *select_connection(const struct nk_calls *calls, struct link *link,
                                            const struct nk_cluster_member *callee, uint64_t now_us)
{
    if (link->direct.heard_us != 0) {
        close_connection(calls, &link->relayed);
        link->relay_attempts = 0;
        return &link->direct;
    }
    if (link->relayed.heard_us == 0 && now_us >= link->relay_due_us &&
        !nk_address_is_local(callee->bus_address) &&
        nk_relay_supported(nk_member_cluster(calls->member))) {
        try_next_relay(calls, link, callee, now_us);
    }
    if (link->relayed.peer == 0) {
        return &link->direct;
    }
    (void)send_batch(calls, link, &link->direct, callee, NULL);
    if (link->relayed.heard_us != 0) {
        return &link->relayed;
    }
    (void)send_batch(calls, link, &link->relayed, callee, NULL);
    return NULL;
}

/* The estimate is the minimum over the lifetime of the link, because a sample may include the
 * callee's work. */
static void add_round_trip(struct link *link, uint64_t sent_us, uint64_t now_us)
{
    nk_round_trip_add(&link->round_trip, nk_min_u64(now_us - sent_us, ROUND_TRIP_US_MAX), now_us,
                      UINT64_MAX);
}

static void schedule_retry(struct nk_call *call, uint64_t now_us)
{
    call->peer = 0;
    call->due_us =
        now_us + nk_min_u64(BACKOFF_MIN_US << nk_min_u64(call->attempts, 8), BACKOFF_MAX_US);
    call->attempts++;
}

/* Handles an attempt that timed out. If nothing has arrived on its connection since the attempt was
 * sent, the connection may be dead and is closed. */
static void handle_attempt_timeout(struct nk_calls *calls, struct nk_call *call)
{
    struct link *link;
    struct connection *connection = find_connection(calls, call->peer, &link);
    if (connection != NULL && connection->heard_us <= call->sent_us) {
        close_connection(calls, connection);
    }
    call->timeouts++;
    call->attempts++;
    set_last_error(call, "no answer");
}

/* Returns false if the call could not be sent. */
static bool send_call(struct nk_calls *calls, struct nk_call *call,
                      const struct nk_cluster_member *callee, uint64_t now_us)
{
    struct link *link = link_to(calls, callee, now_us);
    uint64_t wait_us =
        nk_min_u64(ATTEMPT_TIMEOUT_US << nk_min_u64(call->timeouts, 8), ATTEMPT_TIMEOUT_US_MAX) +
        ATTEMPT_ROUND_TRIPS * nk_round_trip_get(&link->round_trip);
    link->used_us = now_us + wait_us;
    call->incarnation = callee->incarnation;
    Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    request.id = call->id;
    request.shard = call->shard;
    request.op = call->op;
    request.request = (ProtobufCBinaryData){call->request.size, (uint8_t *)call->request.data};
    request.timeout_ms = (uint32_t)(wait_us / NK_US_PER_MS);
    struct connection *connection = select_connection(calls, link, callee, now_us);
    if (connection == NULL || !send_batch(calls, link, connection, callee, &request)) {
        return false;
    }
    call->peer = connection->peer;
    call->sent_us = now_us;
    call->due_us = now_us + wait_us;
    return true;
}

static void start_attempt(struct nk_calls *calls, struct nk_call *call, uint64_t now_us)
{
    if (call->peer != 0) {
        handle_attempt_timeout(calls, call);
    }
    const struct nk_cluster_member *callee = find_callee(calls, call);
    if (call->callee == NK_CALLEE_LEADER) {
        call->node_id[0] = '\0';
    }
    if (callee != NULL && send_call(calls, call, callee, now_us)) {
        return;
    }
    if (callee == NULL) {
        set_last_error(call, call->callee >= NK_CALLEE_ADMIN ? "no admin process is alive"
                                                             : "no shardhost is alive there");
    }
    schedule_retry(call, now_us);
}

static void handle_reply(struct nk_call *call, const Norikv__Internal__V1__ShardReply *reply,
                         uint64_t now_us)
{
    enum nk_err err = (enum nk_err)reply->err;

    /* These errors are retryable, because another replica may soon become the leader. */
    bool leader_may_move =
        (err == NK_QUARANTINED || err == NK_NO_SPACE) && call->callee == NK_CALLEE_LEADER;
    bool overloaded = err == NK_BUSY && call->callee != NK_CALLEE_ACTIVE_ADMIN;
    if (err != NK_NOT_LEADER && err != NK_UNAVAILABLE && err != NK_TIMEOUT &&
        err != NK_WOULD_BLOCK && !leader_may_move && !overloaded) {
        finish_call(call, err, reply->message,
                    nk_bytes_of(reply->response.data, reply->response.len));
        return;
    }
    if (err == NK_WOULD_BLOCK && call->polls) {
        call->heard_us = now_us;
    }
    if (call->callee == NK_CALLEE_LEADER) {
        (void)snprintf(call->node_id, sizeof call->node_id, "%s", reply->leader_node);
    }
    set_last_error(call, reply->message);
    schedule_retry(call, now_us);
}

bool nk_calls_receive(struct nk_calls *calls, nk_peer from, struct nk_bytes message)
{
    struct link *link;
    struct connection *connection = from != 0 ? find_connection(calls, from, &link) : NULL;
    if (connection == NULL) {
        return false;
    }
    uint64_t now_us = nk_mono_us(&calls->env->clock);
    if (connection->heard_us == 0) {
        add_round_trip(link, connection->first_sent_us, now_us);
    }
    connection->heard_us = now_us;
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__ShardReplies *batch =
        (const Norikv__Internal__V1__ShardReplies *)nk_unpack(
            &norikv__internal__v1__shard_replies__descriptor, message, &arena);
    for (size_t i = 0; batch != NULL && i < batch->n_replies; i++) {
        for (struct nk_list *at = calls->calls.next; at != &calls->calls; at = at->next) {
            struct nk_call *call = NK_CONTAINER_OF(at, struct nk_call, link);
            if (call->id == batch->replies[i]->id) {
                if (call->peer == from && call->timeouts == 0) {
                    add_round_trip(link, call->sent_us, now_us);
                }
                handle_reply(call, batch->replies[i], now_us);
                break;
            }
        }
    }
    nk_arena_deinit(&arena);
    return true;
}

/* ---- Timers ---- */

static bool is_running(const struct nk_cluster *cluster, uint64_t incarnation)
{
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->incarnation == incarnation && member->state != NK_MEMBER_FAILED) {
            return true;
        }
    }
    return false;
}

static uint64_t call_deadline_us(const struct nk_call *call)
{
    return call->heard_us + nk_min_u64(call->patience_us, UINT64_MAX - call->heard_us);
}

static struct nk_call *find_expired(const struct nk_calls *calls, uint64_t now_us)
{
    for (struct nk_list *at = calls->calls.next; at != &calls->calls; at = at->next) {
        struct nk_call *call = NK_CONTAINER_OF(at, struct nk_call, link);
        if (now_us >= call_deadline_us(call)) {
            return call;
        }
    }
    return NULL;
}

uint64_t nk_calls_tick(struct nk_calls *calls)
{
    if (nk_list_empty(&calls->calls) && calls->links.count == 0) {
        return UINT64_MAX;
    }
    uint64_t now_us = nk_mono_us(&calls->env->clock);
    uint64_t next_us = UINT64_MAX;
    struct nk_call *call;
    while ((call = find_expired(calls, now_us)) != NULL) {
        finish_call(call, NK_UNAVAILABLE, call->obstacle, (struct nk_bytes){0});

        /* Request another tick immediately, so that the owner can act on the failure. */
        next_us = now_us;
    }
    bool changed = calls->generation != nk_member_generation(calls->member);
    calls->generation = nk_member_generation(calls->member);
    for (struct nk_list *at = calls->calls.next; at != &calls->calls; at = at->next) {
        call = NK_CONTAINER_OF(at, struct nk_call, link);
        if (now_us >= call->due_us ||
            (changed && call->peer != 0 &&
             !is_running(nk_member_cluster(calls->member), call->incarnation))) {
            start_attempt(calls, call, now_us);
        }
        next_us = nk_min_u64(next_us, nk_min_u64(call->due_us, call_deadline_us(call)));
    }
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&calls->links, &position)) != NULL) {
        const struct link *link = entry->value;
        uint64_t idle_us =
            LINK_IDLE_US + LINK_IDLE_ROUND_TRIPS * nk_round_trip_get(&link->round_trip);
        if (now_us >= link->used_us + idle_us) {
            close_link(calls, entry);
        }
    }
    return next_us;
}
