#pragma once

/* The transport between this shardhost and its peers on other nodes.
 *
 * The heartbeats and Raft messages queued for a peer during one event loop iteration are sent in
 * order, as a single frame. Lost frames are not retransmitted. Instead, liveness/ numbers the
 * frames and reports losses. A backlog is sent in fragments (peer_stream.h), and copies of the
 * heartbeats bypass it on a second connection.
 *
 * The implementation is divided as follows:
 *
 *   peers.c            the table of peers
 *   peers_connect.c    opening and replacing links
 *   peers_send.c       outgoing messages and frames
 *   peers_receive.c    incoming frames and events
 *   peers_lineage.c  admitting one process per store
 *   peers_probe.c      link probes
 *   peers_status.c     the state of peers and links
 *
 * Incoming events are consumed one at a time with peers_next, because handling one event may affect
 * the next. All functions must be called on the event loop thread. */

#include "common/registry/cluster_registry.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/membership.pb-c.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/store/identity.h"
#include "services/shardhost/engine/lineage/lineage.h"
#include "services/shardhost/engine/liveness/liveness.h"
#include "services/shardhost/engine/raft/raft.h"

struct peers;

/* Creates the transport for the current `identity`. `support_ms_last` is how long peers may rely on
 * the store liveness support granted by previous incarnations, or 0 on the first start. The context
 * is borrowed until peers_close. */
void peers_open(const struct nk_service_context *context, const struct identity *identity,
                uint32_t support_ms_last, struct peers **out_peers);
void peers_close(struct peers **peers);

/* Sets the lineage that decides which process of each peer is admitted. It is borrowed until
 * peers_close, and must be set before any frame is sent or received. */
void peers_set_lineage(struct peers *peers, struct lineage *lineage);

/* Returns the liveness tracker that the local replicas share. It is valid until peers_close. */
struct liveness *peers_liveness(const struct peers *peers);

/* Adds `store` as a peer at `bus_address`, or reconnects if its address has changed. As long as the
 * store's admitted process still responds at the previous address, the link is not moved, because
 * the new address may belong to a clone of the store. */
void peers_connect(struct peers *peers, uint64_t store, const char *bus_address);

/* Closes the link to a peer. It is not reopened until peers_connect is called again. */
void peers_disconnect(struct peers *peers, uint64_t store);

/* These functions enumerate the store IDs of the peers, including disconnected peers. */
size_t peers_count(const struct peers *peers);
uint64_t peers_store_at(const struct peers *peers, size_t position);

/* ---- Host state, which is carried in every heartbeat ---- */

/* A host that is shutting down reports at least this penalty. */
#define PEERS_PENALTY_STOPPING 1000000

/* The space that a nearly full disk keeps for its smaller tenants (tenant_margin.h). */
struct peers_margin {
    /* The size of the margin. If it is 0, the other fields are too, and no tenant is restricted. */
    uint64_t bytes;

    /* The space above the reserve that is neither used nor reserved. It includes the margin. */
    int64_t spare_bytes;

    /* The footprints of the largest tenant and of the native tenant. */
    uint64_t largest_tenant_bytes;
    uint64_t native_bytes;

    /* Set if live data occupies a part of the margin. */
    bool is_used;
};

struct peers_state {
    /* A value of enum disk_state. */
    uint32_t disk_state;

    /* The leader penalty (evacuation.h), which is 0 for a healthy host. */
    uint32_t penalty;

    /* The median duration of the recent log syncs (sync_latency.h), or 0 if it is unknown. */
    uint32_t sync_us;

    /* The result of disk_pressure_replica_capacity_bytes. */
    uint64_t replica_capacity_bytes;

    /* The version of the host's copy of the cluster registry. */
    struct nk_registry_version registry;

    /* The number of data shards that the host leads. */
    uint32_t leader_count;

    /* The result of disk_log_is_responsive. */
    bool log_responsive;

    /* The results of rebuild_is_requested and rebuild_granted_store. */
    bool rebuild_requested;
    uint64_t rebuild_store;

    /* The results of copy_space_available_bytes and disk_is_reclaiming. */
    uint64_t copy_space_bytes;
    bool disk_reclaiming;

    /* The size of the largest shard that the host leads and that has too few members, or 0. */
    uint64_t missing_replica_bytes;

    /* The total size of the shards that the host leads and that lack a reachable member. */
    uint64_t unplaced_bytes;

    /* The results of copy_space_repair_bytes and copy_space_spare_bytes. */
    uint64_t repair_space_bytes;
    int64_t spare_bytes;

    /* The results of disk_data_limit_bytes and copy_space_used_bytes, and the number of
     * replicas. */
    uint64_t capacity_bytes;
    uint64_t used_bytes;
    uint32_t replica_count;
    struct peers_margin margin;
};

/* Sets the state that this host reports in its heartbeats. */
void peers_set_local_state(struct peers *peers, struct peers_state state);

/* Gets the state that the peer last reported. Returns false if the peer is unreachable or has not
 * reported its state yet. */
bool peers_state_of(const struct peers *peers, uint64_t store, struct peers_state *out_state);

/* Returns the lowest penalty of any reachable peer, or UINT32_MAX if no peer is reachable. */
uint32_t peers_lowest_penalty(const struct peers *peers);

/* Returns a counter that increases whenever the penalty of a peer changes. */
uint64_t peers_penalty_changes(const struct peers *peers);

/* Returns whether any reachable peer reports a disk state other than DISK_AVAILABLE. */
bool peers_any_disk_restricted(const struct peers *peers);

/* Returns the number of peers whose heartbeat responses are slow (condition.h). The cause may be
 * the peer, the link or this host. */
uint32_t peers_slow_count(const struct peers *peers);
bool peers_is_slow(const struct peers *peers, uint64_t store);

/* A failure does not count if the peer has announced a shutdown. */
enum peers_failure {
    PEERS_FAILURE_RESTART,

    /* The peer has been unreachable, which may also be a failure of this host or of the link. */
    PEERS_FAILURE_SILENCE,
    PEERS_FAILURE_COUNT,
};

/* Returns whether the peer has returned from two failures in a short time, and has since worked for
 * less than twice the time between them. */
bool peers_keeps_failing(const struct peers *peers, uint64_t store, enum peers_failure failure);

/* ---- Link probes ----
 *
 * Heartbeats do not prove that a link can carry entries, because a path with a wrong MTU drops only
 * large packets. Each host therefore exchanges large probes with every peer, over the connections
 * that carry Raft traffic. */

struct peers_link {
    uint64_t store;

    /* The link has carried large frames in both directions at or after this monotonic time. */
    uint64_t probed_us;

    /* The result of peer_stream_delay_us. */
    uint64_t delay_us;
};

/* Finds the next peer that has recently completed a probe and is still sending frames. Set
 * *position to 0 before the first call. Returns false if there are no more. */
bool peers_next_working_link(const struct peers *peers, size_t *position,
                             struct peers_link *out_link);

/* Probes every link immediately, unless an earlier call has probed it well within the last
 * `age_max_us`. */
void peers_probe_links(struct peers *peers, uint64_t age_max_us);

/* A reading of a peer's wall clock, in milliseconds since the Unix epoch. The peer read its clock
 * between `sent_us` and `received_us`, which are times on this host's monotonic clock. */
struct peers_clock_reading {
    uint64_t wall_ms;
    uint64_t sent_us;
    uint64_t received_us;
};

/* Returns the reading from the last probe that the peer completed. `wall_ms` is 0 if there is no
 * such probe. */
struct peers_clock_reading peers_clock_reading(const struct peers *peers, uint64_t store);

/* Log time at the sender of a message: the fields log_ms and log_ms_term of
 * PeerGroupMessage in peer.proto. */
struct peers_time {
    uint64_t log_ms;
    raft_term term;
};

/* ---- Receiving ---- */

enum peers_event_type {
    /* A Raft message for the replica of `shard`. */
    PEERS_MESSAGE,
    PEERS_MEMBERSHIP_MESSAGE,
    PEERS_DIGEST,

    /* Liveness events for the peer, as described in liveness.h. */
    PEERS_STREAM_BEGAN,
    PEERS_SUPPORT_GIVEN_ENDED,
    PEERS_SUPPORT_RECEIVED_ENDED,
    PEERS_HEARTBEAT_ACKNOWLEDGED,

    /* A heartbeat or heartbeat response is about to be sent to the peer. Local leaders must queue
     * their pending messages for that peer now, so that the messages precede the heartbeat. */
    PEERS_BEFORE_HEARTBEAT,
};

struct peers_event {
    enum peers_event_type type;

    /* The store ID of the peer. */
    uint64_t store;
    uint32_t shard;

    /* Valid until the next call of peers_next. */
    const struct raft_message *message;
    struct peers_time time;

    /* For PEERS_MEMBERSHIP_MESSAGE. It is valid until the next peers_receive. */
    const Norikv__Internal__V1__MembershipMessage *membership;

    /* For PEERS_DIGEST. It is valid until the next peers_receive. */
    const Norikv__Internal__V1__PeerDigest *digest;
};

/* Processes a received frame. Returns false if it is not a valid peer frame. The caller must then
 * drain the events with peers_next. */
bool peers_receive(struct peers *peers, nk_peer link, const struct nk_frame_identity *identity,
                   struct nk_bytes content);

/* Expires store liveness support, schedules the heartbeats that are due and reconnects unresponsive
 * links. Must be called after the received frames have been processed. The function queries the
 * network layer for frames that are still waiting. The caller must then drain the events with
 * peers_next. */
void peers_tick(struct peers *peers);

/* Returns the time (nk_mono_us) at which peers_tick is next due, or UINT64_MAX. */
uint64_t peers_next_tick_us(const struct peers *peers);

/* Pops the next event, which the caller must handle before doing anything else. Returns false if
 * there are no more events. */
bool peers_next(struct peers *peers, struct peers_event *out_event);

/* Stores the shard IDs of up to `count_max` of the next Raft messages in the current frame, and
 * returns their number. The IDs are not validated. The last event must be a PEERS_MESSAGE. */
size_t peers_peek_shards(const struct peers *peers, size_t count_max, uint32_t *out_shards);

/* ---- Sending ---- */

/* Queues a copy of a Raft message for message->to_store. The message is dropped if that store is
 * not a peer. */
void peers_send(struct peers *peers, uint32_t shard, const struct raft_message *message,
                struct peers_time time);

/* These functions queue a copy of the message for one peer, or for every reachable peer. Delivery
 * is not guaranteed. */
void peers_send_membership(struct peers *peers, uint64_t store,
                           const Norikv__Internal__V1__MembershipMessage *message);
void peers_broadcast_membership(struct peers *peers,
                                const Norikv__Internal__V1__MembershipMessage *message);

/* Queues a copy of the message, in order with the Raft messages. Delivery is not guaranteed. */
void peers_send_digest(struct peers *peers, uint64_t store,
                       const Norikv__Internal__V1__PeerDigest *message);

/* Requests an immediate heartbeat to the peer, which the next peers_next sends. A linearizable read
 * needs the response to a heartbeat that was sent after the read arrived. */
void peers_request_heartbeat(struct peers *peers, uint64_t store);

/* Requests an immediate heartbeat to every peer, which also publishes this host's state. */
void peers_request_all_heartbeats(struct peers *peers);

/* Returns whether a frame has recently arrived from the peer, regardless of its status in
 * gossip. */
bool peers_is_reachable(const struct peers *peers, uint64_t store);

/* Returns the time since the last frame from the store. The result is 0 for the local store, and
 * UINT64_MAX for a store that is not a peer. */
uint64_t peers_silence_ms(const struct peers *peers, uint64_t store);

/* Returns whether every connected peer has sent a frame within one and a half heartbeat
 * intervals. */
bool peers_are_on_time(const struct peers *peers);

/* Returns the number of peers that should be reachable but are not. */
size_t peers_unreachable_count(const struct peers *peers);

/* Returns how many bytes of entries fit into the send window to the peer. The window adapts to the
 * link, and frees up as the peer acknowledges frames. Returns 0 if the peer is unreachable. */
size_t peers_available_window(const struct peers *peers, uint64_t store);

/* Returns the stream to the peer if the shards are competing for its window, and otherwise NULL. */
struct peer_stream *peers_contended_stream(const struct peers *peers, uint64_t store);

/* Returns whether the result of peers_contended_stream is not NULL for any peer. */
bool peers_are_contended(const struct peers *peers);

/* Returns the result of peer_stream_delay_us, or 0 if the store is not a peer. */
uint64_t peers_link_delay_us(const struct peers *peers, uint64_t store);

/* Returns whether messages to any reachable peer are waiting for a slow network path. */
bool peers_are_congested(const struct peers *peers);

/* Whether this host's outgoing traffic exceeds the capacity of its network. */
enum peers_saturation {
    PEERS_NOT_SATURATED,

    /* The host was saturated within the last 30 seconds. */
    PEERS_RECENTLY_SATURATED,

    /* The links to all reachable peers have been saturated almost continuously for five seconds, or
     * for 30 seconds while the host is helping a replica to catch up. */
    PEERS_SATURATED,
};

enum peers_saturation peers_saturation(const struct peers *peers);

/* Reports that a snapshot chunk, or entries for a new or returning replica, are competing with
 * ordinary replication for the network. */
void peers_record_catch_up(struct peers *peers);

/* Sends the queued messages. Call it at the end of each event loop iteration. */
void peers_flush(struct peers *peers);

/* Returns the total number of bytes sent since peers_open. */
uint64_t peers_sent_bytes(const struct peers *peers);

/* Returns the number of frames that were dropped since the last call because their sender was not
 * admitted or was fenced. */
uint64_t peers_take_unadmitted_frames(struct peers *peers);

/* The state of the network between this host and its reachable peers. */
struct peers_network {
    /* The round-trip time to the most distant peer, excluding transient delays. */
    uint64_t round_trip_ms;

    /* The number of bytes that are waiting for space in a send window. */
    size_t queued_bytes;
};

struct peers_network peers_measure_network(const struct peers *peers);
