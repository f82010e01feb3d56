#pragma once

/* Tracks the subscribers of the cluster view. The packed view is delivered on the event loop
 * thread. The JSON forms are published as immutable, reference-counted blocks, so any thread may
 * read them. */

#include "common/base/list.h"
#include "common/service/published.h"
#include "common/service/cluster.h"
#include "services/gateway/request/request.h"

struct cluster_watches {
    /* One entry for each open watch. */
    struct nk_list entries;
    size_t count;
    size_t count_max;

    /* The epoch of the current view, or 0 before the first view. */
    uint64_t epoch;

    /* The ID of this node. It is borrowed. */
    const char *node_id;

    /* The cluster state at `epoch`, or NULL before the first view. It is borrowed. */
    const struct nk_cluster *cluster;

    /* The view that was packed last. It is reused for subscribers with the same address and
     * route. */
    struct nk_buf view;
    char view_address[256];
    enum nk_client_route view_route;
    struct nk_published view_template;
    struct nk_published targets_json;
    struct nk_buf scratch;
};

void cluster_watches_init(struct cluster_watches *watches, size_t count_max, const char *node_id);

/* Releases the module. No watch may be open. */
void cluster_watches_deinit(struct cluster_watches *watches);

/* Adds a watch, which may receive the current view during the call. Returns NK_BUSY if too many
 * watches are open. */
NK_MUST_CHECK
enum nk_err cluster_watches_add(struct cluster_watches *watches, struct gateway_watch *watch);
void cluster_watches_remove(struct cluster_watches *watches, struct gateway_watch *watch);

/* Returns the open watch after `watch`, or the first one if `watch` is NULL. Returns NULL at the
 * end of the list. */
struct gateway_watch *cluster_watches_next(const struct cluster_watches *watches,
                                           const struct gateway_watch *watch);

/* Rebuilds the view and sends it to every watch with an older epoch. The cluster is borrowed, so
 * this function must be called after each change to it and before the next cluster_watches_add. */
void cluster_watches_publish(struct cluster_watches *watches, const struct nk_cluster *cluster);
