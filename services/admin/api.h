#pragma once

/* Serves the methods of norikv.v1.Admin that gateways forward to the admin process, and the marker
 * checks of other admin processes. All functions must be called on the event loop thread. */

#include "services/admin/state/context.h"

struct api *api_new(void);

/* Drops all pending requests and sets *api to NULL. No request may be using a worker thread.
 * Freeing NULL is a no-op. */
void api_free(struct api **api);

/* Queues the requests in a ShardRequests message. Returns false if it cannot be decoded. */
bool api_receive(struct admin *admin, nk_peer from, struct nk_bytes message);

/* Advances the pending requests and sends the responses that are ready. */
void api_tick(struct admin *admin);

/* Returns whether a worker thread is reading the backup target on behalf of a request. */
bool api_uses_worker(const struct admin *admin);
