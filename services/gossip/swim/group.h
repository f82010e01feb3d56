#pragma once

/* The parts of struct swim and what its files call in each other.
 *
 *   swim.c           one packet or tick in, packets and events out
 *   members.c        the table: who is there, and which of two reports about a member is newer
 *   name.c           whether this process is the member of its name
 *   cluster.c        members of other clusters are kept out
 *   suspicion.c      suspects fail or refute; failed members are forgotten
 *   probe.c          ping, ping-req, ack
 *   timeouts.c       timeouts that follow the round-trip time
 *   dissemination.c  news travel with every packet
 *   sync.c           exchanges of the whole state: joining, and what news have missed
 *   send.c           the beginning of each packet
 *   packet.c         its bytes */

#include "common/base/list.h"
#include "common/base/prng.h"
#include "common/base/round_trip.h"

#include "packet.h"

#define SWIM_HELPERS 3  /* asked for a probe (the paper's k, 3.1) */
#define SWIM_RELAYS  64 /* probes for others that may be under way */

struct swim_entry {
    struct swim_member member;
    uint64_t since_us;     /* when its state began */
    uint64_t round;        /* the last one in which it was probed */
    struct nk_list news;   /* linked while it is to be told */
    uint32_t tellings_due; /* > 0 while linked */

    /* In microseconds. It is kept when the member restarts at the same address. */
    struct nk_round_trip round_trip;

    /* The first ping of the last probe. The number is 0 once its ack has arrived. */
    uint32_t timed_ping;
    uint64_t timed_ping_us;
};

/* The probe of this period. */
struct swim_probe {
    struct swim_entry *target; /* NULL: none, or it was answered */

    /* The first ping has this number. Repeated and indirect pings have the next one, so that their
     * acks do not distort the round-trip time. */
    uint32_t number;
    uint64_t sent_us;

    /* When the ping is repeated and other members are asked for help, or UINT64_MAX if that has
     * been done in this period. */
    uint64_t retry_us;
};

/* Returns whether a probe is in progress and has sent a ping with this number. */
static inline bool swim_probe_has_number(const struct swim_probe *probe, uint32_t number)
{
    return probe->target != NULL && (uint32_t)(number - probe->number) <= 1;
}

/* A probe for another member, to which the ack is passed on. */
struct swim_relay {
    uint32_t number; /* of our ping; 0: free */
    uint32_t number_asked;
    struct swim_member asked_by;
};

/* The exchange that was begun last.  Members are exchanged in the order of their ids, a packet at a
 * time. */
struct swim_sync {
    uint32_t number;
    char behind[NK_NODE_ID_BYTES_MAX + 1]; /* what was sent lies behind this id, */
    char last[NK_NODE_ID_BYTES_MAX + 1];   /* and reaches up to this one; "": to the end */
};

/* An address at which others are looked for. */
struct swim_seed {
    struct nk_endpoint address;
    uint32_t number;                        /* of the exchanges with it; 0: none yet */
    char node_id[NK_NODE_ID_BYTES_MAX + 1]; /* who answered it; "": nobody yet */

    /* The cluster of the process that responded last, or 0. */
    uint64_t cluster;
};

struct swim {
    char node_id[NK_NODE_ID_BYTES_MAX + 1]; /* constant */
    uint16_t bus_port;                      /* constant */
    struct nk_endpoint advertised;
    uint64_t first_response_us;

    /* The result of swim_own_ip, and when a member last reported it. */
    struct nk_endpoint own_ip;
    uint64_t own_ip_reported_us;

    uint64_t incarnation;
    uint64_t cluster;
    uint64_t first_cluster;     /* the first that any packet named, or 0 */
    uint64_t cluster_next;      /* from the next tick on */
    struct swim_member foreign; /* state 0: none has been heard */
    struct nk_prng prng;
    uint64_t now_us;       /* of this step */
    uint64_t next_tick_us; /* as the host was told in the last step */

    struct swim_entry **entries; /* rising node ids */
    size_t entry_count;
    size_t entry_capacity;
    struct nk_list news;     /* entries; those told least come first */
    struct swim_entry *self; /* in `entries`; NULL: the name is not ours, or not yet */
    uint64_t ask_until_us;   /* the name is not taken before, unless a seed has answered */
    bool namesake_answers;   /* who has our name is alive */

    uint64_t period_due_us;
    uint64_t round; /* in each one every member is probed once */
    struct swim_probe probe;
    uint32_t number_last; /* of probes and exchanges */
    struct swim_relay relays[SWIM_RELAYS];
    size_t relay_next;
    struct swim_sync sync;
    struct swim_seed seeds[SWIM_SEEDS_MAX];
    size_t seed_count;

    struct swim_packet *packets; /* of this step */
    size_t packet_count;
    size_t packet_capacity;
    struct swim_member *events; /* of this step */
    size_t event_count;
    size_t event_capacity;
    struct swim_counts counts;
};

/* ---- members.c ---- */

struct swim_entry *swim_members_find(const struct swim *swim, const char *node_id);

/* The position of the first member whose id is greater. */
size_t swim_members_behind(const struct swim *swim, const char *node_id);

/* Adds or replaces the member of that name, and tells the host and the others. */
struct swim_entry *swim_members_put(struct swim *swim, const struct swim_member *member);
void swim_members_remove(struct swim *swim, struct swim_entry *entry);

/* Somebody reports this state of a member; it counts if it is newer than what is known.  `heard`:
 * the member itself does. */
void swim_members_learn(struct swim *swim, const struct swim_member *report, bool heard);

/* Up to `count` others that `fits` accepts, each as likely as any other; how many there were. */
size_t swim_members_pick(struct swim *swim,
                         bool (*fits)(const struct swim *, const struct swim_entry *),
                         struct swim_entry **out_entries, size_t count);

/* ---- name.c ---- */

/* Takes the name if no live member has it, once the seeds were asked. */
void swim_name_settle(struct swim *swim);

/* Takes it from a member that has failed, or that was this process's predecessor. */
void swim_name_take(struct swim *swim);

/* The live member that has our name; NULL: we have it, or there is none. */
struct swim_entry *swim_name_holder(const struct swim *swim);

/* A report about the member that has our name. */
void swim_name_reported(struct swim *swim, const struct swim_member *report, bool heard);
void swim_name_heard_self(struct swim *swim, const struct swim_head *head);

/* ---- cluster.c ---- */

/* Whether the member belongs to another cluster.  `heard`: it has sent a packet itself. */
bool swim_cluster_refuses(struct swim *swim, const struct swim_member *member, bool heard);
void swim_cluster_join(struct swim *swim);

/* Records the sender's cluster if the packet is the response of a seed. */
void swim_cluster_note_seed(struct swim *swim, const struct swim_head *head);

/* ---- suspicion.c ---- */

void swim_suspicion_begin(struct swim *swim, struct swim_entry *entry);
void swim_suspicion_refute(struct swim *swim, const struct swim_member *report);
void swim_suspicion_expire(struct swim *swim);

/* This process stood still: nobody could refute anything before it meanwhile. */
void swim_suspicion_extend(struct swim *swim, uint64_t span_us);

/* ---- probe.c ---- */

void swim_probe_begin(struct swim *swim);
void swim_probe_end(struct swim *swim);
void swim_probe_ask_helpers(struct swim *swim); /* if it is time for that */
void swim_probe_receive_ping(struct swim *swim, const struct swim_head *head, size_t answer_max);
void swim_probe_receive_request(struct swim *swim, const struct swim_head *head);
void swim_probe_receive_ack(struct swim *swim, const struct swim_head *head);

/* ---- timeouts.c ---- */

/* Returns the time after which a ping is repeated and other members are asked for help. */
uint64_t swim_ack_timeout_us(const struct swim_entry *entry);

/* Returns the time after which a probe without an ack has failed. */
uint64_t swim_probe_timeout_us(const struct swim *swim, const struct swim_entry *entry);

/* Returns the time that a suspect has to refute the suspicion. */
uint64_t swim_suspicion_timeout_us(const struct swim *swim, const struct swim_entry *entry);

/* ---- dissemination.c ---- */

void swim_news_add(struct swim *swim, struct swim_entry *entry);
void swim_news_write(struct swim *swim, struct swim_writer *writer);

/* ---- sync.c ---- */

void swim_sync_begin(struct swim *swim);
void swim_sync_call_address(struct swim *swim, const struct nk_endpoint *address);
void swim_sync_receive(struct swim *swim, const struct swim_head *head, size_t answer_max);
void swim_sync_receive_answer(struct swim *swim, const struct swim_head *head, const char *last);

/* Notes who has answered at a seed.  A call to an address of this process comes back as it is. */
void swim_sync_note_seed(struct swim *swim, const struct swim_head *head);

/* ---- send.c ---- */

/* Begins a packet to `to`, of which only address, name and incarnation count.  If this process
 * takes it for a suspect, for failed or for another incarnation, the packet begins with that, so
 * that it can refute it. */
void swim_send(struct swim *swim, enum swim_packet_type type, uint32_t number, const char *node_id,
               const struct swim_member *to, size_t size_max, struct swim_writer *out_writer);
