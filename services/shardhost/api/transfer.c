#include "services/shardhost/api/transfer.h"

#include "common/base/assert.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/cluster/replica_repair.h"
#include "services/shardhost/cluster/leader_balance.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/cluster/group_plan.h"

typedef Norikv__V1__ShardInfo shard_info;
typedef Norikv__V1__ShardReplica shard_replica;

#define ARENA_BYTES_MAX  ((size_t)(256 * NK_KIB))
#define LEAVE_US         (10 * NK_US_PER_SEC) /* then a caller is told what is still led here */
#define KEPT_REASONS_MAX ((size_t)8)

struct wish {
    const char *to;   /* the node that is to have a replica; "": none is named */
    bool leads;       /* and to lead */
    const char *from; /* whose replica gives its place to it; "": any */
};

static struct wish read_wish(const shard_info *wanted)
{
    struct wish wish = {.to = "", .from = ""};
    for (size_t i = 0; wanted != NULL && i < wanted->n_replicas; i++) {
        const shard_replica *replica = wanted->replicas[i];
        if (replica->leaving) {
            wish.from = replica->node_id;
        } else if (!wish.leads) { /* beside a leader the others mean nothing */
            wish.to = replica->node_id;
            wish.leads = replica->leader;
        }
    }
    return wish;
}

/* ---- Answers ---- */

static void refuse(const struct request *request, const char *why)
{
    replies_add(request->replica->host->replies, request->caller, NK_CONFLICT, why, NULL);
}

/* The gateway asks again, here or there. */
static void ask_again(const struct request *request, const char *node_id)
{
    replies_not_leader(request->replica->host->replies, request->caller, node_id);
}

/* This node leads. */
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

/* ---- The replica ---- */

/* The live store of the node; 0: there is none. */
static uint64_t store_of(const struct host *host, const char *node_id)
{
    const struct nk_cluster_member *member =
        nk_cluster_member(nk_member_cluster(host->member), node_id, "shardhost");
    bool alive =
        member != NULL && member->state == NK_MEMBER_ALIVE &&
        memcmp(member->cluster_id, host->identity.cluster_id, sizeof member->cluster_id) == 0;
    return strcmp(node_id, host->config->node_id) == 0 ? host->identity.store
           : alive                                     ? member->store
                                                       : 0;
}

/* Why store_of finds none. */
static const char *absence_of(const struct host *host, const char *node_id)
{
    return nk_cluster_member(nk_member_cluster(host->member), node_id, "shardhost") != NULL
               ? "the node is not alive"
               : "the cluster has no node of that name";
}

/* The member on the node, but not on the store `except`; NULL: there is none. */
static const struct raft_member *find_on(const struct replica *replica, const char *node_id,
                                         uint64_t except)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (member->store != except && node_id[0] != '\0' &&
            strcmp(peer_addresses_resolve_node(replica->host, member->store), node_id) == 0) {
            return member;
        }
    }
    return NULL;
}

static const struct raft_member *find_at(const struct replica *replica, uint64_t store)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        if (members->members[i].store == store) {
            return &members->members[i];
        }
    }
    return NULL;
}

/* A voter that does not answer goes first: the group is no weaker without it. */
static uint64_t choose_leaving(const struct replica *replica, uint64_t to,
                               const struct placement_plan *now)
{
    const struct host *host = replica->host;
    for (size_t i = 0; i < now->count; i++) {
        uint64_t store = now->replicas[i].store;
        if (now->replicas[i].voter && store != host->identity.store &&
            !peers_heard(host->peers, store)) {
            return store;
        }
    }
    return placement_displaced(replica->shard_id, to, now->replicas, now->count);
}

/* The store `to` gets a replica; `leaving`, or any, gives its place to it. */
static void move(const struct request *request, uint64_t to, const struct raft_member *leaving)
{
    struct replica *replica = request->replica;
    struct placement_plan now;
    if (group_plan_current(replica->raft, &now)) { /* else a change is under way */
        replica_repair_move(
            replica, leaving != NULL ? leaving->store : choose_leaving(replica, to, &now), to);
    }
    ask_again(request, replica->host->config->node_id);
}

/* There is a replica on the store `to` that votes. */
static void lead(const struct request *request, const struct wish *wish,
                 const struct raft_member *there)
{
    if (!wish->leads || there->store == request->replica->host->identity.store) {
        reply_members(request);
    } else {
        (void)!replica_transfer(request->replica, there->id); /* the next attempt tries again */
        ask_again(request, wish->to);
    }
}

static void serve(const struct request *request, const struct wish *wish)
{
    const struct replica *replica = request->replica;
    const struct host *host = replica->host;
    uint64_t to = store_of(host, wish->to);
    const struct raft_member *there = to != 0 ? find_at(replica, to) : NULL;
    const struct raft_member *leaving = find_on(replica, wish->from, to);
    size_t count = raft_current_configuration(replica->raft)->count;
    bool is_copy = there != NULL && leaving == NULL &&
                   count <= replica_replication_factor(replica); /* not of a move */
    if (to == 0) {
        refuse(request, absence_of(host, wish->to));
    } else if (there != NULL && there->before == RAFT_VOTER && there->after == RAFT_VOTER) {
        if (leaving != NULL) {
            refuse(request, "the node has a replica of the shard already");
        } else {
            lead(request, wish, there);
        }
    } else if (is_copy && wish->leads && count == 2) {
        refuse(request, "the node has no replica of the shard that votes");
    } else if (is_copy) {
        ask_again(request, host->config->node_id); /* it gets its vote when it has caught up */
    } else if (there == NULL && membership_registry(host) != NULL &&
               membership_store_state(host, to) != NK_STORE_ACTIVE) {
        refuse(request, "the node is not an active member of the cluster");
    } else if (there == NULL && leaving == NULL && wish->from[0] != '\0') {
        refuse(request, "the node that is to leave has no replica of the shard");
    } else if (there == NULL && leaving == NULL && count < replica_replication_factor(replica)) {
        /* The repair comes first. A move would evict a healthy voter from a group that is already
         * under-replicated. */
        ask_again(request, host->config->node_id);
    } else {
        move(request, to, leaving);
    }
}

void transfer_serve_shard(const struct request *request)
{
    const struct replica *replica = request->replica;
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_BYTES_MAX / 16, ARENA_BYTES_MAX);
    struct wish wish = read_wish(
        (const shard_info *)nk_unpack(&norikv__v1__shard_info__descriptor, request->bytes, &arena));
    if (wish.to[0] == '\0') {
        replies_add(replica->host->replies, request->caller, NK_INVALID, "no replica is named",
                    NULL);
    } else if (!replica->leads || replica->transferring) {
        ask_again(request, replica_leader_node(replica));
    } else {
        serve(request, &wish);
    }
    nk_arena_deinit(&arena);
}

/* ---- All leaderships of a node ---- */

/* Shards that are led here for the same reason. */
struct kept {
    const char *reason;
    struct nk_buf shards; /* uint32_t, rising */
};

static void keep(struct kept *kept, size_t *count, const char *reason, uint32_t shard)
{
    size_t i = 0;
    while (i < *count && strcmp(kept[i].reason, reason) != 0) {
        i++;
    }
    if (i == *count) {
        NK_ASSERT(i < KEPT_REASONS_MAX);
        kept[(*count)++] = (struct kept){.reason = reason};
    }
    nk_buf_append(&kept[i].shards, nk_bytes_of(&shard, sizeof shard));
}

static void reply_leads(const struct host *host, struct caller caller)
{
    struct kept kept[KEPT_REASONS_MAX];
    Norikv__V1__KeptShards messages[KEPT_REASONS_MAX];
    Norikv__V1__KeptShards *pointers[KEPT_REASONS_MAX];
    Norikv__V1__TransferNodeResponse response = NORIKV__V1__TRANSFER_NODE_RESPONSE__INIT;
    size_t leads = host->totals.leader_count;
    response.handed_over = (uint32_t)(leader_balance_drain(host).leader_count -
                                      nk_min_size(leader_balance_drain(host).leader_count, leads));
    response.kept = pointers;
    for (uint32_t id = 0; leader_balance_drain(host).since_us != 0 && id < host->total_shards;
         id++) {
        if (host->by_id[id] != NULL && host->by_id[id]->leads) {
            keep(kept, &response.n_kept, leader_balance_obstacle(host->by_id[id]), id);
        }
    }
    for (size_t i = 0; i < response.n_kept; i++) {
        norikv__v1__kept_shards__init(&messages[i]);
        messages[i].reason = (char *)(uintptr_t)kept[i].reason;
        messages[i].shards = (uint32_t *)(void *)kept[i].shards.data;
        messages[i].n_shards = kept[i].shards.size / sizeof(uint32_t);
        pointers[i] = &messages[i];
    }
    replies_add(host->replies, caller, NK_OK, NULL, &response.base);
    for (size_t i = 0; i < response.n_kept; i++) {
        nk_buf_deinit(&kept[i].shards);
    }
}

/* The request is for this node. */
static void leave(struct host *host, struct caller caller, bool may_lead)
{
    uint64_t now_us = host_now_us(host);
    leader_balance_set_draining(host, !may_lead);
    bool over = may_lead || host->totals.leader_count == 0 ||
                now_us >= leader_balance_drain(host).since_us + LEAVE_US;
    if (over) {
        reply_leads(host, caller);
    } else {
        replies_not_leader(host->replies, caller, host->config->node_id);
    }
}

void transfer_serve_node(struct host *host, struct caller caller, struct nk_bytes message)
{
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_BYTES_MAX / 16, ARENA_BYTES_MAX);
    const Norikv__V1__TransferNodeRequest *request =
        (const Norikv__V1__TransferNodeRequest *)nk_unpack(
            &norikv__v1__transfer_node_request__descriptor, message, &arena);
    if (request == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "no node is named", NULL);
    } else if (store_of(host, request->node_id) == 0) {
        replies_add(host->replies, caller, NK_CONFLICT, absence_of(host, request->node_id), NULL);
    } else if (strcmp(request->node_id, host->config->node_id) != 0) {
        replies_not_leader(host->replies, caller, request->node_id);
    } else {
        leave(host, caller, request->may_lead);
    }
    nk_arena_deinit(&arena);
}
