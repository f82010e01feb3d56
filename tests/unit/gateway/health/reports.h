#pragma once

/* Builds the replication reports of a small cluster. Store i has the ID 100 + i and belongs to
 * node "n<i + 1>" unless a test changes the registry. */

#include "common/registry/health_reports.h"

#define REPORTS_STORES_MAX 6
#define REPORTS_SHARDS     4

struct reports_store {
    bool silent;
    uint32_t conditions;
    bool disk_reclaiming;
    bool shard0_corrupt;
    uint64_t disk_free_bytes;

    /* ReplicationReport.problems. */
    struct nk_bytes problems;

    /* Whether the leaders have stopped replicating to the store, and how far the store lags behind
     * them. */
    bool detached;
    uint64_t lag;
};

struct reports {
    struct nk_cluster_registry registry;
    struct reports_store stores[REPORTS_STORES_MAX];
    bool link_down[REPORTS_STORES_MAX][REPORTS_STORES_MAX];
    uint64_t probe_age_us;

    /* The members of each shard, including the system shard, with one character per store. 'V' is a
     * voter, 'L' is a learner, and '-' means no replica. 'O' and 'N' are voters in only the old or
     * only the new half of a joint configuration. */
    const char *groups[REPORTS_SHARDS + 1];

    /* The store that leads each shard, or -1. */
    int leaders[REPORTS_SHARDS + 1];
    uint64_t term;
    uint64_t last_index;

    /* If the reports are unchanged, they omit the shards. */
    uint64_t shards_hash;
    bool shards_unchanged;
};

/* Describes `store_count` active stores. Store 0 leads every shard. All data shards have the given
 * members, and the system shard has `system_group`. */
void reports_init(struct reports *reports, size_t store_count, uint64_t replication_factor,
                  const char *group, const char *system_group);
void reports_deinit(struct reports *reports);

/* Appends the packed ShardPositions with which a store responds to a request from
 * `request_sent_us`. */
void reports_pack(const struct reports *reports, size_t store, uint64_t request_sent_us,
                  struct nk_buf *out);

/* Adds a report from every store that is not silent. */
void reports_deliver(const struct reports *reports, struct nk_health_reports *received,
                     uint64_t now_us);
