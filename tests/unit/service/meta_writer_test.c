#include <criterion/criterion.h>

#include "common/service/meta_writer.h"
#include "tests/unit/fake_env/fake_env.h"

static struct fake_env fake;
static struct nk_meta_writer writer;
static enum nk_err batch_result;

static void record_result(void *, enum nk_err err)
{
    batch_result = err;
}

static void open_writer(void)
{
    fake_env_open(&fake);
    nk_meta_writer_init(&writer, &fake.env, NK_LANE_BACKGROUND, record_result, NULL);
}

static void close_writer(void)
{
    nk_meta_writer_deinit(&writer);
    fake_env_close(&fake);
}

TestSuite(meta_writer, .init = open_writer, .fini = close_writer, .timeout = 10);

static void queue_put(const char *key, const char *value)
{
    nk_meta_writer_put(&writer, nk_bytes_of_string(key), nk_bytes_of_string(value));
}

/* Checks the stored value of `key`. A NULL `expected` means that the key must be absent. */
static void expect_stored(const char *key, const char *expected)
{
    struct nk_buf value = {0};
    enum nk_err err = fake.env.meta.ops->get(fake.env.meta.ctx, nk_bytes_of_string(key), &value);
    cr_expect_eq(err, expected != NULL ? NK_OK : NK_NOT_FOUND, "%s", key);
    cr_expect(expected == NULL ||
                  nk_bytes_equal(nk_buf_bytes(&value), nk_bytes_of_string(expected)),
              "%s", key);
    nk_buf_deinit(&value);
}

Test(meta_writer, coalesces_changes_and_writes_on_a_worker)
{
    cr_expect_not(nk_meta_writer_flush(&writer));
    queue_put("a", "1");
    queue_put("a", "2");
    queue_put("b", "");
    cr_assert(nk_meta_writer_flush(&writer));
    cr_expect_eq(fake_env_run_jobs(&fake), 1);
    cr_expect_eq(fake.calls[FAKE_ENV_META_PUT], 2);
    cr_expect_eq(fake.loop_calls[FAKE_ENV_META_PUT], 0);
    expect_stored("a", "2");
    expect_stored("b", "");
}

Test(meta_writer, runs_one_batch_at_a_time)
{
    queue_put("a", "1");
    cr_assert(nk_meta_writer_flush(&writer));
    nk_meta_writer_remove(&writer, nk_bytes_of_string("a"));
    cr_expect(nk_meta_writer_busy(&writer));
    cr_expect_not(nk_meta_writer_flush(&writer));
    cr_expect_eq(fake_env_run_jobs(&fake), 1);
    expect_stored("a", "1");
    cr_assert(nk_meta_writer_flush(&writer));
    cr_expect_eq(fake_env_run_jobs(&fake), 1);
    expect_stored("a", NULL);
}

Test(meta_writer, retains_changes_if_the_lane_is_full)
{
    queue_put("a", "1");
    fake_env_fail(&fake, FAKE_ENV_WORKER_SUBMIT, 1, NK_BUSY);
    cr_expect_not(nk_meta_writer_flush(&writer));
    cr_assert(nk_meta_writer_flush(&writer));
    cr_expect_eq(fake_env_run_jobs(&fake), 1);
    expect_stored("a", "1");
}

Test(meta_writer, reports_a_failed_write_and_finishes_the_batch)
{
    queue_put("a", "1");
    queue_put("b", "2");
    fake_env_fail(&fake, FAKE_ENV_META_PUT, 1, NK_NO_SPACE);
    cr_assert(nk_meta_writer_flush(&writer));
    cr_expect_eq(fake_env_run_jobs(&fake), 1);
    cr_expect_eq(batch_result, NK_NO_SPACE);
    expect_stored("a", NULL);
    expect_stored("b", "2");
}
