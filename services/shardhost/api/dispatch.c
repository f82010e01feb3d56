/* A write arrives here from the gateway and is passed on to write.c. See
 * services/shardhost/README.md for the complete write path.
 *
 * The table in operations.c maps each operation to its handler. */

#include "services/shardhost/api/dispatch.h"

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/bus/bus.h"
#include "proto/frame.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/control/bootstrap/initial_replicas.h"
#include "services/shardhost/catchup/snapshot_installer.h"
#include "services/shardhost/transport/relay.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/api/peer_messages.h"
#include "services/shardhost/lifecycle/replica_id_writer.h"
#include "services/shardhost/api/inline_values.h"
#include "services/shardhost/api/keyspace.h"
#include "services/shardhost/api/load.h"
#include "services/shardhost/api/operations.h"
#include "services/shardhost/api/watch_poll.h"
#include "services/shardhost/api/write.h"
#include "services/shardhost/replica/scheduler.h"
#include "services/shardhost/replica/warming.h"

static void dispatch_request(struct host *host, struct caller caller,
                             const Norikv__Internal__V1__ShardRequest *request);
static const char *gossiped_leader(const struct host *host, uint32_t id);
static bool has_other_replicas(const struct host *host, uint32_t id);
static void schedule_request(const struct request *request);
static void await_leader(const struct request *request);

/* Returns the batch that the fragment in `frame` completes, allocated in `arena`. Returns NULL if
 * that batch is incomplete or cannot be decoded. */
static const Norikv__Internal__V1__ShardRequests *
reassemble_batch(struct host *host, nk_peer from, const Norikv__Internal__V1__ShardRequests *frame,
                 struct nk_arena *arena)
{
    struct nk_buf packed;
    if (!replies_collect_fragment(host->replies, from, frame, &packed)) {
        return NULL;
    }
    const ProtobufCMessage *batch =
        nk_unpack(&norikv__internal__v1__shard_requests__descriptor, nk_buf_bytes(&packed), arena);
    nk_buf_deinit(&packed);
    nk_counter_add(&host->metrics.dropped_frames, batch == NULL);
    return (const Norikv__Internal__V1__ShardRequests *)batch;
}

/* Warms the replicas of the group of requests that starts at `first`, and the keys of its gets. */
static void warm_requests(const struct host *host, const Norikv__Internal__V1__ShardRequests *batch,
                          size_t first)
{
    uint32_t shards[NK_WARM_GROUP_MAX] = {0};
    struct nk_bytes keys[NK_WARM_GROUP_MAX] = {0};
    size_t count = nk_min_size(batch->n_requests - first, NK_WARM_GROUP_MAX);
    unsigned parts = WARM_STATE;
    for (size_t i = 0; i < count; i++) {
        const Norikv__Internal__V1__ShardRequest *request = batch->requests[first + i];
        shards[i] = request->shard;
        if (request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET) {
            keys[i] = load_find_key(nk_bytes_of(request->request.data, request->request.len));
        } else {
            parts |= WARM_LOG;
        }
    }
    warming_load_shards(host, shards, count, parts);
    warming_load_keys(host, shards, keys, count);
}

/* Relays or executes a batch of requests. `arena` holds the batch that a fragment completes. */
static void dispatch_batch(struct host *host, nk_peer from,
                           const Norikv__Internal__V1__ShardRequests *batch, struct nk_arena *arena)
{
    if (batch->destination_node[0] != '\0') {
        relay_forward_requests(host->relay, from, batch);
        return;
    }
    if (batch->probe != 0) {
        replies_echo_probe(host->replies, from, batch->probe);
        return;
    }
    replies_accept_batch(host->replies, from, batch);
    uint64_t incarnation = batch->incarnation;
    if (batch->fragment.len > 0) {
        batch = reassemble_batch(host, from, batch, arena);
    }
    if (batch == NULL) {
        return;
    }
    if (incarnation == host->context->incarnation) {
        for (size_t i = 0; i < batch->n_cancelled; i++) {
            struct caller caller = {.peer = from, .id = batch->cancelled[i]};
            struct pending *pending = pending_find(&host->pending, caller);
            pending_free(&host->pending, &pending);
            watch_poll_cancel(host, caller);
            replies_cancel(host->replies, caller);
        }
        for (size_t i = 0; i < batch->n_requests; i++) {
            if (i % NK_WARM_GROUP_MAX == 0) {
                warm_requests(host, batch, i);
            }
            const Norikv__Internal__V1__ShardRequest *request = batch->requests[i];
            bool is_client =
                operation_of(request->op)->from_client && request->shard < host->total_shards;
            struct caller caller = {.peer = from,
                                    .id = request->id,
                                    .is_client = is_client,
                                    .response_bytes_max = request->response_bytes_max};
            dispatch_request(host, caller, request);
        }
    } else if (batch->n_requests > 0) {
        struct nk_bus *bus = host->context->bus;
        nk_bus_reject(bus, NK_BUS_STALE_INCARNATION, nk_bus_last_identity(bus));
    }
}

void dispatch_frame(struct host *host, nk_peer from, struct nk_bytes frame)
{
    enum nk_frame_type type;
    struct nk_bytes message;
    struct nk_bus *bus = host->context->bus;
    enum nk_err err = nk_bus_accept(bus, from, frame, &type, &message);
    if (err != NK_OK) {
        nk_counter_add(&host->metrics.dropped_frames, err != NK_CONFLICT);
        return;
    }
    if (nk_gossip_client_receive(host->gossip_client, from, type, message)) {
        return;
    }
    if (type == NK_FRAME_PEER) {
        peer_messages_receive(host, from, message);
        return;
    }
    if (type == NK_FRAME_BANNED &&
        nk_bus_last_identity(bus)->receiver.store == host->identity.store) {
        lineage_receive_ban(fencing_lineage(host), nk_bus_last_identity(bus)->sender.store);
        return;
    }
    if (type == NK_FRAME_CHECKPOINT_REQUEST) {
        snapshot_source_serve(host, from, message);
        return;
    }
    if (type == NK_FRAME_CHECKPOINT_CHUNK) {
        snapshot_installer_receive(host, message);
        return;
    }
    if (type == NK_FRAME_SHARD_REPLIES && relay_forward_replies(host->relay, from, message)) {
        return;
    }
    /* The batch needs its own arena, because it must stay valid while the handlers use the shared
     * arena to decode individual requests. */
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, 4 * NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__ShardRequests *batch = NULL;
    if (type == NK_FRAME_SHARD_REQUESTS) {
        batch = (const Norikv__Internal__V1__ShardRequests *)nk_unpack(
            &norikv__internal__v1__shard_requests__descriptor, message, &arena);
    }
    if (batch != NULL) {
        dispatch_batch(host, from, batch, &arena);
    } else {
        nk_counter_add(&host->metrics.dropped_frames, 1);
    }
    nk_arena_deinit(&arena);
}

/* Rejects a request because this store is fenced. If another node leads the shard, the response
 * redirects the gateway to that node. */
static void reject_fenced(struct host *host, struct caller caller, uint32_t shard)
{
    const char *leader = gossiped_leader(host, shard);
    if (leader[0] != '\0') {
        replies_not_leader(host->replies, caller, leader);
    } else {
        replies_add(host->replies, caller, NK_UNAVAILABLE, fencing_explanation(host), NULL);
    }
}

static bool is_overloaded(struct host *host, const struct request *request)
{
    return (host->pending.count >= NK_SHARDHOST_REQUESTS_MAX ||
            host_bytes(host) >= host->config->memory.pending_bytes) &&
           !scheduler_is_within_share(host, request);
}

/* Returns whether an attempt of an administrative call may be executed, and otherwise responds with
 * a nonce. The nonce is valid for one term of the affected shard, because another leader may
 * execute the retry of the call. The calls that a host serves affect at most the system shard. */
static bool admit_attempt(struct host *host, struct caller caller,
                          const Norikv__Internal__V1__ShardRequest *request)
{
    const struct operation *operation = operation_of(request->op);
    uint32_t shard = operation->serve_host != NULL   ? host->total_shards
                     : operation->find_shard != NULL ? operation->find_shard(host, request)
                                                     : request->shard;
    const struct replica *replica = shard < host->shard_count ? host->by_shard[shard] : NULL;
    uint64_t nonce;
    if (nk_attempts_admit(&host->attempts, host->env->random_seed,
                          replica != NULL ? replica->term : 0, host_now_us(host),
                          (struct nk_attempt){request->nonce, request->attempt}, &nonce)) {
        return true;
    }
    replies_require_nonce(host->replies, caller, nonce);
    return false;
}

static void dispatch_request(struct host *host, struct caller caller,
                             const Norikv__Internal__V1__ShardRequest *request)
{
    if (request->token != 0 && !admit_attempt(host, caller, request)) {
        return;
    }
    const struct operation *operation = operation_of(request->op);
    if (operation->always_served) {
        operation->serve_host(host, caller, request);
        return;
    }
    if (host->stopping && !has_other_replicas(host, request->shard)) {
        replies_add(host->replies, caller, NK_UNAVAILABLE, HOST_STOPPING_TEXT, NULL);
        return;
    }
    if (fencing_is_fenced(host)) {
        reject_fenced(host, caller, request->shard);
        return;
    }
    if (operation->serve_host != NULL) {
        operation->serve_host(host, caller, request);
        return;
    }
    uint32_t shard =
        operation->find_shard != NULL ? operation->find_shard(host, request) : request->shard;
    if (operation->serve_replica == NULL || shard >= host->shard_count) {
        replies_add(host->replies, caller, NK_INVALID, "unknown operation or shard", NULL);
        return;
    }
    uint64_t now_us = host_now_us(host);
    struct request accepted = {
        .caller = caller,
        .op = request->op,
        .received_us = now_us,
        .deadline_us = now_us + (uint64_t)request->timeout_ms * NK_US_PER_MS,
        .bytes = nk_bytes_of(request->request.data, request->request.len),
        .replica = host->by_shard[shard],
    };
    if (request_is_for_keyspace(&accepted)) {
        keyspace_outline_parse(accepted.bytes, request_is_write(&accepted), &accepted.outline);
    }
    if (caller.is_client || request_is_for_keyspace(&accepted)) {
        accepted.caller.tenant = nk_send_tenant_of(request_tenant(&accepted));
    }
    if (is_overloaded(host, &accepted)) {
        replies_add(host->replies, caller, NK_BUSY, "OVERLOADED: too many pending requests", NULL);
        return;
    }
    if (request->timeout_ms == 0) {
        /* The request has already expired, and the gateway reports the timeout itself. */
        return;
    }
    const char *leader = host->by_shard[shard] == NULL ? gossiped_leader(host, shard) : "";
    if (leader[0] == '\0') {
        initial_replicas_create(host, shard);
    }
    accepted.replica = host->by_shard[shard];
    if (accepted.replica != NULL) {
        if (caller.is_client) {
            load_count_request(&accepted);
        }
        schedule_request(&accepted);
    } else {
        replies_not_leader(host->replies, caller, leader);
    }
}

/* Returns the shard's leader according to gossip, or "" if it is unknown or is this node. */
static const char *gossiped_leader(const struct host *host, uint32_t id)
{
    const struct nk_cluster_shard *gossiped =
        nk_cluster_shard(nk_gossip_client_cluster(host->gossip_client), id);
    return gossiped != NULL && strcmp(gossiped->leader_node, host->config->node_id) != 0
               ? gossiped->leader_node
               : "";
}

/* Returns whether the shard has other replicas that can take over when this host shuts down. */
static bool has_other_replicas(const struct host *host, uint32_t id)
{
    const struct replica *replica = id < host->shard_count ? host->by_shard[id] : NULL;
    return replica != NULL && replica->state == REPLICA_RUNNING &&
           raft_current_configuration(replica->raft)->count > 1;
}

static void dispatch_to_replica(const struct request *request)
{
    struct replica *replica = request->replica;
    struct host *host = replica->host;
    if (replica->state != REPLICA_RUNNING) {
        replica_reject_request(replica, request->caller);
    } else if (!replica->is_leader && replica->may_lead && !request->read_index_applied) {
        await_leader(request);
    } else if (request_is_write(request) && !replica->is_leader) {
        replies_not_leader(host->replies, request->caller, replica_leader_node(replica));
    } else {
        operation_serve(request);
    }
}

/* The requests of operators and of other processes belong to no tenant, and do not wait. */
static void schedule_request(const struct request *request)
{
    if (request->caller.is_client || request_is_for_keyspace(request)) {
        scheduler_serve(request, dispatch_to_replica);
    } else {
        dispatch_to_replica(request);
    }
}

/* Queues a request until the replica's current or imminent election has finished. */
static void await_leader(const struct request *request)
{
    struct replica *replica = request->replica;
    struct host *host = replica->host;
    const char *message;

    /* An election requires a writable log. */
    enum nk_err err = group_commit_check_writable(host->group_commit, &message);
    if (err == NK_OK && replica_id_writer_lacks_space(replica)) {
        err = NK_NO_SPACE;
        message = disk_full_message(&host->disk);
    }
    if (err == NK_OK) {
        replica_await_leader(request);
    } else {
        replies_add(host->replies, request->caller, err, message, NULL);
    }
}

void dispatch_resume(struct host *host)
{
    struct pending *pending;
    while ((pending = work_queues_first_resumable(host)) != NULL) {
        pending_resume(pending);
        if (pending->request.deadline_us > host_now_us(host)) {
            schedule_request(&pending->request);
        }
        pending_free(&host->pending, &pending);
    }
}

bool dispatch_resume_tenants(struct host *host)
{
    bool resumed = keyspace_api_propose_steps(host);
    resumed |= inline_values_propose_steps(host);
    while (scheduler_resume(host, write_select_check(host), dispatch_to_replica)) {
        resumed = true;
    }
    return resumed;
}

uint64_t dispatch_next_us(const struct host *host)
{
    return scheduler_has_work(host, write_last_check(host)) ? 0 : UINT64_MAX;
}
