#include "services/shardhost/store/replica_ids.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/units.h"

#define VERSION          ((uint32_t)1)
#define SHARDS_PER_VALUE ((uint32_t)1024)

static uint32_t value_count(const struct replica_ids *ids);
static uint32_t shards_in_value(const struct replica_ids *ids, uint32_t value);
static struct nk_bytes value_key(uint32_t value, char out[32]);
static enum nk_err read_id_value(struct replica_ids *ids, uint32_t value, struct nk_buf *image);
static enum nk_err write_id_value(const struct replica_ids *ids, uint32_t value,
                                  struct nk_buf *image);

enum nk_err replica_ids_open(const struct nk_service_context *context, struct replica_ids *out_ids,
                             struct nk_text *reason)
{
    struct replica_ids ids = {.meta = &context->env->meta,
                              .shard_count = context->config->cluster.total_shards + 1};
    ids.highest = nk_alloc_zero(ids.shard_count, sizeof *ids.highest);
    ids.changed = nk_alloc_zero(value_count(&ids), sizeof *ids.changed);
    struct nk_buf image = {0};
    enum nk_err err = NK_OK;
    for (uint32_t value = 0; err == NK_OK && value < value_count(&ids); value++) {
        err = read_id_value(&ids, value, &image);
    }
    nk_buf_deinit(&image);
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to read the replica IDs (meta/shardhost): %s",
                       nk_err_name(err));
        replica_ids_close(&ids);
        return err;
    }
    *out_ids = ids;
    return NK_OK;
}

void replica_ids_close(struct replica_ids *ids)
{
    nk_free(ids->highest);
    nk_free(ids->changed);
    *ids = (struct replica_ids){0};
}

enum nk_err replica_ids_remove(const struct nk_service_context *context)
{
    const struct nk_meta *meta = &context->env->meta;
    const struct replica_ids ids = {.shard_count = context->config->cluster.total_shards + 1};
    enum nk_err err = NK_OK;
    for (uint32_t value = 0; err == NK_OK && value < value_count(&ids); value++) {
        char key[32];
        err = meta->ops->remove(meta->ctx, value_key(value, key));
        err = err == NK_NOT_FOUND ? NK_OK : err;
    }
    return err;
}

void replica_ids_raise(struct replica_ids *ids, uint32_t shard, uint64_t id)
{
    NK_ASSERT(shard < ids->shard_count);
    if (id > ids->highest[shard]) {
        ids->highest[shard] = id;
        ids->changed[shard / SHARDS_PER_VALUE] = true;
    }
}

enum nk_err replica_ids_write(struct replica_ids *ids)
{
    struct nk_buf image = {0};
    enum nk_err err = NK_OK;
    for (uint32_t value = 0; err == NK_OK && value < value_count(ids); value++) {
        if (ids->changed[value]) {
            err = write_id_value(ids, value, &image);
            ids->changed[value] = err != NK_OK;
        }
    }
    nk_buf_deinit(&image);
    return err;
}

static uint32_t value_count(const struct replica_ids *ids)
{
    return (ids->shard_count + SHARDS_PER_VALUE - 1) / SHARDS_PER_VALUE;
}

static uint32_t shards_in_value(const struct replica_ids *ids, uint32_t value)
{
    return (uint32_t)nk_min_u64(ids->shard_count - value * SHARDS_PER_VALUE, SHARDS_PER_VALUE);
}

static struct nk_bytes value_key(uint32_t value, char out[32])
{
    (void)snprintf(out, 32, "replica-ids/%u", value);
    return nk_bytes_of_string(out);
}

static enum nk_err read_id_value(struct replica_ids *ids, uint32_t value, struct nk_buf *image)
{
    char key[32];
    enum nk_err err = ids->meta->ops->get(ids->meta->ctx, value_key(value, key), image);
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? NK_OK : err;
    }
    size_t size = 4 + 8 * (size_t)shards_in_value(ids, value);
    if (image->size < 8 || nk_get_u32(image->data + image->size - 4) !=
                               nk_crc32c(nk_bytes_of(image->data, image->size - 4))) {
        return NK_CORRUPT;
    }
    if (nk_get_u32(image->data) > VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    if (image->size != size + 4) {
        return NK_CORRUPT;
    }
    for (uint32_t i = 0; i < shards_in_value(ids, value); i++) {
        ids->highest[value * SHARDS_PER_VALUE + i] = nk_get_u64(image->data + 4 + 8 * (size_t)i);
    }
    return NK_OK;
}

static enum nk_err write_id_value(const struct replica_ids *ids, uint32_t value,
                                  struct nk_buf *image)
{
    char key[32];
    size_t size = 4 + 8 * (size_t)shards_in_value(ids, value);
    nk_buf_clear(image);
    uint8_t *bytes = nk_buf_extend(image, size + 4);
    nk_put_u32(bytes, VERSION);
    for (uint32_t i = 0; i < shards_in_value(ids, value); i++) {
        nk_put_u64(bytes + 4 + 8 * (size_t)i, ids->highest[value * SHARDS_PER_VALUE + i]);
    }
    nk_put_u32(bytes + size, nk_crc32c(nk_bytes_of(bytes, size)));
    return ids->meta->ops->put(ids->meta->ctx, value_key(value, key), nk_buf_bytes(image));
}
