#include "repair.h"

#include <stdio.h>
#include <string.h>

#include "common/base/units.h"

static bool is_alive(const Norikv__V1__ClusterView *view, const char *node_id)
{
    for (size_t i = 0; i < view->n_nodes; i++) {
        if (strcmp(view->nodes[i]->id, node_id) == 0) {
            return strcmp(view->nodes[i]->role, "failed") != 0 &&
                   strcmp(view->nodes[i]->role, "suspect") != 0;
        }
    }
    return false;
}

static bool copies(const Norikv__V1__ShardInfo *shard, const char *node_id)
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

/* Its disk takes entries. */
static bool keeps_up(const Norikv__V1__ClusterView *view, const struct ctl_node_state *nodes,
                     const char *node_id)
{
    for (size_t i = 0; i < view->n_nodes; i++) {
        if (strcmp(view->nodes[i]->id, node_id) == 0) {
            return strstr(nodes[i].trouble, "disk full") == NULL &&
                   strstr(nodes[i].trouble, "disk hangs") == NULL &&
                   strstr(nodes[i].trouble, "no room") == NULL;
        }
    }
    return true;
}

/* Shards grow a few at a time.  Those that have fewer replicas than any that the node holds are
 * still to come. */
static size_t count_to_come(const Norikv__V1__ClusterView *view, const char *node_id)
{
    size_t fewest = SIZE_MAX;
    for (size_t i = 0; i < view->n_shards; i++) {
        const Norikv__V1__ShardInfo *shard = view->shards[i];
        if (has_replica(shard, node_id) && !copies(shard, node_id)) {
            fewest = nk_min_size(fewest, shard->n_replicas);
        }
    }
    size_t count = 0;
    for (size_t i = 0; i < view->n_shards && fewest != SIZE_MAX; i++) {
        const Norikv__V1__ShardInfo *shard = view->shards[i];
        count +=
            !has_replica(shard, node_id) && !copies(shard, node_id) && shard->n_replicas < fewest;
    }
    return count;
}

struct ctl_risk ctl_repair_risk(const Norikv__V1__ClusterView *view,
                                const struct ctl_node_state *nodes)
{
    struct ctl_risk risk = {0};
    for (size_t i = 0; i < view->n_shards; i++) {
        const Norikv__V1__ShardInfo *shard = view->shards[i];
        size_t whole = 0;  /* copies on nodes that are alive */
        size_t behind = 0; /* of these */
        size_t all = shard->lost;
        for (size_t j = 0; j < shard->n_replicas; j++) {
            const char *node_id = shard->replicas[j]->node_id;
            if (!copies(shard, node_id)) {
                all++;
                whole += is_alive(view, node_id);
                behind += is_alive(view, node_id) && !keeps_up(view, nodes, node_id);
            }
        }
        /* Of two replicas one votes: without its node the shard stops. */
        risk.stop += all <= 2 || whole - behind < all / 2 + 2;
        risk.single += whole <= 1;
    }
    return risk;
}

static void add_line(struct nk_buf *out, const char *prefix, const char *line)
{
    nk_buf_append(out, nk_bytes_of_string(prefix));
    nk_buf_append(out, nk_bytes_of_string(line));
    nk_buf_append(out, nk_bytes_of_string("\n"));
}

void ctl_repair_add(const Norikv__V1__ClusterView *view, const char *prefix, struct nk_buf *out)
{
    char line[200];
    size_t lost = 0;
    for (size_t i = 0; i < view->n_nodes; i++) {
        const char *node_id = view->nodes[i]->id;
        size_t copying = 0;
        size_t held = 0;
        size_t led = 0; /* of these, by any node */
        for (size_t j = 0; j < view->n_shards; j++) {
            bool gets_it = copies(view->shards[j], node_id);
            copying += gets_it;
            bool holds = !gets_it && has_replica(view->shards[j], node_id);
            held += holds;
            led += holds && ctl_view_leader(view->shards[j])[0] != '\0';
        }
        if (copying > 0) {
            (void)snprintf(line, sizeof line, "%s copies shards: %zu of %zu are there", node_id,
                           held, held + copying + count_to_come(view, node_id));
            add_line(out, prefix, line);
        }
        if (led > 0 && !is_alive(view, node_id)) {
            (void)snprintf(line, sizeof line,
                           "%s does not answer: %zu shards go on without its copies", node_id, led);
            add_line(out, prefix, line);
        }
    }
    for (size_t i = 0; i < view->n_shards; i++) {
        lost += view->shards[i]->lost > 0 && view->shards[i]->n_copying == 0;
    }
    if (lost > 0) {
        (void)snprintf(line, sizeof line, "%zu shards wait for a node that takes a lost copy",
                       lost);
        add_line(out, prefix, line);
    }
}
