/* Tests the wrapper with a scripted target. Waits and pauses advance the fake clock. */

#include <criterion/criterion.h>

#include "services/admin/backup/retrying_target.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(retrying_target, .timeout = 10);

#define RETRY_TIMEOUT_US (300 * NK_US_PER_SEC)

static struct {
    struct fake_env fake;
    struct retrying_target *wrapper;
    struct nk_target target;
    struct nk_text reason;
    char reason_memory[512];

    /* Every attempt that starts before `fail_until_us` returns `error`. */
    enum nk_err error;
    uint64_t fail_until_us;
    size_t attempt_count;

    /* If set, the next attempt hangs and is stored in `hung`. */
    bool hang_next;
    struct nk_detached_call *hung;

    /* If set, each listing returns one more name than the previous one. */
    bool listings_grow;

    /* The progress of the last put or get. */
    struct nk_target_progress *progress;

    /* If nonzero, the next attempt spans this many waits and transfers one byte during each. The
     * attempt then finishes unless `hang_next` is set. */
    size_t slow_waits;
} fixture;

static enum nk_err scripted_result(struct nk_text *reason)
{
    fixture.attempt_count++;
    if (fixture.fake.now_us >= fixture.fail_until_us) {
        return NK_OK;
    }
    nk_text_add(reason, "injected error");
    return fixture.error;
}

static enum nk_err scripted_put(void *ctx, const char *name, struct nk_bytes data,
                                struct nk_target_progress *progress, struct nk_text *reason)
{
    (void)ctx, (void)name;
    fixture.progress = progress;
    cr_assert(nk_bytes_equal(data, nk_bytes_of_string("value")));
    return scripted_result(reason);
}

static enum nk_err scripted_get(void *ctx, const char *name, size_t size_max, struct nk_buf *out,
                                struct nk_target_progress *progress, struct nk_text *reason)
{
    (void)ctx, (void)name, (void)size_max;
    fixture.progress = progress;
    nk_buf_append_string(out, "value");
    return scripted_result(reason);
}

static enum nk_err scripted_remove(void *ctx, const char *name, struct nk_text *reason)
{
    (void)ctx, (void)name;
    return scripted_result(reason);
}

static enum nk_err scripted_list(void *ctx, const char *directory, nk_target_visit *visit,
                                 void *visitor, struct nk_text *reason)
{
    (void)ctx, (void)directory;
    for (size_t i = 0; i <= (fixture.listings_grow ? fixture.attempt_count : 0); i++) {
        visit(visitor, &(struct nk_target_entry){.name = "name", .size = 7});
    }
    return scripted_result(reason);
}

static void finish_call(struct nk_detached_call *call)
{
    call->run(call);
    atomic_store(&call->finished, 1);
}

static enum nk_err start_call(void *, struct nk_detached_call *call)
{
    if (fixture.slow_waits > 0) {
        call->run(call);
    } else if (fixture.hang_next) {
        fixture.hang_next = false;
        fixture.hung = call;
    } else {
        finish_call(call);
    }
    return NK_OK;
}

static void advance_clock(void *, uint64_t duration_us)
{
    fixture.fake.now_us += duration_us;
}

static void wait_for_call(void *ctx, struct nk_detached_call *call, uint64_t timeout_us)
{
    advance_clock(ctx, timeout_us);
    if (fixture.slow_waits > 0) {
        cr_assert_eq(retrying_target_tick(fixture.wrapper, false), TARGET_HEALTHY);
        atomic_fetch_add(&fixture.progress->bytes, 1);
        fixture.hung = call;
        atomic_store(&call->finished, --fixture.slow_waits == 0 && !fixture.hang_next);
    }
}

static void set_up(void)
{
    static const struct nk_detached_ops detached_ops = {start_call, wait_for_call, advance_clock};
    static const struct nk_target_ops target_ops = {
        .put = scripted_put, .get = scripted_get, .remove = scripted_remove, .list = scripted_list};
    fake_env_open(&fixture.fake);
    fixture.fake.env.detached.ops = &detached_ops;
    fixture.wrapper = retrying_target_open(&fixture.fake.context,
                                           &(struct nk_target){.ops = &target_ops, .name = "t"});
    fixture.target = retrying_target_interface(fixture.wrapper, TARGET_CALLER_OPERATION);
}

static void tear_down(void)
{
    retrying_target_close(&fixture.wrapper);
    fake_env_close(&fixture.fake);
}

static void fail_for(uint64_t duration_us, enum nk_err error)
{
    fixture.error = error;
    fixture.fail_until_us = fixture.fake.now_us + duration_us;
}

static struct nk_text *empty_reason(void)
{
    nk_text_init(&fixture.reason, fixture.reason_memory, sizeof fixture.reason_memory);
    return &fixture.reason;
}

static enum nk_err put_object(const char *name)
{
    return fixture.target.ops->put(fixture.target.ctx, name, nk_bytes_of_string("value"), NULL,
                                   empty_reason());
}

static enum nk_err remove_object(const char *name)
{
    return fixture.target.ops->remove(fixture.target.ctx, name, empty_reason());
}

static void count_name(void *visitor, const struct nk_target_entry *entry)
{
    cr_assert_str_eq(entry->name, "name");
    cr_assert_eq(entry->size, 7);
    ++*(size_t *)visitor;
}

Test(retrying_target, backs_off_through_a_four_minute_outage, .init = set_up, .fini = tear_down)
{
    fail_for(240 * NK_US_PER_SEC, NK_IO);
    cr_assert_eq(put_object("a"), NK_OK);
    cr_expect_eq(fixture.reason.size, 0);
    cr_expect(fixture.attempt_count >= 30 && fixture.attempt_count <= 70, "%zu",
              fixture.attempt_count);
    cr_expect_eq(retrying_target_tick(fixture.wrapper, false), TARGET_HEALTHY);
    cr_expect_eq(fake_env_metric(&fixture.fake, "backup_target_retries_total"),
                 fixture.attempt_count - 1);
}

Test(retrying_target, a_timeout_shortens_later_timeouts, .init = set_up, .fini = tear_down)
{
    uint64_t start_us = fixture.fake.now_us;
    fail_for(10 * RETRY_TIMEOUT_US, NK_IO);
    cr_assert_eq(put_object("a"), NK_IO);
    cr_expect_str_eq(fixture.reason_memory, "injected error (timed out after 300 s)");
    cr_expect(retrying_target_timed_out(fixture.wrapper, TARGET_CALLER_OPERATION));
    cr_expect_not(retrying_target_timed_out(fixture.wrapper, TARGET_CALLER_REQUEST));
    cr_assert_eq(remove_object("a"), NK_IO);
    cr_expect_eq((fixture.fake.now_us - start_us) / NK_US_PER_SEC, 305);

    retrying_target_reset(fixture.wrapper, TARGET_CALLER_OPERATION);
    fail_for(60 * NK_US_PER_SEC, NK_IO);
    cr_expect_eq(put_object("a"), NK_OK);
}

Test(retrying_target, permanent_errors_are_not_retried, .init = set_up, .fini = tear_down)
{
    fail_for(NK_US_PER_SEC, NK_NO_SPACE);
    cr_expect_eq(put_object("a"), NK_NO_SPACE);
    fail_for(NK_US_PER_SEC, NK_DENIED);
    cr_expect_eq(put_object("a"), NK_IO);
    cr_expect_str_eq(fixture.reason_memory, "injected error");
    cr_expect_eq(fixture.attempt_count, 2);
}

Test(retrying_target, only_a_persistent_read_error_is_corruption, .init = set_up, .fini = tear_down)
{
    struct nk_buf data = {0};
    fail_for(60 * NK_US_PER_SEC, NK_CORRUPT);
    cr_expect_eq(fixture.target.ops->get(fixture.target.ctx, "a", 5, &data, NULL, empty_reason()),
                 NK_OK);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&data), nk_bytes_of_string("value")));
    fail_for(2 * RETRY_TIMEOUT_US, NK_CORRUPT);
    cr_expect_eq(fixture.target.ops->get(fixture.target.ctx, "a", 5, &data, NULL, empty_reason()),
                 NK_CORRUPT);
    nk_buf_deinit(&data);
}

Test(retrying_target, a_retried_listing_reports_each_name_once, .init = set_up, .fini = tear_down)
{
    size_t count = 0;
    fail_for(NK_US_PER_SEC, NK_IO);
    cr_expect_eq(
        fixture.target.ops->list(fixture.target.ctx, "", count_name, &count, empty_reason()),
        NK_OK);
    cr_expect_eq(count, 1);
}

Test(retrying_target, a_listing_that_progresses_does_not_time_out, .init = set_up,
     .fini = tear_down)
{
    size_t count = 0;
    fixture.listings_grow = true;
    fail_for(2 * RETRY_TIMEOUT_US, NK_IO);
    cr_expect_eq(
        fixture.target.ops->list(fixture.target.ctx, "", count_name, &count, empty_reason()),
        NK_OK);
}

Test(retrying_target, a_slow_transfer_times_out_only_when_it_stops, .init = set_up,
     .fini = tear_down)
{
    struct nk_buf data = {0};
    fixture.target = retrying_target_interface(fixture.wrapper, TARGET_CALLER_REQUEST);
    fixture.slow_waits = 600;
    cr_assert_eq(fixture.target.ops->get(fixture.target.ctx, "a", 5, &data, NULL, empty_reason()),
                 NK_OK);
    nk_buf_deinit(&data);
    fixture.slow_waits = 600;
    cr_assert_eq(put_object("a"), NK_OK);

    fixture.slow_waits = 600;
    fixture.hang_next = true;
    cr_expect_eq(put_object("a"), NK_IO);
    cr_expect_str_eq(fixture.reason_memory,
                     "the target t is not responding (timed out after 10 s)");
    atomic_store(&fixture.hung->finished, 1);
}

Test(retrying_target, a_remove_never_overtakes_an_abandoned_put, .init = set_up, .fini = tear_down)
{
    fixture.hang_next = true;
    cr_assert_eq(put_object("a"), NK_IO);
    cr_expect_str_eq(fixture.reason_memory,
                     "the target t is not responding (timed out after 300 s)");
    cr_expect_eq(remove_object("a"), NK_IO);
    cr_expect_eq(fixture.attempt_count, 0);
    cr_expect_eq(remove_object("b"), NK_OK);
    (void)retrying_target_tick(fixture.wrapper, false);
    cr_expect_eq(fake_env_metric(&fixture.fake, "backup_target_abandoned_calls"), 1);

    finish_call(fixture.hung);
    cr_expect_eq(remove_object("a"), NK_OK);
    (void)retrying_target_tick(fixture.wrapper, false);
    cr_expect_eq(fake_env_metric(&fixture.fake, "backup_target_abandoned_calls"), 0);
}

Test(retrying_target, probes_detect_a_hang_and_the_recovery, .init = set_up, .fini = tear_down)
{
    fixture.hang_next = true;
    fake_env_advance(&fixture.fake, 30000);
    cr_expect_eq(retrying_target_tick(fixture.wrapper, true), TARGET_HEALTHY);
    cr_assert_eq(fake_env_run_jobs(&fixture.fake), 1);
    cr_expect_eq(retrying_target_tick(fixture.wrapper, true), TARGET_HUNG);
    cr_expect_str_eq(fixture.fake.log_message, "backup target is not responding");

    finish_call(fixture.hung);
    fake_env_advance(&fixture.fake, 2000);
    cr_expect_eq(retrying_target_tick(fixture.wrapper, false), TARGET_HUNG);
    cr_assert_eq(fake_env_run_jobs(&fixture.fake), 1);
    cr_expect_eq(retrying_target_tick(fixture.wrapper, false), TARGET_HEALTHY);
}
