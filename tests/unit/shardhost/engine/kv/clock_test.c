/* Tests how the state machine tracks log time. */

#include <criterion/criterion.h>

#include "common/base/units.h"

#include "store.h"

TestSuite(kv_clock, .timeout = 10);

static void follow_stamp(struct kv_time *last, uint64_t log_ms, uint64_t wall_ms)
{
    struct kv_stamp stamp = {.time = {log_ms, wall_ms}};
    struct nk_buf payload = {0};
    kv_command_encode(KV_OP_CLOCK, &stamp, nk_bytes_of(NULL, 0), &payload);
    kv_time_follow(last, nk_buf_bytes(&payload));
    nk_buf_deinit(&payload);
}

Test(kv_clock, follows_stamp_with_highest_log_time)
{
    struct kv_time last = {1000, 50};
    follow_stamp(&last, 999, 60);
    cr_expect_eq(last.wall_ms, 50);
    follow_stamp(&last, 1000, 40);
    cr_expect_eq(last.wall_ms, 40);
    follow_stamp(&last, 1001, 30);
    cr_expect_eq(last.log_ms, 1001);
    cr_expect_eq(last.wall_ms, 30);

    /* Payloads that are not commands must be ignored. */
    kv_time_follow(&last, nk_bytes_of(NULL, 0));
    kv_time_follow(&last, nk_bytes_of_string("no command"));
    cr_expect_eq(last.log_ms, 1001);
}

Test(kv_clock, highest_expiry_survives_restart)
{
    struct store store;
    store_start(&store);
    (void)store_put(&store, "a", "1");
    cr_expect_eq(kv_expire_max_ms(store.kv), 0);
    struct request request = {.op = KV_OP_PUT, .key = "a", .value = "1", .ttl_ms = 700};
    (void)store_apply(&store, &request);
    cr_expect_eq(kv_expire_max_ms(store.kv), 1700);
    request = (struct request){.op = KV_OP_DELETE, .key = "a", .idempotency_key = "x"};
    (void)store_apply(&store, &request);
    cr_expect_eq(kv_expire_max_ms(store.kv), 1700, "the session expires before the key");
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    cr_expect_eq(kv_expire_max_ms(store.kv), 1700);
    cr_expect_eq(kv_time(store.kv).wall_ms, 2000);
    store_stop(&store);
}
