#pragma once

/* Link delay and bandwidth limits between the nodes of tiers 2 and 3.
 *
 * Everything that a node sends passes one bottleneck, which transmits at a fixed rate from a FIFO
 * queue. The node's connections take turns to add one packet each whenever the queue has space, as
 * TCP connections do on average. A large message therefore delays later messages of its own
 * connection until it has been sent completely, and messages of other connections by at most the
 * length of the queue. Slow start and retransmissions are not modeled.
 *
 * The module has no clock and schedules no events. Times are in microseconds. */

#include <stddef.h>

#include "common/base/list.h"
#include "common/base/prng.h"

#define LINKS_NODES_MAX              ((size_t)9)

/* Every seed from this number on has a slow network. */
#define LINKS_FIRST_ALWAYS_SLOW_SEED UINT64_C(1000000000)

/* The delay and bandwidth of the links. A zero-initialized shape adds no delay and imposes no
 * bandwidth limit. */
struct links_shape {
    uint64_t round_trip_us;

    /* If set, the round-trip time applies only to the links of `distant_node`. */
    bool one_distant;
    size_t distant_node;

    /* The rate of each node's bottleneck, or 0 for no limit, and the length of its queue. */
    uint64_t bytes_per_s;
    uint64_t queue_us;
};

/* A message of a connection. The caller embeds it in its frame, sets all fields but `node`, and
 * keeps it alive until `finish` is called. */
struct links_message {
    struct nk_list node;
    size_t unsent_bytes;

    /* A delay in addition to that of the link. */
    uint64_t jitter_us;

    /* Returns whether the connection still exists. If not, the rest of the message is dropped. */
    bool (*is_connected)(struct links_message *message);

    /* Called once, with the time of arrival, or with 0 if the message was dropped. The times of
     * one connection never decrease. The function must not call this module. */
    void (*finish)(struct links_message *message, uint64_t arrival_us);
};

/* Identifies one direction of a connection. `sender` and `number` are only compared. */
struct links_route {
    size_t from_node;
    size_t to_node;
    const void *sender;
    uint64_t number;
};

struct links;

/* Creates links without delay or bandwidth limits. */
struct links *links_open(void);

/* Drops the queued messages and sets *links to NULL. Does nothing if it is NULL. */
void links_close(struct links **links);

/* Sets the shape for all packets that enter a bottleneck from now on. */
void links_set_shape(struct links *links, struct links_shape shape);

/* Returns whether the default scenarios include a slow network among the faults of this seed. The
 * function consumes no random numbers, so it does not affect the schedules of other seeds. */
bool links_seed_is_slow(uint64_t seed);

/* Returns a random link shape for a seed with a slow network. The nodes are numbered from `first`
 * to `last`. */
struct links_shape links_draw_shape(struct nk_prng *prng, size_t first, size_t last);

/* Returns the round-trip time between two nodes while the queues are empty. */
uint64_t links_round_trip_us(const struct links_shape *shape, size_t from_node, size_t to_node);

/* Returns the time that it takes to establish a connection between two nodes. */
uint64_t links_handshake_us(const struct links *links, size_t from_node, size_t to_node);

/* Queues a message. The caller must call links_run afterwards. */
void links_send(struct links *links, struct links_route route, struct links_message *message);

/* Sends a datagram, which enters the bottleneck at once, and returns its time of arrival. */
uint64_t links_send_datagram(struct links *links, size_t from_node, size_t to_node, size_t bytes,
                             uint64_t now_us);

/* Moves packets into the bottleneck queues. Returns the time at which the function must be called
 * again, or UINT64_MAX if no message is queued. */
uint64_t links_run(struct links *links, uint64_t now_us);
