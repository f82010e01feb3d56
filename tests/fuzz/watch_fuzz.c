/* Fuzzes the input of key watches. The first byte selects how the remaining bytes are used:
 *
 *   0  a WatchRequest
 *   1  the payload of a resume token, which gets a valid envelope
 *   2  a WatchPollResponse
 *
 * An accepted request has a nonempty range within the size limits. An accepted token is the only
 * encoding of its contents. The events of an accepted response can be copied to a WatchResponse,
 * with and without their values, and then have the same type and key. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/gateway/request/token.h"
#include "services/gateway/watch/messages.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_request(struct nk_bytes message, struct nk_text *text)
{
    struct nk_key_bound storage;
    struct watch_request request;
    if (watch_request_decode(message, NK_KEY_BYTES_MAX, &storage, &request, text) != NK_OK) {
        NK_ASSERT(text->size > 0);
        return;
    }
    NK_ASSERT(!nk_key_range_is_empty(request.range));
    NK_ASSERT(request.range.start.size <= sizeof storage.bytes);
    NK_ASSERT(request.range.end.size <= sizeof storage.bytes);
}

static void check_lock_and_heartbeat_requests(struct nk_bytes message, struct nk_text *text)
{
    struct nk_bytes key;
    if (lock_request_decode(message, NK_KEY_BYTES_MAX, &key, text) == NK_OK) {
        NK_ASSERT(key.size >= 1 && key.size <= NK_KEY_BYTES_MAX);
    }
    NK_ASSERT(heartbeat_request_validate(message, text) == NK_OK || text->size > 0);
    (void)watch_heartbeat_interval_ms(GATEWAY_WATCH_KEYS, message);
}

static void check_token(struct nk_bytes payload, struct nk_text *text)
{
    struct nk_buf encoded = {0};
    gateway_token_encode(GATEWAY_TOKEN_RESUME, payload, &encoded);
    struct resume_token token;
    struct nk_reader reader;
    if (resume_token_decode(nk_buf_bytes(&encoded), &token, &reader, text) == NK_OK) {
        uint64_t *cursors = nk_alloc_zero(token.shards.count, sizeof *cursors);
        for (uint32_t i = 0; i < token.shards.count; i++) {
            cursors[i] = nk_read_varint(&reader);
        }
        struct nk_buf again = {0};
        resume_token_encode(&token, cursors, &again);
        NK_ASSERT(nk_bytes_equal(nk_buf_bytes(&again), nk_buf_bytes(&encoded)));
        nk_buf_deinit(&again);
        nk_free(cursors);
    }
    nk_buf_deinit(&encoded);
}

static void check_copy(const struct watch_event *event, bool keys_only)
{
    struct nk_buf response = {0};
    watch_response_add_event(&response, event, keys_only);
    size_t position = 0;
    struct watch_event copy;
    NK_ASSERT(watch_event_next(nk_buf_bytes(&response), &position, &copy) == NK_OK);
    NK_ASSERT(position == response.size);
    NK_ASSERT(copy.type == event->type && nk_bytes_equal(copy.key, event->key));
    NK_ASSERT(copy.key_value.size == event->key_value.size - (keys_only ? event->value_size : 0));
    nk_buf_deinit(&response);
}

static void check_poll_response(struct nk_bytes message)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, NK_FRAME_BYTES_MAX);
    const watch_poll_response *response = watch_poll_response_decode(message, 16, &arena);
    for (size_t i = 0; response != NULL && i < response->n_entries; i++) {
        ProtobufCBinaryData events = response->entries[i]->events;
        size_t position = 0;
        struct watch_event event;
        while (watch_event_next(nk_bytes_of(events.data, events.len), &position, &event) == NK_OK) {
            check_copy(&event, false);
            check_copy(&event, true);
        }
        NK_ASSERT(position == events.len);
    }
    nk_arena_deinit(&arena);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (size == 0) {
        return 0;
    }
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    struct nk_bytes input = nk_bytes_of(data + 1, size - 1);
    if (data[0] % 3 == 0) {
        check_request(input, &text);
        check_lock_and_heartbeat_requests(input, &text);
    } else if (data[0] % 3 == 1) {
        check_token(input, &text);
    } else {
        check_poll_response(input);
    }
    return 0;
}
