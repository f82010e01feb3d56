#include "services/shardhost/maintenance/disk_space.h"

#include "services/shardhost/catchup/snapshot_installer.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/maintenance/keyspace_review.h"
#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/maintenance/tenant_margin.h"
#include "services/shardhost/repair/data_hash.h"
#include "services/shardhost/repair/rebuild.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/replica/scan_snapshots.h"

/* The work that can pin obsolete files for a long time, starting with the least important. Each
 * function gives up some of its work that pins such files, and returns false if there is none. */
static const struct {
    const char *name;
    bool (*yield)(struct host *host);
} holders[] = {
    {"retained snapshot", snapshot_installer_yield},
    {"scan", scan_snapshots_yield},
    {"comparison", data_hash_yield},
    {"backup", snapshot_source_yield_backup},
    {"retained log", log_truncation_yield},
    {"snapshot", snapshot_source_yield_follower},
};

void disk_space_update(struct host *host)
{
    struct lsm_space space = lsm_engine_space(host->engine);
    uint64_t log_bytes = log_truncation_reclaimable_bytes(host, space.memtable_bytes);
    uint64_t held_log_bytes = nk_min_u64(log_truncation_held_bytes(host), log_bytes);
    struct peers_margin margin = tenant_margin_of(host);
    struct disk_usage usage = {
        .data_bytes = space.table_bytes + space.memtable_bytes,
        .flush_bytes = space.memtable_bytes,
        .obsolete_bytes =
            space.file_bytes - nk_min_u64(space.table_bytes, space.file_bytes) + log_bytes,
        .pinned_bytes = space.pinned_bytes + log_truncation_pinned_bytes(host) + held_log_bytes,
        .held_log_bytes = held_log_bytes,
        .uninspected_bytes = keyspace_review_awaits_collection(host) ? space.table_bytes : 0,
        .tenant_margin_bytes = margin.bytes,
        .missing_margin_bytes = margin.spare_bytes < (int64_t)margin.bytes
                                    ? (uint64_t)((int64_t)margin.bytes - margin.spare_bytes)
                                    : 0,
    };
    snapshot_installer_add_usage(host, &usage);
    copy_space_add_usage(host, &usage);
    usage.copy_is_blocked |= rebuild_is_blocked(host);
    disk_set_usage(&host->disk, &usage);
}

uint64_t disk_space_tick(struct host *host)
{
    disk_space_update(host);
    if (host->disk.usage.pinned_bytes == 0 || !disk_needs_pinned_space(&host->disk)) {
        return UINT64_MAX;
    }
    for (size_t i = 0; i < NK_COUNT_OF(holders); i++) {
        if (holders[i].yield(host)) {
            nk_counter_add(&host->metrics.space_yields, 1);
            nk_log_info(&host->env->log, "shardhost", "canceled background work to free disk space",
                        NK_LOG_TEXT("work", holders[i].name),
                        NK_LOG_NUMBER("pinned_bytes", host->disk.usage.pinned_bytes));
            return 0;
        }
    }
    return UINT64_MAX;
}
