#include "common/service/refusal.h"

static const char key[] = "refused";

void nk_rejection_record(const struct nk_service_context *context)
{
    const struct nk_meta *meta = &context->env->meta;
    (void)!meta->ops->put(meta->ctx, nk_bytes_of_string(key),
                          nk_bytes_of_string(context->config->node_id));
}

enum nk_err nk_rejection_check(const struct nk_service_context *context, struct nk_text *reason)
{
    const struct nk_meta *meta = &context->env->meta;
    const char *node_id = context->config->node_id;
    struct nk_buf value = {0};
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(key), &value);
    bool refused =
        err == NK_OK && nk_bytes_equal(nk_buf_bytes(&value), nk_bytes_of_string(node_id));
    nk_buf_deinit(&value);
    if (err != NK_OK && err != NK_NOT_FOUND) {
        nk_text_add(reason, "failed to read the saved state from data_dir/meta: ");
        nk_text_add(reason, nk_err_name(err));
        return err;
    }
    if (!refused) {
        return NK_OK;
    }
    nk_text_add(reason, "this data directory was refused because a live node had the node_id ");
    nk_text_add(reason, node_id);
    nk_text_add(reason, ": start with an empty data directory, and with another node_id unless "
                        "that node is gone for good");
    return NK_CONFLICT;
}
