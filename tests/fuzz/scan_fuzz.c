/* Fuzzes the gateway's parsers for Scan: the request, its page token and the pages of shardhosts.
 *
 * The input is a sequence of chunks, each preceded by its size in one byte: a ScanRequest, a token
 * payload, and then the items and the last key of each shardhost. A payload that is not empty is
 * given a valid envelope and appended to the request. If it starts with a zero byte, the rest is a
 * key, and the token also gets the fingerprint of the request. If it starts with the byte 1, the
 * rest follows that fingerprint in the token of a snapshot.
 *
 * A token must never widen the range. A merged page must be ordered and within the range, and its
 * token must be accepted and must exclude the page's keys. */

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/api/scan_merge.h"
#include "services/gateway/request/token.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

#define INPUTS_MAX 4

static struct nk_bytes read_chunk(struct nk_reader *input)
{
    size_t size = nk_read_u8(input);
    return nk_read_bytes(input, nk_min_size(size, nk_reader_remaining(input)));
}

static bool parse_query(struct nk_bytes message, struct scan_query *query)
{
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    enum nk_err err = scan_query_parse(message, query, &text);
    NK_ASSERT((err == NK_OK) == (text.size == 0));
    if (err != NK_OK) {
        return false;
    }
    struct nk_key_range both = nk_key_range_intersect(query->range, query->remaining);
    NK_ASSERT(nk_bytes_equal(both.start, query->remaining.start));
    NK_ASSERT(nk_bytes_equal(both.end, query->remaining.end));
    NK_ASSERT(query->limit >= 1 && query->limit <= NK_SCAN_ITEMS_MAX);
    return true;
}

/* Writes `request` with its page token replaced to `out`. */
static void replace_token(struct nk_bytes request, struct nk_bytes token, struct nk_buf *out)
{
    Norikv__V1__ScanRequest suffix = NORIKV__V1__SCAN_REQUEST__INIT;
    suffix.page_token = (ProtobufCBinaryData){token.size, (uint8_t *)token.data};
    nk_buf_append(out, request);
    nk_pack(&suffix.base, out);
}

static void forge_token(struct nk_bytes request, struct nk_bytes payload, struct nk_buf *out)
{
    struct scan_query query;
    if (payload.size > 1 && payload.data[0] == 0 && parse_query(request, &query)) {
        query.remaining = (struct nk_key_range){0};
        scan_query_encode_token(&query, nk_bytes_of(payload.data + 1, payload.size - 1), out);
    } else if (payload.size > 1 && payload.data[0] == 1 && parse_query(request, &query)) {
        /* The fingerprint follows the two bytes of a token's header. */
        struct nk_buf model = {0};
        query.remaining = (struct nk_key_range){0};
        scan_query_encode_token(&query, nk_bytes_of_string("k"), &model);
        model.size = 2 + sizeof(uint64_t);
        nk_buf_append(&model, nk_bytes_of(payload.data + 1, payload.size - 1));
        gateway_token_encode(GATEWAY_TOKEN_SNAPSHOT_PAGE,
                             nk_bytes_of(model.data + 2, model.size - 2), out);
        nk_buf_deinit(&model);
    } else if (payload.size > 0) {
        gateway_token_encode(GATEWAY_TOKEN_PAGE, payload, out);
    }
}

static void check_page(struct nk_bytes request, const struct scan_query *query,
                       const Norikv__V1__ScanResponse *page)
{
    struct nk_bytes token = nk_bytes_of(page->next_page_token.data, page->next_page_token.len);
    struct nk_buf message = {0};
    struct scan_query next;
    replace_token(request, token, &message);
    NK_ASSERT(parse_query(nk_buf_bytes(&message), &next));
    NK_ASSERT(page->n_items <= query->limit);
    struct nk_bytes previous = {0};
    for (size_t i = 0; i < page->n_items; i++) {
        struct nk_bytes key = nk_bytes_of(page->items[i]->key.data, page->items[i]->key.len);
        int order = nk_bytes_compare(previous, key);
        NK_ASSERT(i == 0 || (query->reverse ? order > 0 : order < 0));
        NK_ASSERT(nk_key_range_contains(query->remaining, key));
        NK_ASSERT(token.size == 0 || !nk_key_range_contains(next.remaining, key));
        previous = key;
    }
    nk_buf_deinit(&message);
}

static void merge_pages(struct nk_bytes request, const struct scan_query *query,
                        struct nk_reader *input)
{
    struct scan_merge_input inputs[INPUTS_MAX];
    size_t count = 0;
    for (; count < INPUTS_MAX && nk_reader_remaining(input) > 0; count++) {
        inputs[count].items = read_chunk(input);
        inputs[count].last_key = read_chunk(input);
    }
    struct nk_buf packed = {0};
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    if (scan_merge(query, inputs, count, &packed) == NK_OK) {
        /* The merge inspects only the keys, so another field of an item may be malformed. */
        const Norikv__V1__ScanResponse *page = (const void *)nk_unpack(
            &norikv__v1__scan_response__descriptor, nk_buf_bytes(&packed), &arena);
        if (page != NULL) {
            check_page(request, query, page);
        }
    }
    nk_arena_deinit(&arena);
    nk_buf_deinit(&packed);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_reader input = nk_reader_of(nk_bytes_of(data, size));
    struct nk_bytes request = read_chunk(&input);
    struct nk_buf token = {0};
    struct nk_buf message = {0};
    forge_token(request, read_chunk(&input), &token);
    replace_token(request, nk_buf_bytes(&token), &message);
    struct scan_query query;
    if (parse_query(nk_buf_bytes(&message), &query)) {
        merge_pages(nk_buf_bytes(&message), &query, &input);
    }

    /* Chunks are too short to reach the size limits. */
    (void)parse_query(nk_bytes_of(data, size), &query);
    nk_buf_deinit(&message);
    nk_buf_deinit(&token);
    return 0;
}
