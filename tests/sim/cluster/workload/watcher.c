/* Subscribers to the cluster view. After its gateway crashes, a subscriber resumes from its last
 * epoch and must receive only higher epochs. */

#include "proto/norikv/v1/meta.pb-c.h"
#include "tests/sim/cluster/workload/workload.h"

/* Checks that an epoch identifies one view on each node. Different nodes may use the same epoch for
 * different views until they have exchanged their latest changes. */
static void check_epoch(struct watcher *watcher, uint64_t epoch)
{
    struct sim_world *world = watcher->world;
    if (epoch <= watcher->last_epoch || epoch != watcher->watch.epoch) {
        sim_fail(world, SIM_CHECK_VIEW, "a subscriber at epoch %llu received epoch %llu",
                 (unsigned long long)watcher->last_epoch, (unsigned long long)epoch);
    }
    uint64_t id[2] = {watcher->gateway->node->number, epoch};
    void *before =
        nk_map_put(&world->workload->views, nk_bytes_of(id, sizeof id), (void *)watcher->hash);
    if (before != NULL && (uintptr_t)before != watcher->hash) {
        sim_fail(world, SIM_CHECK_VIEW, "two different views have epoch %llu",
                 (unsigned long long)epoch);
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

/* Returns whether the view lists every node as healthy. In a single-node cluster, the node must be
 * listed as a leader. */
static bool is_complete(const struct sim_world *world, const Norikv__V1__ClusterView *view)
{
    bool complete = view->n_nodes == world->node_count;
    for (size_t i = 0; complete && i < view->n_nodes; i++) {
        const Norikv__V1__ClusterNode *node = view->nodes[i];
        bool is_follower = world->node_count > 1 && strcmp(node->role, "follower") == 0;
        complete = strcmp(node->id, world->nodes[i].node_id) == 0 &&
                   strcmp(node->addr, world->nodes[i].rpc_address) == 0 &&
                   (is_follower || strcmp(node->role, "leader") == 0);
    }
    return complete;
}

static void on_view_changed(struct gateway_watch *watch, struct nk_bytes bytes)
{
    struct watcher *watcher = NK_CONTAINER_OF(watch, struct watcher, watch);
    struct sim_world *world = watcher->world;
    Norikv__V1__ClusterView *view = norikv__v1__cluster_view__unpack(NULL, bytes.size, bytes.data);
    if (view == NULL) {
        sim_fail(world, SIM_CHECK_VIEW, "failed to decode a ClusterView");
        return;
    }
    sim_trace(world, "view", "", view->epoch);
    watcher->hash = (uintptr_t)nk_xxh64(bytes, 0) | 1;
    check_epoch(watcher, view->epoch);
    watcher->last_epoch = view->epoch;
    watcher->complete = is_complete(world, view);
    watcher->shards_with_leader = 0;
    for (size_t i = 0; i < view->n_shards; i++) {
        watcher->shards_with_leader += shard_has_leader(view->shards[i]);
    }
    norikv__v1__cluster_view__free_unpacked(view, NULL);
}

static void schedule_step(struct watcher *watcher, uint64_t us)
{
    sim_schedule(watcher->world, watcher->world->now_us + us, &watcher->event);
}

static void on_watch_closed(struct gateway_watch *watch, enum nk_err err)
{
    struct watcher *watcher = NK_CONTAINER_OF(watch, struct watcher, watch);
    watcher->open = false;
    frontend_watch_closed(watcher->gateway, &watcher->connection, watch);
    if (!watcher->world->closing) {
        sim_trace(watcher->world, "watch-closed", nk_err_name(err), 0);
        schedule_step(watcher, 20 * NK_US_PER_MS);
    }
}

static const uint64_t subscription_us_max = 2 * NK_US_PER_SEC;

/* Returns the gateway to subscribe to. In the verification phase, every gateway has one
 * subscriber. */
static struct sim_process *choose_gateway(const struct watcher *watcher)
{
    struct sim_world *world = watcher->world;
    size_t number = (size_t)(watcher - world->workload->watchers);
    return world->workload->verifying
               ? &world->nodes[number % world->node_count].processes[SIM_GATEWAY]
               : workload_gateway(world->workload);
}

static void subscribe(struct watcher *watcher)
{
    struct sim_world *world = watcher->world;
    struct sim_process *gateway = choose_gateway(watcher);
    if (gateway->role == NULL) {
        schedule_step(watcher, 20 * NK_US_PER_MS);
        return;
    }
    watcher->open = true;
    watcher->gateway = gateway;
    if (world->workload->verifying && world->node_count > 1) {
        /* Start from epoch 0 in order to receive this gateway's current view. */
        watcher->last_epoch = 0;
    }
    watcher->watch = (struct gateway_watch){
        .epoch = watcher->last_epoch, .changed = on_view_changed, .closed = on_watch_closed};
    frontend_open_watch(gateway, &watcher->connection, &watcher->watch);
    if (!world->workload->verifying) {
        schedule_step(watcher, nk_prng_below(&world->prng_clients, subscription_us_max));
    }
}

static void step_watcher(struct sim_event *event)
{
    struct watcher *watcher = NK_CONTAINER_OF(event, struct watcher, event);
    struct sim_world *world = watcher->world;
    if (world->closing) {
        return;
    }
    if (!watcher->open) {
        subscribe(watcher);
    } else if (watcher->gateway->role != NULL &&
               (!world->workload->verifying || watcher->gateway != choose_gateway(watcher))) {
        gateway_watch_close(watcher->gateway->role, &watcher->watch);
    }
}

void watcher_open(struct sim_world *world, size_t number)
{
    struct watcher *watcher = &world->workload->watchers[number];
    watcher->world = world;
    watcher->event.name = "watcher";
    watcher->event.fire = step_watcher;
    schedule_step(watcher, nk_prng_below(&world->prng_clients, NK_US_PER_SEC));
}

void watcher_close(struct watcher *watcher)
{
    sim_cancel(watcher->world, &watcher->event);
}

bool sim_watchers_converged(struct sim_world *world, struct nk_text *reason)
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
        if (!watcher->open || !watcher->complete || watcher->shards_with_leader < used) {
            nk_text_printf(
                reason, "the cluster view lists %zu shards with a leader (%zu are in use) and %s",
                watcher->shards_with_leader, used,
                watcher->complete ? "all nodes" : "not all nodes");
            return false;
        }
        if (world->node_count > 1 && watcher->hash != workload->watchers[0].hash) {
            nk_text_add(reason, "two gateways have different views");
            return false;
        }
    }
    return true;
}
