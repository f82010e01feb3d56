#include "peers.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/bus/bus.h"
#include "proto/frame.h"

#define REQUEST_INTERVAL_US     NK_US_PER_SEC

/* The retry interval while a link is not connected. */
#define RETRY_INTERVAL_US       (50 * NK_US_PER_MS)
#define SUBSCRIPTION_TIMEOUT_US (3 * REQUEST_INTERVAL_US)

/* The memory limit for decoding one message. */
#define UPDATE_MEMORY_MAX       ((size_t)(64 * NK_MIB))

/* The gossip process of another node. */
struct peer {
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    struct nk_endpoint address;
    uint16_t bus_port;
    enum nk_member_state state;

    /* The bus connection, or 0 if there is no link. */
    nk_peer link;

    /* The peer's registrations, or NULL if there is no link. */
    struct nk_cluster *cluster;
    uint64_t request_due_us;
    uint64_t link_opened_us;

    /* Set if a live process that this peer reported was ignored or overwritten, because a process
     * with the same node ID and role was still registered with another gossip process. The peer
     * sends only changes and will not repeat the record, so a new snapshot must be requested. */
    bool has_conflict;
};

/* A peer that subscribes to the local registrations. */
struct subscriber {
    nk_peer connection;
    uint64_t until_us;

    /* The sequence number of the last delta sent before the subscriber's last request. */
    uint64_t sequence;
    bool needs_snapshot;
};

struct gossip_peers {
    const struct nk_env *env;
    struct nk_bus *bus;
    struct gossip_processes *processes;
    struct gossip_epoch *epoch;
    struct gossip_resolver *resolver;

    /* Maps a node ID to a struct peer. */
    struct nk_map peers;

    /* Maps a connection to a struct subscriber. */
    struct nk_map subscribers;
    struct nk_arena arena;
    struct nk_buf frame;
};

void gossip_peers_open(const struct nk_service_context *context, struct gossip_processes *processes,
                       struct gossip_epoch *epoch, struct gossip_resolver *resolver,
                       struct gossip_peers **out_peers)
{
    struct gossip_peers *peers = nk_alloc_zero(1, sizeof *peers);
    peers->env = context->env;
    peers->bus = context->bus;
    peers->processes = processes;
    peers->epoch = epoch;
    peers->resolver = resolver;
    nk_map_init(&peers->peers);
    nk_map_init(&peers->subscribers);
    nk_arena_init(&peers->arena, 64 * NK_KIB, UPDATE_MEMORY_MAX);
    nk_buf_init(&peers->frame);
    *out_peers = peers;
}

static void free_all(struct nk_map *map)
{
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(map, &position)) != NULL) {
        nk_free(entry->value);
    }
    nk_map_deinit(map);
}

/* Closes the link and discards the cached registrations, so that the next link fetches a
 * snapshot. */
static void close_link(struct gossip_peers *peers, struct peer *peer)
{
    peers->env->net.ops->close(peers->env->net.ctx, peer->link);
    peer->link = 0;
    peer->request_due_us = 0;
    nk_cluster_free(&peer->cluster);
}

void gossip_peers_close(struct gossip_peers **peers_p)
{
    if (peers_p == NULL || *peers_p == NULL) {
        return;
    }
    struct gossip_peers *peers = *peers_p;
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&peers->peers, &position)) != NULL) {
        close_link(peers, entry->value);
    }
    free_all(&peers->peers);
    free_all(&peers->subscribers);
    nk_arena_deinit(&peers->arena);
    nk_buf_deinit(&peers->frame);
    nk_free(peers);
    *peers_p = NULL;
}

/* ---- Membership events ---- */

static struct peer *peer_of(struct gossip_peers *peers, const struct swim_member *member)
{
    struct nk_bytes key = nk_bytes_of_string(member->node_id);
    struct peer *peer = nk_map_get(&peers->peers, key);
    if (peer == NULL) {
        peer = nk_alloc_zero(1, sizeof *peer);
        memcpy(peer->node_id, member->node_id, sizeof peer->node_id);
        (void)nk_map_put(&peers->peers, key, peer);
    }
    return peer;
}

/* Requests a snapshot from each peer that lists a process as alive, after its supposed owner has
 * dropped it or failed. A late update from that owner may have overwritten the record of the new
 * owner. */
static void refetch_from_other_owners(void *ctx, const struct nk_cluster_member *member)
{
    struct gossip_peers *peers = ctx;
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&peers->peers, &position)) != NULL) {
        struct peer *peer = entry->value;
        const struct nk_cluster_member *listed =
            peer->cluster != NULL ? nk_cluster_member(peer->cluster, member->node_id, member->role)
                                  : NULL;
        peer->has_conflict |= listed != NULL && listed->state != NK_MEMBER_FAILED;
    }
}

static void refetch_processes_of(struct gossip_peers *peers, const struct peer *owner)
{
    size_t position = 0;
    const struct gossip_registration *each;
    while ((each = gossip_process_table_next(&peers->processes->table, &position)) != NULL) {
        if (strcmp(each->owner, owner->node_id) == 0) {
            refetch_from_other_owners(peers, &each->member);
        }
    }
}

void gossip_peers_changed(struct gossip_peers *peers, const struct swim_member *member,
                          uint64_t now_us)
{
    static const enum nk_member_state states[] = {
        [SWIM_STATE_ALIVE] = NK_MEMBER_ALIVE,
        [SWIM_STATE_SUSPECT] = NK_MEMBER_SUSPECT,
        [SWIM_STATE_FAILED] = NK_MEMBER_FAILED,
        [SWIM_STATE_REMOVED] = NK_MEMBER_FAILED,
    };
    struct peer *peer = peer_of(peers, member);
    peer->state = states[member->state];
    bool moved =
        !nk_endpoint_equal(&peer->address, &member->address) || peer->bus_port != member->bus_port;
    peer->address = member->address;
    peer->bus_port = member->bus_port;
    if (moved || peer->state == NK_MEMBER_FAILED) {
        close_link(peers, peer);
    }
    gossip_processes_owner_changed(peers->processes, peer->node_id, peer->state, now_us);
    if (peer->state == NK_MEMBER_FAILED) {
        refetch_processes_of(peers, peer);
    }
    if (member->state == SWIM_STATE_REMOVED) {
        (void)nk_map_remove(&peers->peers, nk_bytes_of_string(peer->node_id));
        nk_free(peer);
    }
}

/* ---- Fetching remote registrations ---- */

static bool open_link(struct gossip_peers *peers, struct peer *peer, uint64_t now_us)
{
    const struct nk_net *net = &peers->env->net;
    if (peer->link == 0) {
        char address[NK_NODE_BUS_ADDRESS_BYTES];
        nk_cluster_node_bus_address(&peer->address, peer->bus_port, address);
        if (nk_net_connect(net, address, nk_process_name_of("gossip", peer->node_id, 0),
                           &peer->link) != NK_OK) {
            peer->link = 0;
            return false;
        }
        peer->link_opened_us = now_us;
        nk_cluster_new(&peer->cluster);
    }
    return true;
}

static void send_state_request(struct gossip_peers *peers, struct peer *peer, uint64_t now_us)
{
    const struct nk_net *net = &peers->env->net;
    peer->request_due_us = now_us + RETRY_INTERVAL_US;
    if (!open_link(peers, peer, now_us)) {
        return;
    }
    if (peer->has_conflict) {
        peer->has_conflict = false;
        nk_cluster_free(&peer->cluster);
        nk_cluster_new(&peer->cluster);
    }
    Norikv__Internal__V1__GossipStateRequest message;
    norikv__internal__v1__gossip_state_request__init(&message);
    message.publisher = nk_cluster_publisher(peer->cluster);
    message.sequence = nk_cluster_sequence(peer->cluster);
    message.epoch_seen = peers->epoch->last;
    nk_buf_clear(&peers->frame);
    nk_frame_pack(&peers->frame, NK_FRAME_GOSSIP_STATE_REQUEST, &message.base);
    if (net->ops->send(net->ctx, peer->link, nk_buf_bytes(&peers->frame)) == NK_OK) {
        peer->request_due_us = now_us + REQUEST_INTERVAL_US;
    }
}

void gossip_peers_refetch(struct gossip_peers *peers)
{
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&peers->peers, &position)) != NULL) {
        struct peer *peer = entry->value;
        if (peer->cluster != NULL) {
            nk_cluster_free(&peer->cluster);
            nk_cluster_new(&peer->cluster);
            peer->request_due_us = 0;
        }
    }
}

bool gossip_peers_connecting(const struct gossip_peers *peers, uint64_t now_us)
{
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&peers->peers, &position)) != NULL) {
        const struct peer *peer = entry->value;
        if (peer->state == NK_MEMBER_ALIVE && peer->cluster != NULL &&
            nk_cluster_publisher(peer->cluster) == 0 &&
            now_us < peer->link_opened_us + NK_LINK_SETUP_TIMEOUT_MS * NK_US_PER_MS) {
            return true;
        }
    }
    return false;
}

bool gossip_peers_reject_foreign(struct gossip_peers *peers, const struct nk_cluster_member *member)
{
    bool foreign = nk_bus_is_foreign(peers->bus, member->cluster_id);
    if (foreign) {
        nk_bus_reject_process(peers->bus, member->cluster_id,
                              nk_process_name_of(member->role, member->node_id, member->store));
    }
    return foreign;
}

/* Imports a remote registration. An ipc:// bus address is only valid on its own machine, so it is
 * replaced with the peer's IP address. */
static void import_member(struct gossip_peers *peers, struct peer *peer,
                          const Norikv__Internal__V1__Member *message, uint64_t now_us)
{
    struct nk_cluster_member member;
    enum nk_err err = nk_cluster_member_read(message, &member);

    /* nk_cluster_update has already validated the message. */
    NK_ASSERT(err == NK_OK);
    if (gossip_peers_reject_foreign(peers, &member)) {
        return;
    }
    if (nk_bus_is_banned(peers->bus, member.store)) {
        /* The record must not displace the shardhost that has replaced the banned store. */
        const struct gossip_registration *known =
            gossip_process_table_find(&peers->processes->table, member.node_id, member.role);
        if (known == NULL || known->member.store != member.store) {
            return;
        }
        member.state = NK_MEMBER_FAILED;
    }

    /* A peer also sends the records of failed gossip processes that it has loaded from disk. */
    if (strcmp(member.role, "gossip") == 0 && strcmp(member.node_id, peer->node_id) == 0) {
        member.gossip_address = peer->address;
    }
    if (strncmp(member.bus_address, "ipc:", 4) == 0) {
        memset(member.bus_address, 0, sizeof member.bus_address);
        nk_cluster_node_bus_address(&peer->address, member.bus_port, member.bus_address);
    }

    /* If the host name has not been resolved yet, the member is fetched again when the lookup
     * completes. */
    (void)gossip_resolver_member(peers->resolver, &member, now_us);
    if (member.state < peer->state) {
        member.state = peer->state;
    }
    if (!gossip_processes_learn(peers->processes, peer->node_id, &member, now_us)) {
        peer->has_conflict |= member.state != NK_MEMBER_FAILED;
    }
}

static void apply_update(struct gossip_peers *peers, struct peer *peer,
                         const Norikv__Internal__V1__StateUpdate *update, uint64_t now_us)
{
    /* SWIM admits the gossip process of a banned store if its packets do not include the store. */
    if (nk_bus_is_banned(peers->bus, gossip_local_store(peer->cluster, peer->node_id))) {
        gossip_processes_owner_changed(peers->processes, peer->node_id, NK_MEMBER_FAILED, now_us);
        return;
    }
    for (size_t i = 0; i < update->n_members; i++) {
        import_member(peers, peer, update->members[i], now_us);
    }
    if (update->snapshot || update->n_removed > 0) {
        gossip_processes_orphan_missing(peers->processes, peer->node_id, peer->cluster, now_us,
                                        refetch_from_other_owners, peers);
    }
    /* Ignore the peer's shards until this process has joined a cluster, because it may end up
     * joining a different cluster than the peer. The view keeps the report with the highest term
     * for each shard, so shards from the wrong cluster could never be removed. */
    if (memcmp(nk_bus_last_identity(peers->bus)->cluster_id, nk_bus_cluster_id(peers->bus),
               NK_CLUSTER_ID_BYTES) != 0 &&
        !nk_bus_has_cluster(peers->bus)) {
        return;
    }
    for (size_t i = 0; i < update->n_shards; i++) {
        struct nk_cluster_shard shard;
        enum nk_err err = nk_cluster_shard_read(update->shards[i], &shard);
        NK_ASSERT(err == NK_OK);
        gossip_processes_learn_shard(peers->processes, peer->node_id, &shard);
    }
}

static struct peer *peer_at(const struct gossip_peers *peers, nk_peer link)
{
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&peers->peers, &position)) != NULL) {
        struct peer *peer = entry->value;
        if (peer->link == link && link != 0) {
            return peer;
        }
    }
    return NULL;
}

bool gossip_peers_receive_update(struct gossip_peers *peers, nk_peer from, struct nk_bytes message,
                                 uint64_t now_us)
{
    struct peer *peer = peer_at(peers, from);
    if (peer == NULL) {
        return false;
    }
    const Norikv__Internal__V1__StateUpdate *update =
        (const Norikv__Internal__V1__StateUpdate *)nk_unpack(
            &norikv__internal__v1__state_update__descriptor, message, &peers->arena);
    if (update != NULL && update->snapshot &&
        update->publisher != nk_cluster_publisher(peer->cluster)) {
        /* The peer has restarted, so its sequence numbers start at 1 again. */
        nk_cluster_free(&peer->cluster);
        nk_cluster_new(&peer->cluster);
    }
    enum nk_err err = update != NULL ? nk_cluster_update(peer->cluster, update) : NK_INVALID;
    if (err == NK_OK) {
        apply_update(peers, peer, update, now_us);
    } else if (err == NK_NOT_FOUND) {
        /* An earlier delta was lost, so request a snapshot immediately. */
        peer->request_due_us = 0;
    }
    nk_arena_reset(&peers->arena);
    return err != NK_INVALID;
}

/* ---- Serving local registrations ---- */

/* If a request does not acknowledge the deltas sent before the previous request, a delta was lost
 * and the subscriber needs a snapshot. */
bool gossip_peers_receive_request(struct gossip_peers *peers, nk_peer from, struct nk_bytes message,
                                  uint64_t now_us)
{
    const Norikv__Internal__V1__GossipStateRequest *request =
        (const Norikv__Internal__V1__GossipStateRequest *)nk_unpack(
            &norikv__internal__v1__gossip_state_request__descriptor, message, &peers->arena);
    struct subscriber *subscriber = nk_map_get(&peers->subscribers, nk_map_key_u64(&from));
    bool accepted = request != NULL && gossip_epoch_observe(peers->epoch, request->epoch_seen) &&
                    (subscriber != NULL || peers->subscribers.count < NK_MEMBERS_MAX);
    if (accepted) {
        const struct nk_cluster *own = gossip_view_cluster(peers->processes->own);
        if (subscriber == NULL) {
            subscriber = nk_alloc_zero(1, sizeof *subscriber);
            subscriber->connection = from;
            (void)nk_map_put(&peers->subscribers, nk_map_key_u64(&from), subscriber);
        }
        subscriber->until_us = now_us + SUBSCRIPTION_TIMEOUT_US;
        subscriber->needs_snapshot |= request->publisher != peers->processes->self.incarnation ||
                                      request->sequence < subscriber->sequence;
        subscriber->sequence = nk_cluster_sequence(own);
    }
    nk_arena_reset(&peers->arena);
    return accepted;
}

static void send_frame(struct gossip_peers *peers, bool is_snapshot)
{
    const struct nk_net *net = &peers->env->net;
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&peers->subscribers, &position)) != NULL) {
        struct subscriber *subscriber = entry->value;
        if (subscriber->needs_snapshot == is_snapshot) {
            /* Send errors are ignored because the next request reveals the gap. */
            (void)net->ops->send(net->ctx, subscriber->connection, nk_buf_bytes(&peers->frame));
            subscriber->needs_snapshot = false;
        }
    }
}

static bool expire_subscribers(struct gossip_peers *peers, uint64_t now_us)
{
    bool snapshot_needed = false;
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&peers->subscribers, &position)) != NULL) {
        struct subscriber *subscriber = entry->value;
        if (now_us >= subscriber->until_us) {
            (void)nk_map_remove(&peers->subscribers, nk_map_key_u64(&subscriber->connection));
            nk_free(subscriber);
        } else {
            snapshot_needed |= subscriber->needs_snapshot;
        }
    }
    return snapshot_needed;
}

static void replicate_changes(struct gossip_peers *peers, uint64_t now_us)
{
    struct gossip_view *own = peers->processes->own;
    bool snapshot_needed = expire_subscribers(peers, now_us);
    while (gossip_view_changed(own)) {
        nk_buf_clear(&peers->frame);
        gossip_view_delta(own, nk_cluster_epoch(gossip_view_cluster(own)) + 1, &peers->frame);
        send_frame(peers, false);
    }
    if (snapshot_needed) {
        nk_buf_clear(&peers->frame);
        (void)gossip_view_snapshot(own, &peers->frame);
        send_frame(peers, true);
    }
}

uint64_t gossip_peers_tick(struct gossip_peers *peers, uint64_t now_us)
{
    uint64_t next_us = UINT64_MAX;
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&peers->peers, &position)) != NULL) {
        struct peer *peer = entry->value;
        if (peer->state == NK_MEMBER_FAILED || peer->bus_port == 0) {
            continue;
        }
        if (now_us >= peer->request_due_us) {
            send_state_request(peers, peer, now_us);
        }
        next_us = nk_min_u64(next_us, peer->request_due_us);
    }
    replicate_changes(peers, now_us);
    return next_us;
}
