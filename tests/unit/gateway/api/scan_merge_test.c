/* Tests that paging through the merged pages of several shardhosts returns every key once. */

#include <criterion/criterion.h>

#include "common/base/prng.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/api/scan_merge.h"

TestSuite(gateway_scan_merge, .timeout = 60);

#define HOSTS 4
#define KEYS  256

/* Each key is one byte. `names` holds all of them. */
struct model {
    uint8_t names[KEYS];
    uint8_t hosts[KEYS];
    bool live[KEYS];
    struct nk_prng prng;
};

static void append_item(struct nk_bytes key, struct nk_buf *out)
{
    Norikv__V1__KeyValue item = NORIKV__V1__KEY_VALUE__INIT;
    item.key = (ProtobufCBinaryData){key.size, (uint8_t *)key.data};
    Norikv__V1__KeyValue *items[] = {&item};
    Norikv__V1__ScanResponse response = NORIKV__V1__SCAN_RESPONSE__INIT;
    response.items = items;
    response.n_items = 1;
    nk_pack(&response.base, out);
}

static void parse_query(struct nk_bytes message, struct scan_query *query)
{
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    cr_assert_eq(scan_query_parse(message, query, &text), NK_OK, "%s", memory);
}

/* Responds like a shardhost that stops after a random number of live or deleted keys. */
static struct scan_merge_input read_host(struct model *model, const struct scan_query *query,
                                         uint8_t host, struct nk_buf *items)
{
    struct nk_bytes last_key = {0};
    uint64_t left = nk_prng_between(&model->prng, 1, 30);
    nk_buf_clear(items);
    for (size_t i = 0; i < KEYS && last_key.size == 0; i++) {
        size_t number = query->reverse ? KEYS - 1 - i : i;
        struct nk_bytes key = nk_bytes_of(&model->names[number], 1);
        if (model->hosts[number] == host && nk_key_range_contains(query->remaining, key)) {
            if (model->live[number]) {
                append_item(key, items);
            }
            last_key = --left == 0 ? key : last_key;
        }
    }
    return (struct scan_merge_input){nk_buf_bytes(items), last_key};
}

/* Appends the keys of all pages to `out`. */
static void read_pages(struct model *model, Norikv__V1__ScanRequest request, struct nk_buf *out)
{
    struct nk_buf items[HOSTS] = {{0}};
    struct nk_buf message = {0};
    struct nk_buf packed = {0};
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 0);
    do {
        struct scan_query query;
        nk_buf_clear(&message);
        nk_pack(&request.base, &message);
        parse_query(nk_buf_bytes(&message), &query);
        struct scan_merge_input inputs[HOSTS];
        for (uint8_t host = 0; host < HOSTS; host++) {
            inputs[host] = read_host(model, &query, host, &items[host]);
        }
        nk_buf_clear(&packed);
        cr_assert_eq(scan_merge(&query, inputs, HOSTS, &packed), NK_OK);
        const Norikv__V1__ScanResponse *page = (const void *)nk_unpack(
            &norikv__v1__scan_response__descriptor, nk_buf_bytes(&packed), &arena);
        cr_assert_not_null(page);
        cr_assert_leq(page->n_items, request.limit);
        for (size_t i = 0; i < page->n_items; i++) {
            nk_buf_append(out, nk_bytes_of(page->items[i]->key.data, page->items[i]->key.len));
        }
        request.page_token = page->next_page_token;
    } while (request.page_token.len > 0);
    for (size_t host = 0; host < HOSTS; host++) {
        nk_buf_deinit(&items[host]);
    }
    nk_buf_deinit(&message);
    nk_buf_deinit(&packed);
    nk_arena_deinit(&arena);
}

Test(gateway_scan_merge, pages_return_every_live_key_once_and_in_order)
{
    struct model model;
    nk_prng_init(&model.prng, 1);
    for (size_t round = 0; round < 300; round++) {
        for (size_t i = 0; i < KEYS; i++) {
            model.names[i] = (uint8_t)i;
            model.hosts[i] = (uint8_t)nk_prng_below(&model.prng, 1 + round % HOSTS);
            model.live[i] = nk_prng_below(&model.prng, 1 + round % 7) == 0;
        }
        size_t start = (size_t)nk_prng_below(&model.prng, KEYS / 2);
        size_t end = (size_t)nk_prng_between(&model.prng, start, KEYS - 1);
        Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
        range.start = (ProtobufCBinaryData){1, &model.names[start]};
        range.end = (ProtobufCBinaryData){1, &model.names[end]};
        Norikv__V1__ScanRequest request = NORIKV__V1__SCAN_REQUEST__INIT;
        request.range = &range;
        request.reverse = nk_prng_below(&model.prng, 2) == 0;
        request.limit = (uint32_t)nk_prng_between(&model.prng, 1, 40);
        struct nk_buf expected = {0};
        for (size_t i = start; i < end; i++) {
            size_t number = request.reverse ? start + end - 1 - i : i;
            if (model.live[number]) {
                nk_buf_append_u8(&expected, (uint8_t)number);
            }
        }
        struct nk_buf found = {0};
        read_pages(&model, request, &found);
        cr_assert(nk_bytes_equal(nk_buf_bytes(&found), nk_buf_bytes(&expected)), "round %zu",
                  round);
        nk_buf_deinit(&found);
        nk_buf_deinit(&expected);
    }
}

Test(gateway_scan_merge, rejects_invalid_inputs)
{
    /* Each string lists the one-byte keys of an input. The range is ["b", "y"). */
    static const struct {
        const char *keys[2];
        const char *last_key;
        enum nk_err err;
    } cases[] = {
        {{"bd", "cx"}, "d", NK_OK},   {{"db", ""}, "", NK_CORRUPT}, {{"bd", "d"}, "", NK_CORRUPT},
        {{"ab", ""}, "", NK_CORRUPT}, {{"b", "y"}, "", NK_CORRUPT}, {{"b", "c"}, "z", NK_CORRUPT},
    };
    struct scan_query query;
    parse_query(nk_bytes_of_string("\x0a\x06\x12\x01"
                                   "b\x1a\x01y"),
                &query);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_buf items[2] = {{0}};
        struct scan_merge_input inputs[2];
        for (size_t k = 0; k < 2; k++) {
            for (const char *key = cases[i].keys[k]; *key != '\0'; key++) {
                append_item(nk_bytes_of(key, 1), &items[k]);
            }
            inputs[k] = (struct scan_merge_input){.items = nk_buf_bytes(&items[k])};
        }
        inputs[0].last_key = nk_bytes_of_string(cases[i].last_key);
        struct nk_buf page = {0};
        cr_expect_eq(scan_merge(&query, inputs, 2, &page), cases[i].err, "case %zu", i);
        nk_buf_deinit(&page);
        nk_buf_deinit(&items[0]);
        nk_buf_deinit(&items[1]);
    }
}
