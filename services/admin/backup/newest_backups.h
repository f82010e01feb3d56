#pragma once

/* Finds the newest backup of each shard. A recovery compares that backup with the survivors, and a
 * deletion protects it while the shard is not serving. The search reads only the backup target,
 * because the system shard may be unavailable. */

#include "services/admin/backup/archive/archive.h"
#include "services/admin/state/context.h"

struct shard_backup {
    /* The ID of the backup, or NULL if no backup contains the shard. */
    const char *id;
    uint64_t began_ms;

    /* The shard's last log entry in the backup. Both are 0 if it had never been written to. */
    uint64_t term;
    uint64_t index;
};

struct newest_backups {
    /* Both arrays have one element for each data shard. A backup in which an object of the shard is
     * marked as corrupt is a candidate only for `corrupt_shards`. */
    struct shard_backup *shards;
    struct shard_backup *corrupt_shards;

    /* The error message if the target could not be read, or "". `shards` may then be outdated. */
    char error[ADMIN_TEXT_SIZE];

    /* Set if `error` only reports a backup that was skipped because it cannot be authenticated. */
    bool skipped_unauthenticated;

    /* Holds the arrays and the IDs. */
    struct nk_arena arena;
};

/* Reads the newest manifests of the cluster in all directories of the target. The caller must call
 * newest_backups_deinit. May block, and may be called on any thread. */
void newest_backups_read(const struct nk_target *target, const struct admin_identity *identity,
                         struct newest_backups *out_backups);
void newest_backups_deinit(struct newest_backups *backups);
