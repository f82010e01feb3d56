#pragma once

/* Tracks the subscribers of the cluster view. The packed view is delivered on the event loop
 * thread. The JSON forms are published as immutable, reference-counted blocks, so any thread may
 * read them. */

#include "common/view/cluster.h"
#include "services/gateway/request/request.h"

struct cluster_watches;

/* Creates an empty set. `node_id` is borrowed until
 * cluster_watches_close. */
void cluster_watches_open(const char *node_id, struct cluster_watches **out_watches);

/* Frees the set and sets *watches to NULL. No watch may be open. */
void cluster_watches_close(struct cluster_watches **watches);

size_t cluster_watches_count(const struct cluster_watches *watches);

/* Adds a watch, which may receive the current view during the call. */
void cluster_watches_add(struct cluster_watches *watches, struct gateway_watch *watch);

/* Removes a watch. Does nothing if the watch is not in the set. */
void cluster_watches_remove(struct cluster_watches *watches, struct gateway_watch *watch);

/* Rebuilds the view and sends it to every watch with an older epoch. `cluster` is borrowed, so the
 * caller must call this function after every change to the cluster state, before the next call to
 * cluster_watches_add. */
void cluster_watches_publish(struct cluster_watches *watches, const struct nk_cluster *cluster);

/* These functions append the JSON body of /meta/cluster and /meta/targets, respectively, to `out`.
 * Thread-safe. */
void cluster_watches_view_json(struct cluster_watches *watches, const struct nk_http_client *client,
                               struct nk_buf *out);
void cluster_watches_targets_json(struct cluster_watches *watches,
                                  const struct nk_http_client *client, struct nk_buf *out);
