#include "services/shardhost/store/kept_value.h"

#include "common/base/assert.h"
#include "common/base/units.h"

static void write_newest(struct kept_value *value);

void kept_value_init(struct kept_value *value, const struct nk_env *env, const char *key,
                     size_t *jobs_running)
{
    *value = (struct kept_value){.env = env, .key = key, .jobs_running = jobs_running};
}

void kept_value_deinit(struct kept_value *value)
{
    NK_ASSERT(!value->job_runs);
    nk_buf_deinit(&value->newest);
    nk_buf_deinit(&value->written);
}

struct nk_bytes kept_value_read(struct kept_value *value)
{
    const struct nk_meta *meta = &value->env->meta;
    if (meta->ops->get(meta->ctx, nk_bytes_of_string(value->key), &value->written) != NK_OK) {
        nk_buf_clear(&value->written);
    }
    return nk_buf_bytes(&value->written);
}

struct nk_bytes kept_value_last(const struct kept_value *value)
{
    return nk_buf_bytes(value->newest.size > 0 ? &value->newest : &value->written);
}

void kept_value_put(struct kept_value *value, struct nk_bytes bytes)
{
    nk_buf_clear(&value->newest);
    nk_buf_append(&value->newest, bytes);
    write_newest(value);
}

static void write_value_run(struct nk_job *job)
{
    const struct kept_value *value = NK_CONTAINER_OF(job, struct kept_value, job);
    const struct nk_meta *meta = &value->env->meta;
    (void)!meta->ops->put(meta->ctx, nk_bytes_of_string(value->key), nk_buf_bytes(&value->written));
}

static void write_value_done(struct nk_job *job)
{
    struct kept_value *value = NK_CONTAINER_OF(job, struct kept_value, job);
    value->job_runs = false;
    --*value->jobs_running;
    write_newest(value);
}

static void write_newest(struct kept_value *value)
{
    if (value->job_runs ||
        nk_bytes_equal(nk_buf_bytes(&value->newest), nk_buf_bytes(&value->written))) {
        return;
    }
    nk_buf_clear(&value->written);
    nk_buf_append(&value->written, nk_buf_bytes(&value->newest));
    value->job = (struct nk_job){.run = write_value_run, .done = write_value_done};
    if (nk_worker_submit(&value->env->worker, NK_LANE_READ, &value->job) == NK_OK) {
        value->job_runs = true;
        ++*value->jobs_running;
    } else {
        /* Clearing the buffer makes the next put retry. */
        nk_buf_clear(&value->written);
    }
}
