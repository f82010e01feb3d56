#pragma once

/* Ranks the nodes that could receive a replica. The planner and the shard leaders both use this
 * ranking, so a plan names the targets that the leaders choose for their own repairs. The functions
 * are pure, and are inline because they dominate the planning time. */

#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/units.h"

/* The *usage* of a node is the size of its replicas in thousandths of its capacity, so a usage of
 * USAGE_FULL is the high watermark. */
#define USAGE_FULL         ((uint64_t)1000)

/* The distance between the usage at which a node gives up replicas and the usage up to which it
 * receives them. The gap prevents a replica from being moved back and forth. */
#define USAGE_GAP          ((uint64_t)50)

/* A node's fair share is never below this usage. While the disks have plenty of space, the replica
 * counts are balanced instead, because they determine the distribution of the requests. */
#define USAGE_SHARE_MIN    ((uint64_t)500)

/* Larger capacities must be truncated, so that their sum does not overflow. */
#define CAPACITY_BYTES_MAX ((uint64_t)1 << 50)

/* A rank packs several criteria into one integer, with the most significant criterion first. These
 * are the widths of a replica count, a number of zone peers, a usage and a rendezvous weight. */
#define RANK_COUNT_BITS    20
#define RANK_PEERS_BITS    4
#define RANK_USAGE_BITS    16
#define RANK_WEIGHT_BITS   19

static inline uint64_t usage_of(uint64_t bytes, uint64_t capacity_bytes)
{
    uint64_t usage = bytes / nk_max_u64(capacity_bytes / USAGE_FULL, 1);
    return nk_min_u64(usage, ((uint64_t)1 << RANK_USAGE_BITS) - 1);
}

static inline uint64_t bytes_at_usage(uint64_t usage, uint64_t capacity_bytes)
{
    return capacity_bytes / USAGE_FULL * usage;
}

/* Returns the usage that is each node's fair share, given the totals of the cluster. */
static inline uint64_t fair_share_usage(uint64_t data_bytes, uint64_t capacity_bytes)
{
    uint64_t average = nk_min_u64(usage_of(data_bytes, capacity_bytes), USAGE_FULL);
    return nk_max_u64(average + USAGE_GAP, USAGE_SHARE_MIN);
}

/* Returns a hash that makes different shards prefer different stores. This is rendezvous hashing
 * (Thaler and Ravishankar, "A Name-Based Mapping Scheme for Rendezvous", 1996). */
static inline uint64_t rendezvous_weight(uint32_t shard, uint64_t store)
{
    uint8_t pair[12];
    nk_put_u32(pair, shard);
    nk_put_u64(pair + 4, store);
    return nk_xxh64(nk_bytes_of(pair, sizeof pair), 0);
}

enum copy_purpose {
    /* The copy adds a missing replica, or replaces a replica that is dead or lost. */
    COPY_FOR_REPAIR,
    COPY_FOR_MOVE,
};

/* A node that could receive a replica of one shard. */
struct target_candidate {
    uint64_t store;

    /* The number of the shard's other replicas in the node's zone. */
    size_t zone_peers;

    /* Set if a copy to the node has recently stalled. */
    bool copies_stalled;

    /* The number and the total size of the node's replicas. */
    size_t replica_count;
    uint64_t replica_bytes;

    /* The sizes of the node's replicas at the high watermark and at the node's fair share. */
    uint64_t capacity_bytes;
    uint64_t share_bytes;

    /* The space that remains below the limit for moves, and below the high watermark. */
    uint64_t move_space_bytes;
    uint64_t watermark_space_bytes;
};

/* Returns the node's rank for a replica of `size_bytes`, which is less than UINT64_MAX. The node
 * with the lowest rank receives the replica. A repair accepts a worse zone to avoid a node to which
 * a copy has stalled, or to stay below the high watermark. A move does not, because a move to a
 * worse zone would be blocked. */
static inline uint64_t target_rank(const struct target_candidate *node, uint32_t shard,
                                   uint64_t size_bytes, enum copy_purpose purpose)
{
    bool is_repair = purpose == COPY_FOR_REPAIR;
    uint64_t bytes = node->replica_bytes + size_bytes;
    uint64_t usage = bytes > node->share_bytes ? usage_of(bytes, node->capacity_bytes) : 0;
    uint64_t weight = is_repair ? rendezvous_weight(shard, node->store) : 0;
    uint64_t rank = is_repair && node->copies_stalled;
    rank = rank << 1 | (size_bytes > node->watermark_space_bytes);
    rank = rank << RANK_PEERS_BITS | node->zone_peers;
    rank = rank << 1 | node->copies_stalled;
    rank = rank << 1 | (size_bytes >= node->move_space_bytes);
    rank = rank << RANK_USAGE_BITS | usage;
    rank = rank << RANK_COUNT_BITS | nk_min_u64(node->replica_count, (1 << RANK_COUNT_BITS) - 1);
    return rank << RANK_WEIGHT_BITS | ~weight >> (64 - RANK_WEIGHT_BITS);
}
