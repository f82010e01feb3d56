#include "services/shardhost/store/meta_value.h"

#include "common/base/assert.h"

static void write_newest(struct meta_value *value);

static void on_write_done(void *ctx, enum nk_err)
{
    struct meta_value *value = ctx;
    job_counter_end(value->jobs);
    write_newest(value);
}

void meta_value_init(struct meta_value *value, const struct nk_env *env, const char *key,
                     struct job_counter *jobs)
{
    *value = (struct meta_value){.env = env, .key = key, .jobs = jobs};
    nk_meta_writer_init(&value->writer, env, NK_LANE_READ, on_write_done, value);
}

void meta_value_deinit(struct meta_value *value)
{
    NK_ASSERT(!nk_meta_writer_busy(&value->writer));
    nk_meta_writer_deinit(&value->writer);
    nk_buf_deinit(&value->newest);
    nk_buf_deinit(&value->written);
}

struct nk_bytes meta_value_read(struct meta_value *value)
{
    const struct nk_meta *meta = &value->env->meta;
    if (meta->ops->get(meta->ctx, nk_bytes_of_string(value->key), &value->written) != NK_OK) {
        nk_buf_clear(&value->written);
    }
    return nk_buf_bytes(&value->written);
}

struct nk_bytes meta_value_last(const struct meta_value *value)
{
    return nk_buf_bytes(value->newest.size > 0 ? &value->newest : &value->written);
}

void meta_value_put(struct meta_value *value, struct nk_bytes bytes)
{
    nk_buf_clear(&value->newest);
    nk_buf_append(&value->newest, bytes);
    write_newest(value);
}

static void write_newest(struct meta_value *value)
{
    struct nk_bytes newest = nk_buf_bytes(&value->newest);
    if (nk_meta_writer_busy(&value->writer) ||
        nk_bytes_equal(newest, nk_buf_bytes(&value->written))) {
        return;
    }
    /* If the lane is full, `written` stays empty so that the next put retries. */
    nk_buf_clear(&value->written);
    nk_meta_writer_put(&value->writer, nk_bytes_of_string(value->key), newest);
    if (nk_meta_writer_flush(&value->writer)) {
        nk_buf_append(&value->written, newest);
        job_counter_begin(value->jobs);
    }
}
