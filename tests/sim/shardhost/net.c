/* Simulates the bus with only the guarantees of common/env/net.h. Frames on one connection arrive
 * in order, and any frame may be lost. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "tests/sim/shardhost/hosts.h"

struct frame {
    struct hosts_event event;
    struct links_message message;

    /* The sender's handle for the connection, or 0 for a publication or a client request. */
    nk_peer from_peer;
    struct hosts *hosts;

    /* NULL if a client sent the frame. */
    struct hosts_process *from;
    uint64_t from_incarnation;

    /* The sender's link, or 0 for a response. */
    nk_peer from_link;

    /* NULL if the frame is addressed to a client. */
    struct hosts_process *to;
    uint64_t to_incarnation;

    /* The receiver's handle for the connection, or 0 to use an inbound connection. */
    nk_peer to_peer;
    size_t size;
    uint8_t data[];
};

static void receive_frame(const struct frame *frame)
{
    struct hosts_process *to = frame->to;
    struct nk_bytes bytes = nk_bytes_of(frame->data, frame->size);
    nk_peer peer = frame->to_peer;
    if (to == NULL) {
        clients_receive(frame->hosts, frame->from, bytes);
        return;
    }
    if (peer == 0) {
        const void *from = frame->from != NULL ? (const void *)frame->from : frame->hosts;
        peer = sim_net_inbound(&to->net, from, frame->from_incarnation, frame->from_link);
    }
    if (sim_net_peer(&to->net, peer) != NULL) {
        hosts_loop_begins(to);
        to->ops->receive(to->role, peer, bytes);
        hosts_loop_ends(to, "a frame");
        hosts_request_tick(to);
    }
}

static void deliver_frame(struct hosts_event *event)
{
    struct frame *frame = NK_CONTAINER_OF(event, struct frame, event);
    struct hosts *hosts = frame->hosts;
    const struct hosts_process *to = frame->to;
    bool lost = hosts->ending ||
                (to != NULL && (to->role == NULL || to->incarnation != frame->to_incarnation)) ||
                (to != NULL && frame->from != NULL && hosts->cut[frame->from->number][to->number]);
    if (!lost && to != NULL && hosts->now_us < to->paused_until_us) {
        hosts_at(hosts, to->paused_until_us, event);
        return;
    }
    if (!lost) {
        receive_frame(frame);
    }
    nk_free(frame);
}

static void run_links(struct hosts_event *event)
{
    struct hosts *hosts = NK_CONTAINER_OF(event, struct hosts, links_event);
    uint64_t next_us = links_run(hosts->links, hosts->now_us);
    if (next_us != UINT64_MAX) {
        hosts_at(hosts, next_us, event);
    }
}

void hosts_net_set_shape(struct hosts *hosts, struct links_shape shape)
{
    if (hosts->links == NULL) {
        hosts->links = links_open();
        hosts->links_event.fire = run_links;
    }
    hosts_trace(hosts, shape.one_distant ? shape.distant_node : 0, "round-trip-us",
                shape.round_trip_us);
    hosts_trace(hosts, 0, "bytes-per-s", shape.bytes_per_s);
    links_set_shape(hosts->links, shape);
}

/* Clients and the gossip process are local to every shardhost. */
static bool uses_slow_link(const struct hosts *hosts, const struct frame *frame)
{
    return hosts->links != NULL && frame->from != NULL && frame->from->number != 0 &&
           frame->to != NULL && frame->to->number != 0;
}

static bool is_connected(struct links_message *message)
{
    const struct frame *frame = NK_CONTAINER_OF(message, struct frame, message);
    return sim_net_peer(&frame->from->net, frame->from_peer) != NULL &&
           frame->to->incarnation == frame->to_incarnation && frame->to->role != NULL &&
           (frame->to_peer == 0 || sim_net_peer(&frame->to->net, frame->to_peer) != NULL);
}

/* A frame must not overtake the frames that were sent before the links became slow. */
static void schedule_arrival(struct links_message *message, uint64_t arrival_us)
{
    struct frame *frame = NK_CONTAINER_OF(message, struct frame, message);
    if (arrival_us == 0) {
        nk_free(frame);
        return;
    }
    const struct sim_peer *peer = sim_net_peer(&frame->from->net, frame->from_peer);
    hosts_at(frame->hosts, nk_max_u64(arrival_us, peer->arrival_us), &frame->event);
}

static void send_over_link(struct frame *frame, uint64_t jitter_us)
{
    struct hosts *hosts = frame->hosts;
    frame->message = (struct links_message){
        .unsent_bytes = frame->size,
        .jitter_us = jitter_us,
        .is_connected = is_connected,
        .finish = schedule_arrival,
    };
    struct links_route route = {frame->from->number, frame->to->number, frame->from,
                                frame->from_peer};
    links_send(hosts->links, route, &frame->message);
    run_links(&hosts->links_event);
}

static void send_frame(struct hosts *hosts, const struct frame *head, struct nk_bytes bytes,
                       uint64_t *arrival_us)
{
    const struct hosts_profile *profile = &hosts->profile;
    uint64_t delay_us = nk_prng_between(&hosts->prng, 20, profile->frame_us_max);
    if (nk_prng_chance(&hosts->prng, profile->frame_slow)) {
        delay_us += nk_prng_below(&hosts->prng, profile->frame_slow_us);
    }
    if (nk_prng_chance(&hosts->prng, profile->frame_lost)) {
        return;
    }
    struct frame *frame = nk_alloc_zero(1, sizeof *frame + bytes.size);
    *frame = *head;
    frame->event.fire = deliver_frame;
    frame->hosts = hosts;
    frame->size = bytes.size;
    memcpy(frame->data, bytes.data, bytes.size);
    if (uses_slow_link(hosts, frame)) {
        send_over_link(frame, delay_us);
        return;
    }
    *arrival_us = nk_max_u64(*arrival_us, hosts->now_us + delay_us);
    hosts_at(hosts, *arrival_us, &frame->event);
}

static struct hosts_process *process_at(struct hosts *hosts, const char *address)
{
    for (size_t i = 0; i <= hosts->last; i++) {
        if (strcmp(hosts->processes[i].net.bus_address, address) == 0) {
            return &hosts->processes[i];
        }
    }
    return NULL;
}

static enum nk_err net_open(void *ctx, const char *address)
{
    (void)ctx;
    return strstr(address, "://") != NULL ? NK_OK : NK_INVALID;
}

static enum nk_err net_send(void *ctx, struct sim_peer *peer, struct nk_bytes bytes)
{
    struct hosts_process *from = ctx;
    struct hosts *hosts = from->hosts;
    bool outbound = peer->address[0] != '\0';
    struct frame head = {
        .from = from, .from_incarnation = from->incarnation, .from_peer = peer->number};
    if (from->dying) {
        return NK_UNAVAILABLE;
    }
    if (outbound) {
        head.to = process_at(hosts, peer->address);
        head.from_link = peer->number;
    } else if (peer->from != hosts) {
        head.to = (struct hosts_process *)(uintptr_t)peer->from;
        head.to_peer = peer->from_number;
    } else {
        send_frame(hosts, &head, bytes, &peer->arrival_us);
        return NK_OK;
    }
    if (head.to == NULL || head.to->role == NULL ||
        (!outbound && head.to->incarnation != peer->from_incarnation)) {
        return NK_UNAVAILABLE;
    }
    if (outbound && uses_slow_link(hosts, &head) &&
        hosts->now_us - nk_max_u64(peer->opened_us, head.to->started_us) <
            links_handshake_us(hosts->links, from->number, head.to->number)) {
        return NK_UNAVAILABLE;
    }
    head.to_incarnation = head.to->incarnation;
    send_frame(hosts, &head, bytes, &peer->arrival_us);
    return NK_OK;
}

static void net_publish(void *ctx, struct nk_bytes bytes)
{
    struct hosts_process *from = ctx;
    struct hosts *hosts = from->hosts;
    for (size_t i = 0; i <= hosts->last && !from->dying; i++) {
        struct hosts_process *to = &hosts->processes[i];
        for (size_t p = 0; to->role != NULL && p < to->net.peer_count; p++) {
            struct sim_peer *peer = &to->net.peers[p];
            if (strcmp(peer->address, from->net.publish_address) == 0) {
                struct frame head = {
                    .from = from,
                    .to = to,
                    .to_incarnation = to->incarnation,
                    .to_peer = peer->number,
                };
                send_frame(hosts, &head, bytes, &peer->arrival_us);
            }
        }
    }
}

void hosts_send_request(struct hosts_process *process,
                        struct Norikv__Internal__V1__ShardRequest *request)
{
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = process->incarnation;
    batch.requests = &request;
    batch.n_requests = 1;
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_SHARD_REQUESTS, &batch.base);
    sim_net_add_identity(&process->net, &frame);
    struct frame head = {
        .from_link = 1, .to = process, .to_incarnation = process->incarnation, .to_peer = 0};
    send_frame(process->hosts, &head, nk_buf_bytes(&frame), &process->client_arrival_us);
    nk_buf_deinit(&frame);
}

void hosts_net_attach(struct hosts_process *process)
{
    static const struct sim_net_ops ops = {net_open, net_send, net_publish};
    struct sim_net *net = &process->net;
    sim_net_init(net, &ops, process);
    net->clock_us = &process->hosts->now_us;
    (void)snprintf(net->bus_address, sizeof net->bus_address, "sim://%s", process->node_id);

    /* Every process expects the gossip process at this address. */
    if (process->number == 0) {
        struct nk_text address;
        nk_text_init(&address, net->bus_address, sizeof net->bus_address);
        nk_service_bus_address(&process->config, "gossip", &address);
        (void)snprintf(net->publish_address, sizeof net->publish_address, "sim://state");
    }
    process->env.net = sim_net_handle(net);
}
