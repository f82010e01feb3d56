#include "services/gateway/http/watch_format.h"

#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/data_json/data_json.h"
#include "proto/frame.h"
#include "services/gateway/request/status.h"

#include "services/gateway/http/query.h"

#define ARENA_CHUNK_BYTES ((size_t)(4 * NK_KIB))

static bool read_target(struct nk_bytes query, struct nk_arena *arena,
                        Norikv__V1__WatchRequest *request, Norikv__V1__KeyRange *range,
                        struct nk_text *reason)
{
    enum { KEY, PREFIX, START, END };
    struct http_query_field fields[] = {
        [KEY] = {.name = "key", .type = HTTP_QUERY_BYTES, .value = &request->key},
        [PREFIX] = {.name = "prefix", .type = HTTP_QUERY_BYTES, .value = &range->prefix},
        [START] = {.name = "start", .type = HTTP_QUERY_BYTES, .value = &range->start},
        [END] = {.name = "end", .type = HTTP_QUERY_BYTES, .value = &range->end},
        {.name = "send_initial_state",
         .type = HTTP_QUERY_BOOL,
         .value = &request->send_initial_state},
        {.name = "keys_only", .type = HTTP_QUERY_BOOL, .value = &request->keys_only},
    };
    if (!http_query_read(query, fields, NK_COUNT_OF(fields), arena, reason)) {
        return false;
    }
    bool has_range =
        fields[PREFIX].is_present || fields[START].is_present || fields[END].is_present;
    if (has_range == fields[KEY].is_present) {
        nk_text_add(reason, "specify either key, or any of prefix, start and end; an empty prefix "
                            "selects all keys");
        return false;
    }
    if (has_range) {
        request->target_case = NORIKV__V1__WATCH_REQUEST__TARGET_RANGE;
        request->range = range;
    } else {
        request->target_case = NORIKV__V1__WATCH_REQUEST__TARGET_KEY;
    }
    return true;
}

bool http_watch_read_request(struct nk_bytes query, const struct http_header *last_event_id,
                             struct nk_buf *out_message, bool *out_keys_only,
                             struct nk_text *reason)
{
    Norikv__V1__WatchRequest request;
    norikv__v1__watch_request__init(&request);
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    struct nk_buf token = {0};
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, 0);
    bool valid = read_target(query, &arena, &request, &range, reason);
    if (valid &&
        (last_event_id->count > 1 ||
         (last_event_id->value.size > 0 && !nk_base64url_decode(last_event_id->value, &token)))) {
        nk_text_add(reason, "Last-Event-ID must be a single ID from an earlier event");
        valid = false;
    }
    if (valid) {
        /* A browser reconnects with the original URL, so the token overrides the query. */
        request.send_initial_state = request.send_initial_state && token.size == 0;
        request.resume_token = (ProtobufCBinaryData){token.size, token.data};
        nk_pack(&request.base, out_message);
        *out_keys_only = request.keys_only;
    }
    nk_arena_deinit(&arena);
    nk_buf_deinit(&token);
    return valid;
}

void http_watch_write_response(struct nk_bytes packed, bool keys_only, struct nk_buf *out)
{
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, 0);
    const Norikv__V1__WatchResponse *response = (const Norikv__V1__WatchResponse *)nk_unpack(
        &norikv__v1__watch_response__descriptor, packed, &arena);
    NK_ASSERT(response != NULL);
    if (response->resume_token.len > 0) {
        nk_buf_append_string(out, "id: ");
        nk_base64url_encode(nk_bytes_of_binary(response->resume_token), out);
        nk_buf_append_u8(out, '\n');
    }
    nk_buf_append_string(out, "data: ");
    struct nk_json json;
    nk_json_init(&json, out);
    nk_json_open(&json, '{');
    nk_json_name(&json, "events");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < response->n_events; i++) {
        const Norikv__V1__Event *event = response->events[i];
        bool has_value = !keys_only && event->type == NORIKV__V1__EVENT__TYPE__PUT;
        nk_data_json_write(&json, &event->base, has_value ? 0 : NK_DATA_JSON_KEYS_ONLY);
    }
    nk_json_close(&json, ']');
    nk_json_name(&json, "synced");
    nk_json_bool(&json, response->synced);
    nk_json_close(&json, '}');
    nk_buf_append_string(out, "\n\n");
    nk_arena_deinit(&arena);
}

void http_watch_write_error(enum nk_err err, const char *text, struct nk_buf *out)
{
    nk_buf_append_string(out, "event: error\ndata: ");
    struct nk_json json;
    nk_json_init(&json, out);
    nk_json_open(&json, '{');
    nk_json_name(&json, "error");
    nk_json_text(&json, text);
    nk_json_name(&json, "code");
    nk_json_text(&json, gateway_status_of(err)->name);
    nk_json_close(&json, '}');
    nk_buf_append_string(out, "\n\n");
}
