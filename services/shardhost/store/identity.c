#include "services/shardhost/store/identity.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/limits.h"
#include "common/base/units.h"

#define VERSION      ((uint32_t)5)
#define HEADER_BYTES ((size_t)54)

/* The stored fields that are validated against the configuration. */
struct owner {
    uint32_t total_shards;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
};

static enum nk_err decode_identity(struct nk_bytes image, struct identity *out_identity,
                                   struct owner *out_owner);
static enum nk_err check_owner(const struct nk_config *config, const struct owner *owner,
                               struct nk_text *reason);
static enum nk_err explain_identity_error(enum nk_err err, struct nk_text *reason);

void identity_init(struct identity *out_identity, struct nk_prng *prng)
{
    *out_identity = (struct identity){.store = nk_prng_next(prng) | 1};
}

void identity_create_cluster(struct identity *identity, struct nk_prng *prng)
{
    for (size_t i = 0; i < sizeof identity->cluster_id; i += 8) {
        nk_put_u64(identity->cluster_id + i, nk_prng_next(prng) | 1);
    }
}

void identity_join_cluster(struct identity *identity, const uint8_t cluster_id[16])
{
    memcpy(identity->cluster_id, cluster_id, sizeof identity->cluster_id);
}

void identity_promise(struct identity *identity, uint64_t store)
{
    identity->promised_to = store;
}

void identity_mark_log_created(struct identity *identity)
{
    identity->log_created = true;
}

bool identity_has_cluster(const struct identity *identity)
{
    static const uint8_t zero_id[sizeof identity->cluster_id] = {0};
    return memcmp(identity->cluster_id, zero_id, sizeof zero_id) != 0;
}

enum nk_err identity_read(const struct nk_service_context *context, struct identity *out_identity,
                          struct nk_text *reason)
{
    const struct nk_meta *meta = &context->env->meta;
    struct nk_buf value = {0};
    struct owner owner;
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(IDENTITY_KEY), &value);
    if (err == NK_OK) {
        err = decode_identity(nk_buf_bytes(&value), out_identity, &owner);
    }
    nk_buf_deinit(&value);
    if (err == NK_OK && !identity_has_cluster(out_identity)) {
        /* The number of shards is not fixed until the store belongs to a cluster. */
        owner.total_shards = context->config->cluster.total_shards;
    }
    return err == NK_OK ? check_owner(context->config, &owner, reason)
                        : explain_identity_error(err, reason);
}

enum nk_err identity_start(const struct nk_service_context *context, struct identity *identity,
                           struct nk_text *reason)
{
    identity->incarnation++;
    identity->support_ms =
        (uint32_t)nk_max_u64(identity->support_ms, context->config->raft.election_timeout_min_ms);
    return identity_write(context, identity, reason);
}

bool identity_shorten_support(const struct nk_config *config, struct identity *identity)
{
    uint32_t support_ms = config->raft.election_timeout_min_ms;
    bool shorter = support_ms < identity->support_ms;
    identity->support_ms = shorter ? support_ms : identity->support_ms;
    return shorter;
}

static void encode_identity(const struct nk_config *config, const struct identity *identity,
                            struct nk_buf *out)
{
    size_t id_size = strlen(config->node_id);
    NK_ASSERT(id_size <= NK_NODE_ID_BYTES_MAX);
    size_t size = HEADER_BYTES + id_size;
    uint8_t *image = nk_buf_extend(out, size + 4);
    nk_put_u32(image, VERSION);
    memcpy(image + 4, identity->cluster_id, sizeof identity->cluster_id);
    nk_put_u32(image + 20, config->cluster.total_shards);
    image[24] = identity->log_created;
    image[25] = (uint8_t)id_size;
    nk_put_u64(image + 26, identity->store);
    nk_put_u64(image + 34, identity->incarnation);
    nk_put_u32(image + 42, identity->support_ms);
    nk_put_u64(image + 46, identity->promised_to);
    memcpy(image + HEADER_BYTES, config->node_id, id_size);
    nk_put_u32(image + size, nk_crc32c(nk_bytes_of(image, size)));
}

void identity_write_async(const struct nk_config *config, const struct identity *identity,
                          struct meta_value *value)
{
    struct nk_buf image = {0};
    encode_identity(config, identity, &image);
    meta_value_put(value, nk_buf_bytes(&image));
    nk_buf_deinit(&image);
}

enum nk_err identity_write(const struct nk_service_context *context,
                           const struct identity *identity, struct nk_text *reason)
{
    const struct nk_meta *meta = &context->env->meta;
    struct nk_buf image = {0};
    encode_identity(context->config, identity, &image);
    enum nk_err err =
        meta->ops->put(meta->ctx, nk_bytes_of_string(IDENTITY_KEY), nk_buf_bytes(&image));
    nk_buf_deinit(&image);
    return explain_identity_error(err, reason);
}

static enum nk_err decode_identity(struct nk_bytes image, struct identity *out_identity,
                                   struct owner *out_owner)
{
    *out_identity = (struct identity){0};
    *out_owner = (struct owner){0};
    if (image.size < 2 * sizeof(uint32_t) ||
        nk_get_u32(image.data + image.size - 4) !=
            nk_crc32c(nk_bytes_of(image.data, image.size - 4))) {
        return NK_CORRUPT;
    }
    uint32_t version = nk_get_u32(image.data);
    if (version > VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    size_t id_size = image.size > HEADER_BYTES ? image.data[25] : 0;
    if (version != VERSION || id_size == 0 || id_size > NK_NODE_ID_BYTES_MAX ||
        image.size != HEADER_BYTES + id_size + 4 ||
        memchr(image.data + HEADER_BYTES, '\0', id_size) != NULL) {
        return NK_CORRUPT;
    }

    out_identity->store = nk_get_u64(image.data + 26);
    out_identity->incarnation = nk_get_u64(image.data + 34);
    out_identity->support_ms = nk_get_u32(image.data + 42);
    out_identity->promised_to = nk_get_u64(image.data + 46);
    memcpy(out_identity->cluster_id, image.data + 4, sizeof out_identity->cluster_id);
    out_identity->log_created = image.data[24] != 0;
    out_owner->total_shards = nk_get_u32(image.data + 20);
    memcpy(out_owner->node_id, image.data + HEADER_BYTES, id_size);
    return NK_OK;
}

static enum nk_err check_owner(const struct nk_config *config, const struct owner *owner,
                               struct nk_text *reason)
{
    if (strcmp(owner->node_id, config->node_id) != 0) {
        nk_text_add(reason, "node_id: the data belongs to node ");
        nk_text_add_escaped(reason, nk_bytes_of_string(owner->node_id));
        nk_text_printf(reason,
                       ", but the configuration specifies %s; "
                       "the node ID of a data directory cannot be changed",
                       config->node_id);
        return NK_INVALID;
    }
    if (owner->total_shards != config->cluster.total_shards) {
        nk_text_printf(reason,
                       "cluster.total_shards: the data was created with %u shards, but the "
                       "configuration specifies %u; the number of shards cannot be changed",
                       owner->total_shards, config->cluster.total_shards);
        return NK_INVALID;
    }
    return NK_OK;
}

static enum nk_err explain_identity_error(enum nk_err err, struct nk_text *reason)
{
    if (err == NK_FORMAT_TOO_NEW) {
        nk_text_add(reason, "data_dir was written by a newer version of NoriKV (meta/shardhost); "
                            "start the node with that version or a later one");
    } else if (err != NK_OK && err != NK_NOT_FOUND) {
        nk_text_printf(reason, "failed to read or write the node's identity (meta/shardhost): %s",
                       nk_err_name(err));
    }
    return err;
}
