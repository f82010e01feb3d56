#pragma once

/* SWIM group membership as a deterministic state machine. Each step takes a packet or the current
 * time and produces packets and membership events. See Das, Gupta and Motivala, "SWIM: Scalable
 * Weakly-consistent Infection-style Process Group Membership Protocol" (2002).
 *
 * The library performs no I/O and uses no clocks or threads. The host supplies the time, a random
 * seed and the received packets, so the same inputs always produce the same outputs. An instance is
 * not thread-safe. */

#include "common/base/bytes.h"
#include "common/base/endpoint.h"
#include "common/base/limits.h"
#include "common/base/units.h"

/* The maximum packet size. After encryption, a packet of this size still fits in the minimum IPv6
 * MTU of 1280 bytes (RFC 8200, section 5), which includes 48 bytes of IP and UDP headers. */
#define SWIM_PACKET_BYTES_MAX ((size_t)1152)

/* The protocol period. Each period starts one probe and one push-pull exchange. */
#define SWIM_PERIOD_US        (1 * NK_US_PER_SEC)

/* The minimum time to wait for an ack before probing indirectly. This timeout and the suspicion
 * timeout grow with the round-trip time to the member. */
#define SWIM_ACK_TIMEOUT_US   (300 * NK_US_PER_MS)

/* The minimum time that a suspect has to refute the suspicion. */
#define SWIM_SUSPICION_US     (3 * NK_US_PER_SEC)

/* How long a failed member stays in the table. */
#define SWIM_FORGET_US        (300 * NK_US_PER_SEC)
#define SWIM_SEEDS_MAX        ((size_t)256)

enum swim_state {
    SWIM_STATE_ALIVE = 1,
    /* The member failed a probe and will be declared failed unless it refutes the suspicion. */
    SWIM_STATE_SUSPECT = 2,
    SWIM_STATE_FAILED = 3,
    /* The member was removed from the table. This state appears only in events. */
    SWIM_STATE_REMOVED = 4,
};

/* A member is identified by its node ID and incarnation. Its address may change. */
struct swim_member {
    char node_id[NK_NODE_ID_BYTES_MAX + 1];

    /* Distinguishes successive processes with the same node ID. In a conflict, the process with the
     * highest incarnation keeps the ID. */
    uint64_t incarnation;

    /* The number of refutations in this incarnation. The paper calls this the incarnation
     * number. */
    uint32_t refutations;
    enum swim_state state;

    /* The last known address. The port is 0 in the record of the local process. */
    struct nk_endpoint address;

    /* The port of the member's bus on the same IP address, or 0 if it has no bus port. */
    uint16_t bus_port;

    /* The cluster that the member belongs to, or 0 if it has not joined or the cluster is
     * unknown. */
    uint64_t cluster;

    /* The store with which the member shares its data directory, or 0 if there is no such store or
     * it is unknown. */
    uint64_t store;
};

struct swim_options {
    /* The string is copied. */
    const char *node_id;

    /* The initial incarnation, which must not be 0. When the process claims its node ID, the
     * incarnation is raised above that of any previous process with the same ID. */
    uint64_t incarnation;

    /* The seed of the random number generator that selects probe targets. */
    uint64_t seed;

    /* The bus port that is announced to other members. */
    uint16_t bus_port;

    /* Set if swim_set_seeds will be called. The process then queries the seeds for a node ID
     * conflict before it claims its node ID. */
    bool has_seeds;

    /* The advertised address, which is included in every packet. Receivers obtain it with
     * swim_read_sender. SWIM itself does not interpret it. */
    struct nk_endpoint advertised;

    /* The response timeout for seeds and for members whose round-trip time is unknown. Values below
     * SWIM_PERIOD_US are raised to SWIM_PERIOD_US. */
    uint64_t first_response_us;
};

struct swim_packet {
    struct nk_endpoint to;
    size_t size;
    uint8_t bytes[SWIM_PACKET_BYTES_MAX];
};

/* The result of a step. The arrays are valid until the next step. */
struct swim_output {
    /* The packets to send. Delivery may be unreliable. */
    const struct swim_packet *packets;
    size_t packet_count;

    /* The current state of each member that was added or changed. */
    const struct swim_member *events;
    size_t event_count;

    /* The absolute time of the next tick, on the same clock as `now_us`. */
    uint64_t next_tick_us;
};

struct swim_counts {
    /* Number of probes started. */
    uint64_t probes;

    /* Number of packets dropped because they were malformed. */
    uint64_t malformed;

    /* Number of packets dropped because the sender belongs to another cluster. */
    uint64_t foreign;

    /* Number of members rejected because the table already had NK_MEMBERS_MAX entries. */
    uint64_t rejected;

    /* The most recent round-trip time sample. */
    uint64_t rtt_us_last;

    /* Number of round-trip time samples. */
    uint64_t rtt_count;
};

struct swim;

void swim_open(const struct swim_options *options, struct swim **out_swim);
void swim_close(struct swim **swim);

/* Replaces the seed addresses, which are used to discover new members and to reconnect to lost
 * members. The list may include this process and holds at most SWIM_SEEDS_MAX addresses. After the
 * first call, the host should tick immediately. */
void swim_set_seeds(struct swim *swim, const struct nk_endpoint *seeds, size_t count);

/* Sets the cluster that this node belongs to, or 0 for no cluster. Members of other clusters are
 * then removed, and their packets are dropped. */
void swim_set_cluster(struct swim *swim, uint64_t cluster);

/* Sets the store of this process, which may be 0. From the first call onward, packets include the
 * stores of the members. */
void swim_set_store(struct swim *swim, uint64_t store);

/* Removes the members of a store, and ignores their packets and all reports about them. Each store
 * must be passed only once. */
void swim_ban_store(struct swim *swim, uint64_t store);

/* Returns whether members of the given cluster are accepted. A `cluster` of 0 denotes processes
 * that have not joined a cluster. Until swim_set_cluster is called, the clusters of the seeds are
 * accepted. If no seed has reported a cluster yet, the first cluster seen in any packet is
 * accepted. */
bool swim_accepts_cluster(const struct swim *swim, uint64_t cluster);

/* Returns the last sender that belonged to another cluster, or NULL. */
const struct swim_member *swim_foreign(const struct swim *swim);

/* Returns the node ID of the process at a seed address, or NULL if no process has responded
 * there. */
const char *swim_seed_node(const struct swim *swim, const struct nk_endpoint *seed);

/* Returns the cluster of the process at a seed address, or 0 if it has none or is unknown. */
uint64_t swim_seed_cluster(const struct swim *swim, const struct nk_endpoint *seed);

/* Processes expired timers. Here and in all other step functions, `now_us` must be monotonic and
 * must keep advancing while the machine is suspended. */
void swim_tick(struct swim *swim, uint64_t now_us, struct swim_output *out_output);

/* Reads the sender of a packet without processing the packet. The address is the sender's
 * `advertised` option. Returns false if the packet is malformed. */
bool swim_read_sender(struct nk_bytes packet, struct swim_member *out_sender);

/* Processes an untrusted datagram. `address` is stored as the sender's address in the member table,
 * and any response is sent to `from`. If `address` is NULL, a known sender keeps its current
 * address, and an unknown sender is not added to the table. */
void swim_receive(struct swim *swim, const struct nk_endpoint *from,
                  const struct nk_endpoint *address, struct nk_bytes packet, uint64_t now_us,
                  struct swim_output *out_output);

/* Starts one state exchange with the process at `address`, as if the address were a seed. */
void swim_contact(struct swim *swim, const struct nk_endpoint *address, uint64_t now_us,
                  struct swim_output *out_output);

/* These functions enumerate the members in node ID order. This process is included once it has
 * claimed its node ID. */
size_t swim_member_count(const struct swim *swim);
const struct swim_member *swim_member_at(const struct swim *swim, size_t i);

/* Returns the IP address of this process as seen by other machines, with the port set to 0. Returns
 * all zeros if no member has reported the address. */
struct nk_endpoint swim_own_ip(const struct swim *swim);

/* Returns whether this process has claimed its node ID and has not lost it in a conflict. */
bool swim_holds_node_id(const struct swim *swim);

/* Returns the other live process that uses this process's node ID, or NULL if there is no conflict.
 * This process is not a member of the group while the conflict lasts. */
const struct swim_member *swim_conflict(const struct swim *swim);

const struct swim_counts *swim_counts(const struct swim *swim);
