#pragma once

/* Merges the pages of several shardhosts into the page that the client receives. The items are
 * copied as they are, and only their keys are decoded. This module performs no I/O. */

#include "services/gateway/request/scan_query.h"

/* The `items` and `last_key` of a ShardScanResponse, which are untrusted. */
struct scan_merge_input {
    struct nk_bytes items;
    struct nk_bytes last_key;
};

/* Appends a packed norikv.v1.ScanResponse to `out`. The inputs must together cover every shard of
 * the query exactly once.
 *
 * An input that stopped early says nothing about the keys that follow its last key, so the page
 * ends no later than at the earliest such key.
 *
 * Returns NK_CORRUPT if an input is malformed, is out of order, or has a key that is not in
 * query->remaining, or if further pages would need a snapshot that the query lacks. The contents of
 * `out` are then unspecified. */
enum nk_err scan_merge(const struct scan_query *query, const struct scan_merge_input *inputs,
                       size_t input_count, struct nk_buf *out);
