#include "json.h"

#include <jansson.h>

void ctl_targets_visit(struct nk_bytes page,
                       void (*visit)(void *ctx, const struct ctl_target *target), void *ctx)
{
    json_t *document =
        page.size > 0 ? json_loadb((const char *)page.data, page.size, 0, NULL) : NULL;
    for (size_t i = 0; i < json_array_size(document); i++) {
        struct ctl_target target = {.role = "gateway"};
        if (json_unpack(json_array_get(document, i), "{s:[s],s:{s:s,s?s}}", "targets",
                        &target.address, "labels", "node_id", &target.node_id, "role",
                        &target.role) == 0) {
            visit(ctx, &target);
        }
    }
    json_decref(document);
}
