#pragma once

#include "common/base/limits.h"
#include "common/base/text.h"

/* Identifies a process within its cluster. An empty or zero field matches every process. */
struct nk_process_name {
    char role[16];
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    /* The store ID. Only shardhosts have one. */
    uint64_t store;
};

/* Returns a name with copies of `role` and `node_id`, which are truncated if they are too long. */
static inline struct nk_process_name nk_process_name_of(const char *role, const char *node_id,
                                                        uint64_t store)
{
    struct nk_process_name name = {.store = store};
    struct nk_text text;
    nk_text_init(&text, name.role, sizeof name.role);
    nk_text_add(&text, role);
    nk_text_init(&text, name.node_id, sizeof name.node_id);
    nk_text_add(&text, node_id);
    return name;
}
