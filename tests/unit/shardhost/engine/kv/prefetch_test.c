/* Verifies that kv_prefetch reports the uncached records that applying a command will read. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/codec.h"
#include "common/base/units.h"

#include "store.h"

TestSuite(kv_prefetch, .timeout = 10);

static enum nk_err prefetch(struct store *store, const struct request *request,
                            struct nk_buf *out_cold)
{
    struct nk_buf packed = {0};
    request_pack(request, &packed);
    struct kv_request decoded;
    cr_assert_eq(kv_request_decode(store->kv, request->op, nk_buf_bytes(&packed), &decoded), NK_OK);
    enum nk_err err = kv_prefetch(store->kv, &decoded, store->stamp.time.log_ms, out_cold);
    cr_expect_eq(err == NK_WOULD_BLOCK, out_cold->size > 0);
    nk_buf_deinit(&packed);
    return err;
}

/* Returns the key space, which is the first byte, of each key in the list. */
static const char *spaces(const struct nk_buf *cold)
{
    static char text[16];
    size_t count = 0;
    for (size_t at = 0; at < cold->size; at += 2 + nk_get_u16(cold->data + at)) {
        text[count] = (char)cold->data[at + 2];
        count++;
    }
    text[count] = '\0';
    return text;
}

static void store_reopen_cold(struct store *store)
{
    store_flush(store);
    store_close(store);
    store_recover(store);
}

/* Starts a store with a cold cache and two sessions. The value is large enough to push
 * the other records into separate blocks. */
static void start_cold(struct store *store)
{
    static char value[9000];
    memset(value, 'v', sizeof value - 1);
    store_start(store);
    struct request put = {.op = KV_OP_PUT, .key = "a", .value = value, .idempotency_key = "x"};
    (void)store_apply(store, &put);
    put.idempotency_key = "y";
    (void)store_apply(store, &put);
    store_reopen_cold(store);
}

Test(kv_prefetch, requests_records_that_apply_reads)
{
    static const struct {
        struct request request;
        const char *spaces;
    } cases[] = {
        {{.op = KV_OP_PUT, .key = "a", .value = "2"}, ""},
        {{.op = KV_OP_PUT, .key = "a", .value = "2", .has_if_match = true}, "k"},
        {{.op = KV_OP_DELETE, .key = "a"}, "k"},
        {{.op = KV_OP_PUT, .key = "a", .value = "1", .idempotency_key = "x"}, "s"},
        {{.op = KV_OP_DELETE, .key = "a", .idempotency_key = "xx"}, "ks"},
        {{.op = KV_OP_CLOCK}, ""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct store store;
        start_cold(&store);
        struct nk_buf cold = {0};
        enum nk_err err = prefetch(&store, &cases[i].request, &cold);
        cr_expect_eq(err, cases[i].spaces[0] == '\0' ? NK_OK : NK_WOULD_BLOCK, "case %zu", i);
        cr_expect_str_eq(spaces(&cold), cases[i].spaces, "case %zu", i);
        struct kv_reader reader;
        kv_reader_acquire(store.kv, &reader);
        cr_expect_eq(kv_reader_fetch(&reader, nk_buf_bytes(&cold)), NK_OK);
        kv_reader_release(&reader);
        cr_expect_eq(prefetch(&store, &cases[i].request, &cold), NK_OK, "case %zu", i);
        (void)store_apply(&store, &cases[i].request);
        nk_buf_deinit(&cold);
        store_stop(&store);
    }
}

Test(kv_prefetch, cached_retry_needs_no_other_records)
{
    struct store store;
    start_cold(&store);
    struct request removal = {.op = KV_OP_DELETE, .key = "b", .idempotency_key = "new"};
    (void)store_apply(&store, &removal);
    struct nk_buf cold = {0};
    removal.key = "a";

    /* The existing session will reject this request, so the key is not needed. */
    cr_expect_eq(prefetch(&store, &removal, &cold), NK_OK);
    store.stamp.time.log_ms += store.stamp.session_ttl_ms;

    /* By now the session has expired. */
    cr_expect_eq(prefetch(&store, &removal, &cold), NK_WOULD_BLOCK);
    nk_buf_deinit(&cold);
    store_stop(&store);
}
