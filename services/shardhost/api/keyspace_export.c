#include "services/shardhost/api/keyspace_export.h"

#include "common/base/hash.h"
#include "services/shardhost/api/read.h"
#include "services/shardhost/replica/scan_snapshots.h"

static void retain_applied_state(struct replica *replica, uint64_t user,
                                 Norikv__V1__ExportCursor *cursor)
{
    struct kv_scan_source source = {};
    kv_reader_acquire(replica->kv, &source.reader);
    lsm_snapshot_retain(source.reader.snapshot);
    struct scan_point point = scan_snapshots_retain(replica, user, &source);
    kv_reader_release(&source.reader);
    cursor->node_id = (char *)(uintptr_t)replica->host->config->node_id;
    cursor->snapshot_id = point.id;
    cursor->index = point.index;
    cursor->revision_floor = kv_revision_floor(replica->kv);
}

struct lsm_snapshot *keyspace_export_acquire(const struct request *read, struct nk_bytes keyspace,
                                             Norikv__V1__ExportCursor *cursor)
{
    struct replica *replica = read->replica;

    /* A keyspace counts as one user, so that its exports do not displace those of other tenants.
     * Its records do not expire, so the times of the point are 0. */
    uint64_t user = nk_xxh64(keyspace, 0);
    if (cursor->snapshot_id == 0) {
        retain_applied_state(replica, user, cursor);
    }

    /* The floor is not part of the tree, and changes the revisions that a page reports. */
    struct scan_point point = {.id = cursor->snapshot_id, .index = cursor->index};
    struct lsm_snapshot *snapshot = cursor->revision_floor == kv_revision_floor(replica->kv)
                                        ? scan_snapshots_acquire(replica, user, point)
                                        : nullptr;
    if (snapshot == nullptr) {
        nk_counter_add(&replica->host->metrics.lost_scan_snapshots, 1);
        read_reject(read, NK_OUT_OF_RANGE,
                    "SNAPSHOT_LOST: the client has paused for 30 seconds, or the node has "
                    "restarted or needed the disk space; start again");
    }
    return snapshot;
}
