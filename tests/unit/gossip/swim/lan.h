#pragma once

/* A deterministic in-memory network of SWIM instances.
 *
 * Each machine has a fixed address, starting at 10.0.0.1, and runs at most one process. Node IDs
 * are independent of machines, so a test can move a node or run the same node ID on two
 * machines. */

#include "services/gossip/swim/swim.h"

#define LAN_MACHINES_MAX ((size_t)256)

struct lan_options {
    uint64_t seed;

    /* The range of the one-way delay. */
    uint32_t delay_ms_min;
    uint32_t delay_ms_max;
    uint32_t drop_per_million;
    uint32_t duplicate_per_million;

    /* Passed on as swim_options.first_response_us. */
    uint32_t first_response_ms;

    /* The number of extra round trips by which a handshake delays the packets to a new destination.
     * This models sealed datagrams. */
    uint32_t handshake_round_trips;

    /* An optional callback that receives one line per event. */
    void (*trace)(void *trace_ctx, uint64_t now_ms, const char *line);
    void *trace_ctx;

    /* If set, the trace also includes pings, ping-reqs and acks. */
    bool trace_probes;
};

struct lan;

struct lan *lan_open(const struct lan_options *options);
void lan_close(struct lan **lan);

uint64_t lan_now_ms(const struct lan *lan);
void lan_advance(struct lan *lan, uint64_t span_ms);

/* Stops dropping and duplicating packets, and reduces the delay to its minimum. */
void lan_stop_faults(struct lan *lan);

/* Starts a process. Machines are numbered from 0, and `seeds` contains machine numbers. */
void lan_start(struct lan *lan, size_t machine, const char *node_id, const size_t *seeds,
               size_t seed_count);
void lan_kill(struct lan *lan, size_t machine);
bool lan_is_running(const struct lan *lan, size_t machine);

/* Simulates a clock that moved backward, so that the next process starts with a low incarnation. */
void lan_rewind_clock(struct lan *lan);

/* Pauses a process. Its incoming packets are queued until it resumes. */
void lan_pause(struct lan *lan, size_t machine);
void lan_resume(struct lan *lan, size_t machine);

/* Assigns a machine to one side of a partition. Packets are delivered only within a side, and all
 * machines start on side 0. */
void lan_set_side(struct lan *lan, size_t machine, unsigned side);

/* Adds a one-way delay to all packets between this machine and other machines. */
void lan_set_distance(struct lan *lan, size_t machine, uint32_t delay_ms);

/* Returns how often any process has reported a member as suspect. */
uint64_t lan_suspicion_count(const struct lan *lan);

/* Returns how often any process has reported a member as failed. */
uint64_t lan_failure_count(const struct lan *lan);

/* Delivers a forged packet. */
void lan_inject(struct lan *lan, size_t from, size_t to, struct nk_bytes packet);

/* Makes the process on a machine join a cluster at its next tick. */
void lan_set_cluster(struct lan *lan, size_t machine, uint64_t cluster);

/* Returns the process on a machine, or NULL if it is not running. */
const struct swim *lan_swim(const struct lan *lan, size_t machine);
struct nk_endpoint lan_address(size_t machine);

/* Returns whether every running process lists exactly the running processes as alive, with their
 * current incarnations and addresses. */
bool lan_has_converged(const struct lan *lan);

/* Returns the total number of packets sent. */
uint64_t lan_packet_count(const struct lan *lan);

/* Returns a hash of the trace, for checking that a run is deterministic. */
uint64_t lan_trace_hash(const struct lan *lan);
