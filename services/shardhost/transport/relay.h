#pragma once

/* Forwards ShardRequests for a client that cannot reach their destination, and forwards the
 * ShardReplies back. Each client connection gets its own connection to the destination; the pair is
 * called a tunnel. The relay neither interprets nor repeats requests, so the client and the
 * destination detect losses exactly as they do on a direct connection.
 *
 * All functions must be called on the event loop thread. */

#include "common/view/gossip_client.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"

/* Maximum number of tunnels. Frames that would need another one are dropped. */
#define RELAY_TUNNELS_MAX ((size_t)256)

struct relay;

/* Creates a relay and registers its metrics. `context` and `gossip_client` are borrowed until
 * relay_close. */
void relay_open(const struct nk_service_context *context,
                const struct nk_gossip_client *gossip_client, struct relay **out_relay);

/* Closes all tunnels, frees the relay and sets *relay to NULL. Does nothing if it is NULL. */
void relay_close(struct relay **relay);

/* Forwards a batch from `client` to the process that the batch names. The batch is dropped if the
 * destination is unknown or not connected. */
void relay_forward_requests(struct relay *relay, nk_peer client,
                            const Norikv__Internal__V1__ShardRequests *batch);

/* Forwards a packed ShardReplies message to the client of the tunnel on which it arrived. Returns
 * false if `from` is not a tunnel. */
bool relay_forward_replies(struct relay *relay, nk_peer from, struct nk_bytes message);

/* Closes the tunnels that their clients have stopped using. Call it at least once a second. */
void relay_tick(struct relay *relay);
