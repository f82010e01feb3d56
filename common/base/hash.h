#pragma once

/* Hash functions and the mapping from keys to shards.
 *
 * XXH64 is defined by Yann Collet's xxHash specification. For jump consistent hashing, see Lamping
 * and Veach, "A Fast, Minimal Memory, Consistent Hash Algorithm", 2014. */

#include "common/base/bytes.h"

uint64_t nk_xxh64(struct nk_bytes bytes, uint64_t seed);

/* Maps `key` to a bucket in [0, bucket_count). `bucket_count` must be positive. */
uint32_t nk_jump_hash(uint64_t key, uint32_t bucket_count);

/* Returns the shard that owns `key`, which is jump(xxh64(key, 0), total_shards). */
uint32_t nk_shard_of_key(struct nk_bytes key, uint32_t total_shards);
