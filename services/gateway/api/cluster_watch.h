#pragma once

/* The subscribers of the ClusterView, and its current form as text.  The packed view goes
 * to the watches on the loop thread; the JSON texts are read by any thread, so they are published
 * as one immutable object with a count of its readers. */

#include "common/base/list.h"
#include "common/service/published.h"
#include "common/service/cluster.h"
#include "services/gateway/request/request.h"

struct cluster_watches {
    struct nk_list places; /* of every open watch */
    size_t count;
    size_t count_max;
    uint64_t epoch;                   /* of the current view; 0: none yet */
    const char *node_id;              /* for nk_cluster_reader; borrowed */
    const struct nk_cluster *cluster; /* of which `epoch` is; borrowed; NULL: none yet */
    struct nk_buf view;               /* as the last subscriber was told it */
    char view_address[256];           /* by which that one had come */
    enum nk_client_route view_route;
    struct nk_published view_template;
    struct nk_published targets_json;
    struct nk_buf scratch; /* kept for reuse */
};

void cluster_watches_init(struct cluster_watches *watches, size_t count_max, const char *node_id);
void cluster_watches_deinit(struct cluster_watches *watches); /* no watch is open any more */

/* Takes a watch in; it may hear the current view during the call.  NK_BUSY: too many. */
NK_MUST_CHECK
enum nk_err cluster_watches_add(struct cluster_watches *watches, struct gateway_watch *watch);
void cluster_watches_remove(struct cluster_watches *watches, struct gateway_watch *watch);

/* The open watch after that one, after NULL the first; NULL: none. */
struct gateway_watch *cluster_watches_next(const struct cluster_watches *watches,
                                           const struct gateway_watch *watch);

/* Builds the forms anew and tells every watch that knows an older epoch.  The cluster is borrowed:
 * after each change of it this must be called before the next cluster_watches_add. */
void cluster_watches_publish(struct cluster_watches *watches, const struct nk_cluster *cluster);
