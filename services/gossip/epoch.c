#include "epoch.h"

#include "common/base/codec.h"
#include "common/base/units.h"

#define COUNTER_BITS 12

/* Each write raises the ceiling by one minute. */
#define CEILING_STEP ((60 * NK_MS_PER_SEC) << COUNTER_BITS)

/* Larger values cannot come from any clock and are treated as corrupt. */
#define EPOCH_MAX    ((uint64_t)1 << 62)

static const char meta_key[] = "epoch";

static uint64_t epoch_from_clock(uint64_t wall_ms)
{
    return nk_min_u64(wall_ms, EPOCH_MAX >> (COUNTER_BITS + 1)) << COUNTER_BITS;
}

/* Returns whether the epoch is within half a step of the ceiling. */
static bool needs_ceiling(const struct gossip_epoch *epoch)
{
    return epoch->last + CEILING_STEP / 2 > epoch->ceiling;
}

static void run_ceiling_write(struct nk_job *job)
{
    struct gossip_epoch *epoch = NK_CONTAINER_OF(job, struct gossip_epoch, job);
    const struct nk_meta *meta = &epoch->env->meta;
    uint8_t value[8];
    nk_put_u64(value, epoch->pending_ceiling);
    epoch->err =
        meta->ops->put(meta->ctx, nk_bytes_of_string(meta_key), nk_bytes_of(value, sizeof value));
}

static void finish_ceiling_write(struct nk_job *job)
{
    struct gossip_epoch *epoch = NK_CONTAINER_OF(job, struct gossip_epoch, job);
    epoch->job_running = false;
    epoch->unsafe = epoch->err != NK_OK;
    if (epoch->err == NK_OK) {
        epoch->ceiling = epoch->pending_ceiling;
    }
}

static void start_ceiling_write(struct gossip_epoch *epoch)
{
    if (epoch->job_running || !needs_ceiling(epoch)) {
        return;
    }
    epoch->pending_ceiling = nk_max_u64(epoch->last, epoch->clock) + CEILING_STEP;
    epoch->job_started_us = nk_mono_us(&epoch->env->clock);
    epoch->job = (struct nk_job){.run = run_ceiling_write, .done = finish_ceiling_write};
    /* If the worker queue is full, the next call retries. */
    epoch->job_running =
        nk_worker_submit(&epoch->env->worker, NK_LANE_BACKGROUND, &epoch->job) == NK_OK;
}

enum nk_err gossip_epoch_open(struct gossip_epoch *epoch, const struct nk_env *env,
                              uint64_t wall_ms)
{
    *epoch = (struct gossip_epoch){.env = env};
    struct nk_buf value;
    nk_buf_init(&value);
    enum nk_err err = env->meta.ops->get(env->meta.ctx, nk_bytes_of_string(meta_key), &value);
    if (err == NK_OK) {
        if (value.size == 8 && nk_get_u64(value.data) <= EPOCH_MAX) {
            epoch->last = nk_get_u64(value.data);
        } else {
            /* The stored ceiling is corrupt. When it was written, it was at most CEILING_STEP ahead
             * of the clock, so start that far ahead. */
            epoch->last = epoch_from_clock(wall_ms) + CEILING_STEP;
            epoch->estimated = true;
        }
    }
    nk_buf_deinit(&value);
    if (err == NK_OK || err == NK_NOT_FOUND) {
        epoch->pending_ceiling = nk_max_u64(epoch->last, epoch_from_clock(wall_ms)) + CEILING_STEP;
        run_ceiling_write(&epoch->job);
        finish_ceiling_write(&epoch->job);
        err = NK_OK;
    }
    return err;
}

bool gossip_epoch_observe(struct gossip_epoch *epoch, uint64_t seen)
{
    if (seen >= EPOCH_MAX - CEILING_STEP) {
        return false;
    }
    epoch->last = nk_max_u64(epoch->last, seen);
    return true;
}

bool gossip_epoch_awaits_ceiling(struct gossip_epoch *epoch)
{
    if (epoch->last < epoch->ceiling || epoch->unsafe) {
        return false;
    }
    start_ceiling_write(epoch);
    return epoch->job_running &&
           nk_mono_us(&epoch->env->clock) < epoch->job_started_us + NK_US_PER_SEC;
}

void gossip_epoch_retry(struct gossip_epoch *epoch)
{
    if (epoch->unsafe) {
        start_ceiling_write(epoch);
    }
}

uint64_t gossip_epoch_next(struct gossip_epoch *epoch, uint64_t wall_ms)
{
    /* The limit leaves room for the changes that occur while the next ceiling is being written. If
     * the ceiling cannot be written, only the clock orders the epochs across a restart. */
    uint64_t limit = epoch->unsafe ? UINT64_MAX : epoch->ceiling - CEILING_STEP / 4;
    epoch->clock = epoch_from_clock(wall_ms);
    epoch->last = nk_max_u64(epoch->last + 1, nk_min_u64(epoch->clock, limit));
    return gossip_epoch_adopt(epoch);
}

uint64_t gossip_epoch_adopt(struct gossip_epoch *epoch)
{
    start_ceiling_write(epoch);
    return epoch->last;
}
