#include "services/gateway/watch/messages.h"

#include "proto/frame.h"
#include "services/gateway/request/range.h"
#include "services/gateway/request/validation.h"
#include "proto/wire.h"

/* The field numbers of the messages in proto/norikv/v1/kv.proto. */
enum request_field {
    REQUEST_KEY = 1,
    REQUEST_RANGE,
    REQUEST_SEND_INITIAL_STATE,
    REQUEST_RESUME_TOKEN,
    REQUEST_KEYS_ONLY,
    REQUEST_HEARTBEAT_INTERVAL_MS,
    REQUEST_FIELD_END,
};
enum lock_field { LOCK_KEY = 1, LOCK_HEARTBEAT_INTERVAL_MS };
enum heartbeat_field { HEARTBEAT_INTERVAL_MS = 1 };
enum response_field { RESPONSE_EVENTS = 1, RESPONSE_SYNCED, RESPONSE_RESUME_TOKEN };
enum event_field { EVENT_TYPE = 1, EVENT_KEY_VALUE };
enum key_value_field { KEY_VALUE_KEY = 1, KEY_VALUE_VALUE };

/* Bounds the request of a lock wait or a Heartbeat stream, which stays in memory. */
#define SMALL_REQUEST_BYTES_MAX (NK_KEY_BYTES_MAX + NK_KIB)

/* ---- Requests ---- */

/* Reads the last occurrence of each field. Element 0 receives the last member of `target`. */
static bool read_request(struct nk_bytes message, struct wire_field out_fields[REQUEST_FIELD_END])
{
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        if (field.number >= REQUEST_FIELD_END) {
            continue;
        }
        bool is_number =
            field.number == REQUEST_SEND_INITIAL_STATE || field.number >= REQUEST_KEYS_ONLY;
        if (field.type != (is_number ? WIRE_VARINT : WIRE_BYTES)) {
            return false;
        }
        out_fields[field.number <= REQUEST_RANGE ? 0 : field.number] = field;
    }
    return err == NK_NOT_FOUND;
}

static enum nk_err decode_target(const struct wire_field *target, size_t key_bytes_max,
                                 struct nk_key_bound *storage, struct nk_key_range *out_range,
                                 struct nk_text *text)
{
    if (target->number == REQUEST_KEY) {
        enum nk_err err = gateway_validate_key(target->bytes, key_bytes_max, text);
        if (err == NK_OK) {
            *out_range = nk_key_range_of_key(target->bytes, storage);
        }
        return err;
    }
    if (target->number != REQUEST_RANGE) {
        nk_text_add(text, "a watch requires a key or a range; an empty range selects all keys");
        return NK_INVALID;
    }
    enum nk_err err = gateway_validate_range(target->bytes, storage, out_range, text);
    if (err == NK_OK && nk_key_range_is_empty(*out_range)) {
        nk_text_add(text, "range can contain no keys; check prefix, start and end");
        return NK_INVALID;
    }
    return err;
}

enum nk_err watch_request_decode(struct nk_bytes message, size_t key_bytes_max,
                                 struct nk_key_bound *storage, struct watch_request *out_request,
                                 struct nk_text *text)
{
    struct wire_field fields[REQUEST_FIELD_END] = {{0}};
    if (!read_request(message, fields)) {
        nk_text_add(text, GATEWAY_MALFORMED_TEXT);
        return NK_INVALID;
    }
    struct nk_bytes token = fields[REQUEST_RESUME_TOKEN].bytes;
    struct watch_request request = {
        .send_initial_state = fields[REQUEST_SEND_INITIAL_STATE].value != 0,
        .keys_only = fields[REQUEST_KEYS_ONLY].value != 0,
        .resumes = token.size > 0,
    };
    if (request.resumes && request.send_initial_state) {
        nk_text_add(text, "send_initial_state cannot be combined with resume_token");
        return NK_INVALID;
    }
    enum nk_err err = decode_target(&fields[0], key_bytes_max, storage, &request.range, text);
    if (err == NK_OK && request.resumes) {
        err = resume_token_decode(token, &request.token, &request.cursors, text);
    }
    if (err == NK_OK) {
        *out_request = request;
    }
    return err;
}

/* Reads the last occurrence of a field, if it occurs. Returns false if the message is malformed or
 * the field has another type. */
static bool read_field(struct nk_bytes message, uint32_t number, bool is_number,
                       struct wire_field *out_field)
{
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        if (field.number != number) {
            continue;
        }
        if (field.type != (is_number ? WIRE_VARINT : WIRE_BYTES)) {
            return false;
        }
        *out_field = field;
    }
    return err == NK_NOT_FOUND;
}

static enum nk_err validate_small_request(struct nk_bytes message, uint32_t interval_field,
                                          struct nk_text *text)
{
    if (message.size > SMALL_REQUEST_BYTES_MAX) {
        nk_text_printf(text, "the request has %zu bytes; the limit is %zu", message.size,
                       (size_t)SMALL_REQUEST_BYTES_MAX);
        return NK_TOO_LARGE;
    }
    if (!read_field(message, interval_field, true, &(struct wire_field){0})) {
        nk_text_add(text, GATEWAY_MALFORMED_TEXT);
        return NK_INVALID;
    }
    return NK_OK;
}

enum nk_err lock_request_decode(struct nk_bytes message, size_t key_bytes_max,
                                struct nk_bytes *out_key, struct nk_text *text)
{
    struct wire_field key = {0};
    enum nk_err err = validate_small_request(message, LOCK_HEARTBEAT_INTERVAL_MS, text);
    if (err == NK_OK && !read_field(message, LOCK_KEY, false, &key)) {
        nk_text_add(text, GATEWAY_MALFORMED_TEXT);
        err = NK_INVALID;
    }
    if (err == NK_OK) {
        err = gateway_validate_key(key.bytes, key_bytes_max, text);
    }
    if (err == NK_OK) {
        *out_key = key.bytes;
    }
    return err;
}

enum nk_err heartbeat_request_validate(struct nk_bytes message, struct nk_text *text)
{
    return validate_small_request(message, HEARTBEAT_INTERVAL_MS, text);
}

uint32_t watch_heartbeat_interval_ms(enum gateway_watch_kind kind, struct nk_bytes message)
{
    static const uint32_t numbers[] = {
        [GATEWAY_WATCH_KEYS] = REQUEST_HEARTBEAT_INTERVAL_MS,
        [GATEWAY_WATCH_LOCK] = LOCK_HEARTBEAT_INTERVAL_MS,
        [GATEWAY_WATCH_HEARTBEAT] = HEARTBEAT_INTERVAL_MS,
    };
    struct wire_field field = {0};
    return read_field(message, numbers[kind], true, &field) ? (uint32_t)field.value : 0;
}

/* ---- Events ---- */

static bool read_key_value(struct watch_event *event)
{
    size_t position = 0;
    size_t start = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(event->key_value, &position, &field)) == NK_OK) {
        if (field.number == KEY_VALUE_KEY && field.type == WIRE_BYTES) {
            event->key = field.bytes;
        } else if (field.number == KEY_VALUE_VALUE) {
            event->value_offset = start;
            event->value_size = position - start;
        }
        start = position;
    }
    return err == NK_NOT_FOUND && event->key.size > 0;
}

enum nk_err watch_event_next(struct nk_bytes events, size_t *position,
                             struct watch_event *out_event)
{
    struct wire_field outer;
    enum nk_err err = wire_next(events, position, &outer);
    if (err != NK_OK) {
        return err;
    }
    if (outer.number != RESPONSE_EVENTS || outer.type != WIRE_BYTES) {
        return NK_INVALID;
    }
    struct watch_event event = {0};
    size_t inner_position = 0;
    struct wire_field field;
    while ((err = wire_next(outer.bytes, &inner_position, &field)) == NK_OK) {
        if (field.number == EVENT_TYPE && field.type == WIRE_VARINT) {
            event.type = field.value;
        } else if (field.number == EVENT_KEY_VALUE && field.type == WIRE_BYTES) {
            event.key_value = field.bytes;
        }
    }
    if (err != NK_NOT_FOUND || !read_key_value(&event)) {
        return NK_INVALID;
    }
    *out_event = event;
    return NK_OK;
}

static bool is_valid_entry(const Norikv__Internal__V1__WatchEntry *entry, uint32_t total_shards)
{
    struct nk_bytes events = nk_bytes_of(entry->events.data, entry->events.len);
    size_t position = 0;
    struct watch_event event;
    enum nk_err err;
    do {
        err = watch_event_next(events, &position, &event);
    } while (err == NK_OK);
    return err == NK_NOT_FOUND && events.size <= NK_WATCH_ENTRY_BYTES_MAX &&
           entry->shard < total_shards && entry->index != UINT64_MAX;
}

const watch_poll_response *watch_poll_response_decode(struct nk_bytes message,
                                                      uint32_t total_shards, struct nk_arena *arena)
{
    const watch_poll_response *response = (const watch_poll_response *)nk_unpack(
        &norikv__internal__v1__watch_poll_response__descriptor, message, arena);
    bool valid = response != NULL && response->n_shard == response->n_cursor;
    for (size_t i = 0; valid && i < response->n_entries; i++) {
        valid = is_valid_entry(response->entries[i], total_shards);
    }
    for (size_t i = 0; valid && i < response->n_shard; i++) {
        valid = response->shard[i] < total_shards && response->cursor[i] != UINT64_MAX;
    }
    for (size_t i = 0; valid && i < response->n_reports; i++) {
        valid = response->reports[i]->shard < total_shards;
    }
    return valid ? response : NULL;
}

/* ---- Responses ---- */

void watch_response_add_event(struct nk_buf *response, const struct watch_event *event,
                              bool keys_only)
{
    struct nk_bytes key_value = event->key_value;
    size_t omitted_size = keys_only ? event->value_size : 0;
    size_t kept_size = key_value.size - omitted_size;
    uint8_t headers[2 * WIRE_HEADER_BYTES_MAX];
    size_t headers_size = 0;
    if (event->type != 0) {
        headers_size = wire_put_header(headers, EVENT_TYPE, WIRE_VARINT, event->type);
    }
    headers_size += wire_put_header(headers + headers_size, EVENT_KEY_VALUE, WIRE_BYTES, kept_size);
    wire_add_header(response, RESPONSE_EVENTS, WIRE_BYTES, headers_size + kept_size);
    nk_buf_append(response, nk_bytes_of(headers, headers_size));
    nk_buf_append(response, nk_bytes_of(key_value.data, event->value_offset));
    nk_buf_append(response, nk_bytes_of(key_value.data + event->value_offset + omitted_size,
                                        kept_size - event->value_offset));
}

void watch_response_add_synced(struct nk_buf *response)
{
    wire_add_header(response, RESPONSE_SYNCED, WIRE_VARINT, 1);
}

void watch_response_add_token(struct nk_buf *response, struct nk_bytes token)
{
    wire_add_header(response, RESPONSE_RESUME_TOKEN, WIRE_BYTES, token.size);
    nk_buf_append(response, token);
}
