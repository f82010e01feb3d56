#pragma once

/* Finds and prints the records in which the replicas of a shard differ. */

#include "common/base/limits.h"
#include "services/ctl/admin_call.h"

/* A shard has more replicas than its replication factor while they are being moved. */
#define RECORD_DIFF_NODES_MAX (2 * NK_REPLICAS_MAX)

/* Reads all records of the shard from the replicas on `nodes`, of which there are at most
 * RECORD_DIFF_NODES_MAX, and prints each key that differs. Returns the number of those keys.
 * After an error, command->exit is set.
 *
 * The replicas are read at different log indexes, so a key that is being written is reported only
 * if two replicas have different records with the same version. */
size_t record_diff_print(struct ctl_admin *command, uint32_t shard, char *const *nodes,
                         size_t node_count);
