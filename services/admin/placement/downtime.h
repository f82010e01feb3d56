#pragma once

/* Measures how long each store has been down, which determines when its node is dead.
 *
 * The outages of a store add up until the store has stayed up for a minute, or for
 * placement.dead_after_ms if that is shorter. A store that keeps restarting therefore becomes dead
 * too. The totals are saved in the system shard, so that the next active admin process continues
 * them.
 *
 * No downtime is counted while most stores appear to be down, because the admin process cannot
 * distinguish their failure from its own isolation, unless another process confirms the failures.
 *
 * The module performs no I/O and reads no clock. */

#include "common/registry/cluster_registry.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/admin/state/system_record.h"

/* The type of the system record, whose value is a DowntimeList. */
extern const struct system_record_type downtime_record_type;

/* The value for planner_cluster.now_ms. An outage can be older than this machine's monotonic clock,
 * so the planner's clock is a constant from which the downtimes are subtracted. */
#define DOWNTIME_NOW_MS UINT64_MAX

struct store_downtime {
    uint64_t store;
    bool down;
    uint64_t down_ms;

    /* The time since the last outage ended. It is 0 if `down` is set or `down_ms` is 0. */
    uint64_t up_ms;
};

/* A zeroed struct has no history. Times are on the monotonic clock. */
struct downtime {
    /* Indexed by the position in the registry. */
    struct store_downtime stores[NK_STORES_MAX];
    size_t count;
    uint64_t observed_ms;
    uint64_t saved_ms;

    /* Set if an outage has started or ended since the last save. */
    bool changed;

    /* Set if most of the stores that are not dead were down without confirmation at the last
     * observation. */
    bool isolated;
};

/* Records planner_node.down for each store at `now_ms`. `confirmed` marks the stores that are
 * also unreachable from a shardhost that is known not to be isolated. The arrays are parallel. */
void downtime_observe(struct downtime *downtime, const struct nk_store_record *stores,
                      const struct planner_node *nodes, const bool *confirmed, size_t count,
                      uint64_t now_ms, uint64_t dead_after_ms);

/* Adds the history that an earlier admin process has saved. Must follow downtime_observe. */
void downtime_load(struct downtime *downtime, const Norikv__Internal__V1__DowntimeList *saved,
                   uint64_t wall_ms, uint64_t dead_after_ms);

/* Replaces the contents of `list` and returns true if the history should be saved now. Nothing is
 * saved while all stores remain up or dead. */
bool downtime_save(struct downtime *downtime, Norikv__Internal__V1__DowntimeList *list,
                   uint64_t wall_ms, uint64_t dead_after_ms);

/* Sets planner_node.down_since_ms for the stores of the last observation, relative to the time
 * DOWNTIME_NOW_MS. Also sets
 * planner_node.repairs_only for a dead store that has returned but is not yet stable. */
void downtime_describe(const struct downtime *downtime, uint64_t dead_after_ms,
                       struct planner_node *nodes);
