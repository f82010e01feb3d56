#pragma once

/* Persists registrations on a worker thread, so that a slow disk delays neither heartbeats nor view
 * updates. Writes are best effort. A failed write is logged and not retried. All functions must be
 * called on the event loop thread. */

#include "common/env/env.h"

struct gossip_saver;

/* `env` is borrowed until gossip_saver_close. */
void gossip_saver_open(const struct nk_env *env, struct gossip_saver **out_saver);

/* Frees the saver. Its job must have completed or been abandoned. */
void gossip_saver_close(struct gossip_saver **saver);

/* Queues a write of `value` under `key`. An empty value deletes the key. If a key is queued more
 * than once, the last value wins. */
void gossip_saver_put(struct gossip_saver *saver, struct nk_bytes key, struct nk_bytes value);

/* Submits the queued writes to the worker unless a job is already running. Call it on every
 * tick. */
void gossip_saver_flush(struct gossip_saver *saver);
