/* The record is a list of little-endian 64-bit hashes. The first is the hash of rpc_addr, or 0 if
 * rpc_addr is a wildcard address. It is followed by the hash of each seed address. */

#include "common/service/relocation.h"

#include "common/base/codec.h"
#include "common/base/hash.h"

#define HASH_BYTES ((size_t)8)

static void encode_settings(const struct nk_config *config, struct nk_buf *out)
{
    const char *address = config->rpc_addr;
    bool is_wildcard = strncmp(address, "0.0.0.0:", 8) == 0 || strncmp(address, "[::]:", 5) == 0;
    nk_put_u64(nk_buf_extend(out, HASH_BYTES),
               is_wildcard ? 0 : nk_xxh64(nk_bytes_of_string(address), 0));
    for (size_t i = 0; i < config->cluster.seed_nodes.count; i++) {
        nk_put_u64(nk_buf_extend(out, HASH_BYTES),
                   nk_xxh64(nk_bytes_of_string(config->cluster.seed_nodes.items[i]), 0));
    }
}

static bool is_relocated(struct nk_bytes previous, struct nk_bytes current)
{
    if (previous.size < 2 * HASH_BYTES ||
        (nk_get_u64(current.data) != 0 && nk_get_u64(current.data) == nk_get_u64(previous.data))) {
        return false;
    }
    for (size_t i = HASH_BYTES; i + HASH_BYTES <= previous.size; i += HASH_BYTES) {
        for (size_t k = HASH_BYTES; k < current.size; k += HASH_BYTES) {
            if (nk_get_u64(previous.data + i) == nk_get_u64(current.data + k)) {
                return false;
            }
        }
    }
    return true;
}

void nk_relocation_check(const struct nk_service_context *context, const char *key,
                         enum nk_err (*forget_addresses)(void *ctx), void *ctx)
{
    /* Without seeds, the saved addresses are the only way to find the cluster. */
    if (context->config->cluster.seed_nodes.count == 0) {
        return;
    }
    const struct nk_meta *meta = &context->env->meta;
    struct nk_buf previous = {0};
    struct nk_buf current = {0};
    encode_settings(context->config, &current);
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(key), &previous);
    if (err == NK_OK && is_relocated(nk_buf_bytes(&previous), nk_buf_bytes(&current))) {
        nk_log_info(&context->env->log, "relocation",
                    "all seeds have changed; discarding saved peer addresses",
                    NK_LOG_TEXT("key", key));
        err = forget_addresses(ctx);
    }
    if ((err == NK_OK || err == NK_NOT_FOUND) &&
        !nk_bytes_equal(nk_buf_bytes(&previous), nk_buf_bytes(&current))) {
        err = meta->ops->put(meta->ctx, nk_bytes_of_string(key), nk_buf_bytes(&current));
    }
    if (err != NK_OK) {
        nk_log_warn(&context->env->log, "relocation", "failed to save the seed list",
                    NK_LOG_TEXT("err", nk_err_name(err)));
    }
    nk_buf_deinit(&previous);
    nk_buf_deinit(&current);
}
