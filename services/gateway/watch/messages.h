#pragma once

/* Decodes the untrusted messages of a key watch, and encodes its responses. Events are read in
 * place and copied to the responses without being decoded. This module performs no I/O. */

#include "common/base/arena.h"
#include "common/base/key_range.h"
#include "proto/norikv/internal/v1/watch.pb-c.h"
#include "services/gateway/request/request.h"
#include "services/gateway/watch/resume_token.h"

typedef Norikv__Internal__V1__WatchPollResponse watch_poll_response;

struct watch_request {
    /* The watched keys. The range is not empty. */
    struct nk_key_range range;
    bool send_initial_state;
    bool keys_only;

    /* If `resumes` is set, the request has a token. See resume_token_decode for the cursors. */
    bool resumes;
    struct resume_token token;
    struct nk_reader cursors;
};

/* Validates a packed norikv.v1.WatchRequest. The result borrows `message` and `storage`. Returns
 * NK_INVALID if the message is malformed, or NK_TOO_LARGE if a key exceeds its limit. On failure,
 * appends the reason to `text`. */
enum nk_err watch_request_decode(struct nk_bytes message, size_t key_bytes_max,
                                 struct nk_key_bound *storage, struct watch_request *out_request,
                                 struct nk_text *text);

/* Validate a packed WaitForLockRequest and HeartbeatRequest, with the errors of
 * watch_request_decode. The key borrows `message`. */
enum nk_err lock_request_decode(struct nk_bytes message, size_t key_bytes_max,
                                struct nk_bytes *out_key, struct nk_text *text);
enum nk_err heartbeat_request_validate(struct nk_bytes message, struct nk_text *text);

/* Returns the heartbeat interval in the request of a watch, or 0 if it has no valid interval. */
uint32_t watch_heartbeat_interval_ms(enum gateway_watch_kind kind, struct nk_bytes message);

/* Decodes a WatchPollResponse into `arena`. Returns NULL if the message is malformed, if a shard is
 * not below `total_shards`, if an index is UINT64_MAX, or if watch_event_next cannot read all
 * events of an entry. */
const watch_poll_response *
watch_poll_response_decode(struct nk_bytes message, uint32_t total_shards, struct nk_arena *arena);

/* A norikv.v1.Event. All bytes are borrowed. */
struct watch_event {
    uint64_t type;

    /* The packed KeyValue message, and the key in it. */
    struct nk_bytes key_value;
    struct nk_bytes key;

    /* The offset and size of the value field in `key_value`, including its tag. */
    size_t value_offset;
    size_t value_size;
};

/* Reads the event at `*position` in WatchEntry.events, and advances past it. The position starts at
 * 0. Returns NK_NOT_FOUND at the end, or NK_INVALID if the event is malformed or has no key. */
enum nk_err watch_event_next(struct nk_bytes events, size_t *position,
                             struct watch_event *out_event);

/* These functions append one field of a norikv.v1.WatchResponse to `response`. */
void watch_response_add_event(struct nk_buf *response, const struct watch_event *event,
                              bool keys_only);
void watch_response_add_synced(struct nk_buf *response);
void watch_response_add_token(struct nk_buf *response, struct nk_bytes token);
