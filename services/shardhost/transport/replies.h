#pragma once

/* Sends responses, leader changes and heartbeats to gateways.
 *
 * All output for a gateway is batched into one frame per tick, unless the responses reach
 * NK_FRAME_BYTES_SOFT earlier. Frames are numbered, so that a gateway can detect losses.
 *
 * Replies wait in a backlog while the gateway's send window is full, and the tenants share that
 * window (send_queue.h). The backlogs of the remote gateways share memory.reply_bytes.
 *
 * All functions must be called on the event loop thread. */

#include "common/base/send_queue.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/shardhost/metrics/metrics.h"

/* The destination of a response. */
struct caller {
    nk_peer peer;

    /* The request ID that the gateway assigned. */
    uint64_t id;

    /* Set if the request is a client's put, get or delete. */
    bool is_client;

    /* The size of the largest response that the gateway accepts, or 0 for no limit. Only a read
     * that the gateway can repeat has a limit. */
    uint32_t response_bytes_max;

    /* The tenant in whose queue the reply waits for the send window. */
    uint64_t tenant;
};

struct replies;

void replies_open(const struct nk_service_context *context, struct metrics *metrics,
                  struct replies **out_replies);
void replies_close(struct replies **replies);

/* Queues a response. `response` is packed immediately and `message` is copied. Both may be NULL. A
 * response that exceeds the caller's limit is replaced with NK_RESPONSE_FULL. If the backlog is
 * full and the caller's tenant holds the most of it, the response is replaced with NK_BUSY if the
 * caller has a limit. In both cases, the reply reports the size of the response, and the response's
 * data is not accessed. Any other large response is replaced with NK_TIMEOUT, but only as a last
 * resort. */
void replies_add(struct replies *replies, struct caller caller, enum nk_err err,
                 const char *message, const ProtobufCMessage *response);

/* Responds with NK_RESPONSE_FULL to a read whose response would have about `bytes`, which must
 * exceed the caller's limit. */
void replies_withhold(struct replies *replies, struct caller caller, size_t bytes);

/* Discards the reply to a canceled request if the reply is still waiting for the send window, so
 * that it does not delay later replies. */
void replies_cancel(struct replies *replies, struct caller caller);

/* Responds with NK_NOT_LEADER, which guarantees that the request will never take effect.
 * `leader_node` is the node of the last known leader, or "" if the leader is unknown. */
void replies_not_leader(struct replies *replies, struct caller caller, const char *leader_node);

/* Responds that the request has not been executed, and must be repeated with `nonce`. */
void replies_require_nonce(struct replies *replies, struct caller caller, uint64_t nonce);

/* Registers the gateway that sent `batch`, so that it receives leader changes and heartbeats.
 * The next frame to the gateway acknowledges the batch. */
void replies_accept_batch(struct replies *replies, nk_peer gateway,
                          const Norikv__Internal__V1__ShardRequests *batch);

/* Responds to ShardRequests.probe immediately, without registering the sender. */
void replies_echo_probe(struct replies *replies, nk_peer sender, uint64_t probe);

/* Collects the fragment in `batch`, which must have been passed to replies_accept_batch. Returns
 * true if the fragment completes a packed ShardRequests message, and moves that message to
 * *out_packed, which the caller must release. A message is discarded if it lacks a fragment or
 * exceeds NK_FRAME_BYTES_MAX. */
bool replies_collect_fragment(struct replies *replies, nk_peer gateway,
                              const Norikv__Internal__V1__ShardRequests *batch,
                              struct nk_buf *out_packed);

/* Announces that this process leads `shard` in `term`, or that it does not lead the shard if `term`
 * is 0. */
void replies_announce_leader(struct replies *replies, uint32_t shard, uint64_t term);

/* Returns whether replies_flush would send heartbeats. */
bool replies_heartbeat_is_due(const struct replies *replies, uint64_t now_us);

/* Sets ShardReplies.peers_on_time for the following frames. */
void replies_set_peers_on_time(struct replies *replies, bool on_time);

/* Makes every later flush send the whole backlog of a local gateway, because the process is about
 * to exit. The outcome of those writes would otherwise be unknown to their clients. */
void replies_stop(struct replies *replies);

/* Sends the queued output and the heartbeats that are due. Returns the time of the next heartbeat,
 * or UINT64_MAX if no gateway is connected. Heartbeats are sent up to half an interval early if the
 * host will wake up at `wake_us` anyway, so that gateway and peer heartbeats share a wakeup. */
uint64_t replies_flush(struct replies *replies, uint64_t now_us, uint64_t wake_us);
