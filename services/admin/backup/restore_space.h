#pragma once

/* Estimates whether a restore of whole shards fits on the disks, before the restore changes
 * anything. Each replica of a shard is expected to grow from its current size to the shard's size
 * in the backup. The functions perform no I/O. */

#include "common/base/limits.h"
#include "common/base/text.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"

/* The zero value is an estimate without any shard. */
struct restore_space {
    struct restore_space_node {
        char node_id[NK_NODE_ID_BYTES_MAX + 1];
        int64_t growth_bytes;

        /* The lowest NodeSpace.bytes that a leader has reported for the node. */
        int64_t space_bytes;
    } *nodes;
    size_t count;
    size_t capacity;
};

void restore_space_deinit(struct restore_space *space);

/* Adds a shard, whose leader has returned `point` and whose size in the backup is
 * `backup_bytes`. */
void restore_space_add(struct restore_space *space, const Norikv__Internal__V1__ReadPoint *point,
                       uint64_t backup_bytes);

/* Returns whether the restore fits on all nodes. Otherwise, appends an error message to
 * `reason`. */
bool restore_space_fits(const struct restore_space *space, struct nk_text *reason);
