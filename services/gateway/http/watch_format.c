#include "services/gateway/http/watch_format.h"

#include "common/base/units.h"
#include "common/base/utf8.h"
#include "common/data_json/data_json.h"
#include "proto/frame.h"
#include "proto/wire.h"
#include "services/gateway/request/status.h"

#include "services/gateway/http/query.h"

#define ARENA_CHUNK_BYTES ((size_t)(4 * NK_KIB))

/* A chunk ends once it has this size. */
#define CHUNK_BYTES_SOFT  ((size_t)(16 * NK_KIB))

/* A larger value is encoded in slices of this size, which escapes can expand by a factor of six.
 * The size is a multiple of three, so that only the last slice has base64 padding. */
#define SLICE_BYTES       ((size_t)(6 * NK_KIB))

/* The field numbers of the messages in proto/norikv/v1/kv.proto. */
enum response_field { RESPONSE_EVENTS = 1, RESPONSE_SYNCED, RESPONSE_RESUME_TOKEN };
enum { EVENT_KEY_VALUE = 2, KEY_VALUE_VALUE = 2 };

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
        {.name = "heartbeat_interval_ms",
         .type = HTTP_QUERY_COUNT,
         .value = &request->heartbeat_interval_ms},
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

/* Returns the last field with this number, or a zeroed struct. */
static struct wire_field find_field(struct nk_bytes message, uint32_t number)
{
    struct wire_field found = {0};
    size_t position = 0;
    struct wire_field field;
    while (wire_next(message, &position, &field) == NK_OK) {
        found = field.number == number ? field : found;
    }
    return found;
}

/* Returns a field other than the events. The gateway adds such fields to the last part. */
static struct wire_field find_final_field(const struct watch_response *response, uint32_t number)
{
    if (response->part_count == 0) {
        return (struct wire_field){0};
    }
    return find_field(watch_buffer_bytes(response->parts[response->part_count - 1]), number);
}

void http_watch_writer_init(struct http_watch_writer *writer, const struct watch_response *response,
                            bool keys_only)
{
    *writer = (struct http_watch_writer){.response = response, .keys_only = keys_only};
}

/* The ID follows the data, because some clients store it as soon as they have read its line. They
 * would otherwise resume after an event that they have not received completely. */
static void write_response_end(const struct watch_response *response, struct nk_buf *out)
{
    bool synced = find_final_field(response, RESPONSE_SYNCED).value != 0;
    nk_buf_printf(out, "],\"synced\":%s}\n", synced ? "true" : "false");
    struct nk_bytes token = find_final_field(response, RESPONSE_RESUME_TOKEN).bytes;
    if (token.size > 0) {
        nk_buf_append_string(out, "id: ");
        nk_base64url_encode(token, out);
        nk_buf_append_u8(out, '\n');
    }
    nk_buf_append_u8(out, '\n');
}

/* Writes a packed Event. If it has a large value, stops after the value's opening quote. Returns
 * false if the event is malformed. */
static bool write_event(struct http_watch_writer *writer, struct nk_bytes packed,
                        struct nk_buf *out)
{
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, 0);
    const Norikv__V1__Event *event =
        (const Norikv__V1__Event *)nk_unpack(&norikv__v1__event__descriptor, packed, &arena);
    if (event == NULL) {
        nk_arena_deinit(&arena);
        return false;
    }
    bool has_value = !writer->keys_only && event->type == NORIKV__V1__EVENT__TYPE__PUT;
    struct nk_bytes value =
        find_field(find_field(packed, EVENT_KEY_VALUE).bytes, KEY_VALUE_VALUE).bytes;
    nk_buf_append_string(out, writer->has_events ? "," : "");
    writer->has_events = true;
    struct nk_json json;
    nk_json_init(&json, out);
    if (has_value && value.size > SLICE_BYTES) {
        writer->value = value;
        writer->value_is_text = nk_utf8_valid(value);
        nk_buf_append_string(out, "{\"type\":\"PUT\",\"kv\":{");
        nk_data_json_write_fields(&json, &event->kv->base, NK_DATA_JSON_KEYS_ONLY);
        nk_json_name(&json, writer->value_is_text ? "value" : "value_base64");
        nk_buf_append_u8(out, '"');
    } else {
        nk_data_json_write(&json, &event->base, has_value ? 0 : NK_DATA_JSON_KEYS_ONLY);
    }
    nk_arena_deinit(&arena);
    return true;
}

/* Appends the escaped form of valid UTF-8, without quotes. */
static void write_escaped(struct nk_bytes text, struct nk_buf *out)
{
    struct nk_buf quoted = {0};
    struct nk_json json;
    nk_json_init(&json, &quoted);
    nk_json_string(&json, text);
    nk_buf_append(out, nk_bytes_of(quoted.data + 1, quoted.size - 2));
    nk_buf_deinit(&quoted);
}

/* Writes the next slice of a large value, and closes the event after the last slice. */
static void write_value_slice(struct http_watch_writer *writer, struct nk_buf *out)
{
    struct nk_bytes value = writer->value;
    size_t size = nk_min_size(value.size, SLICE_BYTES);
    if (writer->value_is_text) {
        /* Do not end the slice before a continuation byte. */
        while (size < value.size && (value.data[size] & 0xc0) == 0x80) {
            size--;
        }
        write_escaped(nk_bytes_of(value.data, size), out);
    } else {
        nk_base64_encode(nk_bytes_of(value.data, size), out);
    }
    writer->value = nk_bytes_of(value.data + size, value.size - size);
    if (writer->value.size == 0) {
        nk_buf_append_string(out, "\"}}");
    }
}

enum http_watch_progress http_watch_write_chunk(struct http_watch_writer *writer,
                                                struct nk_buf *out)
{
    const struct watch_response *response = writer->response;
    if (!writer->has_started) {
        writer->has_started = true;
        nk_buf_append_string(out, "data: {\"events\":[");
    }
    for (size_t start = out->size; out->size - start < CHUNK_BYTES_SOFT;) {
        struct wire_field field;
        if (writer->value.size > 0) {
            write_value_slice(writer, out);
        } else if (writer->part == response->part_count) {
            write_response_end(response, out);
            return HTTP_WATCH_COMPLETE;
        } else if (wire_next(watch_buffer_bytes(response->parts[writer->part]), &writer->offset,
                             &field) != NK_OK) {
            writer->part++;
            writer->offset = 0;
        } else if (field.number == RESPONSE_EVENTS && !write_event(writer, field.bytes, out)) {
            return HTTP_WATCH_MALFORMED;
        }
    }
    return HTTP_WATCH_PARTIAL;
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
