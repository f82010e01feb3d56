#pragma once

/* What gateways are told: answers, which shards this process leads, and heartbeats.  All that one
 * tick has for one gateway leaves as one frame, earlier only when answers reach
 * NK_FRAME_BYTES_SOFT.  A frame that a gateway does not get shows as a gap in the numbers of its
 * frames.  Loop thread. */

#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/shardhost/metrics/metrics.h"

/* Where an answer goes. */
struct caller {
    nk_peer peer;
    uint64_t id; /* the gateway's number for the request */

    /* Set if the request is a client's put, get or delete. */
    bool is_client;
};

/* A gateway sees a frame only when all of it has arrived, so a large frame on a slow link would
 * look like silence. Larger replies are therefore sent in fragments of this size. */
#define REPLIES_FRAGMENT_BYTES ((size_t)(64 * NK_KIB))

struct replies;

void replies_open(const struct nk_service_context *context, struct metrics *metrics,
                  struct replies **out_replies);
void replies_close(struct replies **replies);

/* `response` is packed now; NULL: none.  `message` is copied and may be NULL. */
void replies_add(struct replies *replies, struct caller caller, enum nk_err err,
                 const char *message, const ProtobufCMessage *response);

/* Returns how many client requests have received NK_BUSY since the process started. */
uint64_t replies_rejected_count(const struct replies *replies);

/* Answers NK_NOT_LEADER: the request had no effect and will have none.  `leader_node` leads, as far
 * as this node knows; "": it knows none. */
void replies_not_leader(struct replies *replies, struct caller caller, const char *leader_node);

/* Registers the gateway that sent `batch`, so that it receives leader changes and heartbeats.
 * The next frame to the gateway acknowledges the batch. */
void replies_greet(struct replies *replies, nk_peer gateway,
                   const Norikv__Internal__V1__ShardRequests *batch);

/* Responds to ShardRequests.probe immediately, without registering the sender. */
void replies_echo_probe(struct replies *replies, nk_peer sender, uint64_t probe);

/* Collects the fragment in `batch`, which must have been passed to replies_greet. Returns true if
 * the fragment completes a packed ShardRequests message, and moves that message to *out_packed,
 * which the caller must release. A message is discarded if it lacks a fragment or exceeds
 * NK_FRAME_BYTES_MAX. */
bool replies_collect_fragment(struct replies *replies, nk_peer gateway,
                              const Norikv__Internal__V1__ShardRequests *batch,
                              struct nk_buf *out_packed);

/* This process leads `shard` in `term`; 0: it does not lead it. */
void replies_lead(struct replies *replies, uint32_t shard, uint64_t term);

/* Sends what the tick has gathered, and heartbeats when they are due.  Returns when the next ones
 * are; UINT64_MAX: no gateway is there.  They leave early if the host wakes at `wake_us` anyway:
 * so they fall in step with the heartbeats to peers, and an idle host wakes once for both. */
uint64_t replies_flush(struct replies *replies, uint64_t now_us, uint64_t wake_us);
