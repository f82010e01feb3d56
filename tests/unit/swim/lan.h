#pragma once

/* Gossip processes on a network in memory, all driven by one seed.
 *
 * A place is a machine with an address (10.0.0.1 and so on) on which one process runs at a time.  A
 * process has a name of its own, so a node may move to another place, and two places may run the
 * same one. */

#include "services/gossip/swim/swim.h"

#define LAN_PLACES_MAX ((size_t)256)

struct lan_options {
    uint64_t seed;
    uint32_t delay_ms_min; /* one way */
    uint32_t delay_ms_max;
    uint32_t drop_per_million;
    uint32_t duplicate_per_million;

    /* Passed on as swim_options.first_response_us. */
    uint32_t first_response_ms;

    /* The number of extra round trips for the packets that a process sends to another one until
     * their handshake has completed, as with sealed datagrams. */
    uint32_t handshake_round_trips;

    /* Gets one line for each event; may be NULL. */
    void (*trace)(void *trace_ctx, uint64_t now_ms, const char *line);
    void *trace_ctx;
    bool trace_probes; /* also pings, requests for them and acks */
};

struct lan;

struct lan *lan_open(const struct lan_options *options);
void lan_close(struct lan **lan);

uint64_t lan_now_ms(const struct lan *lan);
void lan_advance(struct lan *lan, uint64_t span_ms);

/* Nothing is lost, doubled or late any more. */
void lan_calm(struct lan *lan);

/* Places begin at 0.  `seeds`: places where the process looks for others. */
void lan_start(struct lan *lan, size_t place, const char *node_id, const size_t *seeds,
               size_t seed_count);
void lan_kill(struct lan *lan, size_t place);
bool lan_runs(const struct lan *lan, size_t place);

/* The next process to start has an incarnation below all before: the clock went back. */
void lan_turn_clock_back(struct lan *lan);

/* The process stands still; what it is sent waits. */
void lan_pause(struct lan *lan, size_t place);
void lan_resume(struct lan *lan, size_t place);

/* Packets pass only between places of the same side; all begin on side 0. */
void lan_set_side(struct lan *lan, size_t place, unsigned side);

/* Adds a one-way delay to all packets between this place and other places. */
void lan_set_distance(struct lan *lan, size_t place, uint32_t delay_ms);

/* Returns how often any process has reported a member as suspect. */
uint64_t lan_suspicion_count(const struct lan *lan);

/* A datagram that no process has sent. */
void lan_inject(struct lan *lan, size_t from, size_t to, struct nk_bytes packet);

/* NULL: no process runs there. */
/* The data of this place belongs to a cluster from its next tick on. */
void lan_set_cluster(struct lan *lan, size_t place, uint64_t cluster);

const struct swim *lan_swim(const struct lan *lan, size_t place);
struct nk_endpoint lan_address(size_t place);

/* Each process that runs knows all that run, as alive, in their incarnations and at their
 * addresses, and takes nobody else for alive. */
bool lan_agrees(const struct lan *lan);

/* Sent by all processes so far. */
uint64_t lan_packet_count(const struct lan *lan);

/* Changes with everything that happened: the same seed must give the same number. */
uint64_t lan_trace_hash(const struct lan *lan);
