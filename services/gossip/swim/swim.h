#pragma once

/* Membership of the gossip processes as a function: (state, packet or time) -> (state', packets,
 * events).  Das, Gupta, Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group
 * Membership Protocol", 2002 ("the paper"; sections are cited where a rule is implemented).
 *
 * No I/O, clock, thread or hidden randomness: the host passes the time, a seed and what it has
 * received, so the same events give the same packets on every machine.  README.md has the words and
 * the rules. */

#include "common/base/bytes.h"
#include "common/base/endpoint.h"
#include "common/base/limits.h"
#include "common/base/units.h"

/* Fits each path of IPv6 unfragmented (RFC 8200 5: 1280 bytes with 48 of headers), with room for a
 * seal around it. */
#define SWIM_PACKET_BYTES_MAX ((size_t)1152)

/* The first three times are minimums. They grow with the round-trip time to a member. */
#define SWIM_PERIOD_US        (1 * NK_US_PER_SEC)   /* one probe and one exchange in each */
#define SWIM_ACK_TIMEOUT_US   (300 * NK_US_PER_MS)  /* then others are asked to probe */
#define SWIM_SUSPICION_US     (3 * NK_US_PER_SEC)   /* to refute a suspicion */
#define SWIM_FORGET_US        (300 * NK_US_PER_SEC) /* after a member has failed */
#define SWIM_SEEDS_MAX        ((size_t)256)

enum swim_state {
    SWIM_STATE_ALIVE = 1,
    SWIM_STATE_SUSPECT = 2, /* did not answer; has SWIM_SUSPICION_US to refute that */
    SWIM_STATE_FAILED = 3,
    SWIM_STATE_FORGOTTEN = 4, /* only in events: no longer in the table */
};

/* A member is a name and an incarnation.  Its address is only where it was heard last. */
struct swim_member {
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    uint64_t incarnation; /* of the process; the greater one has the name */
    uint32_t refutations; /* of suspicions in this incarnation: the paper's incarnation number */
    enum swim_state state;
    struct nk_endpoint address; /* port 0: of itself, which only others know */
    uint16_t bus_port;          /* where its bus listens, at the same IP address; 0: nowhere */
    uint64_t cluster;           /* that its data belongs to; 0: none yet, or not known */
};

struct swim_options {
    const char *node_id;  /* copied */
    uint64_t incarnation; /* != 0; raised above that of a predecessor when the name is taken */
    uint64_t seed;        /* who is probed when; same seed, same run */
    uint16_t bus_port;    /* what others are told */
    bool has_seeds;       /* swim_set_seeds will follow: ask there first whether the name is free */

    /* Sent in every packet for swim_read_sender. SWIM does not interpret it. */
    struct nk_endpoint advertised;

    /* The time that a seed, or a member whose round-trip time is unknown, is given to respond. It
     * is raised to SWIM_PERIOD_US if it is lower. */
    uint64_t first_response_us;
};

struct swim_packet {
    struct nk_endpoint to;
    size_t size;
    uint8_t bytes[SWIM_PACKET_BYTES_MAX];
};

/* What the host has to do after a step.  Borrowed until the next step. */
struct swim_output {
    const struct swim_packet *packets; /* to be sent; any of them may get lost */
    size_t packet_count;
    const struct swim_member *events; /* members that are new or changed, each as it is now */
    size_t event_count;
    uint64_t next_tick_us; /* absolute, same clock as now_us */
};

struct swim_counts {
    uint64_t probes;      /* periods in which a member was probed */
    uint64_t malformed;   /* packets dropped: not of this protocol, damaged or senseless */
    uint64_t foreign;     /* packets dropped because the sender is in another cluster */
    uint64_t refused;     /* members not taken because NK_MEMBERS_MAX are here */
    uint64_t rtt_us_last; /* of the last probe whose first ping was answered */
    uint64_t rtt_count;   /* how many were */
};

struct swim;

void swim_open(const struct swim_options *options, struct swim **out_swim);
void swim_close(struct swim **swim);

/* Where to find others: those that are no members yet, and those that were lost.  Replaces what was
 * set before; the addresses of this process may be among them.  At most SWIM_SEEDS_MAX.  The first
 * ones are called in the next tick, which is due now. */
void swim_set_seeds(struct swim *swim, const struct nk_endpoint *seeds, size_t count);

/* The cluster that the data of this node belongs to; 0: none yet.  From then on members of others
 * are none here, and their packets are dropped. */
void swim_set_cluster(struct swim *swim, uint64_t cluster);

/* Returns whether members of the cluster are accepted, where 0 stands for no cluster. Before
 * swim_set_cluster, these are the first cluster that a packet names and the clusters of the
 * seeds. */
bool swim_accepts_cluster(const struct swim *swim, uint64_t cluster);

/* The last process of another cluster that has sent a packet; NULL: none has. */
const struct swim_member *swim_foreign(const struct swim *swim);

/* The node id of the process at that seed; NULL: none has answered there. */
const char *swim_seed_node(const struct swim *swim, const struct nk_endpoint *seed);

/* Advance by time, or by a received datagram.  `now_us` is monotonic and goes on while the machine
 * is suspended.  No packet trips an assertion. */
void swim_tick(struct swim *swim, uint64_t now_us, struct swim_output *out_output);
void swim_receive(struct swim *swim, const struct nk_endpoint *from, struct nk_bytes packet,
                  uint64_t now_us, struct swim_output *out_output);

/* Reads the sender of a packet without processing the packet. The address is the sender's
 * `advertised` option. Returns false if the packet is malformed. */
bool swim_read_sender(struct nk_bytes packet, struct swim_member *out_sender);

/* Works like swim_receive, but records the sender under `address` instead of `from`. The response
 * still goes to `from`. If `address` is NULL, a known sender keeps its address, and an unknown one
 * does not become a member. */
void swim_receive_advertised(struct swim *swim, const struct nk_endpoint *from,
                             const struct nk_endpoint *address, struct nk_bytes packet,
                             uint64_t now_us, struct swim_output *out_output);

/* Starts one state exchange with the process at `address`, as if the address were a seed. */
void swim_contact(struct swim *swim, const struct nk_endpoint *address, uint64_t now_us,
                  struct swim_output *out_output);

/* All members by node id, this process among them once it has its name. */
size_t swim_member_count(const struct swim *swim);
const struct swim_member *swim_member_at(const struct swim *swim, size_t i);

/* Returns the IP address under which other machines know this process, with port 0, or zeros if
 * none has reported one. */
struct nk_endpoint swim_own_ip(const struct swim *swim);

/* This process is the member of its node id. */
bool swim_has_name(const struct swim *swim);

/* Another live process has this node id, so this one is no member; NULL: there is none. */
const struct swim_member *swim_namesake(const struct swim *swim);

const struct swim_counts *swim_counts(const struct swim *swim);
