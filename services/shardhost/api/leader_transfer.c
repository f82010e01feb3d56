#include "services/shardhost/api/leader_transfer.h"

#include "common/base/assert.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/api/manual_move.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/control/group_plan.h"

typedef Norikv__V1__ShardInfo shard_info;
typedef Norikv__V1__ShardReplica shard_replica;

#define ARENA_BYTES_MAX  ((size_t)(256 * NK_KIB))

/* How long a drain may take before the response lists the shards that this host still leads. */
#define DRAIN_TIMEOUT_US (10 * NK_US_PER_SEC)
#define REASONS_MAX      ((size_t)8)

struct transfer_target {
    /* The node that should have a replica, or "". */
    const char *to;

    /* Whether that node should also become the leader. */
    bool becomes_leader;

    /* The node whose replica is replaced, or "" for any node. */
    const char *from;
};

static struct transfer_target parse_transfer_target(const shard_info *info)
{
    struct transfer_target target = {.to = "", .from = ""};
    for (size_t i = 0; info != NULL && i < info->n_replicas; i++) {
        const shard_replica *replica = info->replicas[i];
        if (replica->leaving) {
            target.from = replica->node_id;
        } else if (!target.becomes_leader) {
            /* Once a leader is named, the other replicas in the request are ignored. */
            target.to = replica->node_id;
            target.becomes_leader = replica->leader;
        }
    }
    return target;
}

/* ---- Responses ---- */

static void reject_transfer(const struct request *request, const char *message)
{
    replies_add(request->replica->host->replies, request->caller, NK_CONFLICT, message, NULL);
}

/* Makes the gateway retry the request at `node_id`, which may be this node. */
static void redirect_transfer(const struct request *request, const char *node_id)
{
    replies_not_leader(request->replica->host->replies, request->caller, node_id);
}

/* Responds with the group's members. This replica must be the leader. */
static void reply_members(const struct request *request)
{
    struct replica *replica = request->replica;
    struct host *host = replica->host;
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    shard_replica replicas[RAFT_MEMBERS_MAX];
    shard_replica *pointers[RAFT_MEMBERS_MAX];
    shard_info info = NORIKV__V1__SHARD_INFO__INIT;
    info.id = replica->shard_id;
    info.replicas = pointers;
    for (size_t i = 0; i < members->count; i++) {
        const char *node_id = peer_addresses_resolve_node(host, members->members[i].store);
        if (node_id[0] != '\0') {
            shard_replica *entry = &replicas[info.n_replicas];
            norikv__v1__shard_replica__init(entry);
            entry->node_id = (char *)(uintptr_t)node_id;
            entry->leader = members->members[i].store == host->identity.store;
            pointers[info.n_replicas++] = entry;
        }
    }
    replies_add(host->replies, request->caller, NK_OK, NULL, &info.base);
}

/* ---- Transferring a shard ---- */

/* Returns the node's store, or 0 if the node is not alive. */
static uint64_t live_store_of(const struct host *host, const char *node_id)
{
    const struct nk_cluster_member *member =
        nk_cluster_member(nk_gossip_client_cluster(host->gossip_client), node_id, "shardhost");
    bool alive =
        member != NULL && member->state == NK_MEMBER_ALIVE &&
        memcmp(member->cluster_id, host->identity.cluster_id, sizeof member->cluster_id) == 0;
    return strcmp(node_id, host->config->node_id) == 0 ? host->identity.store
           : alive                                     ? member->store
                                                       : 0;
}

/* Returns whether the group is moving a replica to the node. */
static bool is_move_target(const struct replica *replica, const char *node_id)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; members->leaving != 0 && i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (member->after == RAFT_LEARNER &&
            strcmp(peer_addresses_resolve_node(replica->host, member->store), node_id) == 0) {
            return true;
        }
    }
    return false;
}

/* Returns the error message for a node that has no live store. */
static const char *missing_store_message(const struct host *host, const char *node_id)
{
    return nk_cluster_member(nk_gossip_client_cluster(host->gossip_client), node_id, "shardhost") !=
                   NULL
               ? "the node is not alive"
               : "the cluster has no node with that ID";
}

/* Returns whether a transfer to the member has to wait. The transfer itself waits for entries that
 * the member lacks, but not for entries that it has yet to apply. */
static bool must_catch_up(const struct replica *replica, const struct raft_member *member)
{
    return raft_needs_snapshot(replica->raft, member->id) ||
           (raft_applied(replica->raft, member->id) < raft_match(replica->raft, member->id) &&
            !group_plan_is_caught_up(replica, member));
}

/* Transfers leadership to the voter `target_member` if the request calls for it. */
static void transfer_leadership(const struct request *request, const struct transfer_target *target,
                                const struct raft_member *target_member)
{
    if (!target->becomes_leader || target_member->store == request->replica->host->identity.store) {
        reply_members(request);
    } else if (must_catch_up(request->replica, target_member)) {
        /* The replica cannot lead until it has been repaired or has caught up. */
        redirect_transfer(request, request->replica->host->config->node_id);
    } else {
        /* If the transfer fails, the gateway's next attempt repeats it. */
        (void)replica_transfer_leadership(request->replica, target_member->id);
        redirect_transfer(request, target->to);
    }
}

static void advance_transfer(const struct request *request, const struct transfer_target *target)
{
    const struct host *host = request->replica->host;
    const struct manual_move move = {
        .to = live_store_of(host, target->to),
        .from_node = target->from,
        .becomes_leader = target->becomes_leader,
    };
    if (move.to == 0 && is_move_target(request->replica, target->to)) {
        /* The move resumes if the node returns before the copy is canceled. */
        redirect_transfer(request, host->config->node_id);
        return;
    }
    if (move.to == 0) {
        reject_transfer(request, missing_store_message(host, target->to));
        return;
    }
    const struct raft_member *voter;
    const char *message;
    enum nk_err err = manual_move_advance(request->replica, &move, &voter, &message);
    if (err == NK_OK) {
        transfer_leadership(request, target, voter);
    } else if (err == NK_CONFLICT) {
        reject_transfer(request, message);
    } else {
        redirect_transfer(request, host->config->node_id);
    }
}

void leader_transfer_serve_shard(const struct request *request)
{
    const struct replica *replica = request->replica;
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_BYTES_MAX / 16, ARENA_BYTES_MAX);
    struct transfer_target target = parse_transfer_target(
        (const shard_info *)nk_unpack(&norikv__v1__shard_info__descriptor, request->bytes, &arena));
    if (target.to[0] == '\0') {
        replies_add(replica->host->replies, request->caller, NK_INVALID,
                    "the request does not specify a replica", NULL);
    } else if (!replica->is_leader || replica->transferring) {
        redirect_transfer(request, replica_leader_node(replica));
    } else {
        advance_transfer(request, &target);
    }
    nk_arena_deinit(&arena);
}

/* ---- Draining a node ---- */

/* The shards whose leadership could not be transferred for the same reason. */
struct remaining_leaders {
    const char *reason;

    /* An array of uint32_t in ascending order. */
    struct nk_buf shards;
};

static void add_remaining_leader(struct remaining_leaders *remaining, size_t *count,
                                 const char *reason, uint32_t shard)
{
    size_t i = 0;
    while (i < *count && strcmp(remaining[i].reason, reason) != 0) {
        i++;
    }
    if (i == *count) {
        NK_ASSERT(i < REASONS_MAX);
        remaining[(*count)++] = (struct remaining_leaders){.reason = reason};
    }
    nk_buf_append(&remaining[i].shards, nk_bytes_of(&shard, sizeof shard));
}

static void reply_drain_status(const struct host *host, struct caller caller)
{
    struct remaining_leaders remaining[REASONS_MAX];
    Norikv__V1__RemainingShards messages[REASONS_MAX];
    Norikv__V1__RemainingShards *pointers[REASONS_MAX];
    Norikv__V1__TransferNodeResponse response = NORIKV__V1__TRANSFER_NODE_RESPONSE__INIT;
    size_t leader_count = host->totals.leader_count;
    response.transferred_count =
        (uint32_t)(evacuation_drain(host).leader_count -
                   nk_min_size(evacuation_drain(host).leader_count, leader_count));
    response.remaining = pointers;
    for (uint32_t id = 0; evacuation_drain(host).since_us != 0 && id < host->total_shards; id++) {
        if (host->by_shard[id] != NULL && host->by_shard[id]->is_leader) {
            add_remaining_leader(remaining, &response.n_remaining,
                                 evacuation_blocked_reason(host->by_shard[id]), id);
        }
    }
    for (size_t i = 0; i < response.n_remaining; i++) {
        norikv__v1__remaining_shards__init(&messages[i]);
        messages[i].reason = (char *)(uintptr_t)remaining[i].reason;
        messages[i].shards = (uint32_t *)(void *)remaining[i].shards.data;
        messages[i].n_shards = remaining[i].shards.size / sizeof(uint32_t);
        pointers[i] = &messages[i];
    }
    replies_add(host->replies, caller, NK_OK, NULL, &response.base);
    for (size_t i = 0; i < response.n_remaining; i++) {
        nk_buf_deinit(&remaining[i].shards);
    }
}

/* Starts or cancels the drain of this node. */
static void drain_node(struct host *host, struct caller caller, bool may_lead)
{
    uint64_t now_us = host_now_us(host);
    evacuation_set_draining(host, !may_lead);
    bool finished = may_lead || host->totals.leader_count == 0 ||
                    now_us >= evacuation_drain(host).since_us + DRAIN_TIMEOUT_US;
    if (finished) {
        reply_drain_status(host, caller);
    } else {
        replies_not_leader(host->replies, caller, host->config->node_id);
    }
}

bool leader_transfer_require_node(struct host *host, struct caller caller, const char *node_id)
{
    if (strcmp(node_id, host->config->node_id) == 0) {
        return true;
    }
    if (live_store_of(host, node_id) == 0) {
        replies_add(host->replies, caller, NK_CONFLICT, missing_store_message(host, node_id), NULL);
    } else {
        replies_not_leader(host->replies, caller, node_id);
    }
    return false;
}

void leader_transfer_serve_node(struct host *host, struct caller caller, struct nk_bytes message)
{
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_BYTES_MAX / 16, ARENA_BYTES_MAX);
    const Norikv__V1__TransferNodeRequest *request =
        (const Norikv__V1__TransferNodeRequest *)nk_unpack(
            &norikv__v1__transfer_node_request__descriptor, message, &arena);
    if (request == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "the request does not specify a node", NULL);
    } else if (leader_transfer_require_node(host, caller, request->node_id)) {
        drain_node(host, caller, request->may_lead);
    }
    nk_arena_deinit(&arena);
}
