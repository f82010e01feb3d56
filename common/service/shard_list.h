#pragma once

/* Parses and formats lists of shard IDs and inclusive ranges, such as "3,17,40-45". */

#include "common/base/arena.h"
#include "common/base/buf.h"

/* Parses a list whose items may overlap and appear in any order. Returns the distinct IDs in
 * ascending order, in an array that is allocated from `arena`.
 *
 * Returns false if the list is empty or malformed, or if an ID is not less than NK_SHARDS_MAX. */
bool nk_shard_list_parse(const char *text, struct nk_arena *arena, uint32_t **out_shards,
                         size_t *out_count);

/* Appends the list of `shards`, which must be in ascending order. Consecutive IDs become a range.
 * The text is followed by a NUL byte that `out->size` does not include, even if `count` is 0. */
void nk_shard_list_format(struct nk_buf *out, const uint32_t *shards, size_t count);

/* Works like nk_shard_list_format, but abbreviates a list of more than ten items, as in "1,3-5 and
 * 20 more". The result is for display only, because nk_shard_list_parse rejects an abbreviated
 * list. */
void nk_shard_list_summarize(struct nk_buf *out, const uint32_t *shards, size_t count);
