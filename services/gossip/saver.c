#include "services/gossip/saver.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/map.h"
#include "common/base/units.h"

struct gossip_saver {
    const struct nk_env *env;

    /* Maps a key to a struct nk_buf with its queued value. An empty value deletes the key. */
    struct nk_map queued;

    /* The batch being written. The worker owns it while the job runs. */
    struct nk_map writing;
    struct nk_job job;
    bool job_running;

    /* The last error of the job. */
    enum nk_err err;
};

static void free_value(void *value)
{
    struct nk_buf *buf = value;
    if (buf != NULL) {
        nk_buf_deinit(buf);
        nk_free(buf);
    }
}

static void clear_batch(struct nk_map *map)
{
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(map, &position)) != NULL) {
        free_value(entry->value);
    }
    nk_map_deinit(map);
    nk_map_init(map);
}

void gossip_saver_put(struct gossip_saver *saver, struct nk_bytes key, struct nk_bytes value)
{
    struct nk_buf *buf = nk_alloc_zero(1, sizeof *buf);
    nk_buf_append(buf, value);
    free_value(nk_map_put(&saver->queued, key, buf));
}

static void write_batch(struct nk_job *job)
{
    struct gossip_saver *saver = NK_CONTAINER_OF(job, struct gossip_saver, job);
    const struct nk_meta *meta = &saver->env->meta;
    size_t position = 0;
    struct nk_map_entry *entry;
    saver->err = NK_OK;
    while ((entry = nk_map_next(&saver->writing, &position)) != NULL) {
        struct nk_bytes key = nk_bytes_of(entry->key, entry->key_size);
        struct nk_bytes value = nk_buf_bytes(entry->value);
        enum nk_err err = value.size > 0 ? meta->ops->put(meta->ctx, key, value)
                                         : meta->ops->remove(meta->ctx, key);
        saver->err = err != NK_OK ? err : saver->err;
    }
}

static void finish_batch(struct nk_job *job)
{
    struct gossip_saver *saver = NK_CONTAINER_OF(job, struct gossip_saver, job);
    saver->job_running = false;
    clear_batch(&saver->writing);
    if (saver->err != NK_OK) {
        nk_log_warn(&saver->env->log, "gossip", "failed to save registrations",
                    NK_LOG_TEXT("err", nk_err_name(saver->err)));
    }
}

void gossip_saver_flush(struct gossip_saver *saver)
{
    if (saver->job_running || saver->queued.count == 0) {
        return;
    }
    saver->job = (struct nk_job){.run = write_batch, .done = finish_batch};
    /* Swap the maps first, because the worker may start immediately. */
    struct nk_map empty = saver->writing;
    saver->writing = saver->queued;
    saver->queued = empty;
    saver->job_running =
        nk_worker_submit(&saver->env->worker, NK_LANE_BACKGROUND, &saver->job) == NK_OK;

    /* If the worker queue is full, the next tick retries. */
    if (!saver->job_running) {
        saver->queued = saver->writing;
        saver->writing = empty;
    }
}

void gossip_saver_open(const struct nk_env *env, struct gossip_saver **out_saver)
{
    struct gossip_saver *saver = nk_alloc_zero(1, sizeof *saver);
    saver->env = env;
    nk_map_init(&saver->queued);
    nk_map_init(&saver->writing);
    *out_saver = saver;
}

void gossip_saver_close(struct gossip_saver **saver)
{
    if (*saver == NULL) {
        return;
    }
    clear_batch(&(*saver)->queued);
    clear_batch(&(*saver)->writing);
    nk_free(*saver);
    *saver = NULL;
}
