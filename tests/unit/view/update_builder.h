#pragma once

/* Builds the StateUpdate that a gossip process would send. */

#include "common/view/cluster.h"

#define BUILDER_MEMBERS_MAX (NK_MEMBERS_MAX + 8)
#define BUILDER_SHARDS_MAX  ((size_t)8)

struct update_builder {
    /* The message points into the arrays below. */
    Norikv__Internal__V1__StateUpdate message;
    Norikv__Internal__V1__Member members[BUILDER_MEMBERS_MAX];
    Norikv__Internal__V1__Member *member_list[BUILDER_MEMBERS_MAX];
    Norikv__Internal__V1__Member removed[BUILDER_SHARDS_MAX];
    Norikv__Internal__V1__Member *removed_list[BUILDER_SHARDS_MAX];
    Norikv__Internal__V1__ShardState shards[BUILDER_SHARDS_MAX];
    Norikv__Internal__V1__ShardState *shard_list[BUILDER_SHARDS_MAX];
    char *replicas[BUILDER_SHARDS_MAX][NK_CLUSTER_REPLICAS_MAX];
};

/* Allocates an empty update, which is too large for the stack. Free it with nk_free. */
struct update_builder *update_builder_new(uint64_t publisher, uint64_t sequence, uint64_t epoch,
                                          bool snapshot);

/* Adds a live member with incarnation 1 and returns it for modification. The strings are
 * borrowed. */
Norikv__Internal__V1__Member *update_builder_member(struct update_builder *builder,
                                                    const char *node_id, const char *role);
void update_builder_remove(struct update_builder *builder, const char *node_id, const char *role);

/* Adds a shard whose only replica and leader is `node_id`. */
Norikv__Internal__V1__ShardState *update_builder_shard(struct update_builder *builder,
                                                       uint32_t shard, uint64_t term,
                                                       const char *node_id);

/* Applies the update to `cluster` and frees it. */
enum nk_err update_builder_apply(struct update_builder *builder, struct nk_cluster *cluster);
