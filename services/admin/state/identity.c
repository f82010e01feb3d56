#include "identity.h"

#include "common/base/codec.h"

#define IDENTITY_VERSION 1

/* The record holds a u32 version, the 16-byte cluster ID and a u32 shard count. */
#define IDENTITY_BYTES   ((size_t)24)
#define CLUSTER_ID_BYTES (sizeof((struct admin_identity *)0)->cluster_id)

static const char meta_key[] = "cluster";

static enum nk_err decode_identity(struct admin_identity *identity, struct nk_bytes value)
{
    struct nk_reader reader = nk_reader_of(value);
    uint32_t version = nk_read_u32(&reader);
    if (!reader.failed && version > IDENTITY_VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    struct nk_bytes cluster_id = nk_read_bytes(&reader, CLUSTER_ID_BYTES);
    uint32_t total_shards = nk_read_u32(&reader);
    if (reader.failed || nk_reader_remaining(&reader) > 0 || version != IDENTITY_VERSION ||
        total_shards == 0 || total_shards > NK_SHARDS_MAX) {
        return NK_CORRUPT;
    }
    memcpy(identity->cluster_id, cluster_id.data, CLUSTER_ID_BYTES);
    identity->total_shards = total_shards;
    identity->known = true;
    return NK_OK;
}

enum nk_err admin_identity_open(struct admin_identity *identity, const struct nk_meta *meta)
{
    *identity = (struct admin_identity){.meta = meta};
    struct nk_buf value;
    nk_buf_init(&value);
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(meta_key), &value);
    if (err == NK_OK) {
        err = decode_identity(identity, nk_buf_bytes(&value));
    } else if (err == NK_NOT_FOUND) {
        err = NK_OK;
    }
    nk_buf_deinit(&value);
    return err;
}

static enum nk_err save_identity(struct admin_identity *identity,
                                 const struct nk_cluster_member *member)
{
    uint8_t value[IDENTITY_BYTES];
    nk_put_u32(value, IDENTITY_VERSION);
    memcpy(value + 4, member->cluster_id, CLUSTER_ID_BYTES);
    nk_put_u32(value + 20, member->total_shards);
    enum nk_err err = identity->meta->ops->put(identity->meta->ctx, nk_bytes_of_string(meta_key),
                                               nk_bytes_of(value, sizeof value));
    return err == NK_OK ? decode_identity(identity, nk_bytes_of(value, sizeof value)) : err;
}

/* Returns whether the member is a live shardhost that has joined a cluster. */
static bool is_joined_shardhost(const struct nk_cluster_member *member)
{
    return strcmp(member->role, "shardhost") == 0 && member->state == NK_MEMBER_ALIVE &&
           member->total_shards > 0 && nk_cluster_member_has_joined(member);
}

enum nk_err admin_identity_learn(struct admin_identity *identity, const struct nk_cluster *cluster)
{
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (!is_joined_shardhost(member)) {
            continue;
        }
        if (!identity->known) {
            enum nk_err err = save_identity(identity, member);
            if (err != NK_OK) {
                return err;
            }
        }
        if (memcmp(identity->cluster_id, member->cluster_id, CLUSTER_ID_BYTES) != 0 ||
            identity->total_shards != member->total_shards) {
            return NK_CONFLICT;
        }
    }
    return NK_OK;
}
