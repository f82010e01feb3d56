/* Implements struct nk_net over ZeroMQ.
 *
 * One ROUTER socket receives requests, and each of its routing IDs is assigned a peer number. Each
 * outgoing link is a DEALER or SUB socket, and one PUB socket publishes. A message consists of a
 * single frame, preceded by the routing ID on the ROUTER. Any client can send messages of another
 * shape, so those are counted and dropped.
 *
 * The loop waits with epoll, because zmq_poll costs two or three system calls per socket. ZeroMQ's
 * descriptors are edge-triggered, so a socket is marked "hot" while it may have pending frames. It
 * becomes hot when its descriptor is readable, and also after a send, because a send can consume
 * the notification. It stays hot until a receive returns EAGAIN. The loop sleeps only when no
 * socket is hot. */

#include "net_zmq.h"

#include <errno.h>
#include <stdio.h>
#include <sys/epoll.h>
#include <unistd.h>
#include <zmq.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/buf.h"
#include "common/base/limits.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "common/base/units.h"

#include "channel.h"
#include "authenticator.h"

/* The maximum number of frames received from one socket per iteration. */
#define FRAMES_PER_ITERATION 128
#define EVENTS_PER_WAIT      64

/* The delay before reconnecting after a failed handshake. */
#define RETRY_US             (100 * NK_US_PER_MS)

/* A remote process. It is either the other end of an outgoing link or a caller (a process that has
 * connected to the ROUTER socket). */
struct peer {
    nk_peer number;
    struct channel *channel;

    /* For a caller, the node in the env_zmq.callers LRU list. */
    struct nk_list age;

    /* Between 1 and 255 for a caller, and 0 for an outgoing link. */
    size_t routing_id_size;
    uint8_t routing_id[];
};

struct env_zmq {
    void *context;
    int epoll_fd;

    /* See env_zmq_options.ipc_directory_fd. */
    int directory_fd;

    /* `router` and `publisher` are NULL if they are disabled. */
    struct channel *router;
    struct channel *publisher;
    struct channel_keys keys;

    /* Non-NULL only if a cluster secret is configured and the bus accepts TCP connections from
     * other nodes. */
    struct authenticator *authenticator;
    char bus_address[NK_ADDRESS_BYTES_MAX + 1];
    char publish_address[NK_ADDRESS_BYTES_MAX + 1];

    /* The TCP port for other nodes, or 0 if there is none. */
    uint16_t node_port;

    /* The channels that may have pending frames. */
    struct nk_list hot;

    /* True if the last call to env_zmq_pump returned before draining every socket. */
    bool has_pending_frames;

    /* Links that have been closed but not yet freed, because env_zmq_pump may still be using
     * them. */
    struct nk_list closed_links;
    bool links_failed;
    uint64_t retry_us;
    size_t link_count;

    nk_peer last_peer;

    /* All peers, indexed by peer number. */
    struct nk_map peers;
    struct nk_map callers_by_id;

    /* The callers in least recently used order. */
    struct nk_list callers;
    size_t caller_count;

    struct nk_counter received;
    struct nk_counter sent;
    struct nk_counter unsent;
    struct nk_counter malformed;
    struct nk_gauge links_open;
    struct nk_gauge links_connected;

    /* The durations of event loop iterations. */
    struct nk_histogram iterations;
};

/* The data of an epoll event is a channel pointer, or is tagged with one of these low bits. */

/* The event is for a channel's monitor. The remaining bits hold the channel pointer. */
#define EVENT_MONITOR       ((uint64_t)1)

/* A watched descriptor. The upper bits hold its enum env_zmq_wake value. */
#define EVENT_WATCHED       ((uint64_t)2)

/* The event is for the authenticator. No other bits are set. */
#define EVENT_AUTHENTICATOR ((uint64_t)4)

enum got {
    RECEIVED_NOTHING,
    RECEIVED_FRAME,
    RECEIVED_MALFORMED,
};

static enum nk_err open_bound(struct env_zmq *zmq, enum channel_kind kind, const char *address,
                              const char *host, struct nk_text *reason);
static enum nk_err bind_node_port(struct env_zmq *zmq, const struct env_zmq_options *options,
                                  struct nk_text *reason);
static bool add_to_epoll(struct env_zmq *zmq, int fd, uint64_t data);
static enum nk_err send_frame(struct env_zmq *zmq, struct peer *peer, struct nk_bytes frame);
static bool send_part(struct channel *channel, struct nk_bytes bytes, int flags);
static size_t drain_channel(struct env_zmq *zmq, struct channel *channel,
                            const struct nk_clock *clock, env_zmq_sink sink, void *ctx);
static enum got receive_message(struct channel *channel, zmq_msg_t *routing_id, zmq_msg_t *frame,
                                struct nk_buf *joined);
static bool receive_part(struct channel *channel, zmq_msg_t *part);
static struct peer *find_or_add_caller(struct env_zmq *zmq, struct nk_bytes routing_id);
static struct peer *new_peer(struct env_zmq *zmq, struct channel *channel,
                             struct nk_bytes routing_id);
static void remove_peer(struct env_zmq *zmq, struct peer *peer);
static void touch_caller(struct env_zmq *zmq, struct peer *caller);
static void mark_hot(struct env_zmq *zmq, struct channel *channel);
static void refresh_connected(struct env_zmq *zmq, struct channel *channel);
static void retry_links(struct env_zmq *zmq, uint64_t now_us);
static void release_closed_links(struct env_zmq *zmq);

enum nk_err env_zmq_open(const struct env_zmq_options *options, struct env_zmq **out_zmq,
                         struct nk_text *reason)
{
    struct env_zmq *zmq = nk_alloc_zero(1, sizeof *zmq);
    zmq->directory_fd = options->ipc_directory_fd;
    nk_list_init(&zmq->closed_links);
    nk_list_init(&zmq->hot);
    nk_list_init(&zmq->callers);
    nk_map_init(&zmq->peers);
    nk_map_init(&zmq->callers_by_id);
    nk_histogram_init(&zmq->iterations, nk_latency_bounds_us, NK_LATENCY_BOUND_COUNT);
    for (; options->secret != NULL && zmq->keys.count < options->secret->count; zmq->keys.count++) {
        zmq->keys.pairs[zmq->keys.count] = nk_secret_key_pair(options->secret, zmq->keys.count);
    }

    /* czmq must never handle SIGINT or SIGTERM, because the event loop reads them from a signalfd.
     * The transport has its own context, so czmq's global context is never created. */
    zsys_handler_set(NULL);
    zmq->epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    zmq->context = zmq_ctx_new();
    enum nk_err err = NK_OK;
    if (zmq->epoll_fd < 0 || zmq->context == NULL) {
        nk_text_add(reason, "too many open files");
        err = NK_IO;
    }
    if (err == NK_OK) {
        int failed = zmq_ctx_set(zmq->context, ZMQ_MAX_SOCKETS, (int)NK_PEERS_MAX + 2);
        NK_ASSERT(failed == 0);
    }

    /* Without this check, a link would retry forever and never report the cause. */
    if (err == NK_OK && zmq->directory_fd != 0 && access(CHANNEL_FD_DIRECTORY, F_OK) != 0) {
        nk_text_printf(reason, "cannot access " CHANNEL_FD_DIRECTORY ": %s; mount /proc",
                       zmq_strerror(errno));
        err = NK_INVALID;
    }
    if (err == NK_OK && options->bus_bind != NULL) {
        err = open_bound(zmq, CHANNEL_ROUTER, options->bus_bind, options->advertise_host, reason);
    }
    if (err == NK_OK && options->node_host_count > 0) {
        err = bind_node_port(zmq, options, reason);
    }
    if (err == NK_OK && options->publish_bind != NULL) {
        err = open_bound(zmq, CHANNEL_PUBLISHER, options->publish_bind, options->advertise_host,
                         reason);
    }
    if (err != NK_OK) {
        env_zmq_close(&zmq);
        return err;
    }
    *out_zmq = zmq;
    return NK_OK;
}

void env_zmq_close(struct env_zmq **zmq_p)
{
    if (zmq_p == NULL || *zmq_p == NULL) {
        return;
    }
    struct env_zmq *zmq = *zmq_p;
    size_t position = 0;
    for (const struct nk_map_entry *entry = nk_map_next(&zmq->peers, &position); entry != NULL;
         entry = nk_map_next(&zmq->peers, &position)) {
        remove_peer(zmq, entry->value);
    }
    release_closed_links(zmq);
    channel_close(&zmq->publisher);
    channel_close(&zmq->router);
    authenticator_close(&zmq->authenticator);
    nk_map_deinit(&zmq->peers);
    nk_map_deinit(&zmq->callers_by_id);
    if (zmq->context != NULL) {
        int failed;
        do {
            failed = zmq_ctx_term(zmq->context);
        } while (failed != 0 && errno == EINTR);
    }
    if (zmq->epoll_fd >= 0) {
        (void)close(zmq->epoll_fd);
    }
    nk_free(zmq);
    *zmq_p = NULL;
}

enum nk_err env_zmq_rebind_deleted(struct env_zmq *zmq, bool *out_rebound, struct nk_text *reason)
{
    bool router = false;
    bool publisher = false;
    enum nk_err err = NK_OK;
    if (zmq->router != NULL) {
        err = channel_rebind_if_deleted(zmq->router, &router, reason);
    }
    if (err == NK_OK && zmq->publisher != NULL) {
        err = channel_rebind_if_deleted(zmq->publisher, &publisher, reason);
    }
    *out_rebound = router || publisher;
    return err;
}

void env_zmq_register(struct env_zmq *zmq, struct nk_registry *metrics)
{
    nk_registry_counter(metrics, "norikv_bus_frames_received_total",
                        "Number of frames received from other processes.", &zmq->received);
    nk_registry_counter(metrics, "norikv_bus_frames_sent_total",
                        "Number of frames queued for sending to other processes.", &zmq->sent);
    nk_registry_dropped_frames(metrics, "unsent", &zmq->unsent);
    nk_registry_dropped_frames(metrics, "invalid_envelope", &zmq->malformed);
    nk_registry_gauge(metrics, "norikv_bus_links",
                      "Number of outgoing connections to other processes, including those that are "
                      "currently disconnected.",
                      &zmq->links_open);
    nk_registry_gauge(metrics, "norikv_bus_links_connected",
                      "Number of outgoing request connections that are currently established.",
                      &zmq->links_connected);
    struct nk_metric iterations = {
        .name = "norikv_loop_iteration_seconds",
        .help = "Duration of event loop iterations in seconds. Long iterations delay the "
                "processing of other events.",
        .scale = NK_SCALE_US_AS_SECONDS,
    };
    (void)nk_registry_add_histogram(metrics, &iterations, &zmq->iterations);
}

/* ---- nk_net operations ---- */

static enum nk_err net_open(void *ctx, const char *address, enum nk_link_kind kind,
                            nk_peer *out_peer)
{
    struct env_zmq *zmq = ctx;
    struct channel *channel;

    /* The explanation is discarded, because callers need only the error code. */
    char memory[NK_ADDRESS_BYTES_MAX + 128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    if (strlen(address) > NK_ADDRESS_BYTES_MAX) {
        return NK_INVALID;
    }
    if (zmq->link_count == NK_PEERS_MAX) {
        return NK_BUSY;
    }
    enum nk_err err = channel_open(
        zmq->context, kind == NK_LINK_REQUEST ? CHANNEL_REQUEST_LINK : CHANNEL_SUBSCRIBE_LINK,
        address, zmq->directory_fd, &zmq->keys, &channel, &reason);
    if (err != NK_OK) {
        return err;
    }
    if (!add_to_epoll(zmq, channel->fd, (uint64_t)(uintptr_t)channel) ||
        (channel->monitor != NULL &&
         !add_to_epoll(zmq, channel->monitor_fd, (uint64_t)(uintptr_t)channel | EVENT_MONITOR))) {
        /* Closing the descriptors also removes them from the epoll set. */
        channel_close(&channel);
        return NK_BUSY;
    }
    *out_peer = new_peer(zmq, channel, nk_bytes_of(NULL, 0))->number;
    return NK_OK;
}

static void net_close(void *ctx, nk_peer number)
{
    struct env_zmq *zmq = ctx;
    struct peer *peer = nk_map_get(&zmq->peers, nk_map_key_u64(&number));
    if (peer != NULL) {
        remove_peer(zmq, peer);
    }
}

static enum nk_err net_send(void *ctx, nk_peer number, struct nk_bytes frame)
{
    struct env_zmq *zmq = ctx;
    struct peer *peer = nk_map_get(&zmq->peers, nk_map_key_u64(&number));
    NK_ASSERT(frame.size <= NK_FRAME_BYTES_MAX);
    enum nk_err err = NK_UNAVAILABLE;
    if (peer != NULL && peer->channel->kind != CHANNEL_SUBSCRIBE_LINK) {
        mark_hot(zmq, peer->channel);

        /* This may free the peer. */
        err = send_frame(zmq, peer, frame);
    }
    nk_counter_add(err == NK_OK ? &zmq->sent : &zmq->unsent, 1);
    return err;
}

static void net_publish(void *ctx, struct nk_bytes frame)
{
    struct env_zmq *zmq = ctx;
    NK_ASSERT(frame.size <= NK_FRAME_BYTES_MAX);
    if (zmq->publisher != NULL && send_part(zmq->publisher, frame, 0)) {
        nk_counter_add(&zmq->sent, 1);
    }
}

static const char *net_bus_address(void *ctx)
{
    struct env_zmq *zmq = ctx;
    return zmq->bus_address;
}

static const char *net_publish_address(void *ctx)
{
    struct env_zmq *zmq = ctx;
    return zmq->publish_address;
}

static uint16_t net_bus_port(void *ctx)
{
    return ((const struct env_zmq *)ctx)->node_port;
}

static bool net_has_pending_frames(void *ctx)
{
    return ((const struct env_zmq *)ctx)->has_pending_frames;
}

struct nk_net env_zmq_net(struct env_zmq *zmq)
{
    static const struct nk_net_ops ops = {
        .open = net_open,
        .close = net_close,
        .send = net_send,
        .publish = net_publish,
        .bus_address = net_bus_address,
        .publish_address = net_publish_address,
        .bus_port = net_bus_port,
        .has_pending_frames = net_has_pending_frames,
    };
    return (struct nk_net){&ops, zmq};
}

/* ---- Event loop interface ---- */

enum nk_err env_zmq_watch(struct env_zmq *zmq, int fd, enum env_zmq_wake wake)
{
    return add_to_epoll(zmq, fd, (uint64_t)wake << 8 | EVENT_WATCHED) ? NK_OK : NK_IO;
}

void env_zmq_unwatch(struct env_zmq *zmq, int fd)
{
    int failed = epoll_ctl(zmq->epoll_fd, EPOLL_CTL_DEL, fd, NULL);
    NK_ASSERT(failed == 0);
}

size_t env_zmq_pump(struct env_zmq *zmq, const struct nk_clock *clock, env_zmq_sink sink, void *ctx)
{
    if (zmq->links_failed && nk_mono_us(clock) >= zmq->retry_us) {
        retry_links(zmq, nk_mono_us(clock));
    }
    /* The marker limits this pass to the channels that are already hot. Channels queued behind it
     * are served in the next pass. */
    struct nk_list marker;
    nk_list_init(&marker);
    nk_list_append(&zmq->hot, &marker);
    size_t count = 0;
    zmq->has_pending_frames = false;
    while (zmq->hot.next != &marker) {
        struct channel *channel = NK_CONTAINER_OF(zmq->hot.next, struct channel, hot);
        nk_list_remove(&channel->hot);
        count += drain_channel(zmq, channel, clock, sink, ctx);
    }
    nk_list_remove(&marker);
    release_closed_links(zmq);
    return count;
}

bool env_zmq_pending(const struct env_zmq *zmq)
{
    return !nk_list_empty(&zmq->hot);
}

unsigned env_zmq_wait(struct env_zmq *zmq, int timeout_ms)
{
    struct epoll_event events[EVENTS_PER_WAIT];
    unsigned wakes = 0;
    int count = epoll_wait(zmq->epoll_fd, events, EVENTS_PER_WAIT, timeout_ms);
    for (int i = 0; i < count; i++) {
        uint64_t data = events[i].data.u64;
        struct channel *channel = (struct channel *)(uintptr_t)(data & ~EVENT_MONITOR);
        if ((data & EVENT_WATCHED) != 0) {
            wakes |= (unsigned)(data >> 8);
        } else if (data == EVENT_AUTHENTICATOR) {
            authenticator_serve(zmq->authenticator);
        } else if ((data & EVENT_MONITOR) != 0) {
            refresh_connected(zmq, channel);
        } else {
            mark_hot(zmq, channel);
        }
    }
    return wakes;
}

void env_zmq_record_iteration(struct env_zmq *zmq, uint64_t duration_us)
{
    nk_histogram_observe(&zmq->iterations, duration_us);
}

/* ---- Helpers ---- */

static enum nk_err open_bound(struct env_zmq *zmq, enum channel_kind kind, const char *address,
                              const char *host, struct nk_text *reason)
{
    bool router = kind == CHANNEL_ROUTER;
    struct channel **channel = router ? &zmq->router : &zmq->publisher;
    enum nk_err err =
        channel_open(zmq->context, kind, address, zmq->directory_fd, &zmq->keys, channel, reason);
    if (err != NK_OK) {
        return err;
    }
    err = channel_address(*channel, host, router ? zmq->bus_address : zmq->publish_address);
    if (err != NK_OK) {
        nk_text_printf(reason, "%s: the address is too long", address);
        return err;
    }
    if (router && !add_to_epoll(zmq, (*channel)->fd, (uint64_t)(uintptr_t)*channel)) {
        nk_text_add(reason, "too many open files");
        return NK_IO;
    }
    return NK_OK;
}

static enum nk_err bind_node_port(struct env_zmq *zmq, const struct env_zmq_options *options,
                                  struct nk_text *reason)
{
    enum nk_err err = NK_OK;
    if (options->secret != NULL) {
        zmq->authenticator = authenticator_open(zmq->context, zmq->router, options->audit);
        if (zmq->authenticator == NULL ||
            !add_to_epoll(zmq, authenticator_fd(zmq->authenticator), EVENT_AUTHENTICATOR) ||
            !add_to_epoll(zmq, zmq->router->monitor_fd, EVENT_AUTHENTICATOR)) {
            nk_text_add(reason, "too many open files");
            return NK_IO;
        }
    }
    zmq->node_port = options->node_port;
    for (size_t i = 0; i < options->node_host_count && err == NK_OK; i++) {
        char address[NK_ADDRESS_BYTES_MAX + 1];
        int size = snprintf(address, sizeof address, "tcp://%s:%u", options->node_hosts[i],
                            (unsigned)zmq->node_port);
        NK_ASSERT(size > 0);
        NK_ASSERT((size_t)size < sizeof address);
        err = channel_add_binding(zmq->router, address, &zmq->node_port, reason);
    }
    return err;
}

static bool add_to_epoll(struct env_zmq *zmq, int fd, uint64_t data)
{
    struct epoll_event event = {.events = EPOLLIN, .data.u64 = data};
    return epoll_ctl(zmq->epoll_fd, EPOLL_CTL_ADD, fd, &event) == 0;
}

/* Sends a frame on a request link. Returns false if the queue is full or the link is
 * disconnected. */
static bool send_in_parts(struct channel *channel, struct nk_bytes frame)
{
    bool sent = true;
    size_t at = 0;
    do {
        size_t size = nk_min_size(frame.size - at, channel->part_bytes_max);
        int flags = at + size < frame.size ? ZMQ_SNDMORE : 0;
        if (!send_part(channel, size < frame.size ? nk_bytes_of(frame.data + at, size) : frame,
                       flags)) {
            NK_ASSERT(errno == EAGAIN);
            if (at == 0) {
                return false;
            }
            /* The link was disconnected between two parts. ZeroMQ now discards parts until the end
             * of the message, so the remaining parts must still be sent. */
            sent = false;
        }
        at += size;
    } while (at < frame.size);
    return sent;
}

/* Sends one frame. ZeroMQ queues a multipart message atomically, so the second part cannot fail
 * once the first has been accepted. */
static enum nk_err send_frame(struct env_zmq *zmq, struct peer *peer, struct nk_bytes frame)
{
    struct channel *channel = peer->channel;
    if (peer->routing_id_size == 0) {
        if (send_in_parts(channel, frame)) {
            return NK_OK;
        }
        refresh_connected(zmq, channel);
        return channel->connected ? NK_BUSY : NK_UNAVAILABLE;
    }
    if (!send_part(channel, nk_bytes_of(peer->routing_id, peer->routing_id_size), ZMQ_SNDMORE)) {
        if (errno == EAGAIN) {
            return NK_BUSY;
        }
        NK_ASSERT(errno == EHOSTUNREACH);
        remove_peer(zmq, peer);
        return NK_UNAVAILABLE;
    }
    bool sent = send_part(channel, frame, 0);
    NK_ASSERT(sent);
    touch_caller(zmq, peer);
    return NK_OK;
}

static bool send_part(struct channel *channel, struct nk_bytes bytes, int flags)
{
    int sent;
    do {
        sent = zmq_send(channel->socket, bytes.data, bytes.size, flags | ZMQ_DONTWAIT);
    } while (sent < 0 && errno == EINTR);
    return sent >= 0;
}

static struct nk_bytes bytes_of_part(zmq_msg_t *part)
{
    return nk_bytes_of(zmq_msg_data(part), zmq_msg_size(part));
}

/* Delivers a bounded number of frames from one channel. The sink borrows ZeroMQ's buffer, so a
 * frame is copied only if it has several parts. */
static size_t drain_channel(struct env_zmq *zmq, struct channel *channel,
                            const struct nk_clock *clock, env_zmq_sink sink, void *ctx)
{
    uint64_t end_us = nk_mono_us(clock) + ENV_ZMQ_RECEIVE_BUDGET_US;
    zmq_msg_t routing_id;
    zmq_msg_t frame;
    (void)zmq_msg_init(&routing_id);
    (void)zmq_msg_init(&frame);
    struct nk_buf joined = {0};
    size_t count = 0;
    enum got got = RECEIVED_FRAME;
    bool within_budget = true;
    for (size_t i = 0;
         i < FRAMES_PER_ITERATION && within_budget && !channel->closed && got != RECEIVED_NOTHING;
         i++) {
        got = receive_message(channel, &routing_id, &frame, &joined);
        if (got == RECEIVED_MALFORMED) {
            nk_counter_add(&zmq->malformed, 1);
        } else if (got == RECEIVED_FRAME) {
            nk_peer from = channel->peer;
            if (channel->kind == CHANNEL_ROUTER) {
                from = find_or_add_caller(zmq, bytes_of_part(&routing_id))->number;
                if (zmq->authenticator != NULL) {
                    authenticator_frame_received(zmq->authenticator, &frame);
                }
            }
            count++;
            sink(ctx, from, joined.size > 0 ? nk_buf_bytes(&joined) : bytes_of_part(&frame));
            within_budget = nk_mono_us(clock) < end_us;
        }
    }
    (void)zmq_msg_close(&routing_id);
    (void)zmq_msg_close(&frame);
    nk_buf_deinit(&joined);
    nk_counter_add(&zmq->received, count);
    if (channel->closed || got == RECEIVED_NOTHING) {
        /* A send by the sink may have marked the channel hot, but no frame is pending. */
        nk_list_remove(&channel->hot);
    } else {
        mark_hot(zmq, channel);
        zmq->has_pending_frames = true;
    }
    return count;
}

/* Receives one message. If its frame has several parts, their contents are stored in `joined`, and
 * `frame` is the last part. Otherwise, `joined` is empty. */
static enum got receive_message(struct channel *channel, zmq_msg_t *routing_id, zmq_msg_t *frame,
                                struct nk_buf *joined)
{
    joined->size = 0;
    if (channel->kind == CHANNEL_ROUTER) {
        if (!receive_part(channel, routing_id)) {
            return RECEIVED_NOTHING;
        }
        if (zmq_msg_more(routing_id) == 0) {
            return RECEIVED_MALFORMED;
        }
    }
    /* Only the first receive can fail, because the parts of a message arrive atomically. */
    if (!receive_part(channel, frame)) {
        NK_ASSERT(channel->kind != CHANNEL_ROUTER);
        return RECEIVED_NOTHING;
    }
    size_t size = zmq_msg_size(frame);
    if (zmq_msg_more(frame) != 0) {
        nk_buf_append(joined, bytes_of_part(frame));
    }
    while (zmq_msg_more(frame) != 0) {
        bool received = receive_part(channel, frame);
        NK_ASSERT(received);
        size += zmq_msg_size(frame);
        if (size <= NK_FRAME_BYTES_MAX) {
            nk_buf_append(joined, bytes_of_part(frame));
        }
    }
    return size <= NK_FRAME_BYTES_MAX ? RECEIVED_FRAME : RECEIVED_MALFORMED;
}

static bool receive_part(struct channel *channel, zmq_msg_t *part)
{
    int size;
    do {
        size = zmq_msg_recv(part, channel->socket, ZMQ_DONTWAIT);
    } while (size < 0 && errno == EINTR);
    if (size < 0) {
        NK_ASSERT(errno == EAGAIN);
    }
    return size >= 0;
}

/* Returns the caller with this routing ID, creating it if necessary. At NK_PEERS_MAX, the least
 * recently used caller is evicted, and gets a new peer number if it sends again. */
static struct peer *find_or_add_caller(struct env_zmq *zmq, struct nk_bytes routing_id)
{
    struct peer *caller = nk_map_get(&zmq->callers_by_id, routing_id);
    if (caller != NULL) {
        touch_caller(zmq, caller);
        return caller;
    }
    if (zmq->caller_count == NK_PEERS_MAX) {
        remove_peer(zmq, NK_CONTAINER_OF(zmq->callers.next, struct peer, age));
    }
    return new_peer(zmq, zmq->router, routing_id);
}

static void set_link_count(struct env_zmq *zmq, size_t count)
{
    zmq->link_count = count;
    nk_gauge_set(&zmq->links_open, (int64_t)count);
    if (zmq->authenticator != NULL) {
        authenticator_set_link_count(zmq->authenticator, count);
    }
}

static struct peer *new_peer(struct env_zmq *zmq, struct channel *channel,
                             struct nk_bytes routing_id)
{
    struct peer *peer = nk_alloc_zero(1, sizeof *peer + routing_id.size);
    zmq->last_peer++;
    peer->number = zmq->last_peer;
    peer->channel = channel;
    peer->routing_id_size = routing_id.size;
    nk_list_init(&peer->age);
    void *before = nk_map_put(&zmq->peers, nk_map_key_u64(&peer->number), peer);
    NK_ASSERT(before == NULL);
    if (routing_id.size > 0) {
        memcpy(peer->routing_id, routing_id.data, routing_id.size);
        before = nk_map_put(&zmq->callers_by_id, routing_id, peer);
        NK_ASSERT(before == NULL);
        nk_list_append(&zmq->callers, &peer->age);
        zmq->caller_count++;
    } else {
        channel->peer = peer->number;
        set_link_count(zmq, zmq->link_count + 1);
    }
    return peer;
}

/* Removes a peer. For an outgoing link, closing the socket is deferred, because env_zmq_pump may
 * currently be reading from it. */
static void remove_peer(struct env_zmq *zmq, struct peer *peer)
{
    struct channel *channel = peer->channel;
    (void)nk_map_remove(&zmq->peers, nk_map_key_u64(&peer->number));
    if (peer->routing_id_size > 0) {
        (void)nk_map_remove(&zmq->callers_by_id,
                            nk_bytes_of(peer->routing_id, peer->routing_id_size));
        nk_list_remove(&peer->age);
        zmq->caller_count--;
    } else {
        env_zmq_unwatch(zmq, channel->fd);
        if (channel->monitor != NULL) {
            env_zmq_unwatch(zmq, channel->monitor_fd);
            nk_gauge_add(&zmq->links_connected, channel->connected ? -1 : 0);
        }
        nk_list_remove(&channel->hot);
        nk_list_append(&zmq->closed_links, &channel->closed_link);
        channel->closed = true;
        set_link_count(zmq, zmq->link_count - 1);
    }
    nk_free(peer);
}

static void touch_caller(struct env_zmq *zmq, struct peer *caller)
{
    nk_list_remove(&caller->age);
    nk_list_append(&zmq->callers, &caller->age);
}

static void mark_hot(struct env_zmq *zmq, struct channel *channel)
{
    if (!nk_list_linked(&channel->hot)) {
        nk_list_append(&zmq->hot, &channel->hot);
    }
}

static void refresh_connected(struct env_zmq *zmq, struct channel *channel)
{
    bool before = channel->connected;
    size_t failures = channel->failures;
    channel_read_monitor(channel);
    zmq->links_failed |= channel->failed;
    if (channel->failures != failures) {
        /* Like a send, zmq_connect may consume the edge-triggered notification. */
        mark_hot(zmq, channel);
    }
    nk_gauge_add(&zmq->links_connected, (int64_t)channel->connected - (int64_t)before);
}

static void retry_links(struct env_zmq *zmq, uint64_t now_us)
{
    zmq->links_failed = false;
    zmq->retry_us = now_us + RETRY_US;
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&zmq->peers, &position)) != NULL) {
        struct channel *channel = ((struct peer *)entry->value)->channel;
        if (channel->failed) {
            channel_retry(channel);
            mark_hot(zmq, channel);
        }
    }
}

static void release_closed_links(struct env_zmq *zmq)
{
    while (!nk_list_empty(&zmq->closed_links)) {
        struct channel *channel =
            NK_CONTAINER_OF(zmq->closed_links.next, struct channel, closed_link);
        channel_close(&channel);
    }
}
