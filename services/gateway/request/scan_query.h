#pragma once

/* Validates a norikv.v1.ScanRequest, and encodes its page tokens. This module performs no I/O.
 *
 * The payload of a page token (token.h) is a u64 fingerprint of the range, the direction and the
 * segment, followed by the last key that the previous page examined. That key is always within the
 * range, so a token reveals nothing that its recipient may not read. A token can only narrow the
 * range of a request, so a forged token never widens access.
 *
 * In a GATEWAY_TOKEN_SNAPSHOT_PAGE, the ID of the node that retains the snapshot and the reference
 * to the snapshot precede the key. Each has a size prefix of one byte. The shardhost validates the
 * reference. */

#include "common/base/buf.h"
#include "services/gateway/request/range.h"

#define SCAN_SNAPSHOT_BYTES_MAX ((size_t)64)

/* A validated request. It borrows the message, and must not be moved. */
struct scan_query {
    /* The range that the client requested, which is the range to authorize. */
    struct nk_key_range range;

    /* The part of `range` that follows the page token. */
    struct nk_key_range remaining;

    /* The number of items in the page, from 1 to NK_SCAN_ITEMS_MAX. */
    uint32_t limit;

    /* The scan reads the shards whose ID modulo `total_segments` is `segment`. `total_segments` is
     * at least 1. */
    uint32_t segment;
    uint32_t total_segments;
    bool reverse;
    bool keys_only;

    /* Set if the request has a page token. */
    bool continued;

    /* Set for a first page if the client prefers a snapshot and the range has one hash tag. */
    bool prefer_snapshot;

    /* Set if this page and all earlier pages are read from one snapshot. */
    bool is_snapshot;

    /* The reference to that snapshot and the node that retains it. Both are empty unless the scan
     * has several pages. */
    struct nk_bytes snapshot;
    char snapshot_node[NK_NODE_ID_BYTES_MAX + 1];

    /* The name of the consistency level, and whether that level allows a follower to respond. */
    char consistency[24];
    bool any_replica;

    /* The storage for the bounds that are not in the message. */
    struct nk_key_bound prefix_end;
    struct nk_key_bound resume_key;
};

/* Validates a request into *query. Returns NK_INVALID if the message, a field or the page token
 * is malformed, or NK_TOO_LARGE if a bound is too long. On failure, appends the reason to
 * `text`. */
enum nk_err scan_query_parse(struct nk_bytes message, struct scan_query *query,
                             struct nk_text *text);

/* Makes the query and its tokens refer to a snapshot. `snapshot` is borrowed. Returns false if an
 * argument is empty or too long. */
[[nodiscard]] bool scan_query_set_snapshot(struct scan_query *query, struct nk_bytes node,
                                           struct nk_bytes snapshot);

/* Appends the token of the page that follows `last_key`, which must be in query->remaining. */
void scan_query_encode_token(const struct scan_query *query, struct nk_bytes last_key,
                             struct nk_buf *out);
