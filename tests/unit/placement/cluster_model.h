#pragma once

/* A model of a cluster that executes the planner's steps as shard leaders would, one configuration
 * change at a time, and checks the safety rules before and after each change. The unit tests and
 * the script tests share it. */

#include "common/base/prng.h"
#include "common/placement/planner.h"

#define MODEL_NODES_MAX  ((size_t)128)
#define MODEL_DISK_BYTES (1000 * NK_GIB)

struct model {
    /* The planner's input, which points to the arrays below. */
    struct planner_cluster cluster;
    struct planner_node nodes[MODEL_NODES_MAX];
    struct planner_shard *shards;
    bool avoided_targets[MODEL_NODES_MAX * MODEL_NODES_MAX];

    /* The number of learners that were added, and of the replicas that were removed without a
     * replacement. */
    size_t copy_count;
    size_t removal_count;

    /* The first rule that was violated, or NULL. */
    const char *violation;
};

/* Creates a cluster without nodes, with `data_shards` unreported shards and a system shard. */
struct model *model_new(size_t data_shards, uint32_t replication_factor);
void model_free(struct model *model);

/* Adds an active node with an empty disk. `zone` must outlive the model. */
uint16_t model_add_node(struct model *model, const char *zone);

/* Adds a replica and accounts for its size. The first voter becomes the leader. */
void model_add_replica(struct model *model, size_t shard, struct planner_replica replica);

/* Adds replicas on random nodes, regardless of zones, as far as there are nodes. */
void model_place_randomly(struct model *model, struct nk_prng *prng, size_t id, size_t voters,
                          size_t learners);

/* Removes all replicas of a shard. */
void model_clear_shard(struct model *model, size_t shard);

/* Adds data to every replica of a shard. */
void model_grow_shard(struct model *model, size_t id, uint64_t bytes);

/* Replaces the leaders that are down, if their shards have a quorum. */
void model_elect_leaders(struct model *model);

size_t model_replicas_on(const struct model *model, size_t node);

/* Computes a plan and advances each step that is not queued by one stage: adding the learner,
 * catching up, or the final configuration change. If `prng` is not NULL, a random half of the steps
 * makes no progress. Returns the number of steps that were not queued. */
size_t model_run_round(struct model *model, struct nk_prng *prng);

/* Runs rounds until no step can run. Reports a violation if that takes more than `rounds_max`. */
void model_converge(struct model *model, struct nk_prng *prng, size_t rounds_max);
