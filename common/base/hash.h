#pragma once

/* Hash functions and the mapping from keys to shards.
 *
 * XXH64 is defined by Yann Collet's xxHash specification. For jump consistent hashing, see Lamping
 * and Veach, "A Fast, Minimal Memory, Consistent Hash Algorithm", 2014. */

#include "common/base/bytes.h"
#include "common/base/key_range.h"

uint64_t nk_xxh64(struct nk_bytes bytes, uint64_t seed);

/* Maps `key` to a bucket in [0, bucket_count). `bucket_count` must be positive. */
uint32_t nk_jump_hash(uint64_t key, uint32_t bucket_count);

/* Returns the part of `key` that determines its shard. If the key has a hash tag, this is the tag:
 * the bytes between the first '{' and the next '}'. The routing key is the whole key if either
 * brace is missing or nothing is between them. The result borrows `key`. */
struct nk_bytes nk_routing_key(struct nk_bytes key);

/* Finds the routing key that all keys in `range` have in common. That is the case for a range of
 * one key, and for a range within a prefix that contains a complete hash tag. Returns false for any
 * other range. The routing key borrows `range.start`. */
bool nk_routing_key_of_range(struct nk_key_range range, struct nk_bytes *out_routing_key);

/* Returns the shard that owns a routing key, which is jump(xxh64(routing_key, 0), total_shards). */
uint32_t nk_shard_of_key(struct nk_bytes routing_key, uint32_t total_shards);
