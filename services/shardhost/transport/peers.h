#pragma once

/* Links to the shardhosts of other nodes: the peers.
 *
 * All that this host has to say to a peer in one turn of the loop leaves as one frame, in the order
 * in which it was said: heartbeats and messages of the Raft groups.  The entries of an append are
 * records of the raft log.  liveness/ numbers the frames and says what was lost, so a frame that
 * the network loses is not sent again. A backlog is sent in fragments (peer_stream.h), and
 * copies of the heartbeats bypass it on a second connection.
 *
 * What has come is taken with peers_next, one thing after the other, since each may change what
 * becomes of the next.  Loop thread. */

#include "common/service/cluster_registry.h"
#include "proto/norikv/internal/v1/membership.pb-c.h"
#include "services/shardhost/store/identity.h"
#include "services/shardhost/lineage/lineage.h"
#include "services/shardhost/liveness/liveness.h"
#include "services/shardhost/raft/raft.h"

struct peers;

/* `identity` is that of this start; `support_ms_last`: how long peers may count on what earlier
 * starts promised, 0: there were none.  The context is borrowed until peers_close. */
void peers_open(const struct nk_service_context *context, const struct identity *identity,
                uint32_t support_ms_last, struct peers **out_peers);
void peers_close(struct peers **peers);

/* Sets the lineage that decides which process of each peer is admitted. It is borrowed until
 * peers_close, and must be set before any frame is sent or received. */
void peers_set_lineage(struct peers *peers, struct lineage *lineage);

/* For the replicas of this host; lives as long as the peers. */
struct liveness *peers_liveness(const struct peers *peers);

/* The shardhost with that data directory is reached at `bus_address`.  It is a peer from now on;
 * one that has moved gets a new link. While the admitted process of the store still responds at the
 * previous address, the link stays there, because the new address may belong to a clone. */
void peers_connect(struct peers *peers, uint64_t store, const char *bus_address);

/* The peer is gone for good, and its link is closed; peers_connect brings it back. */
void peers_disconnect(struct peers *peers, uint64_t store);

/* Enumerate the store IDs of the peers, including those that are disconnected. */
size_t peers_count(const struct peers *peers);
uint64_t peers_store_at(const struct peers *peers, size_t position);

/* ---- How the hosts are: each heartbeat says it ---- */

struct peers_state {
    uint32_t disk_room;     /* enum disk_room */
    uint32_t penalty;       /* how bad a leader the host is (leader_balance.h); 0: it is well */
    uint64_t fitting_bytes; /* admission_fitting_bytes */

    /* The version of the host's copy of the cluster registry. */
    struct nk_registry_version registry;

    /* The number of data shards that the host leads. Release 0.5 does not send it. */
    uint32_t leader_count;
};

/* What this host says from now on. */
void peers_tell_state(struct peers *peers, struct peers_state state);

/* What the peer has said last.  False: it is not heard, or has not said anything yet. */
bool peers_state_of(const struct peers *peers, uint64_t store, struct peers_state *out_state);

/* Of those that are heard; UINT32_MAX: there are none. */
uint32_t peers_lowest_penalty(const struct peers *peers);

/* How often the penalty of a peer has changed. */
uint64_t peers_penalty_changes(const struct peers *peers);

/* Whether the disk of any peer that is heard is not DISK_ROOM. */
bool peers_lack_room(const struct peers *peers);

/* How many peers answer heartbeats late (condition.h): they, their links or this host are slow. */
uint32_t peers_slow_count(const struct peers *peers);
bool peers_is_slow(const struct peers *peers, uint64_t store); /* it is one of them */

/* ---- Link probes ----
 *
 * Heartbeats do not prove that a link can carry entries, because a path with a wrong MTU drops only
 * large packets. Each host therefore exchanges large probes with every peer, over the connections
 * that carry Raft traffic. */

struct peers_link {
    uint64_t store;

    /* When the last successful probe started, on the monotonic clock. */
    uint64_t probed_us;

    /* The result of peer_stream_delay_us. */
    uint64_t delay_us;
};

/* Finds the next peer that has recently completed a probe and is still sending frames. Set
 * *position to 0 before the first call. Returns false if there are no more. */
bool peers_next_working_link(const struct peers *peers, size_t *position,
                             struct peers_link *out_link);

/* Probes every link now, unless it was probed a moment ago. */
void peers_probe_links(struct peers *peers);

/* A reading of a peer's wall clock, in milliseconds since 1970. The peer took it between `sent_us`
 * and `received_us` on the monotonic clock of this host. */
struct peers_clock_reading {
    uint64_t wall_ms;
    uint64_t sent_us;
    uint64_t received_us;
};

/* Returns the reading from the last probe that the peer completed. `wall_ms` is 0 if there is no
 * such probe, or if the peer runs version 0.5. */
struct peers_clock_reading peers_clock_reading(const struct peers *peers, uint64_t store);

/* ---- */

/* Log time at the sender of a message: the fields log_ms, log_ms_term and log_ms_known of
 * PeerGroupMessage in peer.proto. */
struct peers_time {
    uint64_t log_ms;
    raft_term term;
    bool known;
};

/* ---- What has come ---- */

enum peers_event_type {
    PEERS_MESSAGE, /* for a replica of `shard` */
    PEERS_MEMBERSHIP_MESSAGE,

    /* About the peer: liveness.h. */
    PEERS_STREAM_BEGAN,
    PEERS_SUPPORT_GIVEN_ENDED,
    PEERS_SUPPORT_RECEIVED_ENDED,
    PEERS_HEARTBEAT_ANSWERED,

    /* A heartbeat or a reply is about to leave for the peer.  What leaders here have to tell their
     * followers there leaves before it (G11). */
    PEERS_HEARTBEAT_LEAVES,
};

struct peers_event {
    enum peers_event_type type;
    uint64_t store; /* the peer */
    uint32_t shard;
    const struct raft_message *message; /* borrowed until the next peers_next */
    struct peers_time time;

    /* For PEERS_MEMBERSHIP_MESSAGE. It is valid until the next peers_receive. */
    const Norikv__Internal__V1__MembershipMessage *membership;
};

/* Takes the content of a frame; false: it is none that a shardhost sends.  The caller then takes
 * all events. */
bool peers_receive(struct peers *peers, nk_peer link, struct nk_bytes content);

/* Lets support end and heartbeats leave, if that is due, and opens silent links anew (L6).  After
 * the frames that had come; the net says if some still wait (P3).  The caller then takes all
 * events. */
void peers_tick(struct peers *peers);
uint64_t peers_next_tick_us(const struct peers *peers); /* nk_mono_us clock; UINT64_MAX: never */

/* The next event; the caller carries it out before it does anything else.  False: there is none. */
bool peers_next(struct peers *peers, struct peers_event *out_event);

/* ---- What leaves ---- */

/* A message of a group of `shard`, to message->to_store, which is a peer or else forgotten.  It is
 * copied. */
void peers_send(struct peers *peers, uint32_t shard, const struct raft_message *message,
                struct peers_time time);

/* Queue a copy of the message for one peer, or for every peer that is heard. It may be lost. */
void peers_send_membership(struct peers *peers, uint64_t store,
                           const Norikv__Internal__V1__MembershipMessage *message);
void peers_broadcast_membership(struct peers *peers,
                                const Norikv__Internal__V1__MembershipMessage *message);

/* A read waits until the peer has answered a heartbeat that is sent from now on (R2).  The next
 * peers_next sends one. */
void peers_ask(struct peers *peers, uint64_t store);
void peers_ask_all(struct peers *peers); /* and they hear how this host is */

/* Whether the peer was heard a moment ago, whatever gossip says. */
bool peers_heard(const struct peers *peers, uint64_t store);

/* How many peers are not, and should be. */
size_t peers_missing(const struct peers *peers);

/* Returns how many bytes of entries fit into the send window to the peer. The window adapts to the
 * link, and frees up as the peer acknowledges frames. Returns 0 if the peer is not heard. */
size_t peers_room(const struct peers *peers, uint64_t store);

/* Returns whether messages to any peer that is heard are waiting for a slow network path. */
bool peers_are_congested(const struct peers *peers);

/* Whether this host sends more than its network can carry. */
enum peers_saturation {
    PEERS_NOT_SATURATED,

    /* The host was saturated within the last 30 seconds. */
    PEERS_RECENTLY_SATURATED,

    /* The links to all reachable peers have been saturated almost continuously for five seconds. */
    PEERS_SATURATED,
};

enum peers_saturation peers_saturation(const struct peers *peers);

/* The end of a turn: sends what it has gathered. */
void peers_flush(struct peers *peers);

uint64_t peers_sent_bytes(const struct peers *peers); /* since the open */

/* Returns the number of frames that were dropped since the last call because their sender was not
 * admitted or was fenced. */
uint64_t peers_take_unadmitted_frames(struct peers *peers);

/* The state of the network between this host and the peers that it hears. */
struct peers_network {
    /* The round-trip time to the most distant peer, without temporary delays. */
    uint64_t round_trip_ms;

    /* The bytes that wait for space in a send window. */
    size_t queued_bytes;
};

struct peers_network peers_measure_network(const struct peers *peers);
