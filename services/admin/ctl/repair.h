#pragma once

/* What is being repaired in a cluster, and what another failure would cost: from its view. */

#include "common/base/buf.h"

#include "view.h"

struct ctl_risk {
    size_t stop;   /* shards that would stop until a node is back */
    size_t single; /* of these, shards with one whole copy: its disk must not be lost */
};

/* If the node that hurts most fails now.  A node that is not alive has failed already, and
 * so has one whose disk is full or hangs: its copies may be far behind.  `nodes`: as in
 * the view. */
struct ctl_risk ctl_repair_risk(const Norikv__V1__ClusterView *view,
                                const struct ctl_node_state *nodes);

/* Appends a sentence for each repair, each with its line end and `prefix` before it. */
void ctl_repair_add(const Norikv__V1__ClusterView *view, const char *prefix, struct nk_buf *out);
