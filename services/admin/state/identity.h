#pragma once

/* The ID and the shard count of the cluster to which this admin process belongs. They are learned
 * once and persisted in the local metadata store. */

#include "common/env/meta.h"
#include "common/view/cluster.h"

struct admin_identity {
    const struct nk_meta *meta;

    /* If false, the remaining fields are zero. */
    bool known;
    uint8_t cluster_id[16];
    uint32_t total_shards;
};

/* Loads the identity, if one is stored. Returns NK_CORRUPT if the record is invalid, or
 * NK_FORMAT_TOO_NEW if a newer release wrote it. */
enum nk_err admin_identity_open(struct admin_identity *identity, const struct nk_meta *meta);

/* Compares the stored identity with the identity that the live shardhosts report. If no identity is
 * stored yet, adopts and persists the reported one. Returns NK_CONFLICT if a shardhost belongs to
 * another cluster. After a write error, the identity remains unknown. */
enum nk_err admin_identity_learn(struct admin_identity *identity, const struct nk_cluster *cluster);
