/* Tests what a real shardhost does not produce on demand: partial pages, failures between pages and
 * lost replies. The system tests compare the ordinary results with those of etcd. */

#include <criterion/criterion.h>

#include "services/gateway/etcd/range_stream.h"
#include "services/gateway/request/status.h"
#include "tests/unit/gateway/etcd/rig.h"

static struct etcd_rig rig;
static struct etcd_rig_call call;

static void open_rig(void)
{
    etcd_rig_open(&rig);
    call.request.charge = test_connection_charge(&rig.connection, 0);
}

static void close_rig(void)
{
    etcd_rig_end(&call);
    etcd_rig_close(&rig);
}

TestSuite(etcd_calls, .init = open_rig, .fini = close_rig, .timeout = 20);

struct page {
    /* One character for each key, or NULL if the result has no page. */
    const char *keys;
    const char *next_key;
    int64_t count;
    uint64_t remaining_bytes;
    uint32_t deleted;
};

/* Answers a transaction of one operation at the position {8, 0}. */
static void reply_with_page(struct page model)
{
    ProtobufCBinaryData keys[8];
    keyspace_page page = KEYSPACE_PB(PAGE__INIT);
    for (; model.keys != NULL && model.keys[page.n_kvs] != '\0'; page.n_kvs++) {
        etcd_key_value key = MVCCPB__KEY_VALUE__INIT;
        key.key = nk_binary_of(nk_bytes_of(&model.keys[page.n_kvs], 1));
        keys[page.n_kvs] = etcd_rig_pack_key(&rig, &key);
    }
    page.kvs = keys;
    page.next_key = binary_of_string(model.next_key != NULL ? model.next_key : "");
    page.count = model.count;
    page.remaining_bytes = model.remaining_bytes;
    keyspace_position position = KEYSPACE_PB(POSITION__INIT);
    position.revision = 8;
    keyspace_result result = KEYSPACE_PB(RESULT__INIT);
    result.position = &position;
    result.deleted = model.deleted;
    result.page = model.keys != NULL ? &page : NULL;
    keyspace_response response = KEYSPACE_PB(RESPONSE__INIT);
    response.revision = 7;
    response.results = (keyspace_result *[]){&result};
    response.n_results = 1;
    etcd_rig_reply(&rig, 0, NK_OK, &response);
}

static etcd_range_request range_request(void)
{
    etcd_range_request request = ETCD_PB(RANGE_REQUEST__INIT);
    request.key = binary_of_string("a");
    request.range_end = binary_of_string("z");
    return request;
}

static void start_deletion(void)
{
    Etcdserverpb__DeleteRangeRequest request = ETCD_PB(DELETE_RANGE_REQUEST__INIT);
    request.key = binary_of_string("a");
    request.range_end = binary_of_string("z");
    request.prev_kv = true;
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_DELETE_RANGE, &request.base);
}

static const keyspace_op *requested_op(void)
{
    cr_assert_eq(rig.request_count, 1);
    return rig.requests[0].read->txn->ops[0];
}

static const void *response_as(const ProtobufCMessageDescriptor *type)
{
    cr_assert(call.is_done);
    cr_assert_eq(call.request.err, NK_OK, "%s", call.request.text);
    return nk_unpack(type, nk_buf_bytes(&call.response), &rig.arena);
}

static void expect_keys(etcd_key_value *const *keys, size_t count, const char *expected)
{
    cr_assert_eq(count, strlen(expected));
    for (size_t i = 0; i < count; i++) {
        cr_expect_eq(keys[i]->key.data[0], expected[i]);
    }
}

static void expect_error(enum nk_err err, const char *text)
{
    cr_assert(call.is_done);
    struct etcd_error error = etcd_error_for_client(ETCD_ERROR(call.request.err, call.request.text),
                                                    &call.request.caller);
    cr_expect_eq(error.err, err);
    cr_expect_not_null(strstr(error.text, text), "%s", error.text);
    cr_expect_eq(rig.request_count, 0);
}

Test(etcd_calls, every_kind_of_unavailability_has_a_message_of_etcd)
{
    static const enum nk_err errors[] = {NK_UNAVAILABLE, NK_QUARANTINED, NK_RESTORING,
                                         NK_AWAITING_RESTORE};
    for (size_t i = 0; i < NK_COUNT_OF(errors); i++) {
        gateway_request_set_error(&call.request, errors[i], "the reason");
        call.is_done = true;
        expect_error(NK_UNAVAILABLE, "etcdserver: no leader");
    }
    gateway_dispatcher_reject_stopping(&call.request);
    expect_error(NK_UNAVAILABLE, "etcdserver: server stopped");
}

Test(etcd_calls, reads_further_pages_at_the_position_of_the_first)
{
    etcd_range_request request = range_request();
    request.limit = 5;
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_RANGE, &request.base);
    reply_with_page((struct page){"ab", "c", .count = 9, .remaining_bytes = NK_MIB});
    cr_expect_geq(budget_used_bytes(rig.budget), 2 * NK_MIB);
    cr_expect_eq(requested_op()->position->revision, 8);
    cr_expect_eq(requested_op()->range->key.data[0], 'c');
    cr_expect_eq(requested_op()->range->limit, 3);
    cr_expect(requested_op()->skip_count);
    reply_with_page((struct page){"", .next_key = "d"});
    reply_with_page((struct page){.keys = "def"});
    const Etcdserverpb__RangeResponse *response =
        response_as(&etcdserverpb__range_response__descriptor);
    expect_keys(response->kvs, response->n_kvs, "abdef");
    cr_expect_eq(response->count, 9);
    cr_expect_eq(response->header->revision, 7);
}

/* Requests the next page of a RangeStream for the keys from "a" to "z". */
static void request_page(struct etcd_range_cursor *cursor, int64_t limit)
{
    etcd_range_request request = range_request();
    request.limit = limit;
    struct nk_charge *charge = call.request.charge;
    etcd_rig_end(&call);
    call.request.charge = charge;
    call.request.range_cursor = cursor;
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_RANGE_STREAM, &request.base);
}

static const Etcdserverpb__RangeResponse *expect_page(const char *keys)
{
    const Etcdserverpb__RangeStreamResponse *response =
        response_as(&etcdserverpb__range_stream_response__descriptor);
    expect_keys(response->range_response->kvs, response->range_response->n_kvs, keys);
    return response->range_response;
}

Test(etcd_calls, a_stream_without_a_limit_needs_no_count_from_the_shardhost)
{
    struct etcd_range_cursor cursor = {};
    request_page(&cursor, 0);
    cr_expect(requested_op()->skip_count);
    reply_with_page((struct page){.keys = "ab", .next_key = "c"});
    cr_expect_null(expect_page("ab")->header);
    request_page(&cursor, 0);
    reply_with_page((struct page){.keys = "", .next_key = "d"});
    cr_expect_eq(expect_page("")->count, 0);
    cr_expect_not(cursor.is_complete);
    request_page(&cursor, 0);
    cr_expect_eq(requested_op()->range->revision, 7);
    cr_expect_eq(requested_op()->range->key.data[0], 'd');
    reply_with_page((struct page){.keys = "d"});
    cr_expect_eq(expect_page("d")->count, 3);
    cr_expect(cursor.is_complete);
}

Test(etcd_calls, a_stream_with_a_limit_counts_its_range_once)
{
    struct etcd_range_cursor cursor = {};
    request_page(&cursor, 3);
    cr_expect_not(requested_op()->skip_count);
    reply_with_page((struct page){.keys = "ab", .next_key = "c", .count = 9});
    request_page(&cursor, 3);
    cr_expect(requested_op()->skip_count);
    cr_expect_eq(requested_op()->range->limit, 1);
    reply_with_page((struct page){.keys = "c"});
    cr_expect_eq(expect_page("c")->count, 9);
}

Test(etcd_calls, a_stream_does_not_continue_in_another_keyspace)
{
    struct etcd_range_cursor cursor = {};
    request_page(&cursor, 0);
    reply_with_page((struct page){.keys = "a", .next_key = "b"});
    struct etcd_range_cursor other_name = cursor;
    other_name.keyspace[0] = 'x';
    request_page(&other_name, 0);
    expect_error(NK_DENIED, "etcdserver: permission denied");
    cursor.keyspace_id++;
    request_page(&cursor, 0);
    expect_error(NK_DENIED, "etcdserver: permission denied");
}

Test(etcd_calls, a_stream_rejects_an_invalid_page)
{
    char long_key[NK_KEYSPACE_KEY_BYTES_MAX + 2] = {};
    memset(long_key, 'k', sizeof long_key - 1);
    const struct page pages[] = {{.keys = NULL}, {.keys = "a", .next_key = long_key}};
    for (size_t i = 0; i < NK_COUNT_OF(pages); i++) {
        struct etcd_range_cursor cursor = {};
        request_page(&cursor, 0);
        reply_with_page(pages[i]);
        cr_expect(call.is_done && call.request.err == NK_CORRUPT);
    }
}

Test(etcd_calls, sorts_all_pages_before_it_applies_the_limit)
{
    etcd_range_request request = range_request();
    request.limit = 3;
    request.sort_order = ETCD_PB(RANGE_REQUEST__SORT_ORDER__DESCEND);
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_RANGE, &request.base);
    cr_expect_eq(requested_op()->range->limit, 0);
    reply_with_page((struct page){"abc", "d", .count = 5});
    reply_with_page((struct page){.keys = "de"});
    const Etcdserverpb__RangeResponse *response =
        response_as(&etcdserverpb__range_response__descriptor);
    expect_keys(response->kvs, response->n_kvs, "edc");
    cr_expect(response->more);
}

/* Answers a range with `count` keys in pages of 1 MiB. Key i is the big-endian number i, its
 * version is a pseudorandom number below 100, and its value has `value_bytes`. */
static void reply_with_keys(uint32_t count, size_t value_bytes)
{
    uint8_t *value = memset(nk_arena_alloc(&rig.arena, value_bytes), 'v', value_bytes);
    for (uint32_t next = 0; next < count;) {
        keyspace_page page = KEYSPACE_PB(PAGE__INIT);
        size_t page_count = NK_MIB / (value_bytes + 16);
        page.kvs = nk_arena_alloc(&rig.arena, page_count * sizeof *page.kvs);
        for (; next < count && page.n_kvs < page_count; next++) {
            etcd_key_value key = MVCCPB__KEY_VALUE__INIT;
            uint8_t name[] = {0, (uint8_t)(next >> 16), (uint8_t)(next >> 8), (uint8_t)next};
            key.key = (ProtobufCBinaryData){sizeof name, name};
            key.value = (ProtobufCBinaryData){value_bytes, value};
            key.version = next * 2654435761U % 100;
            page.kvs[page.n_kvs++] = etcd_rig_pack_key(&rig, &key);
        }
        page.next_key = binary_of_string(next < count ? "b" : "");
        page.count = count;
        keyspace_result result = KEYSPACE_PB(RESULT__INIT);
        result.page = &page;
        keyspace_response response = KEYSPACE_PB(RESPONSE__INIT);
        response.results = (keyspace_result *[]){&result};
        response.n_results = 1;
        rig.steps_max = 1;
        etcd_rig_reply(&rig, 0, NK_OK, &response);
    }
}

/* Returns the number of further steps that the call needs. */
static size_t count_ticks(void)
{
    size_t count = 0;
    for (; !call.is_done; count++) {
        cr_assert_eq(gateway_scheduler_run(&rig.scheduler, 1, UINT64_MAX), 1);
    }
    return count;
}

Test(etcd_calls, packs_a_large_response_in_several_iterations)
{
    etcd_range_request request = range_request();
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_RANGE, &request.base);
    reply_with_keys(24, 1000000);
    cr_expect_geq(count_ticks(), 3);
    const Etcdserverpb__RangeResponse *response =
        response_as(&etcdserverpb__range_response__descriptor);
    cr_assert_eq(response->n_kvs, 24);
    cr_expect_eq(response->count, 24);
    for (size_t i = 0; i < response->n_kvs; i++) {
        cr_expect(response->kvs[i]->key.data[3] == i && response->kvs[i]->value.len == 1000000);
    }
}

Test(etcd_calls, sorts_many_keys_in_several_iterations)
{
    etcd_range_request request = range_request();
    request.limit = 50000;
    request.keys_only = true;
    request.sort_target = ETCD_PB(RANGE_REQUEST__SORT_TARGET__VERSION);
    request.sort_order = ETCD_PB(RANGE_REQUEST__SORT_ORDER__DESCEND);
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_RANGE, &request.base);
    reply_with_keys(50001, 1);
    cr_expect_geq(count_ticks(), 10);
    const Etcdserverpb__RangeResponse *response =
        response_as(&etcdserverpb__range_response__descriptor);
    cr_assert_eq(response->n_kvs, 50000);
    cr_expect(response->more);
    bool is_sorted = true;
    for (size_t i = 1; i < response->n_kvs; i++) {
        const etcd_key_value *a = response->kvs[i - 1];
        const etcd_key_value *b = response->kvs[i];
        is_sorted &= b->value.len == 0 &&
                     (a->version != b->version ? a->version > b->version
                                               : memcmp(a->key.data, b->key.data, 4) < 0);
    }
    cr_expect(is_sorted);
}

Test(etcd_calls, a_call_can_be_canceled_between_two_slices)
{
    etcd_range_request request = range_request();
    request.sort_target = ETCD_PB(RANGE_REQUEST__SORT_TARGET__VERSION);
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_RANGE, &request.base);
    reply_with_keys(50000, 1);
    cr_assert_not(call.is_done);
    cr_expect_geq(budget_used_bytes(rig.budget), 50000 * sizeof(etcd_key_value));
    etcd_rig_end(&call);
    cr_expect(gateway_scheduler_is_idle(&rig.scheduler));
}

Test(etcd_calls, rejects_a_response_that_exceeds_half_of_the_budget)
{
    etcd_range_request request = range_request();
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_RANGE, &request.base);
    reply_with_page((struct page){"a", "b", .remaining_bytes = ETCD_RIG_BYTES_MAX / 2});
    expect_error(NK_RESPONSE_FULL, "grpc: trying to send message larger than max");
}

Test(etcd_calls, does_not_shorten_a_response_that_has_no_memory)
{
    etcd_range_request request = range_request();
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_RANGE, &request.base);
    struct nk_charge *other = test_connection_charge(&rig.connection, ETCD_RIG_BYTES_MAX / 2);
    reply_with_page((struct page){"a", "b", .remaining_bytes = ETCD_RIG_BYTES_MAX / 3});
    expect_error(NK_BUSY, "etcdserver: too many requests");
    nk_charge_close(other);
}

Test(etcd_calls, reads_the_previous_values_that_a_write_has_omitted)
{
    start_deletion();
    reply_with_page((struct page){.deleted = 2});
    cr_expect_eq(requested_op()->position->revision, 8);
    reply_with_page((struct page){.keys = "ab"});
    const Etcdserverpb__DeleteRangeResponse *response =
        response_as(&etcdserverpb__delete_range_response__descriptor);
    expect_keys(response->prev_kvs, response->n_prev_kvs, "ab");
    cr_expect_eq(response->deleted, 2);
}

Test(etcd_calls, never_reports_an_applied_write_as_rejected)
{
    start_deletion();
    reply_with_page((struct page){.deleted = 2});
    etcd_rig_reply(&rig, 0, NK_BUSY, NULL);
    expect_error(NK_UNAVAILABLE, "etcdserver: request timed out");
}

Test(etcd_calls, resends_a_write_only_if_it_had_no_effect)
{
    start_deletion();
    etcd_rig_reply(&rig, 0, NK_NOT_LEADER, NULL);
    etcd_rig_run(&rig, 50);
    etcd_rig_reply(&rig, 0, NK_TIMEOUT, NULL);
    expect_error(NK_UNAVAILABLE, "etcdserver: request timed out");
}

Test(etcd_calls, resends_a_renewal_whose_outcome_is_unknown)
{
    Etcdserverpb__LeaseKeepAliveRequest request = ETCD_PB(LEASE_KEEP_ALIVE_REQUEST__INIT);
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_LEASE_KEEP_ALIVE, &request.base);
    etcd_rig_reply(&rig, 0, NK_TIMEOUT, NULL);
    etcd_rig_run(&rig, 50);
    cr_expect_not(call.is_done);
    cr_expect_eq(rig.request_count, 1);
}

Test(etcd_calls, reports_a_response_without_results_as_an_internal_error)
{
    start_deletion();
    etcd_rig_end(&call);
    etcd_range_request request = range_request();
    etcd_rig_start(&rig, &call, GATEWAY_OP_ETCD_RANGE, &request.base);
    etcd_rig_reply(&rig, 0, NK_OK, &(keyspace_response)KEYSPACE_PB(RESPONSE__INIT));
    expect_error(NK_CORRUPT, "internal error");
}
