#pragma once

/* The gossip role registers all other processes and publishes the cluster view to them. See
 * README.md for the design. */

#include "common/env/http.h"
#include "common/view/cluster.h"
#include "common/service/service.h"

extern const struct nk_role_ops gossip_role_ops;

struct gossip;

/* Returns the handler for /meta/cluster and /meta/targets. The handler is thread-safe and valid for
 * the lifetime of the role. */
struct nk_http_handler gossip_http_handler(struct gossip *gossip);

/* These functions append the body of /meta/cluster or /meta/targets to `out`. The data is at most
 * 100 ms old. They are thread-safe. */
void gossip_cluster_json(struct gossip *gossip, const struct nk_http_client *client,
                         struct nk_buf *out);
void gossip_targets_json(struct gossip *gossip, const struct nk_http_client *client,
                         struct nk_buf *out);
