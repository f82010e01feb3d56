/* Splits the input at the first newline into the query and the Last-Event-ID header of GET /watch.
 * The request must either be rejected with a reason or become a valid WatchRequest. If the input is
 * also a valid WatchResponse, its contents must not break the framing of server-sent events. */

#include "common/base/assert.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/http/watch_format.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_request(struct nk_bytes query, const struct http_header *last_event_id,
                          struct nk_arena *arena)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_buf message = {0};
    bool keys_only = false;
    bool valid = http_watch_read_request(query, last_event_id, &message, &keys_only, &reason);
    NK_ASSERT(valid == (reason.size == 0));
    if (valid) {
        const Norikv__V1__WatchRequest *request = (const Norikv__V1__WatchRequest *)nk_unpack(
            &norikv__v1__watch_request__descriptor, nk_buf_bytes(&message), arena);
        NK_ASSERT(request != NULL);
        NK_ASSERT(request->target_case != NORIKV__V1__WATCH_REQUEST__TARGET__NOT_SET);
        NK_ASSERT(!request->send_initial_state || request->resume_token.len == 0);
        NK_ASSERT(keys_only == (request->keys_only != 0));
    }
    nk_buf_deinit(&message);
}

static void check_response(struct nk_bytes packed, struct nk_arena *arena)
{
    const Norikv__V1__WatchResponse *response = (const Norikv__V1__WatchResponse *)nk_unpack(
        &norikv__v1__watch_response__descriptor, packed, arena);
    if (response == NULL) {
        return;
    }

    /* The writer accepts only the canonical encoding that the gateway produces. */
    struct nk_buf canonical = {0};
    nk_pack(&response->base, &canonical);
    struct watch_buffer *part = watch_buffer_new(nk_buf_bytes(&canonical));

    /* protobuf-c preserves an unknown field with the number 0, which makes its output invalid. */
    bool is_valid = nk_unpack(response->base.descriptor, nk_buf_bytes(&canonical), arena) != NULL;
    nk_buf_deinit(&canonical);
    const struct watch_response parts = {&part, 1, part->size};
    struct http_watch_writer writer;
    http_watch_writer_init(&writer, &parts, false);
    struct nk_buf event = {0};
    enum http_watch_progress progress;
    do {
        progress = http_watch_write_chunk(&writer, &event);
    } while (progress == HTTP_WATCH_PARTIAL);
    NK_ASSERT(progress == HTTP_WATCH_COMPLETE || !is_valid);
    watch_buffer_unref(part);
    size_t line_count = 0;
    for (size_t i = 0; i < event.size; i++) {
        NK_ASSERT(event.data[i] >= ' ' || event.data[i] == '\n');
        line_count += event.data[i] == '\n';
    }
    size_t id_lines = response->resume_token.len > 0 ? 1 : 0;
    NK_ASSERT(line_count == (progress == HTTP_WATCH_COMPLETE ? id_lines + 2 : 0));
    nk_buf_deinit(&event);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    const uint8_t *newline = size > 0 ? memchr(data, '\n', size) : NULL;
    size_t query_size = newline != NULL ? (size_t)(newline - data) : size;
    struct http_header last_event_id = {0};
    if (newline != NULL) {
        last_event_id = (struct http_header){nk_bytes_of(newline + 1, size - query_size - 1), 1};
    }
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    check_request(nk_bytes_of(data, query_size), &last_event_id, &arena);
    check_response(nk_bytes_of(data, size), &arena);
    nk_arena_deinit(&arena);
    return 0;
}
