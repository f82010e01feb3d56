/* Subscribers of the cluster view.  Each comes back after its gateway has died, with the epoch that
 * it has, and must never hear of one that is not above it. */

#include "proto/norikv/v1/meta.pb-c.h"
#include "tests/sim/cluster/workload/workload.h"

/* Two views of one epoch are the same view, at one node; nodes that have not told each other the
 * latest changes yet may use the same epoch. */
static void check_epoch(struct watcher *watcher, uint64_t epoch)
{
    struct sim_world *world = watcher->world;
    if (epoch <= watcher->epoch_seen || epoch != watcher->watch.epoch) {
        sim_fail(world, SIM_CHECK_VIEW, "a subscriber of epoch %llu was told epoch %llu",
                 (unsigned long long)watcher->epoch_seen, (unsigned long long)epoch);
    }
    uint64_t id[2] = {watcher->gateway->node->number, epoch};
    void *before =
        nk_map_put(&world->workload->views, nk_bytes_of(id, sizeof id), (void *)watcher->hash);
    if (before != NULL && (uintptr_t)before != watcher->hash) {
        sim_fail(world, SIM_CHECK_VIEW, "two views have the epoch %llu", (unsigned long long)epoch);
    }
}

static bool shard_has_leader(const Norikv__V1__ShardInfo *shard)
{
    for (size_t i = 0; i < shard->n_replicas; i++) {
        if (shard->replicas[i]->leader) {
            return true;
        }
    }
    return false;
}

/* All nodes are there and well; one alone leads what is used. */
static bool is_complete(const struct sim_world *world, const Norikv__V1__ClusterView *view)
{
    bool complete = view->n_nodes == world->node_count;
    for (size_t i = 0; complete && i < view->n_nodes; i++) {
        const Norikv__V1__ClusterNode *node = view->nodes[i];
        bool follows = world->node_count > 1 && strcmp(node->role, "follower") == 0;
        complete = strcmp(node->id, world->nodes[i].node_id) == 0 &&
                   strcmp(node->addr, world->nodes[i].rpc_address) == 0 &&
                   (follows || strcmp(node->role, "leader") == 0);
    }
    return complete;
}

static void changed(struct gateway_watch *watch, struct nk_bytes bytes)
{
    struct watcher *watcher = NK_CONTAINER_OF(watch, struct watcher, watch);
    struct sim_world *world = watcher->world;
    Norikv__V1__ClusterView *view = norikv__v1__cluster_view__unpack(NULL, bytes.size, bytes.data);
    if (view == NULL) {
        sim_fail(world, SIM_CHECK_VIEW, "a view is no ClusterView");
        return;
    }
    sim_trace(world, "view", "", view->epoch);
    watcher->hash = (uintptr_t)nk_xxh64(bytes, 0) | 1;
    check_epoch(watcher, view->epoch);
    watcher->epoch_seen = view->epoch;
    watcher->complete = is_complete(world, view);
    watcher->shards_led = 0;
    for (size_t i = 0; i < view->n_shards; i++) {
        watcher->shards_led += shard_has_leader(view->shards[i]);
    }
    norikv__v1__cluster_view__free_unpacked(view, NULL);
}

static void again_in(struct watcher *watcher, uint64_t us)
{
    sim_at(watcher->world, watcher->world->now_us + us, &watcher->event);
}

static void closed(struct gateway_watch *watch, enum nk_err err)
{
    struct watcher *watcher = NK_CONTAINER_OF(watch, struct watcher, watch);
    watcher->open = false;
    if (!watcher->world->ending) {
        sim_trace(watcher->world, "unwatch", nk_err_name(err), 0);
        again_in(watcher, 20 * NK_US_PER_MS);
    }
}

static const uint64_t stays_us_max = 2 * NK_US_PER_SEC;

/* At the quiet end there is one at each gateway. */
static struct sim_process *choose_gateway(const struct watcher *watcher)
{
    struct sim_world *world = watcher->world;
    size_t number = (size_t)(watcher - world->workload->watchers);
    return world->workload->settling
               ? &world->nodes[number % world->node_count].processes[SIM_GATEWAY]
               : workload_gateway(world->workload);
}

static void subscribe(struct watcher *watcher)
{
    struct sim_world *world = watcher->world;
    struct sim_process *gateway = choose_gateway(watcher);
    if (gateway->role == NULL) {
        again_in(watcher, 20 * NK_US_PER_MS);
        return;
    }
    watcher->open = true;
    watcher->gateway = gateway;
    if (world->workload->settling && world->node_count > 1) {
        watcher->epoch_seen = 0; /* it has to get the view of this gateway */
    }
    watcher->watch =
        (struct gateway_watch){.epoch = watcher->epoch_seen, .changed = changed, .closed = closed};
    gateway_watch_open(gateway->role, &watcher->watch);
    if (!world->workload->settling) {
        again_in(watcher, nk_prng_below(&world->prng_clients, stays_us_max));
    }
}

static void watcher_fire(struct sim_event *event)
{
    struct watcher *watcher = NK_CONTAINER_OF(event, struct watcher, event);
    struct sim_world *world = watcher->world;
    if (world->ending) {
        return;
    }
    if (!watcher->open) {
        subscribe(watcher);
    } else if (watcher->gateway->role != NULL &&
               (!world->workload->settling || watcher->gateway != choose_gateway(watcher))) {
        gateway_watch_close(watcher->gateway->role, &watcher->watch);
    }
}

void watcher_open(struct sim_world *world, size_t number)
{
    struct watcher *watcher = &world->workload->watchers[number];
    watcher->world = world;
    watcher->event.name = "watcher";
    watcher->event.fire = watcher_fire;
    again_in(watcher, nk_prng_below(&world->prng_clients, NK_US_PER_SEC));
}

void watcher_close(struct watcher *watcher)
{
    sim_cancel(watcher->world, &watcher->event);
}

bool sim_watchers_quiet(struct sim_world *world, struct nk_text *reason)
{
    const struct sim_workload *workload = world->workload;
    size_t used = 0;
    for (uint32_t i = 0; i < world->config.cluster.total_shards; i++) {
        for (size_t key = 0; key < workload->key_count; key++) {
            if (workload->keys[key].shard == i) {
                used++;
                break;
            }
        }
    }
    for (size_t i = 0; i < workload->watcher_count; i++) {
        const struct watcher *watcher = &workload->watchers[i];
        if (!watcher->open || !watcher->complete || watcher->shards_led < used) {
            nk_text_add(reason, "the cluster view shows ");
            nk_text_add_u64(reason, watcher->shards_led);
            nk_text_add(reason, " shards with a leader, ");
            nk_text_add_u64(reason, used);
            nk_text_add(reason, watcher->complete ? " are used" : " are used, and not all nodes");
            return false;
        }
        if (world->node_count > 1 && watcher->hash != workload->watchers[0].hash) {
            nk_text_add(reason, "two gateways have different views");
            return false;
        }
    }
    return true;
}
