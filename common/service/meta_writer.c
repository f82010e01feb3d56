#include "common/service/meta_writer.h"

#include "common/base/alloc.h"
#include "common/base/units.h"

struct change {
    bool remove;
    size_t size;
    uint8_t value[];
};

static void clear_changes(struct nk_map *changes)
{
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(changes, &position)) != NULL) {
        nk_free(entry->value);
    }
    nk_map_deinit(changes);
}

void nk_meta_writer_init(struct nk_meta_writer *writer, const struct nk_env *env, enum nk_lane lane,
                         nk_meta_writer_callback *on_done, void *ctx)
{
    *writer = (struct nk_meta_writer){.env = env, .lane = lane, .on_done = on_done, .ctx = ctx};
}

void nk_meta_writer_deinit(struct nk_meta_writer *writer)
{
    clear_changes(&writer->queued);
    clear_changes(&writer->batch);
}

void nk_meta_writer_put(struct nk_meta_writer *writer, struct nk_bytes key, struct nk_bytes value)
{
    struct change *change = nk_alloc_zero(1, sizeof *change + value.size);
    change->size = value.size;
    if (value.size > 0) {
        memcpy(change->value, value.data, value.size);
    }
    nk_free(nk_map_put(&writer->queued, key, change));
}

void nk_meta_writer_remove(struct nk_meta_writer *writer, struct nk_bytes key)
{
    struct change *change = nk_alloc_zero(1, sizeof *change);
    change->remove = true;
    nk_free(nk_map_put(&writer->queued, key, change));
}

static void write_batch(struct nk_job *job)
{
    struct nk_meta_writer *writer = NK_CONTAINER_OF(job, struct nk_meta_writer, job);
    const struct nk_meta *meta = &writer->env->meta;
    size_t position = 0;
    const struct nk_map_entry *entry;
    writer->err = NK_OK;
    while ((entry = nk_map_next(&writer->batch, &position)) != NULL) {
        const struct change *change = entry->value;
        struct nk_bytes key = nk_bytes_of(entry->key, entry->key_size);
        struct nk_bytes value = nk_bytes_of(change->value, change->size);
        enum nk_err err = change->remove ? meta->ops->remove(meta->ctx, key)
                                         : meta->ops->put(meta->ctx, key, value);
        if (err != NK_OK) {
            writer->err = err;
        }
    }
}

static void finish_batch(struct nk_job *job)
{
    struct nk_meta_writer *writer = NK_CONTAINER_OF(job, struct nk_meta_writer, job);
    writer->busy = false;
    clear_changes(&writer->batch);
    writer->on_done(writer->ctx, writer->err);
}

bool nk_meta_writer_flush(struct nk_meta_writer *writer)
{
    if (writer->busy || writer->queued.count == 0) {
        return false;
    }
    /* Set up the batch first, because the job may start before the submission returns. */
    writer->batch = writer->queued;
    writer->job = (struct nk_job){.run = write_batch, .done = finish_batch};
    writer->busy = nk_worker_submit(&writer->env->worker, writer->lane, &writer->job) == NK_OK;
    nk_map_init(writer->busy ? &writer->queued : &writer->batch);
    return writer->busy;
}

bool nk_meta_writer_busy(const struct nk_meta_writer *writer)
{
    return writer->busy;
}
