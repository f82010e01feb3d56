#include "services/gateway/request/scan_query.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "services/gateway/request/token.h"
#include "services/gateway/request/validation.h"
#include "proto/wire.h"

#define FINGERPRINT_BYTES ((size_t)8)

/* The field numbers of norikv.v1.ScanRequest. */
enum scan_field {
    FIELD_RANGE = 1,
    FIELD_LIMIT,
    FIELD_PAGE_TOKEN,
    FIELD_REVERSE,
    FIELD_KEYS_ONLY,
    FIELD_CONSISTENCY,
    FIELD_SEGMENT,
    FIELD_TOTAL_SEGMENTS,
    FIELD_PREFER_SNAPSHOT,
    FIELD_END,
};

/* Reads the last occurrence of each field. Returns false if the message is malformed. */
static bool read_fields(struct nk_bytes message, struct wire_field out_fields[FIELD_END])
{
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        bool is_bytes = field.number == FIELD_RANGE || field.number == FIELD_PAGE_TOKEN ||
                        field.number == FIELD_CONSISTENCY;
        if (field.number < FIELD_END) {
            if (field.type != (is_bytes ? WIRE_BYTES : WIRE_VARINT) || field.value > UINT32_MAX) {
                return false;
            }
            out_fields[field.number] = field;
        }
    }
    return err == NK_NOT_FOUND;
}

static bool has_one_tag(const struct scan_query *query)
{
    struct nk_bytes tag;
    return nk_routing_key_of_range(query->range, &tag);
}

static uint64_t fingerprint_of(const struct scan_query *query)
{
    uint8_t options[9] = {query->reverse};
    nk_put_u32(options + 1, query->segment);
    nk_put_u32(options + 5, query->total_segments);
    uint64_t hash = nk_xxh64(nk_bytes_of(options, sizeof options), 0);
    return nk_xxh64(query->range.end, nk_xxh64(query->range.start, hash));
}

bool scan_query_set_snapshot(struct scan_query *query, struct nk_bytes node,
                             struct nk_bytes snapshot)
{
    if (node.size == 0 || node.size > NK_NODE_ID_BYTES_MAX || memchr(node.data, 0, node.size) ||
        snapshot.size == 0 || snapshot.size > SCAN_SNAPSHOT_BYTES_MAX) {
        return false;
    }
    memcpy(query->snapshot_node, node.data, node.size);
    query->snapshot_node[node.size] = '\0';
    query->snapshot = snapshot;
    query->is_snapshot = true;
    return true;
}

/* Removes a field with a size prefix from the start of *bytes. Returns an empty field if it is
 * truncated. */
static struct nk_bytes take_sized_field(struct nk_bytes *bytes)
{
    if (bytes->size == 0 || bytes->data[0] >= bytes->size) {
        return (struct nk_bytes){0};
    }
    struct nk_bytes field = nk_bytes_of(bytes->data + 1, bytes->data[0]);
    *bytes = nk_bytes_of(field.data + field.size, bytes->size - 1 - field.size);
    return field;
}

static void append_sized_field(struct nk_buf *out, struct nk_bytes field)
{
    nk_buf_append_u8(out, (uint8_t)field.size);
    nk_buf_append(out, field);
}

/* Removes the snapshot from the start of *bytes. Returns false if it is invalid for the query. */
static bool take_snapshot_fields(struct scan_query *query, struct nk_bytes *bytes)
{
    struct nk_bytes node = take_sized_field(bytes);
    struct nk_bytes snapshot = take_sized_field(bytes);
    return has_one_tag(query) && scan_query_set_snapshot(query, node, snapshot);
}

/* Removes the keys up to the token's position from query->remaining. */
static enum nk_err apply_token(struct scan_query *query, struct nk_bytes token,
                               struct nk_text *text)
{
    bool has_snapshot = gateway_token_has_kind(token, GATEWAY_TOKEN_SNAPSHOT_PAGE);
    struct nk_bytes payload;
    enum nk_err err = gateway_token_decode(
        has_snapshot ? GATEWAY_TOKEN_SNAPSHOT_PAGE : GATEWAY_TOKEN_PAGE, token, &payload, text);
    if (err != NK_OK) {
        return err;
    }
    if (payload.size <= FINGERPRINT_BYTES) {
        return gateway_token_reject(GATEWAY_TOKEN_PAGE, text);
    }
    if (nk_get_u64(payload.data) != fingerprint_of(query)) {
        nk_text_add(text, "page_token belongs to another scan; the range, the direction and the "
                          "segment must not change between pages");
        return NK_INVALID;
    }
    struct nk_bytes last_key =
        nk_bytes_of(payload.data + FINGERPRINT_BYTES, payload.size - FINGERPRINT_BYTES);
    if ((has_snapshot && !take_snapshot_fields(query, &last_key)) || last_key.size == 0 ||
        last_key.size > NK_KEY_BYTES_MAX || !nk_key_range_contains(query->range, last_key)) {
        return gateway_token_reject(GATEWAY_TOKEN_PAGE, text);
    }
    struct nk_key_range following = {0};
    if (query->reverse) {
        following.end = last_key;
    } else {
        following.start = nk_key_range_of_key(last_key, &query->resume_key).end;
    }
    query->remaining = nk_key_range_intersect(query->range, following);
    return NK_OK;
}

enum nk_err scan_query_parse(struct nk_bytes message, struct scan_query *query,
                             struct nk_text *text)
{
    struct wire_field fields[FIELD_END] = {{0}};
    if (!read_fields(message, fields)) {
        nk_text_add(text, "the request is not a valid ScanRequest message");
        return NK_INVALID;
    }
    struct nk_bytes consistency = fields[FIELD_CONSISTENCY].bytes;
    enum nk_err err =
        gateway_validate_range(fields[FIELD_RANGE].bytes, &query->prefix_end, &query->range, text);
    if (err == NK_OK) {
        err = gateway_validate_consistency(consistency, &query->any_replica, text);
    }
    if (err != NK_OK) {
        return err;
    }
    struct nk_text name;
    nk_text_init(&name, query->consistency, sizeof query->consistency);
    nk_text_add_bytes(&name, consistency);

    uint64_t limit = fields[FIELD_LIMIT].value;
    query->limit =
        (uint32_t)(limit == 0 ? NK_SCAN_ITEMS_DEFAULT : nk_min_u64(limit, NK_SCAN_ITEMS_MAX));
    query->reverse = fields[FIELD_REVERSE].value != 0;
    query->keys_only = fields[FIELD_KEYS_ONLY].value != 0;
    query->segment = (uint32_t)fields[FIELD_SEGMENT].value;
    query->total_segments = (uint32_t)nk_max_u64(fields[FIELD_TOTAL_SEGMENTS].value, 1);
    if (query->segment >= query->total_segments) {
        nk_text_printf(text, "segment is %u; it must be less than total_segments, which is %u",
                       query->segment, (uint32_t)fields[FIELD_TOTAL_SEGMENTS].value);
        return NK_INVALID;
    }
    query->remaining = query->range;
    query->continued = fields[FIELD_PAGE_TOKEN].bytes.size > 0;
    query->prefer_snapshot =
        fields[FIELD_PREFER_SNAPSHOT].value != 0 && !query->continued && has_one_tag(query);
    query->is_snapshot = false;
    query->snapshot = (struct nk_bytes){0};
    query->snapshot_node[0] = '\0';
    return query->continued ? apply_token(query, fields[FIELD_PAGE_TOKEN].bytes, text) : NK_OK;
}

void scan_query_encode_token(const struct scan_query *query, struct nk_bytes last_key,
                             struct nk_buf *out)
{
    NK_ASSERT(last_key.size > 0 && last_key.size <= NK_KEY_BYTES_MAX);
    NK_ASSERT(nk_key_range_contains(query->remaining, last_key));
    bool has_snapshot = query->snapshot.size > 0;
    struct nk_buf payload = {0};
    nk_put_u64(nk_buf_extend(&payload, FINGERPRINT_BYTES), fingerprint_of(query));
    if (has_snapshot) {
        append_sized_field(&payload, nk_bytes_of_string(query->snapshot_node));
        append_sized_field(&payload, query->snapshot);
    }
    nk_buf_append(&payload, last_key);
    gateway_token_encode(has_snapshot ? GATEWAY_TOKEN_SNAPSHOT_PAGE : GATEWAY_TOKEN_PAGE,
                         nk_buf_bytes(&payload), out);
    nk_buf_deinit(&payload);
}
