/* Tests the peer transport with three hosts on a simulated network and clock. */

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/list.h"
#include "common/base/send_window.h"
#include "common/bus/bus.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/transport/peers.h"
#include "tests/sim/env/env.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(shardhost_peers, .timeout = 20);

#define HOSTS             3

/* Each host opens two links to every other host, one for the stream and one for express frames. */
#define LINKS             (2 * (HOSTS - 1))

#define JUMBO_FRAME_BYTES 9216

struct mesh;

struct mesh_host {
    struct mesh *mesh;
    size_t at;
    struct nk_env env;
    struct fake_env fake;
    struct nk_service_context context;
    struct sim_net net;
    struct nk_net_ops net_ops;

    /* The intended receiver of each outgoing link, indexed by the link's handle. */
    uint64_t link_stores[256];
    struct peers *peers;
    struct history history;
    struct lineage *lineage;

    /* The number of events of each type. */
    size_t event_counts[PEERS_BEFORE_HEARTBEAT + 1];

    /* The terms of the received messages, in order. */
    struct nk_text log;
    char log_memory[256];
    size_t links_opened;
    size_t frames_this_ms;
    size_t frames_sent;

    /* The total size of the sent frames that exceed an Ethernet packet. */
    size_t large_frame_bytes;
};

struct frame {
    struct nk_list link;
    struct mesh_host *to;
    struct nk_frame_identity identity;

    /* The receiver's handle for the link. */
    nk_peer inbound;
    uint64_t due_us;
    struct nk_buf bytes;
};

struct mesh {
    struct nk_config config;
    uint64_t now_us;

    /* The one-way latency, which a test may only increase. */
    uint64_t latency_ms;
    struct mesh_host hosts[HOSTS];
    struct nk_list frames;
    bool cut[HOSTS][HOSTS];
    bool drops_large_frames[HOSTS][HOSTS];

    /* The bandwidth of each link, or 0 if it is unlimited, and the time for which a new link
     * rejects frames. */
    uint64_t bytes_per_ms;
    uint64_t setup_ms;

    /* How many frames the transport accepts from a host per millisecond, or 0 for any number. */
    size_t frames_per_ms;
};

static uint64_t store_of(size_t at)
{
    return 100 + at;
}

static const char *address_of(size_t at)
{
    static const char *const addresses[HOSTS] = {"sim://0", "sim://1", "sim://2"};
    return addresses[at];
}

/* ---- The network ---- */

static enum nk_err net_open(void *ctx, const char *)
{
    struct mesh_host *host = ctx;
    host->links_opened++;
    return NK_OK;
}

static enum nk_err net_send(void *ctx, struct sim_peer *to, struct nk_bytes bytes)
{
    struct mesh_host *host = ctx;
    struct mesh *mesh = host->mesh;
    bool own_link = to->address[0] != '\0';
    size_t at =
        own_link ? (size_t)(to->address[6] - '0') : ((const struct mesh_host *)to->from)->at;
    if (own_link && mesh->now_us < to->opened_us + mesh->setup_ms * NK_US_PER_MS) {
        return NK_UNAVAILABLE;
    }
    if (mesh->frames_per_ms > 0 && host->frames_this_ms++ >= mesh->frames_per_ms) {
        return NK_BUSY;
    }
    host->frames_sent++;
    host->large_frame_bytes += bytes.size > 1500 ? bytes.size : 0;
    bool too_large = mesh->drops_large_frames[host->at][at] && bytes.size > JUMBO_FRAME_BYTES;
    if (!mesh->cut[host->at][at] && !too_large) {
        struct frame *frame = nk_alloc_zero(1, sizeof *frame);
        frame->to = &mesh->hosts[at];
        frame->identity.sender.store = store_of(host->at);
        frame->identity.receiver.store = own_link ? host->link_stores[to->number] : store_of(at);
        frame->inbound =
            own_link ? sim_net_inbound(&frame->to->net, host, 1, to->number) : to->from_number;
        to->arrival_us = nk_max_u64(to->arrival_us, mesh->now_us + mesh->latency_ms * NK_US_PER_MS);
        to->arrival_us +=
            mesh->bytes_per_ms > 0 ? bytes.size * NK_US_PER_MS / mesh->bytes_per_ms : 0;
        frame->due_us = to->arrival_us;
        nk_buf_append(&frame->bytes, bytes);
        nk_list_init(&frame->link);
        nk_list_append(&mesh->frames, &frame->link);
    }
    return NK_OK;
}

static void net_set_receiver(void *ctx, nk_peer link, const struct nk_process_name *receiver)
{
    struct mesh_host *host = NK_CONTAINER_OF(ctx, struct mesh_host, net);
    cr_assert_lt(link, NK_COUNT_OF(host->link_stores));
    host->link_stores[link] = receiver->store;
}

static const struct sim_net_ops net_ops = {net_open, net_send, NULL};

static uint64_t mono_us(void *ctx)
{
    return ((const struct mesh *)ctx)->now_us;
}

static const struct nk_clock_ops clock_ops = {mono_us, mono_us};

/* ---- Hosts ---- */

static void start_host(struct mesh *mesh, size_t at, uint64_t incarnation)
{
    struct mesh_host *host = &mesh->hosts[at];
    peers_close(&host->peers);
    struct identity identity = {.store = store_of(at), .incarnation = incarnation};
    peers_open(&host->context, &identity, 0, &host->peers);
    lineage_close(&host->lineage);
    history_start_run(&host->history, incarnation, 1000 * incarnation + at, 0);
    lineage_open(&host->history, nk_bytes_of(NULL, 0), mesh->config.raft.lease_ms, &host->lineage);
    peers_set_lineage(host->peers, host->lineage);
    for (size_t other = 0; other < HOSTS; other++) {
        if (other != at) {
            peers_connect(host->peers, store_of(other), address_of(other));
        }
    }
}

/* The bus only counts rejections here. Frames bypass it. */
static void open_bus(struct mesh_host *host)
{
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    fake_env_open(&host->fake);
    cr_assert_eq(nk_bus_open(&host->fake.context, "shardhost", &host->context.bus, &reason), NK_OK);
}

static void mesh_open(struct mesh *mesh)
{
    *mesh = (struct mesh){.now_us = 5 * NK_US_PER_SEC};
    nk_config_defaults(&mesh->config);
    nk_list_init(&mesh->frames);
    for (size_t at = 0; at < HOSTS; at++) {
        struct mesh_host *host = &mesh->hosts[at];
        host->mesh = mesh;
        host->at = at;
        sim_net_init(&host->net, &net_ops, host);
        host->net.clock_us = &mesh->now_us;
        host->env.clock = (struct nk_clock){&clock_ops, mesh};
        host->env.net = sim_net_handle(&host->net);
        host->net_ops = *host->env.net.ops;
        host->net_ops.set_receiver = net_set_receiver;
        host->env.net.ops = &host->net_ops;
        host->context.env = &host->env;
        host->context.config = &mesh->config;
        open_bus(host);
        nk_text_init(&host->log, host->log_memory, sizeof host->log_memory);
        start_host(mesh, at, 1);
    }
}

static void free_frame(struct frame *frame)
{
    nk_list_remove(&frame->link);
    nk_buf_deinit(&frame->bytes);
    nk_free(frame);
}

static void mesh_close(struct mesh *mesh)
{
    NK_LIST_FOR_EACH_SAFE (struct frame, frame, &mesh->frames, link) {
        free_frame(frame);
    }
    for (size_t at = 0; at < HOSTS; at++) {
        peers_close(&mesh->hosts[at].peers);
        lineage_close(&mesh->hosts[at].lineage);
        nk_bus_close(&mesh->hosts[at].context.bus);
        fake_env_close(&mesh->hosts[at].fake);
        sim_net_deinit(&mesh->hosts[at].net);
    }
}

static void drain_events(struct mesh_host *host)
{
    struct peers_event event;
    while (peers_next(host->peers, &event)) {
        host->event_counts[event.type]++;
        if (event.type == PEERS_MESSAGE) {
            nk_text_printf(&host->log, "%llu ", (unsigned long long)event.message->term);
        }
    }
}

/* Passes a message to a host, with the identity that the bus would have reported. */
static bool receive_from(struct mesh_host *host, uint64_t store, nk_peer link,
                         struct nk_bytes message)
{
    struct nk_frame_identity identity = {.sender.store = store,
                                         .receiver.store = store_of(host->at)};
    return peers_receive(host->peers, link, &identity, message);
}

static void deliver_frames(struct mesh *mesh)
{
    NK_LIST_FOR_EACH_SAFE (struct frame, frame, &mesh->frames, link) {
        if (frame->due_us > mesh->now_us) {
            continue;
        }
        struct nk_frame decoded;
        cr_assert_eq(nk_frame_decode(nk_buf_bytes(&frame->bytes), &decoded), NK_OK);
        cr_assert_eq(decoded.type, NK_FRAME_PEER);
        cr_assert(
            peers_receive(frame->to->peers, frame->inbound, &frame->identity, decoded.message));
        drain_events(frame->to);
        free_frame(frame);
    }
}

/* Runs one event loop iteration on every host per millisecond. */
static void run_mesh(struct mesh *mesh, uint64_t span_ms)
{
    for (uint64_t ms = 0; ms < span_ms; ms++) {
        mesh->now_us += NK_US_PER_MS;
        deliver_frames(mesh);
        for (size_t at = 0; at < HOSTS; at++) {
            struct mesh_host *host = &mesh->hosts[at];
            host->frames_this_ms = 0;
            peers_tick(host->peers);
            drain_events(host);
            peers_flush(host->peers);
        }
    }
}

static void send_term(struct mesh *mesh, size_t from, size_t to, raft_term term)
{
    struct raft_message message = {
        .type = RAFT_MESSAGE_RESIGN, .term = term, .to_store = store_of(to)};
    peers_send(mesh->hosts[from].peers, 3, &message, (struct peers_time){0});
}

static void send_value(struct mesh *mesh, size_t from, size_t to, raft_term term, size_t size)
{
    uint8_t *value = nk_alloc_zero(1, size);
    struct raft_entry entry = {1, 1, RAFT_ENTRY_COMMAND, nk_bytes_of(value, size)};
    struct raft_message append = {.type = RAFT_MESSAGE_APPEND,
                                  .term = term,
                                  .to_store = store_of(to),
                                  .entries = &entry,
                                  .entry_count = 1};
    peers_send(mesh->hosts[from].peers, 0, &append, (struct peers_time){0});
    nk_free(value);
}

/* Expects that no link was replaced, no support was withdrawn and no peer is considered slow. */
static void expect_stable_links(const struct mesh *mesh)
{
    for (size_t at = 0; at < HOSTS; at++) {
        const struct mesh_host *host = &mesh->hosts[at];
        cr_expect_eq(host->links_opened, LINKS);
        cr_expect_eq(host->event_counts[PEERS_SUPPORT_GIVEN_ENDED], 0);
        cr_expect_eq(host->event_counts[PEERS_SUPPORT_RECEIVED_ENDED], 0);
        cr_expect_eq(peers_slow_count(host->peers), 0);
    }
}

/* ---- Tests ---- */

Test(shardhost_peers, connected_hosts_support_each_other)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 250);
    for (size_t at = 0; at < HOSTS; at++) {
        for (size_t other = 0; other < HOSTS; other++) {
            struct liveness *liveness = peers_liveness(mesh.hosts[at].peers);
            cr_expect(at == other ||
                      liveness_received_support(liveness, store_of(other)).epoch != 0);
        }
        cr_expect_gt(mesh.hosts[at].event_counts[PEERS_HEARTBEAT_ACKNOWLEDGED], 2);
        cr_expect_eq(mesh.hosts[at].links_opened, LINKS);
    }
    mesh_close(&mesh);
}

static void expect_same_configuration(const struct raft_configuration *got,
                                      const struct raft_configuration *want)
{
    cr_assert_eq(got->count, want->count);
    for (size_t i = 0; i < want->count; i++) {
        cr_expect_eq(got->members[i].id, want->members[i].id);
        cr_expect_eq(got->members[i].store, want->members[i].store);
        cr_expect_eq(got->members[i].after, want->members[i].after);
    }
}

Test(shardhost_peers, messages_survive_a_round_trip)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 50);
    struct raft_configuration members = {
        .members = {{7, 100, RAFT_VOTER, RAFT_VOTER}, {8, 101, RAFT_LEARNER, RAFT_VOTER}},
        .count = 2};
    struct raft_snapshot checkpoint = {5, 90, 3, members, 2048, true, true};
    struct raft_entry entries[] = {
        {41, 3, RAFT_ENTRY_NOOP, {0}},
        {42, 4, RAFT_ENTRY_COMMAND, nk_bytes_of_string("a command")},
    };
    struct raft_message sent = {
        .type = RAFT_MESSAGE_APPEND,
        .from = 7,
        .to = 8,
        .to_store = 101,
        .term = 4,
        .index = 40,
        .index_term = 2,
        .commit = 39,
        .snapshot = &checkpoint,
        .entries = entries,
        .entry_count = 2,
    };
    peers_send(mesh.hosts[0].peers, 9, &sent, (struct peers_time){5, 2});
    struct raft_message first = {.type = RAFT_MESSAGE_VOTE,
                                 .to_store = 101,
                                 .leader_resigned = true,
                                 .first_configuration = &members};
    peers_send(mesh.hosts[0].peers, 10, &first, (struct peers_time){5, 2});
    struct raft_message reply = {.type = RAFT_MESSAGE_APPEND_REPLY,
                                 .to_store = 101,
                                 .rejected_index = 1,
                                 .durable = 2,
                                 .epoch = 3,
                                 .follower_full = true,
                                 .not_found = true,
                                 .send_append = true,
                                 .snapshot_min_index = 4};
    peers_send(mesh.hosts[0].peers, 11, &reply, (struct peers_time){5, 2});
    peers_flush(mesh.hosts[0].peers);
    struct frame *frame = NK_CONTAINER_OF(mesh.frames.prev, struct frame, link);
    cr_assert_eq(frame->to, &mesh.hosts[1], "the messages must share one frame");
    cr_assert(receive_from(&mesh.hosts[1], store_of(0), 1,
                           nk_bytes_of(frame->bytes.data + NK_FRAME_HEADER_BYTES,
                                       frame->bytes.size - NK_FRAME_HEADER_BYTES)));
    struct peers_event event;
    cr_assert(peers_next(mesh.hosts[1].peers, &event));
    const struct raft_message *got = event.message;
    cr_expect(event.time.log_ms == 5 && event.time.term == 2);
    cr_expect_eq(event.type, PEERS_MESSAGE);
    cr_expect_eq(event.store, 100);
    cr_expect_eq(event.shard, 9);
    cr_expect_eq(got->type, RAFT_MESSAGE_APPEND);
    cr_expect_eq(got->from, 7);
    cr_expect_eq(got->to, 8);
    cr_expect_eq(got->from_store, 100);
    cr_expect_eq(got->term, 4);
    cr_expect_eq(got->index, 40);
    cr_expect_eq(got->index_term, 2);
    cr_expect_eq(got->commit, 39);
    cr_expect_null(got->first_configuration);
    cr_assert_not_null(got->snapshot);
    cr_expect_eq(got->snapshot->id, 5);
    cr_expect_eq(got->snapshot->index, 90);
    cr_expect_eq(got->snapshot->size_bytes, 2048);
    cr_expect(got->snapshot->never_written);
    cr_expect(got->snapshot->for_move);
    cr_expect_eq(got->snapshot->term, 3);
    expect_same_configuration(&got->snapshot->configuration, &members);
    cr_assert_eq(got->entry_count, 2);
    for (size_t i = 0; i < 2; i++) {
        cr_expect_eq(got->entries[i].index, entries[i].index);
        cr_expect_eq(got->entries[i].term, entries[i].term);
        cr_expect_eq(got->entries[i].kind, entries[i].kind);
        cr_expect(nk_bytes_equal(got->entries[i].payload, entries[i].payload));
    }
    cr_assert(peers_next(mesh.hosts[1].peers, &event));
    cr_expect_eq(event.shard, 10);
    cr_expect(event.message->leader_resigned);
    cr_assert_not_null(event.message->first_configuration);
    expect_same_configuration(event.message->first_configuration, &members);
    cr_assert(peers_next(mesh.hosts[1].peers, &event));
    cr_expect_eq(event.shard, 11);
    cr_expect_eq(event.message->rejected_index, 1);
    cr_expect_eq(event.message->durable, 2);
    cr_expect_eq(event.message->epoch, 3);
    cr_expect(event.message->follower_full && event.message->not_found &&
              event.message->send_append);
    cr_expect_eq(event.message->snapshot_min_index, 4);
    cr_expect_not(peers_next(mesh.hosts[1].peers, &event));
    free_frame(frame);
    mesh_close(&mesh);
}

Test(shardhost_peers, lost_frame_restarts_the_stream_on_both_sides)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 50);
    size_t before[2] = {mesh.hosts[0].event_counts[PEERS_STREAM_BEGAN],
                        mesh.hosts[1].event_counts[PEERS_STREAM_BEGAN]};
    send_term(&mesh, 0, 1, 1);
    run_mesh(&mesh, 2);
    mesh.cut[0][1] = true;
    send_term(&mesh, 0, 1, 2);
    run_mesh(&mesh, 1);
    mesh.cut[0][1] = false;
    send_term(&mesh, 0, 1, 3);
    run_mesh(&mesh, 5);
    cr_expect_eq(mesh.hosts[0].event_counts[PEERS_STREAM_BEGAN], before[0] + 1);
    cr_expect_eq(mesh.hosts[1].event_counts[PEERS_STREAM_BEGAN], before[1] + 1);
    send_term(&mesh, 0, 1, 4);
    run_mesh(&mesh, 2);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "1 4 ", "the frame after a gap must be discarded");
    mesh_close(&mesh);
}

Test(shardhost_peers, raft_messages_precede_the_heartbeat)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 50);
    mesh.now_us += 100 * NK_US_PER_MS;
    struct peers *peers = mesh.hosts[0].peers;
    peers_tick(peers);
    struct peers_event event;
    while (peers_next(peers, &event)) {
        cr_assert_eq(event.type, PEERS_BEFORE_HEARTBEAT);
        send_term(&mesh, 0, (size_t)(event.store - 100), 1);
    }
    peers_flush(peers);
    const struct frame *frame = NK_CONTAINER_OF(mesh.frames.next, struct frame, link);
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    const Norikv__Internal__V1__PeerFrame *sent =
        (const Norikv__Internal__V1__PeerFrame *)nk_unpack(
            &norikv__internal__v1__peer_frame__descriptor,
            nk_bytes_of(frame->bytes.data + NK_FRAME_HEADER_BYTES,
                        frame->bytes.size - NK_FRAME_HEADER_BYTES),
            &arena);
    cr_assert_eq(sent->n_messages, 2);
    cr_expect_eq(sent->messages[0]->body_case, NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_GROUP);
    cr_expect_eq(sent->messages[1]->body_case, NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT);
    nk_arena_deinit(&arena);
    mesh_close(&mesh);
}

Test(shardhost_peers, limits_unacknowledged_bytes)
{
    struct mesh mesh;
    mesh_open(&mesh);
    struct peers *peers = mesh.hosts[0].peers;
    cr_expect_eq(peers_available_window(peers, 77), 0, "an unknown store has no window");

    /* Wait until the first probes have been acknowledged. */
    run_mesh(&mesh, 500);
    size_t window = peers_available_window(peers, 101);
    cr_expect_leq(window, 2 * NK_SEND_WINDOW_DEFAULT_BYTES);
    send_value(&mesh, 0, 1, 1, 20 * NK_KIB);
    cr_expect_lt(peers_available_window(peers, 101), window - 20 * NK_KIB,
                 "queued bytes must count against the window");
    uint64_t sent_bytes = peers_sent_bytes(peers);
    send_value(&mesh, 0, 1, 2, NK_MIB);
    peers_flush(peers);
    cr_expect_lt(peers_sent_bytes(peers) - sent_bytes, window + 20 * NK_KIB);
    cr_expect_eq(peers_available_window(peers, 101), 0);
    cr_expect_gt(peers_available_window(peers, 102), window - 4 * NK_KIB,
                 "each peer has its own window");
    deliver_frames(&mesh);
    cr_expect_eq(peers_available_window(peers, 101), 0);
    run_mesh(&mesh, 20);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "1 2 ");
    cr_expect_gt(peers_available_window(peers, 101), NK_MIB / 2, "the window has grown");
    mesh.cut[1][0] = true;
    run_mesh(&mesh, mesh.config.raft.lease_ms + 1);
    cr_expect_eq(peers_available_window(peers, 101), 0, "an unreachable peer has no window");
    mesh_close(&mesh);
}

Test(shardhost_peers, heartbeats_bypass_large_values_on_a_link_that_has_become_slow)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    send_value(&mesh, 0, 1, 1, NK_MIB);
    send_value(&mesh, 1, 0, 1, NK_MIB);
    run_mesh(&mesh, 100);
    mesh.bytes_per_ms = 500;
    for (size_t at = 0; at < 2; at++) {
        send_value(&mesh, at, 1 - at, 2, NK_MIB);
        send_value(&mesh, at, 1 - at, 3, NK_MIB);
        send_term(&mesh, at, 1 - at, 4);
    }
    struct liveness *liveness = peers_liveness(mesh.hosts[0].peers);
    for (size_t i = 0; i < 500; i++) {
        run_mesh(&mesh, 10);
        cr_assert_gt(liveness_received_support(liveness, store_of(1)).until_ms * NK_US_PER_MS,
                     mesh.now_us, "the lease must remain valid");
    }
    cr_expect_str_eq(mesh.hosts[0].log_memory, "1 2 3 4 ");
    cr_expect_str_eq(mesh.hosts[1].log_memory, "1 2 3 4 ");
    cr_expect_lt(peers_available_window(mesh.hosts[0].peers, 101), 100 * NK_KIB,
                 "the window has shrunk");
    expect_stable_links(&mesh);
    mesh_close(&mesh);
}

Test(shardhost_peers, the_window_of_a_slow_link_shrinks_after_an_idle_period)
{
    struct mesh mesh;
    mesh_open(&mesh);
    mesh.bytes_per_ms = 1000;

    /* Wait for a sample of the round-trip time that does not include the first probes. */
    run_mesh(&mesh, 1500);
    send_value(&mesh, 0, 1, 1, NK_MIB);
    run_mesh(&mesh, 3000);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "1 ");
    cr_expect_leq(peers_available_window(mesh.hosts[0].peers, store_of(1)),
                  NK_SEND_WINDOW_DEFAULT_BYTES);
    mesh_close(&mesh);
}

Test(shardhost_peers, fragments_wait_for_a_full_transport)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    mesh.frames_per_ms = 1;
    send_value(&mesh, 0, 1, 1, NK_MIB);
    run_mesh(&mesh, 500);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "1 ");
    mesh_close(&mesh);
}

Test(shardhost_peers, a_lost_fragment_discards_the_rest_of_its_message)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    send_value(&mesh, 0, 1, 1, NK_MIB);
    run_mesh(&mesh, 2);
    mesh.cut[0][1] = true;
    run_mesh(&mesh, 3);
    mesh.cut[0][1] = false;
    run_mesh(&mesh, 200);
    send_value(&mesh, 0, 1, 2, NK_MIB);
    run_mesh(&mesh, 200);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "2 ");
    mesh_close(&mesh);
}

Test(shardhost_peers, the_queue_for_a_silent_peer_is_bounded_and_its_loss_is_detected)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    size_t streams = mesh.hosts[1].event_counts[PEERS_STREAM_BEGAN];
    for (raft_term term = 1; term <= 12; term++) {
        send_value(&mesh, 0, 1, term, NK_MIB);
        cr_assert_leq(peers_measure_network(mesh.hosts[0].peers).queued_bytes,
                      NK_FRAME_BYTES_MAX + NK_MIB);
    }
    run_mesh(&mesh, 200);
    cr_expect_eq(mesh.hosts[1].event_counts[PEERS_STREAM_BEGAN], streams + 1);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "");
    mesh_close(&mesh);
}

Test(shardhost_peers, distant_hosts_connect_despite_a_long_handshake)
{
    struct mesh mesh;
    mesh_open(&mesh);
    mesh.latency_ms = 250;
    mesh.setup_ms = 2000;
    run_mesh(&mesh, 20000);
    cr_expect_eq(peers_measure_network(mesh.hosts[0].peers).round_trip_ms, 500);
    cr_expect(liveness_received_support(peers_liveness(mesh.hosts[0].peers), 101).active);
    expect_stable_links(&mesh);
    mesh_close(&mesh);
}

Test(shardhost_peers, keeps_links_when_latency_rises_suddenly)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    mesh.latency_ms = 255;
    run_mesh(&mesh, 5000);
    expect_stable_links(&mesh);
    mesh_close(&mesh);
}

Test(shardhost_peers, a_link_recovers_when_the_latency_has_grown_during_an_outage)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    mesh.cut[0][1] = true;
    run_mesh(&mesh, 700);
    mesh.cut[0][1] = false;
    mesh.latency_ms = 250;
    mesh.setup_ms = 2000;
    run_mesh(&mesh, 15000);
    send_term(&mesh, 0, 1, 6);
    run_mesh(&mesh, 300);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "6 ");
    mesh_close(&mesh);
}

/* Frames from host 0 to host 1 are dropped, so neither host receives responses and both
 * reconnect. */
Test(shardhost_peers, reconnects_an_unresponsive_link)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    mesh.cut[0][1] = true;
    uint32_t silent_ms = mesh.config.raft.election_timeout_max_ms;
    run_mesh(&mesh, silent_ms * 3 / 2);
    cr_expect_eq(mesh.hosts[0].links_opened, LINKS,
                 "the timeout is longer while frames still arrive");
    cr_expect_eq(mesh.hosts[1].links_opened, LINKS + 2);
    run_mesh(&mesh, silent_ms);
    cr_expect_eq(mesh.hosts[0].links_opened, LINKS + 2, "both links to host 1 must be replaced");
    cr_expect_eq(mesh.hosts[2].links_opened, LINKS);
    mesh.cut[0][1] = false;
    run_mesh(&mesh, 10 * (uint64_t)silent_ms);
    cr_expect_leq(mesh.hosts[0].links_opened, LINKS + 3);
    mesh_close(&mesh);
}

Test(shardhost_peers, keeps_a_link_with_slow_responses)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 150);
    size_t streams[HOSTS];
    for (size_t at = 0; at < HOSTS; at++) {
        streams[at] = mesh.hosts[at].event_counts[PEERS_STREAM_BEGAN];
    }
    for (mesh.latency_ms = 0; mesh.latency_ms <= 450; mesh.latency_ms += 150) {
        run_mesh(&mesh, 2000);
    }
    for (size_t at = 0; at < HOSTS; at++) {
        cr_expect_eq(mesh.hosts[at].links_opened, LINKS);
        cr_expect_eq(mesh.hosts[at].event_counts[PEERS_STREAM_BEGAN], streams[at]);
    }
    mesh_close(&mesh);
}

Test(shardhost_peers, keeps_links_after_a_process_pause)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 150);
    mesh.now_us += NK_US_PER_SEC;
    run_mesh(&mesh, 1000);
    for (size_t at = 0; at < HOSTS; at++) {
        cr_expect_eq(mesh.hosts[at].links_opened, LINKS);
    }
    mesh_close(&mesh);
}

Test(shardhost_peers, support_does_not_expire_while_frames_are_queued)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 250);
    struct mesh_host *host = &mesh.hosts[0];
    host->net.has_pending_frames = true;
    for (uint64_t ms = 0; ms < mesh.config.raft.election_timeout_min_ms; ms++) {
        mesh.now_us += NK_US_PER_MS;
        peers_tick(host->peers);
        drain_events(host);
    }
    cr_expect_eq(host->event_counts[PEERS_SUPPORT_GIVEN_ENDED], 0);
    host->net.has_pending_frames = false;
    peers_tick(host->peers);
    drain_events(host);
    cr_expect_eq(host->event_counts[PEERS_SUPPORT_GIVEN_ENDED], HOSTS - 1);
    mesh_close(&mesh);
}

Test(shardhost_peers, backs_off_when_connections_fail)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    mesh.cut[0][1] = true;
    mesh.cut[1][0] = true;
    run_mesh(&mesh, 10 * (uint64_t)mesh.config.raft.election_timeout_max_ms);

    /* The express link is replaced once, and the other link after 1, 2, 4 and 8 timeouts. */
    cr_expect_eq(mesh.hosts[0].links_opened, LINKS + 1 + 4);
    cr_expect_eq(mesh.hosts[1].links_opened, LINKS + 1 + 4);
    mesh_close(&mesh);
}

Test(shardhost_peers, restarted_peer_loses_support_and_reconnects)
{
    struct mesh mesh;
    mesh_open(&mesh);

    /* Support is first granted with the second heartbeat. */
    run_mesh(&mesh, 150);
    cr_expect_eq(mesh.hosts[0].event_counts[PEERS_SUPPORT_GIVEN_ENDED], 0);
    start_host(&mesh, 1, 2);

    /* The restarted process must be admitted by the time that it is allowed to vote. */
    run_mesh(&mesh, mesh.config.raft.election_timeout_min_ms);
    cr_expect_eq(mesh.hosts[0].event_counts[PEERS_SUPPORT_GIVEN_ENDED], 1);
    send_term(&mesh, 0, 1, 6);
    send_term(&mesh, 1, 0, 7);
    run_mesh(&mesh, 2);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "6 ");
    cr_expect_str_eq(mesh.hosts[0].log_memory, "7 ");
    mesh_close(&mesh);
}

Test(shardhost_peers, live_peer_keeps_its_link_when_another_address_is_announced)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 150);
    peers_connect(mesh.hosts[0].peers, store_of(1), address_of(2));
    run_mesh(&mesh, 2000);
    send_term(&mesh, 0, 1, 6);
    run_mesh(&mesh, 2);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "6 ");
    cr_expect_eq(mesh.hosts[0].links_opened, LINKS);

    /* The link switches to the announced address while the peer is silent, and switches back once
     * the peer sends frames again. */
    mesh.cut[1][0] = true;
    run_mesh(&mesh, 500);
    cr_expect_gt(mesh.hosts[0].links_opened, LINKS);
    mesh.cut[1][0] = false;
    run_mesh(&mesh, 3000);
    send_term(&mesh, 0, 1, 7);
    run_mesh(&mesh, 2);
    cr_expect_str_eq(mesh.hosts[1].log_memory, "6 7 ");
    mesh_close(&mesh);
}

Test(shardhost_peers, reconnects_when_the_peer_address_changes)
{
    struct mesh mesh;
    mesh_open(&mesh);
    struct peers *peers = mesh.hosts[0].peers;
    peers_connect(peers, 101, address_of(1));
    cr_expect_eq(mesh.hosts[0].links_opened, HOSTS - 1,
                 "an unchanged address must not open a link");
    peers_connect(peers, 101, address_of(2));
    cr_expect_eq(mesh.hosts[0].links_opened, HOSTS);
    mesh_close(&mesh);
}

Test(shardhost_peers, ignores_malformed_frames)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 50);
    struct peers *peers = mesh.hosts[1].peers;
    cr_expect_not(receive_from(&mesh.hosts[1], store_of(0), 1, nk_bytes_of_string("\xff\xff")));
    struct peers_event event;
    cr_expect_not(peers_next(peers, &event));
    cr_expect(receive_from(&mesh.hosts[1], 0, 1, nk_bytes_of(NULL, 0)), "an empty frame is valid");
    cr_expect_not(peers_next(peers, &event), "an empty frame has no known sender");
    mesh_close(&mesh);
}

Test(shardhost_peers, a_frame_for_another_store_or_from_an_unknown_store_is_reported)
{
    struct mesh mesh;
    mesh_open(&mesh);
    struct mesh_host *host = &mesh.hosts[1];
    const struct {
        uint64_t from;
        uint64_t to;
        const char *series;
    } cases[] = {
        {store_of(0), store_of(2),
         "norikv_bus_identity_rejections_total{reason=\"wrong_receiver\"}"},
        {999, store_of(1), "norikv_bus_identity_rejections_total{reason=\"unknown_store\"}"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_frame_identity identity = {.sender.store = cases[i].from,
                                             .receiver.store = cases[i].to};
        cr_expect(peers_receive(host->peers, 1, &identity, nk_bytes_of(NULL, 0)));
        cr_expect_eq(fake_env_metric(&host->fake, cases[i].series), 1);
    }
    cr_expect_eq(host->fake.log_counts[NK_LOG_WARN], 1);
    cr_expect_eq(host->fake.log_counts[NK_LOG_INFO], 1);
    mesh_close(&mesh);
}

static bool has_working_link(const struct mesh *mesh, size_t from, size_t to)
{
    struct peers_link link;
    for (size_t position = 0; peers_next_working_link(mesh->hosts[from].peers, &position, &link);) {
        if (link.store == store_of(to)) {
            return true;
        }
    }
    return false;
}

Test(shardhost_peers, a_link_stays_up_while_probe_responses_wait_behind_a_large_value)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    mesh.bytes_per_ms = 125;
    send_value(&mesh, 1, 0, 1, NK_MIB);
    for (size_t i = 0; i < 100; i++) {
        run_mesh(&mesh, 100);
        cr_assert(has_working_link(&mesh, 0, 1), "after %zu ms", 100 * i);
    }
    cr_expect_str_eq(mesh.hosts[0].log_memory, "1 ");
    mesh_close(&mesh);
}

static size_t ethernet_packet_bytes(void)
{
    return 1500;
}

Test(shardhost_peers, an_idle_link_carries_one_full_packet_per_probe_interval)
{
    struct mesh mesh;
    mesh_open(&mesh);
    for (size_t at = 0; at < HOSTS; at++) {
        mesh.hosts[at].env.packet_bytes_max = ethernet_packet_bytes;
    }
    run_mesh(&mesh, 1500);

    /* A restart gives the probes of this host a different phase. */
    start_host(&mesh, 1, 2);
    run_mesh(&mesh, 5000);
    mesh.hosts[0].large_frame_bytes = 0;
    for (size_t i = 0; i < 200; i++) {
        run_mesh(&mesh, 100);
        cr_assert(has_working_link(&mesh, 0, 1) && has_working_link(&mesh, 1, 0));
    }
    size_t packets = mesh.hosts[0].large_frame_bytes / ethernet_packet_bytes() / (HOSTS - 1);
    cr_expect(packets >= 10 && packets <= 24, "%zu packets in 20 seconds", packets);
    mesh_close(&mesh);
}

Test(shardhost_peers, an_idle_pair_exchanges_four_frames_per_heartbeat_interval)
{
    struct mesh mesh;
    mesh_open(&mesh);
    mesh.latency_ms = 2;
    run_mesh(&mesh, 3000);
    for (size_t at = 0; at < HOSTS; at++) {
        mesh.hosts[at].frames_sent = 0;
    }
    run_mesh(&mesh, 100 * mesh.config.raft.heartbeat_ms);
    size_t frames = 0;
    for (size_t at = 0; at < HOSTS; at++) {
        frames += mesh.hosts[at].frames_sent;
    }
    size_t per_pair = frames / (HOSTS * (HOSTS - 1) / 2);
    cr_expect(per_pair >= 400 && per_pair <= 410, "%zu frames in 100 intervals", per_pair);
    expect_stable_links(&mesh);
    mesh_close(&mesh);
}

static uint32_t known_leader_count(const struct mesh *mesh, size_t at, size_t of)
{
    struct peers_state state;
    cr_assert(peers_state_of(mesh->hosts[at].peers, store_of(of), &state));
    return state.leader_count;
}

Test(shardhost_peers, the_host_state_is_repeated_only_after_a_loss_or_a_restart)
{
    struct mesh mesh;
    mesh_open(&mesh);
    struct peers *peers = mesh.hosts[0].peers;
    run_mesh(&mesh, 500);
    uint64_t before = peers_sent_bytes(peers);
    run_mesh(&mesh, 5 * mesh.config.raft.heartbeat_ms);
    uint64_t without_state = peers_sent_bytes(peers) - before;
    peers_set_local_state(peers,
                          (struct peers_state){.leader_count = 7, .copy_space_bytes = UINT64_MAX});
    run_mesh(&mesh, 150);
    cr_expect_eq(known_leader_count(&mesh, 1, 0), 7);
    before = peers_sent_bytes(peers);
    run_mesh(&mesh, 5 * mesh.config.raft.heartbeat_ms);
    cr_expect_eq(peers_sent_bytes(peers) - before, without_state);

    mesh.cut[0][1] = true;
    peers_set_local_state(peers, (struct peers_state){.leader_count = 8});
    run_mesh(&mesh, 150);
    mesh.cut[0][1] = false;
    run_mesh(&mesh, 250);
    cr_expect_eq(known_leader_count(&mesh, 1, 0), 8);

    start_host(&mesh, 1, 2);
    run_mesh(&mesh, 1500);
    cr_expect_eq(known_leader_count(&mesh, 1, 0), 8);
    mesh_close(&mesh);
}

Test(shardhost_peers, a_pending_check_repeats_its_probes_at_growing_intervals)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    mesh.hosts[0].large_frame_bytes = 0;
    uint64_t since_us = mesh.now_us;
    for (size_t i = 0; i < 24; i++) {
        run_mesh(&mesh, 50);
        peers_probe_links(mesh.hosts[0].peers, mesh.now_us - since_us);
    }
    cr_expect_leq(mesh.hosts[0].large_frame_bytes / JUMBO_FRAME_BYTES / (HOSTS - 1), 4);
    struct peers_link link;
    for (size_t position = 0; peers_next_working_link(mesh.hosts[0].peers, &position, &link);) {
        cr_expect_gt(link.probed_us, since_us);
    }
    mesh_close(&mesh);
}

Test(shardhost_peers, peers_are_not_on_time_after_a_missed_heartbeat)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    cr_expect(peers_are_on_time(mesh.hosts[0].peers));
    mesh.cut[2][0] = true;
    run_mesh(&mesh, 160);
    cr_expect_not(peers_are_on_time(mesh.hosts[0].peers));
    mesh_close(&mesh);
}

Test(shardhost_peers, a_link_that_drops_large_frames_in_one_direction_is_down_at_both_ends)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 500);
    cr_expect(has_working_link(&mesh, 0, 1) && has_working_link(&mesh, 1, 0));
    mesh.drops_large_frames[0][1] = true;
    run_mesh(&mesh, 6000);
    cr_expect_not(has_working_link(&mesh, 0, 1));
    cr_expect_not(has_working_link(&mesh, 1, 0));
    cr_expect(has_working_link(&mesh, 0, 2));
    mesh.drops_large_frames[0][1] = false;
    run_mesh(&mesh, 2500);
    cr_expect(has_working_link(&mesh, 0, 1) && has_working_link(&mesh, 1, 0));
    mesh_close(&mesh);
}

/* When a partition heals, the kernel of a node that was killed and removed still delivers the
 * node's buffered frames. These frames arrive late and no further frames follow, which must not
 * cause the peer to be considered slow forever. */
Test(shardhost_peers, late_acknowledgment_does_not_make_a_disconnected_peer_slow)
{
    struct mesh mesh;
    mesh_open(&mesh);
    run_mesh(&mesh, 1000);
    mesh.latency_ms = 20;
    run_mesh(&mesh, 200);

    /* Hold the frames to host 0 until they include an acknowledgment. */
    for (size_t ms = 0; ms < 300; ms++) {
        run_mesh(&mesh, 1);
        NK_LIST_FOR_EACH (struct frame, frame, &mesh.frames, link) {
            if (frame->to == &mesh.hosts[0]) {
                frame->due_us = mesh.now_us + 3 * NK_US_PER_SEC;
            }
        }
    }
    for (size_t other = 1; other < HOSTS; other++) {
        mesh.cut[0][other] = mesh.cut[other][0] = true;
        peers_disconnect(mesh.hosts[0].peers, store_of(other));
    }
    run_mesh(&mesh, 4000);
    cr_expect_eq(peers_slow_count(mesh.hosts[0].peers), 0);
    mesh_close(&mesh);
}
