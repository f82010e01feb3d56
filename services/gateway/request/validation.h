#pragma once

/* Validates client requests and extracts the fields needed for routing. Key-value requests are read
 * in place, and the original bytes are forwarded to the shardhost. This module performs no I/O. */

#include "common/base/arena.h"
#include "common/base/text.h"
#include "services/gateway/request/request.h"

/* The number of fields in a message is limited because the shardhost allocates memory for each
 * unknown field. A newer client sends only a few. */
#define GATEWAY_FIELDS_MAX     64
#define GATEWAY_MALFORMED_TEXT "the request is malformed or has more than 64 fields"

struct gateway_limits {
    size_t key_bytes_max;
    size_t value_bytes_max;
};

struct gateway_validated_request {
    /* Both keys point into the message. The idempotency key is empty if the request has none. */
    struct nk_bytes key;
    struct nk_bytes idempotency_key;

    /* Set for a read that a follower may serve. */
    bool any_replica;
};

/* Validates a put, get, delete, increment, touch or check. Returns NK_INVALID if the message or a
 * field is malformed, or NK_TOO_LARGE if a field exceeds its limit. On failure, appends the reason
 * to `text`. */
enum nk_err gateway_validate_key_value(enum gateway_op op, struct nk_bytes message,
                                       const struct gateway_limits *limits,
                                       struct gateway_validated_request *out_checked,
                                       struct nk_text *text);

/* Validates the name of a consistency level, and determines whether a follower may serve the read.
 * Errors are reported as in gateway_validate_key_value. */
enum nk_err gateway_validate_consistency(struct nk_bytes name, bool *out_any_replica,
                                         struct nk_text *text);

/* Validates an idempotency key, which may be empty unless `retry_until_ms` is set. Errors are
 * reported as in gateway_validate_key_value. */
enum nk_err gateway_validate_idempotency_key(struct nk_bytes key, uint64_t retry_until_ms,
                                             struct nk_text *text);

/* Validates the size of a key. Errors are reported as in gateway_validate_key_value. */
enum nk_err gateway_validate_key(struct nk_bytes key, size_t key_bytes_max, struct nk_text *text);

/* Validates a TransferShard request and returns its shard. The message is decoded in `arena`.
 * Errors are reported as in gateway_validate_key_value. */
enum nk_err gateway_validate_transfer(struct nk_bytes message, uint32_t total_shards,
                                      struct nk_arena *arena, uint32_t *out_shard,
                                      struct nk_text *text);

/* Works like gateway_validate_transfer, for an AcceptShard request. */
enum nk_err gateway_validate_accept(struct nk_bytes message, uint32_t total_shards,
                                    struct nk_arena *arena, uint32_t *out_shard,
                                    struct nk_text *text);

/* Works like gateway_validate_transfer, for a request whose first field is the ID of a data shard
 * or of the system shard. */
enum nk_err gateway_validate_any_shard(struct nk_bytes message, uint32_t total_shards,
                                       uint32_t *out_shard, struct nk_text *text);

/* Validates a request whose first field is a node ID. Errors are reported as in
 * gateway_validate_key_value. */
enum nk_err gateway_validate_node(struct nk_bytes message, struct nk_text *text);

/* Returns whether a packed response shows that the key existed. Always returns true for a put. */
bool gateway_response_found(enum gateway_op op, struct nk_bytes response);
