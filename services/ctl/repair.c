#include "services/ctl/repair.h"

#include <string.h>

#include "common/base/units.h"
#include "common/service/node_list.h"

static bool is_receiving(const Norikv__V1__ShardInfo *shard, const char *node_id)
{
    for (size_t i = 0; i < shard->n_copying; i++) {
        if (strcmp(shard->copying[i], node_id) == 0) {
            return true;
        }
    }
    return false;
}

static bool has_replica(const Norikv__V1__ShardInfo *shard, const char *node_id)
{
    for (size_t i = 0; i < shard->n_replicas; i++) {
        if (strcmp(shard->replicas[i]->node_id, node_id) == 0) {
            return true;
        }
    }
    return false;
}

/* Estimates how many more replicas the node will receive. Only a few shards are up-replicated at a
 * time, so the view does not show the shards that are waiting. A shard is assumed to be waiting if
 * it has fewer replicas than every shard that already has a replica on the node. */
static size_t count_pending_replicas(const Norikv__V1__ClusterView *view, const char *node_id)
{
    size_t fewest = SIZE_MAX;
    for (size_t i = 0; i < view->n_shards; i++) {
        const Norikv__V1__ShardInfo *shard = view->shards[i];
        if (has_replica(shard, node_id) && !is_receiving(shard, node_id)) {
            fewest = nk_min_size(fewest, shard->n_replicas);
        }
    }
    size_t count = 0;
    for (size_t i = 0; i < view->n_shards && fewest != SIZE_MAX; i++) {
        const Norikv__V1__ShardInfo *shard = view->shards[i];
        count += !has_replica(shard, node_id) && !is_receiving(shard, node_id) &&
                 shard->n_replicas < fewest;
    }
    return count;
}

void ctl_format_repairs(const Norikv__V1__ClusterView *view, const char *prefix, struct nk_buf *out)
{
    struct nk_node_list receivers = {0};
    struct nk_buf lines = {0};
    size_t total_copying = 0;
    for (size_t i = 0; i < view->n_nodes; i++) {
        const char *node_id = view->nodes[i]->id;
        size_t copying = 0;
        size_t held = 0;
        for (size_t j = 0; j < view->n_shards; j++) {
            bool receiving = is_receiving(view->shards[j], node_id);
            copying += receiving;
            held += !receiving && has_replica(view->shards[j], node_id);
        }
        if (copying > 0) {
            nk_buf_printf(&lines, "%s%s is receiving replicas: %zu of %zu complete\n", prefix,
                          node_id, held, held + copying + count_pending_replicas(view, node_id));
            nk_node_list_add(&receivers, node_id);
            total_copying += copying;
        }
    }

    /* The estimates of several nodes cannot be added, because they count the same shards. */
    if (receivers.count > NK_NODE_LIST_NAMED_MAX) {
        nk_buf_printf(out, "%s%s are receiving replicas: %zu in progress\n", prefix,
                      nk_node_list_format(&receivers), total_copying);
    } else {
        nk_buf_append(out, nk_buf_bytes(&lines));
    }
    nk_buf_deinit(&lines);
    size_t lost = 0;
    for (size_t i = 0; i < view->n_shards; i++) {
        lost += view->shards[i]->lost > 0 && view->shards[i]->n_copying == 0;
    }
    if (lost > 0) {
        nk_buf_printf(out, "%s%zu shards are waiting for a node to replace a lost replica\n",
                      prefix, lost);
    }
}
