#pragma once

/* The client side of the shard RPC protocol (shard.proto). The client connects to its targets,
 * sends requests in batches, detects lost frames and unresponsive connections, and uses relays to
 * work around partial network partitions. It never retries a request, because only its owner (the
 * calling component) knows whether a retry is safe. The gateway's dispatcher and calls.h each
 * implement their own retry policy.
 *
 * A target is a shardhost or an admin process. The owner assigns a small integer to each target.
 * All times are on the nk_mono_us clock, and all functions must be called on the event loop
 * thread. */

#include "common/base/backoff.h"
#include "common/base/send_queue.h"
#include "common/view/cluster.h"
#include "common/env/env.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"

struct nk_rpc_client;
struct nk_rpc_link;

enum nk_rpc_request_state {
    /* The request is neither queued nor in flight. */
    NK_RPC_IDLE = 0,
    /* The request is waiting for the next flush or for the send window. */
    NK_RPC_QUEUED,
    /* The request has been sent, at least in part, and may be executed. */
    NK_RPC_SENT,
};

/* One request. The owner allocates it and sets the fields up to `item.tenant`. The struct and the
 * message must remain valid until the request is idle again. */
struct nk_rpc_request {
    /* Nonzero, and unique among the owner's requests. */
    uint64_t id;
    uint32_t shard;
    Norikv__Internal__V1__ShardOp op;
    struct nk_bytes message;

    /* The size of the largest response that the target may send, or 0 for no limit. */
    uint32_t response_bytes_max;

    /* A random number that identifies an administrative call, or 0. The client then obtains a nonce
     * from the target, so that a late attempt is not executed (common/base/attempts.h). */
    uint64_t token;

    /* The remaining time until this deadline is sent to the target. The client itself does not
     * enforce the deadline. */
    uint64_t deadline_us;

    /* The owner sets only the tenant, in whose queue the request waits for the send window. */
    struct nk_send_item item;

    /* The client writes the remaining fields, which must be zero initially. */
    enum nk_rpc_request_state state;
    uint32_t sent_count;
    uint64_t nonce;
    struct nk_rpc_link *link;
};

enum nk_rpc_failure {
    /* The link has stopped responding. The request remains in the SENT state, because a reply may
     * still arrive. All other failures return the request to the IDLE state. */
    NK_RPC_OVERDUE,
    /* The request may have been executed, but no reply will be received. */
    NK_RPC_LOST,
    /* The request was not sent, because its link was reset or stopped responding. */
    NK_RPC_LINK_DOWN,
    /* The request was not sent, because the transport's send queue is full. */
    NK_RPC_QUEUE_FULL,
    /* The request was not sent, because the transport is not connected. */
    NK_RPC_DISCONNECTED,
};

/* The callbacks may enqueue, detach and cancel requests, but must not change the targets. Their
 * arguments are valid only during the call. Only `reply` and `failed` are required. */
struct nk_rpc_handler {
    /* Delivers a reply, which may be late or duplicated. The owner looks up the request by its ID
     * and detaches it. */
    void (*reply)(void *ctx, uint32_t target, const struct nk_rpc_link *link,
                  const Norikv__Internal__V1__ShardReply *reply);

    /* Reports that a request has failed. The callback must not detach any other request. */
    void (*failed)(void *ctx, struct nk_rpc_request *request, enum nk_rpc_failure failure);

    /* Reports whether a target has a responsive link. When a link fails, this callback runs before
     * `failed` is called for the link's requests. It may be called even if the reachability has not
     * changed. */
    void (*reachable)(void *ctx, uint32_t target, bool reachable);

    /* Delivers a frame's leader announcements before its replies. If `complete` is set, the frame
     * lists every shard that the target leads. Otherwise, it lists only the changes. */
    void (*leaders)(void *ctx, uint32_t target, const Norikv__Internal__V1__ShardReplies *frame,
                    bool complete);

    /* Delivers the response to nk_rpc_request_positions. `round_trip_us` is UINT64_MAX if the
     * response does not belong to the latest request. */
    void (*positions)(void *ctx, uint32_t target, struct nk_bytes message, uint64_t round_trip_us);
};

/* The timeouts on a LAN. Each link extends them by a multiple of its round-trip time. */
struct nk_rpc_timeouts {
    /* The interval at which shardhosts send heartbeats. */
    uint64_t heartbeat_us;

    /* If no frame arrives for this long, the link enters the SILENT state and accepts no new
     * requests. */
    uint64_t silent_us;

    /* After this long without a frame, the connection is closed and reopened. */
    uint64_t broken_us;
};

struct nk_rpc_endpoint {
    const char *node_id;

    /* The bus address, or "" to close the target. */
    const char *address;
    bool is_admin;

    /* The incarnation according to gossip. It may be 0 for a shardhost, whose first frame
     * identifies the incarnation. */
    uint64_t incarnation;
    enum nk_member_state state;
};

enum nk_rpc_link_state {
    /* The link is closed, or was opened so recently that no response is overdue. */
    NK_RPC_CONNECTING,
    /* Frames arrive, and batches are acknowledged. */
    NK_RPC_RESPONSIVE,
    /* A response is overdue. The state persists when the link is reopened. */
    NK_RPC_SILENT,
};

struct nk_rpc_stats {
    /* The number of times that a responsive link has timed out or lost a frame. */
    uint64_t losses;

    /* The number of targets that are reachable only through a relay. */
    uint32_t relayed_count;

    /* The longest round-trip time among the responsive links to remote machines, as of the last
     * check, or 0 if there is no such link. */
    uint64_t remote_round_trip_us;

    /* Extra time that is added to the timeouts while large messages are transferring slowly or
     * polls are delayed by network queues, and otherwise 0. It applies to every link, because the
     * links may share a bottleneck. */
    uint64_t congestion_us;
};

/* Derives the timeouts from the Raft timers. */
struct nk_rpc_timeouts nk_rpc_timeouts_of(const struct nk_config *config);

/* Returns the delay before retry number `retry`, counting from 0. The delay grows exponentially,
 * because most retries cannot succeed until an election or a restart has completed. */
static inline uint64_t nk_rpc_backoff_us(uint32_t retry)
{
    return nk_backoff(5 * NK_US_PER_MS, 160 * NK_US_PER_MS, retry);
}

/* Creates a client without targets. `env`, `handler` and `ctx` are borrowed until nk_rpc_close. */
void nk_rpc_open(const struct nk_env *env, struct nk_rpc_timeouts timeouts,
                 const struct nk_rpc_handler *handler, void *ctx,
                 struct nk_rpc_client **out_client);

/* Closes all connections and frees the client. All requests must be idle. */
void nk_rpc_close(struct nk_rpc_client **client);

/* Adds, updates or closes a target. If the endpoint names a different process than before, the
 * links are reopened and their requests fail. The strings are copied. */
void nk_rpc_set_target(struct nk_rpc_client *client, uint32_t target,
                       const struct nk_rpc_endpoint *endpoint, uint64_t now_us);

/* Returns NK_RPC_RESPONSIVE if either the direct link or the relayed link accepts requests.
 * Otherwise, returns the state of the direct link. */
enum nk_rpc_link_state nk_rpc_target_state(const struct nk_rpc_client *client, uint32_t target);

/* Returns whether a responsive link to the target is being reopened because of a lost frame. The
 * link accepts no requests meanwhile, but nothing indicates that the target has failed. The state
 * ends, with a call to `reachable`, when the target responds or the link becomes silent. */
bool nk_rpc_target_is_resuming(const struct nk_rpc_client *client, uint32_t target);

/* Queues a request for the next flush, after detaching it if necessary. The target must be
 * responsive, unless it is an admin process that is too old to respond to pings. */
void nk_rpc_enqueue(struct nk_rpc_client *client, uint32_t target, struct nk_rpc_request *request);

/* Makes a request idle without notifying its target. */
void nk_rpc_detach(struct nk_rpc_request *request);

/* Makes a request idle. If it has been sent, notifies the target that it may drop the request. */
void nk_rpc_cancel(struct nk_rpc_client *client, struct nk_rpc_request *request);

/* Returns the target of a request that has been enqueued at least once. */
uint32_t nk_rpc_target_of(const struct nk_rpc_request *request);

/* Calls `visit` for each request in `state`. The callback may detach the request that it is passed,
 * but no other request. It must detach a queued request. */
void nk_rpc_for_each(struct nk_rpc_client *client, enum nk_rpc_request_state state,
                     void (*visit)(void *ctx, struct nk_rpc_request *request));

/* Requests ShardPositions from a shardhost if it is connected and has no recent request
 * outstanding, and measures the round trip. `message` is a packed ReportRequest. A failed send is
 * ignored. The request also suspends the heartbeats of an idle link (README.md). */
void nk_rpc_request_positions(struct nk_rpc_client *client, uint32_t target,
                              struct nk_bytes message, uint64_t now_us);

/* Returns true if `peer` is a connection of this client. */
bool nk_rpc_owns(const struct nk_rpc_client *client, nk_peer peer);

/* Handles an untrusted ShardReplies message, and ignores it if its connection has been closed.
 * Returns false if the message cannot be decoded. */
bool nk_rpc_receive(struct nk_rpc_client *client, nk_peer from, struct nk_bytes message,
                    uint64_t now_us);

/* Checks the timeouts, sends pings and searches for relays, if a check is due. Returns the time
 * of the next check, or UINT64_MAX if no target is open. Must be called on every tick. */
uint64_t nk_rpc_check(struct nk_rpc_client *client, uint64_t now_us);

/* Sends the cancellations, and the queued requests that the send windows allow. Calling it once per
 * tick lets batches grow with the load without adding latency. */
void nk_rpc_flush(struct nk_rpc_client *client, uint64_t now_us);

/* Returns the round-trip time to a target, or 0 if it has never been measured. */
uint64_t nk_rpc_round_trip_us(const struct nk_rpc_client *client, uint32_t target);
uint64_t nk_rpc_longest_round_trip_us(const struct nk_rpc_client *client);

/* Lowers the link's round-trip estimate to `sample_us` if the current estimate is higher. Callers
 * that do not use nk_rpc_request_positions call this function to correct the initial estimate. */
void nk_rpc_limit_round_trip(struct nk_rpc_link *link, uint64_t sample_us, uint64_t now_us);

const struct nk_rpc_stats *nk_rpc_stats(const struct nk_rpc_client *client);
