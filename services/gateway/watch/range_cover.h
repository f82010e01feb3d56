#pragma once

/* A small set of disjoint ranges that contains every range added to it. When the set would exceed
 * NK_WATCH_RANGES_MAX, the two closest ranges are joined, so the set may also contain keys that
 * were never added. This bounds the size of a poll regardless of the number of watches. */

#include "common/base/key_range.h"

/* The zero value is an empty set. The ranges are in ascending order and own their bounds. */
struct range_cover {
    struct nk_key_range ranges[NK_WATCH_RANGES_MAX + 1];
    size_t count;
};

/* Adds a copy of `range`, which must not be empty. */
void range_cover_add(struct range_cover *cover, struct nk_key_range range);

/* Removes all ranges and frees their bounds. */
void range_cover_clear(struct range_cover *cover);
