#include "services/admin/backup/restore_space.h"

#include <inttypes.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "common/service/copy_string.h"

/* Larger sizes are truncated, so that the sum over all shards does not overflow. */
#define SHARD_BYTES_MAX ((uint64_t)INT64_MAX / 2 / NK_SHARDS_MAX)

void restore_space_deinit(struct restore_space *space)
{
    nk_free(space->nodes);
}

static struct restore_space_node *find_node(struct restore_space *space, const char *node_id)
{
    for (size_t i = 0; i < space->count; i++) {
        if (strcmp(space->nodes[i].node_id, node_id) == 0) {
            return &space->nodes[i];
        }
    }
    space->nodes = nk_grow(space->nodes, space->count, &space->capacity, sizeof *space->nodes);
    struct restore_space_node *node = &space->nodes[space->count++];
    *node = (struct restore_space_node){.space_bytes = INT64_MAX};
    nk_copy_string(node->node_id, sizeof node->node_id, node_id);
    return node;
}

void restore_space_add(struct restore_space *space, const Norikv__Internal__V1__ReadPoint *point,
                       uint64_t backup_bytes)
{
    for (size_t i = 0; i < point->n_space; i++) {
        if (point->space[i]->node_id[0] == '\0') {
            continue;
        }
        struct restore_space_node *node = find_node(space, point->space[i]->node_id);
        node->growth_bytes += (int64_t)nk_min_u64(backup_bytes, SHARD_BYTES_MAX) -
                              (int64_t)nk_min_u64(point->size_bytes, SHARD_BYTES_MAX);
        if (point->space[i]->bytes < node->space_bytes) {
            node->space_bytes = point->space[i]->bytes;
        }
    }
}

bool restore_space_fits(const struct restore_space *space, struct nk_text *reason)
{
    for (size_t i = 0; i < space->count; i++) {
        const struct restore_space_node *node = &space->nodes[i];
        if (node->growth_bytes > node->space_bytes) {
            uint64_t missing_bytes = (uint64_t)node->growth_bytes - (uint64_t)node->space_bytes;
            nk_text_printf(
                reason,
                "DISK_FULL: nothing was restored because the backup needs %" PRIu64
                " MiB more disk space on %s; free disk space or add nodes, and repeat the restore",
                (uint64_t)((missing_bytes - 1) / NK_MIB + 1), node->node_id);
            return false;
        }
    }
    return true;
}
