/* Tests several gossip roles that exchange frames and datagrams in memory. The test acts as the
 * shardhosts that register with them. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/service/version.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/gossip/gossip.h"
#include "services/gossip/process_table.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(gossip_nodes, .timeout = 60);

#define NODES         3
#define BUS_PORT      9000
#define STEP_MS       20
#define DATAGRAMS_MAX 64
#define DATAGRAM_MAX  1200

/* A name whose lookup never completes. */
#define HANGING_SEED  "hanging.example:7447"

static const struct nk_role_ops *const ops = &gossip_role_ops;

struct datagram {
    size_t from;
    size_t size;
    uint8_t bytes[DATAGRAM_MAX];
};

struct cluster;

struct node {
    struct cluster *cluster;
    size_t number;
    char node_id[8];
    struct fake_env fake;

    /* NULL while the node is stopped. */
    void *role;

    /* The incoming link from each other node, or 0 if it has not been used yet. */
    nk_peer incoming_links[NODES];

    /* The connection of the local processes that the test simulates. */
    nk_peer client;

    /* The incarnation of the node's shardhost, or 0 if it has no shardhost. */
    uint64_t shardhost;

    /* The store ID and the cluster ID of the shardhost. */
    uint8_t data;
    uint8_t cluster_id[16];

    /* The cluster version and the banned store that the shardhost publishes, or zeros. */
    uint32_t release;
    uint32_t cluster_version;
    uint64_t banned_store;

    /* If set, the shardhost registers with the next node. */
    bool registers_with_next_node;

    /* The shardhost leads shards [0, led_shards) in `term`. */
    uint32_t led_shards;
    uint64_t term;

    /* The number of the node to which this node resolves the seed name. */
    size_t seed_number;
    bool looking_up;
    bool lookup_hangs;
    struct datagram datagrams[DATAGRAMS_MAX];
    size_t datagram_count;
};

struct cluster {
    struct node nodes[NODES];

    /* If set, node 0 is isolated from the other nodes. */
    bool partitioned;

    /* The number of upcoming state updates between nodes to drop. */
    size_t frames_lost;
    const char *seed;

    /* Whether the seed name resolves. */
    bool seed_known;
};

/* ---- Datagrams ---- */

static struct nk_endpoint address_of(size_t node)
{
    struct nk_endpoint address = {.ip = {[10] = 0xff, 0xff, 10, 0, 0}, .port = 7447};
    address.ip[15] = (uint8_t)(node + 1);
    return address;
}

static bool connected(const struct cluster *cluster, size_t a, size_t b)
{
    return !cluster->partitioned || (a == 0) == (b == 0);
}

static void udp_send(void *ctx, const struct nk_endpoint *to, struct nk_bytes datagram)
{
    const struct node *node = ctx;
    size_t other = (size_t)to->ip[15] - 1;
    struct node *receiver = &node->cluster->nodes[other];
    if (other < NODES && receiver->role != NULL && receiver->datagram_count < DATAGRAMS_MAX &&
        connected(node->cluster, node->number, other)) {
        struct datagram *arrived = &receiver->datagrams[receiver->datagram_count++];
        arrived->from = node->number;
        arrived->size = datagram.size;
        memcpy(arrived->bytes, datagram.data, datagram.size);
    }
}

static bool udp_receive(void *ctx, struct nk_endpoint *out_from, uint8_t *out_data, size_t capacity,
                        size_t *out_size)
{
    struct node *node = ctx;
    if (node->datagram_count == 0) {
        return false;
    }
    const struct datagram *first = &node->datagrams[0];
    *out_from = address_of(first->from);
    *out_size = nk_min_size(first->size, capacity);
    memcpy(out_data, first->bytes, *out_size);
    node->datagram_count--;
    memmove(node->datagrams, node->datagrams + 1, node->datagram_count * sizeof *first);
    return true;
}

static void udp_start_lookup(void *ctx, const char *address)
{
    struct node *node = ctx;
    if (strcmp(address, HANGING_SEED) == 0) {
        node->lookup_hangs = true;
    } else {
        cr_assert_str_eq(address, node->cluster->seed);
        node->looking_up = true;
    }
}

static bool udp_collect_lookup(void *ctx, const char *address, struct nk_endpoint *out_endpoints,
                               size_t capacity, size_t *out_count)
{
    struct node *node = ctx;
    cr_assert_geq(capacity, 1);
    if (strcmp(address, HANGING_SEED) == 0 || !node->looking_up) {
        return false;
    }
    *out_count = node->cluster->seed_known;
    out_endpoints[0] = address_of(node->seed_number);
    node->looking_up = false;
    return true;
}

static uint16_t udp_port(void *)
{
    return 7447;
}

static const struct nk_udp_ops udp_ops = {udp_send, udp_receive, udp_start_lookup,
                                          udp_collect_lookup, udp_port};

/* ---- Frames between nodes ---- */

static void bus_of(size_t node, char *out_address)
{
    (void)sprintf(out_address, "tcp://10.0.0.%zu:%d", node + 1, BUS_PORT);
}

static void deliver_frame(struct cluster *cluster, size_t from, size_t to, nk_peer by,
                          const struct fake_env_frame *frame)
{
    const struct node *receiver = &cluster->nodes[to];
    if (frame->type == NK_FRAME_STATE_UPDATE && cluster->frames_lost > 0) {
        cluster->frames_lost--;
    } else if (receiver->role != NULL && by != 0 && connected(cluster, from, to)) {
        ops->receive(receiver->role, by, nk_buf_bytes(&frame->bytes));
    }
}

/* Routes a frame to another node, over either an outgoing or an incoming link. */
static void route_frame(struct node *node, const struct fake_env_frame *frame)
{
    struct cluster *cluster = node->cluster;
    for (size_t other = 0; other < NODES && frame->to != 0; other++) {
        char remote_bus[32];
        char local_bus[32];
        bus_of(other, remote_bus);
        bus_of(node->number, local_bus);
        struct node *receiver = &cluster->nodes[other];
        if (strcmp(fake_env_address(&node->fake, frame->to), remote_bus) == 0) {
            if (receiver->incoming_links[node->number] == 0) {
                receiver->incoming_links[node->number] = fake_env_inbound_peer(&receiver->fake);
            }
            deliver_frame(cluster, node->number, other, receiver->incoming_links[node->number],
                          frame);
        } else if (node->incoming_links[other] == frame->to) {
            deliver_frame(cluster, node->number, other, fake_env_link(&receiver->fake, local_bus),
                          frame);
        }
    }
}

static void tick(struct node *node)
{
    (void)ops->tick(node->role);
    for (size_t i = 0; i < node->fake.frame_count; i++) {
        route_frame(node, &node->fake.frames[i]);
    }
    fake_env_clear_sent(&node->fake);
    (void)fake_env_run_jobs(&node->fake);
}

/* ---- Processes ---- */

static char *text(const char *constant)
{
    /* protobuf-c declares its string fields without const. */
    return (char *)(uintptr_t)constant;
}

/* The nodes may belong to different clusters, so the frame is sent with the receiver's cluster
 * ID. */
static void deliver(const struct node *node, enum nk_frame_type type,
                    const ProtobufCMessage *message)
{
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, type, message);
    sim_net_add_identity(&node->fake.net, &frame);
    ops->receive(node->role, node->client, nk_buf_bytes(&frame));
    nk_buf_deinit(&frame);
}

static void register_shardhost(const struct node *owner, const struct node *registrar)
{
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    member.node_id = text(owner->node_id);
    member.role = text("shardhost");
    member.incarnation = owner->shardhost;
    member.bus_address = text("ipc://run/shardhost.bus");
    member.bus_port = 9001;
    member.store = owner->data;
    member.version = owner->release;
    member.cluster_version = owner->cluster_version;
    uint64_t banned_store = owner->banned_store;
    member.removed_stores = &banned_store;
    member.n_removed_stores = banned_store != 0;
    member.banned_mask = banned_store != 0;
    member.cluster_id =
        (ProtobufCBinaryData){sizeof owner->cluster_id, (uint8_t *)owner->cluster_id};
    Norikv__Internal__V1__Register message = NORIKV__INTERNAL__V1__REGISTER__INIT;
    message.member = &member;
    deliver(registrar, NK_FRAME_REGISTER, &message.base);
}

static void report_shards(const struct node *node)
{
    Norikv__Internal__V1__ShardState shards[8];
    Norikv__Internal__V1__ShardState *list[8];
    for (uint32_t i = 0; i < node->led_shards; i++) {
        norikv__internal__v1__shard_state__init(&shards[i]);
        shards[i].shard = i;
        shards[i].term = node->term;
        shards[i].leader_node = text(node->node_id);
        list[i] = &shards[i];
    }
    Norikv__Internal__V1__ShardReport message = NORIKV__INTERNAL__V1__SHARD_REPORT__INIT;
    message.node_id = text(node->node_id);
    message.incarnation = node->shardhost;
    message.shards = list;
    message.n_shards = node->led_shards;
    deliver(node, NK_FRAME_SHARD_REPORT, &message.base);
}

static void start(struct node *node)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    enum nk_err err = ops->init(&node->fake.context, &node->role, &reason);
    cr_assert_eq(err, NK_OK, "%s", memory);
    node->client = fake_env_inbound_peer(&node->fake);
    memset(node->incoming_links, 0, sizeof node->incoming_links);
}

static void stop(struct node *node)
{
    ops->deinit(&node->role);
    fake_env_restart(&node->fake);
}

/* Starts a cluster in which every node has a shardhost that leads no shards. */
static struct cluster *open_cluster(void)
{
    static const char *const seed = "seed.example:7447";
    struct cluster *cluster = nk_alloc_zero(1, sizeof *cluster);
    cluster->seed = seed;
    cluster->seed_known = true;
    for (size_t i = 0; i < NODES; i++) {
        struct node *node = &cluster->nodes[i];
        node->cluster = cluster;
        node->number = i;
        node->shardhost = 50 + i;
        node->data = 1;
        (void)snprintf(node->node_id, sizeof node->node_id, "n%zu", i + 1);
        fake_env_open(&node->fake);
        node->fake.config.node_id = node->node_id;
        node->fake.config.cluster.seed_nodes = (struct nk_config_list){&cluster->seed, 1};
        node->fake.net.bus_port = BUS_PORT;
        node->fake.env.udp = (struct nk_udp){&udp_ops, node};
        node->fake.env.random_seed = i;
        start(node);
    }
    return cluster;
}

static void close_cluster(struct cluster *cluster)
{
    for (size_t i = 0; i < NODES; i++) {
        ops->deinit(&cluster->nodes[i].role);
        fake_env_close(&cluster->nodes[i].fake);
    }
    nk_free(cluster);
}

static void advance(struct cluster *cluster, uint64_t span_ms)
{
    for (uint64_t passed_ms = 0; passed_ms < span_ms; passed_ms += STEP_MS) {
        for (size_t i = 0; i < NODES; i++) {
            struct node *node = &cluster->nodes[i];
            const struct node *registrar =
                node->registers_with_next_node ? &cluster->nodes[(i + 1) % NODES] : node;
            fake_env_advance(&node->fake, STEP_MS);
            if (node->shardhost != 0 && registrar->role != NULL && passed_ms % 1000 == 0) {
                register_shardhost(node, registrar);
            }
            if (node->role != NULL) {
                tick(node);
            }
        }
    }
}

/* ---- Inspecting the published view ---- */

static const Norikv__Internal__V1__StateUpdate *state_of(struct node *node)
{
    Norikv__Internal__V1__StateRequest message = NORIKV__INTERNAL__V1__STATE_REQUEST__INIT;
    deliver(node, NK_FRAME_STATE_REQUEST, &message.base);
    (void)ops->tick(node->role);
    const Norikv__Internal__V1__StateUpdate *state =
        (const Norikv__Internal__V1__StateUpdate *)fake_env_sent(&node->fake,
                                                                 NK_FRAME_STATE_UPDATE);
    cr_assert_not_null(state);
    cr_assert(state->snapshot);
    return state;
}

static const Norikv__Internal__V1__Member *shardhost_in(struct node *node, const char *node_id)
{
    const Norikv__Internal__V1__StateUpdate *state = state_of(node);
    for (size_t i = 0; i < state->n_members; i++) {
        if (strcmp(state->members[i]->node_id, node_id) == 0 &&
            strcmp(state->members[i]->role, "shardhost") == 0) {
            return state->members[i];
        }
    }
    return NULL;
}

static int state_in(struct node *node, const char *node_id)
{
    const Norikv__Internal__V1__Member *member = shardhost_in(node, node_id);
    return member != NULL ? (int)member->state : 0;
}

static const char *leader_in(struct node *node, uint32_t shard)
{
    const Norikv__Internal__V1__StateUpdate *state = state_of(node);
    for (size_t i = 0; i < state->n_shards; i++) {
        if (state->shards[i]->shard == shard) {
            return state->shards[i]->leader_node;
        }
    }
    return NULL;
}

/* ---- Tests ---- */

Test(gossip_nodes, publishes_reachable_addresses_on_every_node)
{
    struct cluster *cluster = open_cluster();
    advance(cluster, 3000);
    for (size_t i = 0; i < NODES; i++) {
        for (size_t j = 0; j < NODES; j++) {
            const Norikv__Internal__V1__Member *member =
                shardhost_in(&cluster->nodes[i], cluster->nodes[j].node_id);
            char address[32] = "ipc://run/shardhost.bus";
            if (i != j) {
                (void)snprintf(address, sizeof address, "tcp://10.0.0.%zu:9001", j + 1);
            }
            cr_assert_not_null(member);
            cr_expect_str_eq(member->bus_address, address);
            cr_expect_eq(member->state, NK_MEMBER_ALIVE);
        }
    }
    cr_expect_eq(fake_env_metric(&cluster->nodes[0].fake, "swim_cluster_size"), NODES);
    cr_expect_gt(fake_env_metric(&cluster->nodes[0].fake, "swim_probes_total"), 0);
    cr_expect_gt(fake_env_metric(&cluster->nodes[0].fake, "swim_rtt_ms_count"), 0);
    close_cluster(cluster);
}

Test(gossip_nodes, retries_an_unresolvable_seed)
{
    struct cluster *cluster = open_cluster();
    cluster->seed_known = false;
    advance(cluster, 5000);
    cr_expect_null(shardhost_in(&cluster->nodes[1], "n1"));
    cluster->seed_known = true;
    advance(cluster, 3000);
    cr_expect_eq(state_in(&cluster->nodes[1], "n1"), NK_MEMBER_ALIVE);
    close_cluster(cluster);
}

Test(gossip_nodes, contacts_a_seed_while_the_lookup_of_another_seed_hangs)
{
    struct cluster *cluster = open_cluster();
    struct node *node = &cluster->nodes[1];
    const char *seeds[] = {HANGING_SEED, cluster->seed};
    stop(node);
    node->fake.config.cluster.seed_nodes = (struct nk_config_list){seeds, NK_COUNT_OF(seeds)};
    start(node);
    advance(cluster, 3000);
    cr_expect(node->lookup_hangs);
    cr_expect_eq(state_in(node, "n1"), NK_MEMBER_ALIVE);
    close_cluster(cluster);
}

Test(gossip_nodes, propagates_a_new_leader_despite_lost_updates)
{
    for (size_t lost = 0; lost < 3; lost++) {
        struct cluster *cluster = open_cluster();
        advance(cluster, 3000);
        struct node *leader = &cluster->nodes[1];
        leader->led_shards = 3;
        leader->term = 4;
        report_shards(leader);
        cluster->frames_lost = lost;
        advance(cluster, lost == 0 ? 200 : 2500);
        for (size_t i = 0; i < NODES; i++) {
            cr_expect_str_eq(leader_in(&cluster->nodes[i], 2), "n2", "%zu lost", lost);
        }
        close_cluster(cluster);
    }
}

Test(gossip_nodes, highest_term_wins_regardless_of_report_order)
{
    struct cluster *cluster = open_cluster();
    advance(cluster, 3000);
    for (size_t i = 0; i < 2; i++) {
        cluster->nodes[i].led_shards = 1;
        cluster->nodes[i].term = 9 - i;
        report_shards(&cluster->nodes[i]);
        advance(cluster, 500);
    }
    for (size_t i = 0; i < NODES; i++) {
        cr_expect_str_eq(leader_in(&cluster->nodes[i], 0), "n1");
    }
    close_cluster(cluster);
}

Test(gossip_nodes, processes_of_a_partitioned_node_fail_and_recover)
{
    struct cluster *cluster = open_cluster();
    struct node *lost = &cluster->nodes[0];
    struct node *other = &cluster->nodes[1];
    advance(cluster, 3000);
    lost->led_shards = 1;
    lost->term = 4;
    report_shards(lost);
    advance(cluster, 200);
    cluster->partitioned = true;
    for (size_t waited = 0; state_in(other, "n1") == NK_MEMBER_ALIVE; waited++) {
        cr_assert_lt(waited, 200);
        advance(cluster, STEP_MS);
    }
    cr_expect_eq(state_in(other, "n1"), NK_MEMBER_SUSPECT);
    cr_expect_str_eq(leader_in(other, 0), "n1");
    advance(cluster, 5000);
    cr_expect_eq(state_in(other, "n1"), NK_MEMBER_FAILED);
    cr_expect_str_eq(leader_in(other, 0), "");
    cr_expect_eq(state_in(lost, "n2"), NK_MEMBER_FAILED);
    cr_expect_eq(state_in(lost, "n1"), NK_MEMBER_ALIVE);
    cluster->partitioned = false;
    advance(cluster, 5000);
    for (size_t i = 0; i < NODES; i++) {
        cr_expect_eq(state_in(&cluster->nodes[i], "n1"), NK_MEMBER_ALIVE);
        cr_expect_eq(state_in(&cluster->nodes[i], "n2"), NK_MEMBER_ALIVE);
        cr_expect_str_eq(leader_in(&cluster->nodes[i], 0), "n1");
    }
    close_cluster(cluster);
}

Test(gossip_nodes, process_can_register_with_another_node)
{
    struct cluster *cluster = open_cluster();
    advance(cluster, 3000);
    stop(&cluster->nodes[0]);
    cluster->nodes[0].registers_with_next_node = true;
    advance(cluster, 10000);
    cr_expect_eq(state_in(&cluster->nodes[1], "n1"), NK_MEMBER_ALIVE);
    cr_expect_eq(state_in(&cluster->nodes[2], "n1"), NK_MEMBER_ALIVE);
    start(&cluster->nodes[0]);
    cluster->nodes[0].registers_with_next_node = false;
    advance(cluster, 10000);
    for (size_t i = 0; i < NODES; i++) {
        cr_expect_eq(state_in(&cluster->nodes[i], "n1"), NK_MEMBER_ALIVE);
    }
    close_cluster(cluster);
}

static void check_late_update(bool previous_owner_fails)
{
    struct cluster *cluster = open_cluster();
    struct node *previous = &cluster->nodes[0];
    advance(cluster, 3000);

    /* The shardhost restarts, and node 2 receives that update only after the shardhost has
     * registered with node 1. */
    previous->shardhost++;
    register_shardhost(previous, previous);
    (void)ops->tick(previous->role);
    for (int is_late = 0; is_late < 2; is_late++) {
        for (size_t i = 0; i < previous->fake.frame_count; i++) {
            if ((previous->fake.frames[i].to == previous->incoming_links[2]) == is_late) {
                route_frame(previous, &previous->fake.frames[i]);
            }
        }
        register_shardhost(previous, &cluster->nodes[1]);
        tick(&cluster->nodes[1]);
    }
    fake_env_clear_sent(&previous->fake);
    previous->registers_with_next_node = true;
    cluster->partitioned = previous_owner_fails;
    advance(cluster, 10000);
    cr_expect_eq(state_in(&cluster->nodes[2], "n1"), NK_MEMBER_ALIVE);
    close_cluster(cluster);
}

Test(gossip_nodes, late_update_from_the_previous_owner_does_not_fail_a_process)
{
    check_late_update(false);
}

Test(gossip_nodes, late_update_from_an_owner_that_then_fails_does_not_fail_a_process)
{
    check_late_update(true);
}

Test(gossip_nodes, restarted_gossip_resumes_replication)
{
    /* Restart the seed first, and then a node that can reach the seed immediately. */
    for (size_t which = 0; which < 2; which++) {
        struct cluster *cluster = open_cluster();
        struct node *node = &cluster->nodes[which];
        advance(cluster, 3000);
        stop(node);
        start(node);
        advance(cluster, 10000);
        for (size_t i = 0; i < NODES; i++) {
            cr_expect_eq(state_in(&cluster->nodes[i], node->node_id), NK_MEMBER_ALIVE,
                         "%s, as node %zu sees it", node->node_id, i);
        }
        close_cluster(cluster);
    }
}

Test(gossip_nodes, duplicate_with_another_store_does_not_replace_a_live_shardhost)
{
    struct cluster *cluster = open_cluster();
    advance(cluster, 3000);
    struct node impostor = {.node_id = "n1", .shardhost = 99, .data = 2};
    for (size_t i = 0; i < 5; i++) {
        register_shardhost(&impostor, &cluster->nodes[2]);
        advance(cluster, 1000);
    }
    for (size_t i = 0; i < NODES; i++) {
        cr_expect_eq(shardhost_in(&cluster->nodes[i], "n1")->incarnation, 50);
    }
    close_cluster(cluster);
}

Test(gossip_nodes, nodes_converge_on_the_highest_epoch)
{
    struct cluster *cluster = open_cluster();
    cluster->nodes[2].fake.wall_ms += 3600000;
    advance(cluster, 10000);
    uint64_t epoch = state_of(&cluster->nodes[0])->epoch;
    cr_expect_gt(epoch, (cluster->nodes[0].fake.wall_ms + 3000000) << 12);
    for (size_t i = 1; i < NODES; i++) {
        cr_expect_eq(state_of(&cluster->nodes[i])->epoch, epoch);
    }
    advance(cluster, 10000);
    cr_expect_eq(state_of(&cluster->nodes[0])->epoch, epoch, "nothing has changed since");
    close_cluster(cluster);
}

/* Forms a cluster and then stops all nodes. The seed no longer resolves afterwards. */
static struct cluster *open_stopped_cluster_without_seeds(void)
{
    struct cluster *cluster = open_cluster();
    for (size_t i = 0; i < NODES; i++) {
        cluster->nodes[i].cluster_id[0] = 1;
    }
    advance(cluster, 5000);
    cluster->seed_known = false;
    for (size_t i = 0; i < NODES; i++) {
        stop(&cluster->nodes[i]);
        cluster->nodes[i].datagram_count = 0;
    }
    return cluster;
}

/* Starts a new node with an empty disk and no seeds at the address of `node`. */
static void reuse_address(struct node *node, uint8_t cluster_id)
{
    fake_env_close(&node->fake);
    fake_env_open(&node->fake);
    (void)snprintf(node->node_id, sizeof node->node_id, "other");
    node->fake.config.node_id = node->node_id;
    node->fake.net.bus_port = BUS_PORT;
    node->fake.env.udp = (struct nk_udp){&udp_ops, node};
    node->cluster_id[0] = cluster_id;
    start(node);
}

Test(gossip_nodes, known_peers_serve_as_seeds_after_a_restart)
{
    struct cluster *cluster = open_stopped_cluster_without_seeds();
    cluster->nodes[0].fake.config.cluster.seed_nodes.count = 0;
    for (size_t i = 0; i < NODES; i++) {
        start(&cluster->nodes[i]);
        advance(cluster, 10000);
    }
    for (size_t i = 0; i < NODES; i++) {
        for (size_t j = 0; j < NODES; j++) {
            cr_expect_eq(state_in(&cluster->nodes[i], cluster->nodes[j].node_id), NK_MEMBER_ALIVE);
        }
    }
    close_cluster(cluster);
}

/* The first probes of node 0 are lost, because the other nodes are not running yet. */
Test(gossip_nodes, nodes_that_restart_together_connect_within_the_first_protocol_period)
{
    struct cluster *cluster = open_stopped_cluster_without_seeds();
    for (size_t i = 0; i < NODES; i++) {
        start(&cluster->nodes[i]);
        advance(cluster, 40);
    }
    advance(cluster, 400);
    for (size_t i = 0; i < NODES; i++) {
        for (size_t j = 0; j < NODES; j++) {
            char address[32];
            bus_of(j, address);
            cr_expect(i == j || fake_env_link(&cluster->nodes[i].fake, address) != 0,
                      "node %zu has no link to node %zu", i, j);
        }
    }
    close_cluster(cluster);
}

Test(gossip_nodes, new_node_at_a_known_address_does_not_join)
{
    /* The new node has no cluster in the first iteration and belongs to another cluster in the
     * second. */
    for (uint8_t cluster_id = 0; cluster_id <= 2; cluster_id += 2) {
        struct cluster *cluster = open_stopped_cluster_without_seeds();
        struct node *other = &cluster->nodes[2];
        start(&cluster->nodes[0]);
        start(&cluster->nodes[1]);
        reuse_address(other, cluster_id);
        advance(cluster, 10000);
        cr_expect_eq(state_in(&cluster->nodes[0], "n2"), NK_MEMBER_ALIVE);
        cr_expect_null(shardhost_in(&cluster->nodes[0], "other"));
        cr_expect_null(shardhost_in(other, "n1"));
        const char *series = cluster_id == 0
                                 ? "norikv_bus_identity_rejections_total{reason=\"not_joined\"}"
                                 : "norikv_bus_identity_rejections_total{reason=\"wrong_cluster\"}";
        cr_expect_gt(fake_env_metric(&other->fake, series), 0);
        close_cluster(cluster);
    }
}

/* The other nodes exchange the record of node 2 once they have declared it failed. */
Test(gossip_nodes, node_that_stays_down_after_a_restart_is_still_probed_at_its_address)
{
    struct cluster *cluster = open_stopped_cluster_without_seeds();
    struct node *other = &cluster->nodes[2];
    start(&cluster->nodes[0]);
    start(&cluster->nodes[1]);
    advance(cluster, 10000);
    reuse_address(other, 2);
    advance(cluster, 3000);
    const char *series = "norikv_bus_identity_rejections_total{reason=\"wrong_cluster\"}";
    cr_expect_geq(fake_env_metric(&other->fake, series), 4);
    close_cluster(cluster);
}

Test(gossip_nodes, logs_process_changes)
{
    struct cluster *cluster = open_cluster();
    advance(cluster, 3000);
    struct node *node = &cluster->nodes[0];
    node->cluster_id[0] = 1;
    register_shardhost(node, node);
    cr_expect_str_eq(node->fake.log_message, "process joined the cluster");
    close_cluster(cluster);
}

static bool is_fetching_cluster(struct node *node)
{
    const Norikv__Internal__V1__StateUpdate *state = state_of(node);
    for (size_t i = 0; i < state->n_members; i++) {
        if (state->members[i]->fetching_cluster) {
            return true;
        }
    }
    return false;
}

Test(gossip_nodes, new_node_reports_that_it_is_fetching_a_cluster)
{
    struct cluster *cluster = open_cluster();
    struct node *new_node = &cluster->nodes[2];
    cluster->nodes[0].cluster_id[0] = cluster->nodes[1].cluster_id[0] = 1;
    cluster->frames_lost = SIZE_MAX;
    advance(cluster, 5000);
    cr_expect_null(shardhost_in(new_node, "n1"));
    cr_expect(is_fetching_cluster(new_node));
    cluster->frames_lost = 0;
    advance(cluster, 3000);
    cr_expect_not_null(shardhost_in(new_node, "n1"));
    cr_expect_not(is_fetching_cluster(new_node));
    close_cluster(cluster);
}

/* Returns the store that the node's gossip process reports at its seed, or 0. */
static uint64_t seed_store_of(struct node *node)
{
    const Norikv__Internal__V1__StateUpdate *state = state_of(node);
    for (size_t i = 0; i < state->n_members; i++) {
        const Norikv__Internal__V1__Member *member = state->members[i];
        if (strcmp(member->node_id, node->node_id) == 0 && member->n_seed_stores > 0) {
            return member->seed_stores[0];
        }
    }
    return 0;
}

Test(gossip_nodes, new_node_does_not_confuse_its_seed_with_a_node_of_another_cluster)
{
    struct cluster *cluster = open_cluster();
    struct node *seed = &cluster->nodes[0];
    struct node *foreign = &cluster->nodes[1];
    struct node *new_node = &cluster->nodes[2];
    stop(foreign);
    memcpy(foreign->node_id, seed->node_id, sizeof foreign->node_id);
    foreign->seed_number = new_node->number;
    start(foreign);
    for (size_t i = 0; i < NODES; i++) {
        cluster->nodes[i].data = (uint8_t)(i + 1);
    }
    seed->cluster_id[0] = 'A';
    foreign->cluster_id[0] = 'B';

    /* The other cluster contacts the new node before the seed responds. */
    cluster->partitioned = true;
    advance(cluster, 5000);
    cr_assert_not_null(shardhost_in(new_node, "n1"));
    cr_assert_eq(shardhost_in(new_node, "n1")->store, foreign->data);

    /* The seed responds to SWIM, but its registrations do not arrive yet. */
    cluster->partitioned = false;
    cluster->frames_lost = SIZE_MAX;
    advance(cluster, 3000);
    cr_expect_eq(state_in(new_node, "n1"), NK_MEMBER_FAILED);
    cr_expect(is_fetching_cluster(new_node));

    cluster->frames_lost = 0;
    advance(cluster, 3000);
    cr_expect_eq(seed_store_of(new_node), seed->data);
    cr_expect_eq(shardhost_in(new_node, "n1")->store, seed->data);
    cr_expect_eq(state_in(new_node, "n1"), NK_MEMBER_ALIVE);
    close_cluster(cluster);
}

/* Node 1 belongs to cluster B and contacts node 2, whose seed is node 0 and does not respond. */
static struct cluster *open_cluster_with_a_slow_seed(void)
{
    struct cluster *cluster = open_cluster();
    for (size_t i = 0; i < NODES; i++) {
        cluster->nodes[i].data = (uint8_t)(i + 1);
    }
    cluster->nodes[1].seed_number = 2;
    cluster->nodes[1].cluster_id[0] = 'B';
    cluster->partitioned = true;
    return cluster;
}

/* Returns the first byte of the cluster ID of the node's gossip process. */
static uint8_t joined_cluster_of(struct node *node)
{
    const Norikv__Internal__V1__StateUpdate *state = state_of(node);
    for (size_t i = 0; i < state->n_members; i++) {
        const Norikv__Internal__V1__Member *member = state->members[i];
        if (strcmp(member->node_id, node->node_id) == 0 && strcmp(member->role, "gossip") == 0) {
            return member->cluster_id.len > 0 ? member->cluster_id.data[0] : 0;
        }
    }
    return 0;
}

Test(gossip_nodes, process_without_a_shardhost_waits_for_its_seed)
{
    struct cluster *cluster = open_cluster_with_a_slow_seed();
    struct node *new_node = &cluster->nodes[2];
    cluster->nodes[0].cluster_id[0] = 'A';
    new_node->shardhost = 0;
    new_node->fake.config.server.supervised = false;
    advance(cluster, 5000);
    cr_assert_not_null(shardhost_in(new_node, "n2"));
    cr_expect_eq(joined_cluster_of(new_node), 0);
    cluster->partitioned = false;
    advance(cluster, 5000);
    cr_expect_eq(joined_cluster_of(new_node), 'A');
    close_cluster(cluster);
}

Test(gossip_nodes, empty_seed_is_not_confused_with_a_node_of_another_cluster)
{
    struct cluster *cluster = open_cluster_with_a_slow_seed();
    struct node *foreign = &cluster->nodes[1];
    stop(foreign);
    memcpy(foreign->node_id, cluster->nodes[0].node_id, sizeof foreign->node_id);
    start(foreign);
    advance(cluster, 5000);
    cluster->partitioned = false;
    for (size_t i = 0; i < 30; i++) {
        advance(cluster, 100);
        cr_assert_neq(seed_store_of(&cluster->nodes[2]), foreign->data);
    }
    close_cluster(cluster);
}

Test(gossip_nodes, seed_without_a_shardhost_leads_to_a_store_of_its_cluster)
{
    struct cluster *cluster = open_cluster();
    cluster->nodes[0].shardhost = 0;
    cluster->nodes[0].fake.config.server.supervised = false;
    cluster->nodes[1].cluster_id[0] = 'A';
    cluster->nodes[1].data = 2;
    advance(cluster, 5000);
    cr_expect_eq(seed_store_of(&cluster->nodes[2]), 2);
    close_cluster(cluster);
}

/* Node 0 is lost behind a partition, but keeps running and leading shard 0. Node 1 has banned its
 * store. */
static struct cluster *open_cluster_with_a_banned_node(void)
{
    struct cluster *cluster = open_cluster();
    for (size_t i = 0; i < NODES; i++) {
        cluster->nodes[i].data = (uint8_t)(i + 1);
        cluster->nodes[i].cluster_id[0] = 'A';
    }
    advance(cluster, 5000);
    cluster->partitioned = true;
    advance(cluster, 10000);
    cluster->nodes[0].led_shards = 1;
    cluster->nodes[0].term = 9;
    report_shards(&cluster->nodes[0]);
    cluster->nodes[1].banned_store = cluster->nodes[0].data;
    advance(cluster, 2000);
    return cluster;
}

Test(gossip_nodes, banned_node_does_not_displace_its_replacement)
{
    struct cluster *cluster = open_cluster_with_a_banned_node();
    struct node *banned = &cluster->nodes[0];
    struct node *survivor = &cluster->nodes[1];
    struct node *replacement = &cluster->nodes[2];
    stop(replacement);
    memcpy(replacement->node_id, banned->node_id, sizeof replacement->node_id);
    replacement->seed_number = survivor->number;
    replacement->data = 9;
    start(replacement);
    advance(cluster, 5000);

    /* The restart gives the banned process a higher incarnation than that of its replacement. */
    stop(banned);
    banned->fake.config.cluster.seed_nodes.count = 0;
    banned->fake.context.incarnation = (uint64_t)1 << 62;
    start(banned);
    advance(cluster, 3000);
    cluster->partitioned = false;
    for (size_t i = 0; i < 10; i++) {
        advance(cluster, 1000);
        cr_assert_eq(state_in(survivor, "n1"), NK_MEMBER_ALIVE);
        cr_assert_eq(shardhost_in(survivor, "n1")->store, replacement->data);
    }
    close_cluster(cluster);
}

Test(gossip_nodes, reports_of_a_banned_node_are_ignored)
{
    struct cluster *cluster = open_cluster_with_a_banned_node();
    cluster->partitioned = false;
    advance(cluster, 10000);
    for (size_t k = 1; k < NODES; k++) {
        cr_expect_neq(state_in(&cluster->nodes[k], "n1"), NK_MEMBER_ALIVE);
        cr_expect_null(leader_in(&cluster->nodes[k], 0));
    }
    close_cluster(cluster);
}

static enum nk_err fault_of(const struct node *node)
{
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    return ops->fault(node->role, &reason);
}

/* Node 0 has no shardhost. It saves the registrations of an old release, and restarts behind a
 * partition after the other nodes have changed to `release`. */
static struct cluster *open_cluster_with_outdated_registrations(uint32_t release)
{
    struct cluster *cluster = open_cluster();
    cluster->nodes[0].shardhost = 0;
    for (size_t i = 1; i < NODES; i++) {
        cluster->nodes[i].cluster_id[0] = 'A';
        cluster->nodes[i].release = cluster->nodes[i].cluster_version = nk_version_oldest() - 1;
    }
    advance(cluster, 5000);
    stop(&cluster->nodes[0]);
    for (size_t i = 1; i < NODES; i++) {
        cluster->nodes[i].release = release;
    }
    cluster->partitioned = true;
    start(&cluster->nodes[0]);
    advance(cluster, 5000);
    return cluster;
}

Test(gossip_nodes, saved_registrations_do_not_prove_an_old_release)
{
    struct cluster *cluster = open_cluster_with_outdated_registrations(nk_version_current());
    struct node *node = &cluster->nodes[0];
    cr_expect_eq(fault_of(node), NK_OK);

    /* The gateway of the node would exit if the view had the saved release. */
    cr_expect_eq(shardhost_in(node, "n2")->version, NK_VERSION_UNKNOWN);
    cluster->partitioned = false;
    advance(cluster, 10000);
    cr_expect_eq(fault_of(node), NK_OK);
    cr_expect_eq(shardhost_in(node, "n2")->version, nk_version_current());
    close_cluster(cluster);
}

Test(gossip_nodes, fails_once_a_peer_confirms_an_old_release)
{
    struct cluster *cluster = open_cluster_with_outdated_registrations(nk_version_oldest() - 1);
    cluster->partitioned = false;
    advance(cluster, 10000);
    cr_expect_eq(fault_of(&cluster->nodes[0]), NK_INVALID);
    close_cluster(cluster);
}
