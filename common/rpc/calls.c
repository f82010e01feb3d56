#include "common/rpc/calls.h"

#include <stdio.h>

#include "common/base/alloc.h"

/* The timeout of the first attempt. It doubles after each timeout. */
#define ATTEMPT_TIMEOUT_US     NK_US_PER_SEC
#define ATTEMPT_TIMEOUT_US_MAX (4 * NK_US_PER_SEC)

/* Targets are closed after this much idle time, because an open link generates heartbeat
 * traffic. */
#define TARGET_IDLE_US         (3 * NK_US_PER_SEC)

/* The timeouts above are extended by these multiples of the round-trip time. A high-latency target
 * stays open longer because reconnecting to it is slow. */
#define ATTEMPT_ROUND_TRIPS    4
#define IDLE_ROUND_TRIPS       24

struct target {
    /* The node ID is empty if the target is closed. */
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    bool is_admin;
    uint64_t used_us;
};

struct nk_calls {
    const struct nk_env *env;
    const struct nk_gossip_client *gossip_client;
    struct nk_rpc_client *rpc;
    struct nk_list calls;
    uint64_t last_id;

    /* The targets of `rpc`, indexed by number. */
    struct target *targets;
    size_t target_count;
    size_t target_capacity;

    /* The generation of the cluster state at the previous tick. */
    uint64_t generation;
};

static void set_last_error(struct nk_call *call, const char *error)
{
    (void)snprintf(call->last_error, sizeof call->last_error, "%s", error);
}

void nk_call_begin(struct nk_calls *calls, struct nk_call *call)
{
    call->attempt = (struct nk_rpc_request){
        .id = ++calls->last_id,
        .shard = call->shard,
        .op = call->op,
        .message = call->request,
        .token = call->token,
    };
    call->started_us = nk_mono_us(&calls->env->clock);
    call->due_us = call->started_us;
    call->attempts = 0;
    call->timeouts = 0;
    set_last_error(call, "no response");
    nk_list_append(&calls->calls, &call->link);
}

void nk_call_cancel(struct nk_call *call)
{
    nk_rpc_detach(&call->attempt);
    nk_list_remove(&call->link);
}

/* Fails a call with its last error, which is copied because the callback may free the call. */
static void fail_call(struct nk_call *call, enum nk_err err)
{
    char text[sizeof call->last_error];
    memcpy(text, call->last_error, sizeof text);
    nk_call_cancel(call);
    call->done(call, err, text, (struct nk_bytes){0});
}

void nk_calls_cancel_all(struct nk_calls *calls)
{
    struct nk_call *call;
    while ((call = NK_LIST_FIRST(struct nk_call, &calls->calls, link)) != NULL) {
        set_last_error(call, "the process is shutting down");
        fail_call(call, NK_CANCELLED);
    }
}

/* ---- Target selection ---- */

static const struct nk_cluster_member *find_live_member(const struct nk_cluster *cluster,
                                                        const char *node_id, bool is_admin)
{
    const struct nk_cluster_member *member =
        nk_cluster_member(cluster, node_id, is_admin ? "admin" : "shardhost");
    return member != NULL && member->state != NK_MEMBER_FAILED ? member : NULL;
}

static size_t list_live_shardhosts(const struct nk_cluster *cluster,
                                   const struct nk_cluster_member *out_hosts[NK_MEMBERS_MAX])
{
    size_t count = 0;
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->state != NK_MEMBER_FAILED) {
            out_hosts[count++] = member;
        }
    }
    return count;
}

/* Returns the process to send the next attempt to, or NULL if none is available. For calls to a
 * shard leader, the leader hint in the last response takes priority. Without a hint, attempts
 * alternate between the leader reported by gossip and the live shardhosts in round-robin order. */
static const struct nk_cluster_member *find_callee(const struct nk_cluster *cluster,
                                                   const struct nk_call *call)
{
    if (call->callee == NK_CALLEE_ACTIVE_ADMIN) {
        return nk_cluster_active_admin(cluster);
    }
    const struct nk_cluster_member *found =
        find_live_member(cluster, call->node_id, call->callee == NK_CALLEE_ADMIN);
    if (found != NULL || call->callee != NK_CALLEE_LEADER) {
        return found;
    }
    const struct nk_cluster_shard *shard = nk_cluster_shard(cluster, call->shard);
    if (shard != NULL && call->attempts % 2 == 0 &&
        (found = find_live_member(cluster, shard->leader_node, false)) != NULL) {
        return found;
    }
    const struct nk_cluster_member *hosts[NK_MEMBERS_MAX];
    size_t count = list_live_shardhosts(cluster, hosts);
    return count > 0 ? hosts[(call->shard + call->attempts / 2) % count] : NULL;
}

/* Points a target at `member`, or closes the target if `member` is NULL. */
static void set_target(struct nk_calls *calls, uint32_t number,
                       const struct nk_cluster_member *member, uint64_t now_us)
{
    struct target *target = &calls->targets[number];
    struct nk_rpc_endpoint endpoint = {.node_id = target->node_id, .address = ""};
    if (member != NULL) {
        endpoint = (struct nk_rpc_endpoint){member->node_id, member->bus_address,
                                            strcmp(member->role, "admin") == 0, member->incarnation,
                                            member->state};
    }
    nk_rpc_set_target(calls->rpc, number, &endpoint, now_us);
    (void)snprintf(target->node_id, sizeof target->node_id, "%s",
                   member != NULL ? member->node_id : "");
    target->is_admin = endpoint.is_admin;
}

/* Returns the number of the target for `member`, which is opened if necessary. */
static uint32_t use_target(struct nk_calls *calls, const struct nk_cluster_member *member,
                           uint64_t now_us)
{
    uint32_t unused = (uint32_t)calls->target_count;
    for (uint32_t i = 0; i < calls->target_count; i++) {
        struct target *target = &calls->targets[i];
        if (strcmp(target->node_id, member->node_id) == 0 &&
            target->is_admin == (strcmp(member->role, "admin") == 0)) {
            target->used_us = nk_max_u64(target->used_us, now_us);
            return i;
        }
        unused = target->node_id[0] == '\0' ? i : unused;
    }
    if (unused == calls->target_count) {
        calls->targets = nk_grow(calls->targets, calls->target_count++, &calls->target_capacity,
                                 sizeof *calls->targets);
    }
    calls->targets[unused].used_us = now_us;
    set_target(calls, unused, member, now_us);
    return unused;
}

/* Applies changes of the cluster state to the targets, and closes the idle ones. */
static void update_targets(struct nk_calls *calls, uint64_t now_us)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(calls->gossip_client);
    bool changed = calls->generation != nk_gossip_client_generation(calls->gossip_client);
    calls->generation = nk_gossip_client_generation(calls->gossip_client);
    for (uint32_t i = 0; i < calls->target_count; i++) {
        const struct target *target = &calls->targets[i];
        bool idle = now_us >= target->used_us + TARGET_IDLE_US +
                                  IDLE_ROUND_TRIPS * nk_rpc_round_trip_us(calls->rpc, i);
        if (target->node_id[0] != '\0' && (idle || changed)) {
            set_target(calls, i,
                       idle ? NULL : find_live_member(cluster, target->node_id, target->is_admin),
                       now_us);
        }
    }
}

/* ---- Attempts ---- */

static void schedule_retry(struct nk_calls *calls, struct nk_call *call, const char *leader_hint)
{
    if (call->callee == NK_CALLEE_LEADER) {
        (void)snprintf(call->node_id, sizeof call->node_id, "%s", leader_hint);
    }
    nk_rpc_detach(&call->attempt);
    call->due_us = nk_mono_us(&calls->env->clock) + nk_rpc_backoff_us(call->attempts++);
}

/* Starts the timeout of the attempt, and keeps its target open until the timeout expires. */
static void start_attempt_timer(struct nk_calls *calls, struct nk_call *call, uint64_t now_us)
{
    uint32_t target = nk_rpc_target_of(&call->attempt);
    call->attempt_started_us = now_us;
    call->due_us = now_us + nk_backoff(ATTEMPT_TIMEOUT_US, ATTEMPT_TIMEOUT_US_MAX, call->timeouts) +
                   ATTEMPT_ROUND_TRIPS * nk_rpc_round_trip_us(calls->rpc, target) +
                   nk_rpc_stats(calls->rpc)->congestion_us;
    call->attempt.deadline_us = call->due_us;
    calls->targets[target].used_us = nk_max_u64(calls->targets[target].used_us, call->due_us);
}

/* Enqueues the next attempt. If the link to the callee is still connecting, nothing is enqueued and
 * the next tick tries again. */
static void start_attempt(struct nk_calls *calls, struct nk_call *call, uint64_t now_us)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(calls->gossip_client);
    const struct nk_cluster_member *callee = find_callee(cluster, call);
    if (callee == NULL) {
        set_last_error(call, call->callee >= NK_CALLEE_ADMIN ? "no admin process is available"
                                                             : "no shardhost is available");
        schedule_retry(calls, call, "");
        return;
    }
    uint32_t target = use_target(calls, callee, now_us);
    enum nk_rpc_link_state state = nk_rpc_target_state(calls->rpc, target);
    if (state == NK_RPC_RESPONSIVE) {
        nk_rpc_enqueue(calls->rpc, target, &call->attempt);
    } else if (state == NK_RPC_SILENT) {
        /* Connect to the shardhosts, because the RPC client picks relays among its targets. */
        const struct nk_cluster_member *hosts[NK_MEMBERS_MAX];
        for (size_t i = list_live_shardhosts(cluster, hosts); i-- > 0;) {
            (void)use_target(calls, hosts[i], now_us);
        }
        schedule_retry(calls, call, "");
    }
}

static void handle_call_reply(struct nk_calls *calls, struct nk_call *call,
                              const Norikv__Internal__V1__ShardReply *reply, uint64_t now_us)
{
    enum nk_err err = (enum nk_err)reply->err;

    /* These errors are retryable, because another replica may soon become the leader. */
    bool leader_may_move =
        (err == NK_QUARANTINED || err == NK_NO_SPACE) && call->callee == NK_CALLEE_LEADER;
    bool overloaded = err == NK_BUSY && call->callee != NK_CALLEE_ACTIVE_ADMIN;
    if (err != NK_NOT_LEADER && err != NK_UNAVAILABLE && err != NK_TIMEOUT &&
        err != NK_WOULD_BLOCK && !leader_may_move && !overloaded) {
        nk_call_cancel(call);
        call->done(call, err, reply->message,
                   nk_bytes_of(reply->response.data, reply->response.len));
        return;
    }
    if (err == NK_WOULD_BLOCK && call->polls) {
        call->started_us = now_us;
    }
    set_last_error(call, reply->message);
    schedule_retry(calls, call, reply->leader_node);
}

/* Accepts the reply to any attempt of a call, because all attempts are equivalent. */
static void handle_rpc_reply(void *ctx, uint32_t, const struct nk_rpc_link *link,
                             const Norikv__Internal__V1__ShardReply *reply)
{
    struct nk_calls *calls = ctx;
    uint64_t now_us = nk_mono_us(&calls->env->clock);
    NK_LIST_FOR_EACH (struct nk_call, call, &calls->calls, link) {
        if (call->attempt.id == reply->id) {
            if (call->attempts == 0 && call->attempt.link == link) {
                nk_rpc_limit_round_trip(call->attempt.link, now_us - call->attempt_started_us,
                                        now_us);
            }
            handle_call_reply(calls, call, reply, now_us);
            return;
        }
    }
}

static void handle_rpc_failure(void *ctx, struct nk_rpc_request *request,
                               enum nk_rpc_failure failure)
{
    /* An overdue attempt is not retried until its own timeout expires, because the reply may still
     * arrive. */
    if (failure != NK_RPC_OVERDUE) {
        schedule_retry(ctx, NK_CONTAINER_OF(request, struct nk_call, attempt), "");
    }
}

bool nk_calls_receive(struct nk_calls *calls, nk_peer from, struct nk_bytes message)
{
    if (!nk_rpc_owns(calls->rpc, from)) {
        return false;
    }
    (void)nk_rpc_receive(calls->rpc, from, message, nk_mono_us(&calls->env->clock));
    return true;
}

/* ---- Timers ---- */

static uint64_t call_deadline_us(const struct nk_call *call)
{
    return call->started_us + nk_min_u64(call->timeout_us, UINT64_MAX - call->started_us);
}

static struct nk_call *find_expired(const struct nk_calls *calls, uint64_t now_us)
{
    NK_LIST_FOR_EACH (struct nk_call, call, &calls->calls, link) {
        if (now_us >= call_deadline_us(call)) {
            return call;
        }
    }
    return NULL;
}

uint64_t nk_calls_tick(struct nk_calls *calls)
{
    uint64_t now_us = nk_mono_us(&calls->env->clock);
    uint64_t next_us = UINT64_MAX;
    struct nk_call *expired;
    while ((expired = find_expired(calls, now_us)) != NULL) {
        fail_call(expired, NK_UNAVAILABLE);

        /* Request another tick immediately, so that the owner can act on the failure. */
        next_us = now_us;
    }
    update_targets(calls, now_us);
    NK_LIST_FOR_EACH (struct nk_call, call, &calls->calls, link) {
        if (call->attempt.state == NK_RPC_SENT && now_us >= call->due_us) {
            call->timeouts++;
            set_last_error(call, "no response");
            schedule_retry(calls, call, "");
        } else if (call->attempt.state == NK_RPC_IDLE && now_us >= call->due_us) {
            start_attempt(calls, call, now_us);
        }

        /* Time spent waiting for the send window does not count toward the attempt's timeout. */
        if (call->attempt.state == NK_RPC_QUEUED) {
            start_attempt_timer(calls, call, now_us);
        }
    }
    next_us = nk_min_u64(next_us, nk_rpc_check(calls->rpc, now_us));
    nk_rpc_flush(calls->rpc, now_us);
    NK_LIST_FOR_EACH (struct nk_call, call, &calls->calls, link) {
        next_us = nk_min_u64(next_us, call->due_us > now_us ? call->due_us : UINT64_MAX);
        next_us = nk_min_u64(next_us, call_deadline_us(call));
    }
    return next_us;
}

void nk_calls_open(const struct nk_service_context *context,
                   const struct nk_gossip_client *gossip_client, struct nk_calls **out_calls)
{
    static const struct nk_rpc_handler handler = {.reply = handle_rpc_reply,
                                                  .failed = handle_rpc_failure};
    struct nk_calls *calls = nk_alloc_zero(1, sizeof *calls);
    calls->env = context->env;
    calls->gossip_client = gossip_client;
    nk_list_init(&calls->calls);
    nk_rpc_open(calls->env, nk_rpc_timeouts_of(context->config), &handler, calls, &calls->rpc);
    *out_calls = calls;
}

void nk_calls_close(struct nk_calls **calls)
{
    if (*calls != NULL) {
        nk_calls_cancel_all(*calls);
        nk_rpc_close(&(*calls)->rpc);
        nk_free((*calls)->targets);
        nk_free(*calls);
        *calls = NULL;
    }
}
