/* A snapshot releases each memtable after its flush, so it costs almost nothing until one of its
 * tables becomes obsolete. Several snapshots of a replica can retain the same table, so each table
 * is charged only to the first of them: once for the host, and once for each user.
 *
 * If the host exceeds the limit of a resource, the user that has the most of it loses its least
 * recently used snapshot among those that retain the resource. Snapshots with an active scan are
 * evicted last. */

#include "services/shardhost/replica/scan_snapshots.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/map.h"

enum resource {
    /* The size of obsolete tables. */
    RESOURCE_DISK,
    /* The number of snapshots. */
    RESOURCE_SLOTS,
    RESOURCE_COUNT,
};

/* A user that has at least one snapshot. */
struct snapshot_user {
    struct nk_list link;
    uint64_t id;
    uint64_t usage[RESOURCE_COUNT];
};

struct scan_snapshot {
    /* The links in scan_snapshots.all and in replica->scan_snapshots.list. */
    struct nk_list link;
    struct nk_list replica_link;
    struct replica *replica;
    struct snapshot_user *user;
    uint64_t id;
    struct lsm_snapshot *tree;
    uint64_t used_us;

    /* Whether a scan has continued beyond its first page, and has not finished. */
    bool has_active_scan;

    /* The bounds of the points that have been issued. They prevent a forged point from revealing
     * values that were overwritten or had expired before the user's first scan. */
    uint64_t index_min;
    uint64_t index_max;
    uint64_t time_ms_min;

    /* Whether the snapshot retains any of a resource, even if another snapshot is charged. */
    bool retains[RESOURCE_COUNT];

    /* The snapshot's part of the usage of the host and of its user. */
    uint64_t host_charge[RESOURCE_COUNT];
    uint64_t user_charge[RESOURCE_COUNT];
};

struct scan_snapshots {
    /* All snapshots, starting with the least recently used. */
    struct nk_list all;
    struct nk_list users;

    /* The replicas whose charges are out of date. */
    struct nk_list unmeasured;
    uint64_t usage[RESOURCE_COUNT];
};

/* ---- Charges ---- */

static void add_charge(struct scan_snapshot *snapshot, enum resource resource, uint64_t host_amount,
                       uint64_t user_amount)
{
    snapshot->retains[resource] = true;
    snapshot->host_charge[resource] += host_amount;
    snapshot->replica->host->scan_snapshots->usage[resource] += host_amount;
    snapshot->user_charge[resource] += user_amount;
    snapshot->user->usage[resource] += user_amount;
}

static void clear_charge(struct scan_snapshot *snapshot, enum resource resource)
{
    snapshot->replica->host->scan_snapshots->usage[resource] -= snapshot->host_charge[resource];
    snapshot->user->usage[resource] -= snapshot->user_charge[resource];
    snapshot->retains[resource] = false;
    snapshot->host_charge[resource] = 0;
    snapshot->user_charge[resource] = 0;
}

struct measurement {
    struct scan_snapshot *snapshot;

    /* The pairs of an object and a user that have been charged. NULL stands for the host. */
    struct nk_map charged;
};

static bool is_first_charge(struct measurement *measurement, const void *object,
                            const struct snapshot_user *user)
{
    const void *key[] = {object, user};
    return nk_map_put(&measurement->charged, nk_bytes_of(key, sizeof key), measurement) == NULL;
}

static void charge_object(void *ctx, const struct lsm_retained *object)
{
    struct measurement *measurement = ctx;
    struct scan_snapshot *snapshot = measurement->snapshot;
    add_charge(snapshot, RESOURCE_DISK,
               is_first_charge(measurement, object->identity, NULL) ? object->bytes : 0,
               is_first_charge(measurement, object->identity, snapshot->user) ? object->bytes : 0);
}

static void release_flushed_memtables(struct replica *replica);

static void measure_replica(struct replica *replica)
{
    release_flushed_memtables(replica);
    struct measurement measurement;
    nk_map_init(&measurement.charged);
    NK_LIST_FOR_EACH (struct scan_snapshot, snapshot, &replica->scan_snapshots.list, replica_link) {
        clear_charge(snapshot, RESOURCE_DISK);
        measurement.snapshot = snapshot;
        lsm_snapshot_list_retained(snapshot->tree, charge_object, &measurement);
    }
    nk_map_deinit(&measurement.charged);
    nk_list_remove(&replica->scan_snapshots.unmeasured_link);
}

void scan_snapshots_invalidate_usage(struct replica *replica)
{
    struct replica_scan_snapshots *state = &replica->scan_snapshots;
    nk_list_remove(&state->unmeasured_link);
    if (!nk_list_empty(&state->list)) {
        nk_list_append(&replica->host->scan_snapshots->unmeasured, &state->unmeasured_link);
    }
}

/* ---- Release and eviction ---- */

static void free_snapshot(struct scan_snapshot *snapshot)
{
    for (enum resource resource = 0; resource < RESOURCE_COUNT; resource++) {
        clear_charge(snapshot, resource);
    }
    if (snapshot->user->usage[RESOURCE_SLOTS] == 0) {
        nk_list_remove(&snapshot->user->link);
        nk_free(snapshot->user);
    }
    nk_list_remove(&snapshot->link);
    nk_list_remove(&snapshot->replica_link);
    lsm_snapshot_release(&snapshot->tree);
    replica_unpin_tables(snapshot->replica);
    scan_snapshots_invalidate_usage(snapshot->replica);
    nk_free(snapshot);
}

void scan_snapshots_release(struct replica *replica)
{
    NK_LIST_FOR_EACH_SAFE (struct scan_snapshot, snapshot, &replica->scan_snapshots.list,
                           replica_link) {
        free_snapshot(snapshot);
    }
}

/* Evicts the snapshots that cannot continue from tables, because their memory has no budget. */
static void release_flushed_memtables(struct replica *replica)
{
    NK_LIST_FOR_EACH_SAFE (struct scan_snapshot, snapshot, &replica->scan_snapshots.list,
                           replica_link) {
        if (!lsm_snapshot_release_memtables(snapshot->tree)) {
            free_snapshot(snapshot);
            nk_counter_add(&replica->host->metrics.evicted_scan_snapshots, 1);
        }
    }
}

static bool is_evicted_before(const struct scan_snapshot *a, const struct scan_snapshot *b,
                              enum resource resource)
{
    return a->user == b->user ? b->has_active_scan && !a->has_active_scan
                              : a->user->usage[resource] > b->user->usage[resource];
}

/* Evicts one snapshot. The usage of `resource` must not be 0. */
static void evict_snapshot(struct host *host, enum resource resource)
{
    struct scan_snapshot *victim = NULL;
    NK_LIST_FOR_EACH (struct scan_snapshot, snapshot, &host->scan_snapshots->all, link) {
        if (snapshot->retains[resource] &&
            (victim == NULL || is_evicted_before(snapshot, victim, resource))) {
            victim = snapshot;
        }
    }
    NK_ASSERT(victim != NULL);
    free_snapshot(victim);
    nk_counter_add(&host->metrics.evicted_scan_snapshots, 1);
}

static void measure_replicas(struct scan_snapshots *snapshots)
{
    NK_LIST_FOR_EACH_SAFE (struct replica, replica, &snapshots->unmeasured,
                           scan_snapshots.unmeasured_link) {
        measure_replica(replica);
    }
}

bool scan_snapshots_yield(struct host *host)
{
    measure_replicas(host->scan_snapshots);
    bool pins_tables = host->scan_snapshots->usage[RESOURCE_DISK] > 0;
    if (pins_tables) {
        evict_snapshot(host, RESOURCE_DISK);
    }
    return pins_tables;
}

uint64_t scan_snapshots_tick(struct host *host)
{
    struct scan_snapshots *snapshots = host->scan_snapshots;
    NK_LIST_FOR_EACH_SAFE (struct scan_snapshot, snapshot, &snapshots->all, link) {
        if (snapshot->used_us + SCAN_SNAPSHOT_IDLE_US > host->tick_us) {
            break;
        }
        free_snapshot(snapshot);
    }
    measure_replicas(snapshots);
    const uint64_t *usage = snapshots->usage;
    nk_gauge_set(&host->metrics.scan_snapshots, (int64_t)usage[RESOURCE_SLOTS]);
    nk_gauge_set(&host->metrics.scan_snapshot_disk_bytes, (int64_t)usage[RESOURCE_DISK]);
    const struct scan_snapshot *oldest = NK_LIST_FIRST(struct scan_snapshot, &snapshots->all, link);
    return oldest != NULL ? oldest->used_us + SCAN_SNAPSHOT_IDLE_US : UINT64_MAX;
}

/* ---- Scans ---- */

static struct snapshot_user *find_or_add_user(struct scan_snapshots *snapshots, uint64_t id)
{
    NK_LIST_FOR_EACH (struct snapshot_user, user, &snapshots->users, link) {
        if (user->id == id) {
            return user;
        }
    }
    struct snapshot_user *user = nk_alloc_zero(1, sizeof *user);
    user->id = id;
    nk_list_append(&snapshots->users, &user->link);
    return user;
}

static struct scan_snapshot *find_or_add_snapshot(struct replica *replica, uint64_t user,
                                                  const struct lsm_snapshot *tree)
{
    NK_LIST_FOR_EACH (struct scan_snapshot, snapshot, &replica->scan_snapshots.list, replica_link) {
        if (snapshot->user->id == user && lsm_snapshots_share_storage(snapshot->tree, tree)) {
            return snapshot;
        }
    }
    struct host *host = replica->host;
    if (host->scan_snapshots->usage[RESOURCE_SLOTS] == SCAN_SNAPSHOTS_MAX) {
        evict_snapshot(host, RESOURCE_SLOTS);
    }
    struct scan_snapshot *snapshot = nk_alloc_zero(1, sizeof *snapshot);
    snapshot->replica = replica;
    snapshot->user = find_or_add_user(host->scan_snapshots, user);

    /* The ID is random, so that it matches no token of an earlier process or of another host. */
    snapshot->id = (nk_prng_next(&host->prng) ^ host->context->incarnation << 1) | 1;
    snapshot->tree = lsm_snapshot_copy(tree, lsm_snapshot_index(tree));
    lsm_snapshot_retain(snapshot->tree);
    snapshot->index_min = UINT64_MAX;
    snapshot->time_ms_min = UINT64_MAX;
    nk_list_init(&snapshot->link);
    nk_list_append(&replica->scan_snapshots.list, &snapshot->replica_link);
    replica_pin_tables(replica);
    add_charge(snapshot, RESOURCE_SLOTS, 1, 1);
    scan_snapshots_invalidate_usage(replica);
    return snapshot;
}

static void mark_used(struct scan_snapshot *snapshot)
{
    struct host *host = snapshot->replica->host;
    snapshot->used_us = host_now_us(host);
    nk_list_remove(&snapshot->link);
    nk_list_append(&host->scan_snapshots->all, &snapshot->link);
}

struct scan_point scan_snapshots_retain(struct replica *replica, uint64_t user,
                                        const struct kv_scan_source *source)
{
    struct scan_point point = {.index = lsm_snapshot_index(source->reader.snapshot),
                               .applied_ms = source->reader.time_ms,
                               .now_ms = source->now_ms};

    /* The replica may have stopped serving while a worker was reading the page. */
    if (replica->state == REPLICA_RUNNING && replica_check_open(replica, NULL) == NK_OK) {
        struct scan_snapshot *snapshot =
            find_or_add_snapshot(replica, user, source->reader.snapshot);
        snapshot->index_min = nk_min_u64(snapshot->index_min, point.index);
        snapshot->index_max = nk_max_u64(snapshot->index_max, point.index);
        snapshot->time_ms_min = nk_min_u64(snapshot->time_ms_min, point.now_ms);
        mark_used(snapshot);
        point.id = snapshot->id;
    }
    return point;
}

struct lsm_snapshot *scan_snapshots_acquire(struct replica *replica, uint64_t user,
                                            struct scan_point point)
{
    NK_LIST_FOR_EACH (struct scan_snapshot, snapshot, &replica->scan_snapshots.list, replica_link) {
        if (snapshot->id == point.id && snapshot->user->id == user &&
            point.index >= snapshot->index_min && point.index <= snapshot->index_max &&
            point.now_ms >= snapshot->time_ms_min && point.applied_ms <= point.now_ms) {
            mark_used(snapshot);
            snapshot->has_active_scan = true;
            return lsm_snapshot_copy(snapshot->tree, point.index);
        }
    }
    return NULL;
}

void scan_snapshots_finish(struct replica *replica, struct scan_point point)
{
    NK_LIST_FOR_EACH (struct scan_snapshot, snapshot, &replica->scan_snapshots.list, replica_link) {
        snapshot->has_active_scan &= snapshot->id != point.id;
    }
}

/* ---- Open and close ---- */

void scan_snapshots_open(struct host *host)
{
    host->scan_snapshots = nk_alloc_zero(1, sizeof *host->scan_snapshots);
    nk_list_init(&host->scan_snapshots->all);
    nk_list_init(&host->scan_snapshots->users);
    nk_list_init(&host->scan_snapshots->unmeasured);
}

void scan_snapshots_close(struct host *host)
{
    NK_ASSERT(nk_list_empty(&host->scan_snapshots->all));
    nk_free(host->scan_snapshots);
    host->scan_snapshots = NULL;
}
