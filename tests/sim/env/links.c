#include "tests/sim/env/links.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* The payload of a full TCP segment, and the size of its TCP, IP and Ethernet headers. */
#define PACKET_BYTES          ((size_t)1448)
#define HEADER_BYTES          ((size_t)66)

/* TCP and the ZeroMQ greeting take one round trip each, and CURVE takes two. */
#define HANDSHAKE_ROUND_TRIPS 4

struct connection {
    /* Links the connection into the `busy` or `idle` list of the sender's bottleneck. */
    struct nk_list node;
    struct links_route route;
    struct nk_list messages;
    uint64_t last_arrival_us;
};

struct bottleneck {
    /* The connections that have queued messages, in round-robin order. */
    struct nk_list busy;

    /* The connections without queued messages. Each is retained until its last message has
     * arrived. */
    struct nk_list idle;

    /* The time at which the last packet in the queue will have been transmitted. */
    uint64_t drained_us;
};

struct links {
    struct links_shape shape;
    struct bottleneck bottlenecks[LINKS_NODES_MAX];
};

static struct connection *connection_at(struct nk_list *node)
{
    return NK_CONTAINER_OF(node, struct connection, node);
}

static struct links_message *first_message(const struct connection *connection)
{
    return NK_CONTAINER_OF(connection->messages.next, struct links_message, node);
}

static void finish_message(struct links_message *message, uint64_t arrival_us)
{
    nk_list_remove(&message->node);
    message->finish(message, arrival_us);
}

static void free_connection(struct connection *connection)
{
    while (!nk_list_empty(&connection->messages)) {
        finish_message(first_message(connection), 0);
    }
    nk_list_remove(&connection->node);
    nk_free(connection);
}

struct links *links_open(void)
{
    struct links *links = nk_alloc_zero(1, sizeof *links);
    for (size_t i = 0; i < LINKS_NODES_MAX; i++) {
        nk_list_init(&links->bottlenecks[i].busy);
        nk_list_init(&links->bottlenecks[i].idle);
    }
    return links;
}

void links_close(struct links **links)
{
    for (size_t i = 0; *links != NULL && i < LINKS_NODES_MAX; i++) {
        struct bottleneck *bottleneck = &(*links)->bottlenecks[i];
        while (!nk_list_empty(&bottleneck->busy)) {
            free_connection(connection_at(bottleneck->busy.next));
        }
        while (!nk_list_empty(&bottleneck->idle)) {
            free_connection(connection_at(bottleneck->idle.next));
        }
    }
    nk_free(*links);
    *links = NULL;
}

/* ---- Shapes ---- */

void links_set_shape(struct links *links, struct links_shape shape)
{
    links->shape = shape;
}

bool links_seed_is_slow(uint64_t seed)
{
    return seed % 15 == 5 || seed >= LINKS_FIRST_ALWAYS_SLOW_SEED;
}

/* The rates are low because the ordinary scenarios use values of a few kilobytes. */
struct links_shape links_draw_shape(struct nk_prng *prng, size_t first, size_t last)
{
    struct links_shape shape = {0};
    if (nk_prng_chance(prng, 800000)) {
        uint64_t max_ms = nk_prng_chance(prng, 500000) ? 500 : 100;
        shape.round_trip_us = nk_prng_between(prng, 1, max_ms) * NK_US_PER_MS;
        shape.one_distant = nk_prng_chance(prng, 500000);
        shape.distant_node = (size_t)nk_prng_between(prng, first, last);
    }
    if (nk_prng_chance(prng, 500000)) {
        shape.bytes_per_s = (64 * NK_KIB) << nk_prng_below(prng, 6);
        shape.queue_us = nk_prng_between(prng, 5, 500) * NK_US_PER_MS;
    }
    return shape;
}

uint64_t links_round_trip_us(const struct links_shape *shape, size_t from_node, size_t to_node)
{
    bool distant =
        !shape->one_distant || from_node == shape->distant_node || to_node == shape->distant_node;
    return distant && from_node != to_node ? shape->round_trip_us : 0;
}

uint64_t links_handshake_us(const struct links *links, size_t from_node, size_t to_node)
{
    return HANDSHAKE_ROUND_TRIPS * links_round_trip_us(&links->shape, from_node, to_node);
}

/* ---- Sending ---- */

/* Appends a packet to the sender's queue and returns its time of arrival. */
static uint64_t enqueue_packet(struct links *links, size_t from_node, size_t to_node, size_t bytes,
                               uint64_t now_us)
{
    NK_ASSERT(from_node < LINKS_NODES_MAX);
    struct bottleneck *bottleneck = &links->bottlenecks[from_node];
    bottleneck->drained_us = nk_max_u64(bottleneck->drained_us, now_us);
    if (links->shape.bytes_per_s != 0) {
        bottleneck->drained_us += (bytes + HEADER_BYTES) * NK_US_PER_SEC / links->shape.bytes_per_s;
    }
    return bottleneck->drained_us + links_round_trip_us(&links->shape, from_node, to_node) / 2;
}

uint64_t links_send_datagram(struct links *links, size_t from_node, size_t to_node, size_t bytes,
                             uint64_t now_us)
{
    return enqueue_packet(links, from_node, to_node, bytes, now_us);
}

static struct connection *find_connection(struct nk_list *list, struct links_route route)
{
    NK_LIST_FOR_EACH (struct connection, connection, list, node) {
        const struct links_route *other = &connection->route;
        if (other->sender == route.sender && other->number == route.number &&
            other->to_node == route.to_node) {
            return connection;
        }
    }
    return NULL;
}

void links_send(struct links *links, struct links_route route, struct links_message *message)
{
    NK_ASSERT(route.from_node < LINKS_NODES_MAX);
    struct bottleneck *bottleneck = &links->bottlenecks[route.from_node];
    struct connection *connection = find_connection(&bottleneck->busy, route);
    if (connection == NULL) {
        connection = find_connection(&bottleneck->idle, route);
        if (connection == NULL) {
            connection = nk_alloc_zero(1, sizeof *connection);
            connection->route = route;
            nk_list_init(&connection->node);
            nk_list_init(&connection->messages);
        }
        nk_list_remove(&connection->node);
        nk_list_append(&bottleneck->busy, &connection->node);
    }
    nk_list_append(&connection->messages, &message->node);
}

static void send_next_packet(struct links *links, struct connection *connection, uint64_t now_us)
{
    struct links_message *message = first_message(connection);
    if (!message->is_connected(message)) {
        finish_message(message, 0);
        return;
    }
    size_t bytes = nk_min_size(message->unsent_bytes, PACKET_BYTES);
    uint64_t arrival_us = enqueue_packet(links, connection->route.from_node,
                                         connection->route.to_node, bytes, now_us);
    message->unsent_bytes -= bytes;
    if (message->unsent_bytes == 0) {
        connection->last_arrival_us =
            nk_max_u64(connection->last_arrival_us, arrival_us + message->jitter_us);
        finish_message(message, connection->last_arrival_us);
    }
}

static uint64_t run_bottleneck(struct links *links, struct bottleneck *bottleneck, uint64_t now_us)
{
    while (!nk_list_empty(&bottleneck->idle) &&
           connection_at(bottleneck->idle.next)->last_arrival_us < now_us) {
        free_connection(connection_at(bottleneck->idle.next));
    }
    while (!nk_list_empty(&bottleneck->busy)) {
        if (bottleneck->drained_us > now_us + links->shape.queue_us) {
            return bottleneck->drained_us - links->shape.queue_us;
        }
        struct connection *connection = connection_at(bottleneck->busy.next);
        send_next_packet(links, connection, now_us);
        nk_list_remove(&connection->node);
        nk_list_append(nk_list_empty(&connection->messages) ? &bottleneck->idle : &bottleneck->busy,
                       &connection->node);
    }
    return UINT64_MAX;
}

uint64_t links_run(struct links *links, uint64_t now_us)
{
    uint64_t next_us = UINT64_MAX;
    for (size_t i = 0; i < LINKS_NODES_MAX; i++) {
        next_us = nk_min_u64(next_us, run_bottleneck(links, &links->bottlenecks[i], now_us));
    }
    return next_us;
}
