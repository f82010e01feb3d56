/* Simulates the bus with only the guarantees of common/env/net.h. Frames on one connection are
 * delayed, but never reordered or duplicated. Any frame may be lost, and a broken connection loses
 * all frames in flight. A frame for a dead process is either lost or queued for its next
 * incarnation, as in ZeroMQ.
 *
 * A kernel keeps retransmitting the data of a socket that has been closed, even after its process
 * has exited. A *late* frame models this. It is held during a partition, and may then arrive long
 * after the frames of the connection that has replaced its own. */

#include "tests/sim/env/world.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "proto/frame.h"

/* The longest time between the end of a partition and the arrival of its late frames. */
#define LATE_FRAME_US_MAX (3 * NK_US_PER_SEC)

struct frame {
    struct sim_event event;
    struct links_message message;

    /* The sender's handle for the connection. */
    nk_peer from_peer;

    /* Links the frame into the receiver's inbox, or into the held frames of the world. */
    struct nk_list link;

    /* A late frame does not count as in flight, because it has left the queue of its sender. It
     * must not arrive before `earliest_us`, when the earlier frames of its connection have. */
    bool is_late;
    uint64_t earliest_us;

    /* The number of times that the connection had broken when the frame was sent. */
    uint64_t disconnect_count;
    struct sim_process *from;
    uint64_t from_incarnation;

    /* The sender's link, or 0 for a response. */
    nk_peer from_link;
    struct sim_process *to;
    uint64_t to_incarnation;

    /* The receiver's handle for the connection, or 0 to use an inbound connection. */
    nk_peer to_peer;
    size_t size;
    uint8_t data[];
};

/* Returns whether `from` can reach the local addresses of `to`. */
static bool is_local(const struct sim_process *from, const struct sim_process *to)
{
    return from->node == to->node || from->world->shared_gossip;
}

static bool has_address(const struct sim_process *from, const struct sim_process *to,
                        const char *address)
{
    return !to->disabled && (strcmp(to->tcp_address, address) == 0 ||
                             (is_local(from, to) && strcmp(to->net.bus_address, address) == 0));
}

/* Returns the process at the address of an outbound connection, or NULL. */
static struct sim_process *find_receiver(struct sim_process *from, struct sim_peer *link)
{
    if (link->to != NULL && has_address(from, link->to, link->address)) {
        return link->to;
    }
    for (size_t i = 0; i < sim_process_count(from->world); i++) {
        struct sim_process *process = sim_process_at(from->world, i);
        if (has_address(from, process, link->address)) {
            link->to = process;
            return process;
        }
    }
    return NULL;
}

static void free_frame(struct frame *frame)
{
    struct sim_world *world = frame->to->world;
    if (!frame->is_late) {
        NK_ASSERT(world->in_flight[frame->from->number][frame->to->number] > 0);
        world->in_flight[frame->from->number][frame->to->number]--;
    }
    nk_free(frame);
}

/* Handles a frame whose receiver has exited. A request may be queued for the next incarnation. */
static void drop_or_requeue(struct frame *frame)
{
    struct sim_process *to = frame->to;
    struct sim_world *world = to->world;
    bool outbound = frame->from_link != 0 && frame->to_peer == 0;
    if (world->closing || !outbound || frame->is_late ||
        !nk_prng_chance(&world->prng, world->profile.requeue_chance)) {
        free_frame(frame);
        return;
    }
    frame->to_incarnation = to->role == NULL ? to->incarnation + 1 : to->incarnation;
    frame->disconnect_count = world->disconnect_count[frame->from->number][to->number];
    sim_schedule(world,
                 world->now_us + nk_prng_between(&world->prng, 1000, world->profile.requeue_us_max),
                 &frame->event);
}

/* Returns the name of the frame's type for the trace. */
static const char *type_name(struct nk_bytes frame)
{
    static const char *const names[NK_FRAME_TYPE_LIMIT] = {
        [NK_FRAME_SHARD_REQUESTS] = "requests",     [NK_FRAME_SHARD_REPLIES] = "replies",
        [NK_FRAME_REGISTER] = "register",           [NK_FRAME_REGISTERED] = "registered",
        [NK_FRAME_HEARTBEAT] = "heartbeat",         [NK_FRAME_SHARD_REPORT] = "report",
        [NK_FRAME_STATE_REQUEST] = "state-request", [NK_FRAME_STATE_UPDATE] = "state",
    };
    struct nk_frame decoded;
    bool known = nk_frame_decode(frame, &decoded) == NK_OK && names[decoded.type] != NULL;
    return known ? names[decoded.type] : "frame";
}

static void receive_frame(struct frame *frame)
{
    struct sim_process *to = frame->to;
    struct sim_world *world = to->world;
    nk_peer peer = frame->to_peer;
    bool known = peer == 0 || sim_net_peer(&to->net, peer) != NULL;
    if (peer == 0) {
        peer = sim_net_inbound(&to->net, frame->from, frame->from_incarnation, frame->from_link);
    }
    if (known) {
        struct nk_bytes bytes = nk_bytes_of(frame->data, frame->size);
        if (frame->is_late) {
            sim_trace(world, "late-frame", frame->from->name, frame->from_link);
        }
        sim_trace(world, type_name(bytes), to->name, nk_xxh64(bytes, peer));
        if (world->hooks->frame_delivered != NULL) {
            world->hooks->frame_delivered(to, peer, bytes);
        }
        sim_process_begin_callback(to);
        to->ops->receive(to->role, peer, bytes);
        sim_process_end_callback(to, "a frame");
        sim_process_request_tick(to);
    }
    free_frame(frame);
}

static void deliver_frame(struct sim_event *event)
{
    struct frame *frame = NK_CONTAINER_OF(event, struct frame, event);
    struct sim_process *to = frame->to;
    struct sim_world *world = to->world;
    if (world->closing ||
        frame->disconnect_count != world->disconnect_count[frame->from->number][to->number]) {
        free_frame(frame);
    } else if (frame->to_incarnation != to->incarnation || to->role == NULL) {
        drop_or_requeue(frame);
    } else if (sim_process_paused(to) || !nk_list_empty(&to->inbox)) {
        nk_list_append(&to->inbox, &frame->link);
    } else {
        receive_frame(frame);
    }
}

void sim_net_resume(struct sim_process *process)
{
    while (process->role != NULL && !process->kill_pending && !nk_list_empty(&process->inbox)) {
        struct frame *frame = NK_CONTAINER_OF(process->inbox.next, struct frame, link);
        nk_list_remove(&frame->link);
        if (frame->disconnect_count !=
            process->world->disconnect_count[frame->from->number][process->number]) {
            free_frame(frame);
        } else {
            receive_frame(frame);
        }
    }
}

void sim_net_disconnect(struct sim_process *a, struct sim_process *b, uint64_t down_us)
{
    struct sim_world *world = a->world;
    sim_trace(world, "disconnect", a->name, b->number);
    world->disconnect_count[a->number][b->number]++;
    world->disconnected_until_us[a->number][b->number] = world->now_us + down_us;
    world->disconnect_count[b->number][a->number] = world->disconnect_count[a->number][b->number];
    world->disconnected_until_us[b->number][a->number] = world->now_us + down_us;
    /* A process that reconnects gets a new inbound connection. */
    sim_net_close_connections(&a->net, b);
    sim_net_close_connections(&b->net, a);
}

void sim_net_heal(struct sim_world *world)
{
    sim_trace(world, "network-healed", "", 0);
    memset(world->partitioned, 0, sizeof world->partitioned);
}

static bool is_sender_closed(const struct frame *frame)
{
    return frame->from->incarnation != frame->from_incarnation ||
           sim_net_peer(&frame->from->net, frame->from_link) == NULL;
}

void sim_net_release_frames(struct sim_world *world, size_t from_node, size_t to_node)
{
    NK_LIST_FOR_EACH_SAFE (struct frame, frame, &world->held_frames, link) {
        if (frame->from->node->number != from_node || frame->to->node->number != to_node) {
            continue;
        }
        nk_list_remove(&frame->link);
        if (!is_sender_closed(frame)) {
            free_frame(frame);
            continue;
        }

        /* The frames of one connection have the same delay, which preserves their order. */
        const uint64_t connection[] = {frame->from->number, frame->from_link};
        uint64_t delay_us =
            nk_xxh64(nk_bytes_of(connection, sizeof connection), world->seed) % LATE_FRAME_US_MAX;
        sim_schedule(world, nk_max_u64(world->now_us + delay_us, frame->earliest_us),
                     &frame->event);
    }
}

void sim_net_close(struct sim_world *world)
{
    NK_LIST_FOR_EACH_SAFE (struct frame, frame, &world->held_frames, link) {
        nk_list_remove(&frame->link);
        free_frame(frame);
    }
}

void sim_net_count(const struct sim_process *from, const struct sim_process *to, size_t size)
{
    if (from->node != to->node) {
        to->world->traffic[to->role_type].messages++;
        to->world->traffic[to->role_type].bytes += size;
    }
}

uint64_t sim_net_delay_us(struct sim_world *world)
{
    const struct sim_profile *profile = &world->profile;
    uint64_t delay_us = nk_prng_between(&world->prng, 20, profile->frame_delay_us_max);
    if (nk_prng_chance(&world->prng, profile->slow_frame_chance)) {
        delay_us += nk_prng_below(&world->prng, profile->slow_frame_us_max);
    }
    return delay_us;
}

/* ---- Slow links ---- */

static void run_links(struct sim_event *event)
{
    struct sim_world *world = NK_CONTAINER_OF(event, struct sim_world, links_event);
    uint64_t next_us = links_run(world->links, world->now_us);
    if (next_us != UINT64_MAX) {
        sim_schedule(world, next_us, event);
    }
}

void sim_net_set_shape(struct sim_world *world, struct links_shape shape)
{
    if (world->links == NULL) {
        world->links = links_open();
        world->links_event.name = "links";
        world->links_event.fire = run_links;
    }
    sim_trace(world, "round-trip-us", shape.one_distant ? "one node" : "all nodes",
              shape.round_trip_us);
    sim_trace(world, "bytes-per-s", "", shape.bytes_per_s);
    links_set_shape(world->links, shape);
}

static bool uses_slow_link(const struct sim_process *from, const struct sim_process *to)
{
    const struct sim_world *world = from->world;
    bool exempt = world->shared_gossip && (from->node->number == 0 || to->node->number == 0);
    return world->links != NULL && from->node != to->node && !exempt;
}

static bool is_connected(struct links_message *message)
{
    const struct frame *frame = NK_CONTAINER_OF(message, struct frame, message);
    return sim_net_peer(&frame->from->net, frame->from_peer) != NULL &&
           frame->to->incarnation == frame->to_incarnation && frame->to->role != NULL &&
           (frame->to_peer == 0 || sim_net_peer(&frame->to->net, frame->to_peer) != NULL);
}

/* Schedules the delivery of a frame. The frame must not overtake frames that were sent before the
 * links became slow. */
static void schedule_arrival(struct links_message *message, uint64_t arrival_us)
{
    struct frame *frame = NK_CONTAINER_OF(message, struct frame, message);
    if (arrival_us == 0) {
        free_frame(frame);
        return;
    }
    const struct sim_peer *peer = sim_net_peer(&frame->from->net, frame->from_peer);
    sim_schedule(frame->to->world, nk_max_u64(arrival_us, peer->arrival_us), &frame->event);
}

static void send_over_link(struct frame *frame)
{
    struct sim_world *world = frame->from->world;
    frame->message = (struct links_message){
        .unsent_bytes = frame->size,
        .jitter_us = sim_net_delay_us(world),
        .is_connected = is_connected,
        .finish = schedule_arrival,
    };
    struct links_route route = {frame->from->node->number, frame->to->node->number, frame->from,
                                frame->from_peer};
    links_send(world->links, route, &frame->message);
    run_links(&world->links_event);
}

/* Returns whether the connection is still being established. The handshake starts when the link has
 * been opened and the receiver is running. */
static bool is_in_handshake(const struct sim_process *from, const struct sim_peer *link,
                            const struct sim_process *to)
{
    const struct sim_world *world = from->world;
    return uses_slow_link(from, to) &&
           world->now_us - nk_max_u64(link->opened_us, to->started_us) <
               links_handshake_us(world->links, from->node->number, to->node->number);
}

/* ---- Sending ---- */

/* Returns the error with which the connection rejects a frame, or NK_OK. */
static enum nk_err check_connection(struct sim_process *from, struct sim_process *to)
{
    struct sim_world *world = from->world;
    if (world->now_us < world->disconnected_until_us[from->number][to->number] &&
        nk_prng_chance(&world->prng, 500000)) {
        return NK_UNAVAILABLE;
    }
    return world->in_flight[from->number][to->number] < world->profile.queue_frames_max ? NK_OK
                                                                                        : NK_BUSY;
}

static bool is_lost(struct sim_process *from, struct sim_process *to, size_t size)
{
    struct sim_world *world = from->world;
    return world->now_us < world->disconnected_until_us[from->number][to->number] ||
           world->partitioned[from->node->number][to->node->number] ||
           world->drops_all[from->number][to->number] ||
           (size > SIM_SMALL_FRAME_BYTES &&
            world->drops_large[from->node->number][to->node->number]) ||
           nk_prng_chance(&world->prng, world->profile.frame_loss_chance);
}

static struct frame *new_frame(struct sim_process *from, nk_peer from_link, struct sim_process *to,
                               nk_peer to_peer, struct nk_bytes bytes)
{
    struct sim_world *world = from->world;
    struct frame *frame = nk_alloc(sizeof *frame + bytes.size);
    memset(frame, 0, sizeof *frame);
    frame->event.name = "frame";
    frame->event.fire = deliver_frame;
    nk_list_init(&frame->link);
    frame->from = from;
    frame->from_incarnation = from->incarnation;
    frame->from_link = from_link;
    frame->to = to;
    frame->to_incarnation = to->incarnation;
    frame->to_peer = to_peer;
    frame->disconnect_count = world->disconnect_count[from->number][to->number];
    frame->size = bytes.size;
    if (bytes.size > 0) {
        memcpy(frame->data, bytes.data, bytes.size);
    }
    return frame;
}

static void send_frame(struct sim_process *from, nk_peer from_link, struct sim_process *to,
                       nk_peer to_peer, struct nk_bytes bytes, struct sim_peer *peer)
{
    struct sim_world *world = from->world;
    struct frame *frame = new_frame(from, from_link, to, to_peer, bytes);
    world->in_flight[from->number][to->number]++;
    sim_net_count(from, to, bytes.size);
    if (uses_slow_link(from, to)) {
        frame->from_peer = peer->number;
        send_over_link(frame);
        return;
    }
    peer->arrival_us = nk_max_u64(peer->arrival_us, world->now_us + sim_net_delay_us(world));
    sim_schedule(world, peer->arrival_us, &frame->event);
}

/* Returns whether a partition holds the frames of an outbound connection. Slow links are excluded,
 * because the arrival times of their earlier frames are not known yet. */
static bool holds_frames(const struct sim_process *from, const struct sim_process *to)
{
    const struct sim_world *world = from->world;
    return world->profile.delivers_late_frames && !uses_slow_link(from, to) &&
           world->partitioned[from->node->number][to->node->number];
}

/* Rejects, holds, drops or sends one frame. */
static enum nk_err try_send(struct sim_process *from, nk_peer from_link, struct sim_process *to,
                            nk_peer to_peer, struct nk_bytes bytes, struct sim_peer *peer)
{
    enum nk_err err = check_connection(from, to);
    if (err == NK_OK && from_link != 0 && holds_frames(from, to)) {
        struct frame *frame = new_frame(from, from_link, to, to_peer, bytes);
        frame->is_late = true;
        frame->earliest_us = peer->arrival_us;
        nk_list_append(&from->world->held_frames, &frame->link);
    } else if (err == NK_OK && !is_lost(from, to, bytes.size)) {
        send_frame(from, from_link, to, to_peer, bytes, peer);
    }
    return err;
}

/* Returns whether the process is being killed and can no longer send. Also counts down to a
 * scheduled kill. */
static bool is_killed_before_send(struct sim_process *process)
{
    if (process->terminating || process->kill_pending) {
        return true;
    }
    if (process->sends_until_kill > 0 && --process->sends_until_kill == 0) {
        sim_process_kill_after_event(process);
        return true;
    }
    return false;
}

static enum nk_err net_open(void *, const char *address)
{
    return strstr(address, "://") != NULL ? NK_OK : NK_INVALID;
}

/* Returns whether the process that opened the connection has not closed it yet. */
static bool is_link_open(struct sim_process *process, const struct sim_peer *peer)
{
    return process->incarnation == peer->from_incarnation &&
           sim_net_peer(&process->net, peer->from_number) != NULL;
}

static enum nk_err net_send(void *ctx, struct sim_peer *peer, struct nk_bytes frame)
{
    struct sim_process *process = ctx;
    if (is_killed_before_send(process)) {
        return NK_UNAVAILABLE;
    }
    bool outbound = peer->address[0] != '\0';
    struct sim_process *to =
        outbound ? find_receiver(process, peer) : (struct sim_process *)(uintptr_t)peer->from;
    if (to == NULL || to->role == NULL ||
        (outbound ? is_in_handshake(process, peer, to) : !is_link_open(to, peer))) {
        return NK_UNAVAILABLE;
    }
    if (process->world->hooks->frame_sent != NULL) {
        process->world->hooks->frame_sent(process, peer->number, frame);
    }
    return try_send(process, outbound ? peer->number : 0, to, outbound ? 0 : peer->from_number,
                    frame, peer);
}

static void net_publish(void *ctx, struct nk_bytes frame)
{
    struct sim_process *process = ctx;
    struct sim_world *world = process->world;
    if (is_killed_before_send(process)) {
        return;
    }
    for (size_t number = 0; number < sim_process_count(world); number++) {
        struct sim_process *to = sim_process_at(world, number);
        for (size_t i = 0; is_local(process, to) && to->role != NULL && i < to->net.peer_count;
             i++) {
            struct sim_peer *peer = &to->net.peers[i];
            if (strcmp(peer->address, process->net.publish_address) == 0 &&
                world->now_us >= world->disconnected_until_us[process->number][to->number] &&
                !nk_prng_chance(&world->prng, world->profile.publication_loss_chance)) {
                send_frame(process, 0, to, peer->number, frame, peer);
            }
        }
    }
}

void sim_net_attach(struct sim_process *process)
{
    static const struct sim_net_ops ops = {net_open, net_send, net_publish};
    struct sim_net *net = &process->net;
    sim_net_init(net, &ops, process);
    net->clock_us = &process->world->now_us;
    net->bus_port = (uint16_t)(9000 + process->role_type);
    struct nk_text address;
    nk_text_init(&address, net->bus_address, sizeof net->bus_address);
    nk_service_bus_address(process->ops->name, &address);
    if (process->role_type == SIM_GOSSIP) {
        (void)snprintf(net->publish_address, sizeof net->publish_address, "ipc://%s/state",
                       process->node->data_dir);
    }
    process->env.net = sim_net_handle(net);
}

void sim_net_detach(struct sim_process *process)
{
    while (!nk_list_empty(&process->inbox)) {
        struct frame *frame = NK_CONTAINER_OF(process->inbox.next, struct frame, link);
        nk_list_remove(&frame->link);
        drop_or_requeue(frame);
    }
    process->sends_until_kill = 0;
    sim_net_close_connections(&process->net, NULL);
}
