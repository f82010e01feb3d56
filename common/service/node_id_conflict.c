#include "common/service/node_id_conflict.h"

static const char key[] = "node_id_conflict";

void nk_node_id_conflict_record(const struct nk_service_context *context)
{
    const struct nk_meta *meta = &context->env->meta;
    (void)meta->ops->put(meta->ctx, nk_bytes_of_string(key),
                         nk_bytes_of_string(context->config->node_id));
}

enum nk_err nk_node_id_conflict_check(const struct nk_service_context *context,
                                      struct nk_text *reason)
{
    const struct nk_meta *meta = &context->env->meta;
    const char *node_id = context->config->node_id;
    struct nk_buf value = {0};
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(key), &value);
    bool rejected =
        err == NK_OK && nk_bytes_equal(nk_buf_bytes(&value), nk_bytes_of_string(node_id));
    nk_buf_deinit(&value);
    if (err != NK_OK && err != NK_NOT_FOUND) {
        nk_text_printf(reason, "failed to read the saved state from data_dir/meta: %s",
                       nk_err_name(err));
        return err;
    }
    if (!rejected) {
        return NK_OK;
    }
    nk_text_printf(
        reason,
        "this data directory was rejected because a live node already used the node_id %s; "
        "start with an empty data directory, and change node_id unless that node "
        "has been permanently lost",
        node_id);
    return NK_CONFLICT;
}
