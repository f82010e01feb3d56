#pragma once

/* Records where each backup is stored, so that completed backups can be listed even if the admin
 * processes do not share storage.
 *
 * A location is a directory path on a particular node. There is no guarantee that a node that is
 * offline or joins later sees the same files at that path. The admin state therefore records the
 * location of every backup, which for S3 is the URL. An admin process that cannot access a backup
 * lists it as unreachable.
 *
 * All functions run on the event loop thread and require the admin state to be loaded. */

#include "services/admin/state/admin_state.h"

/* Checks whether this process may start a backup of all shards or, with `one_shard`, a snapshot.
 * Returns NK_CONFLICT and appends instructions to `reason` if backup.target must be set first. */
enum nk_err locations_check_target(const struct admin *admin, bool one_shard,
                                   struct nk_text *reason);

/* Records that this process has completed the backup of `entry` in the directory `cluster_id`. */
void locations_add(struct admin *admin, const Norikv__Internal__V1__JobRecord *entry,
                   const char *cluster_id);

/* Removes the record of a backup, if there is one. */
void locations_remove(struct admin *admin, const char *backup_id);

/* Returns the location of a backup if it differs from the location of this process, and otherwise
 * NULL. The string is valid until the admin state changes. */
const char *locations_find_foreign(const struct admin *admin, const char *backup_id);

/* Appends the recorded backups that this process cannot access to `list`. On entry, `list` must
 * contain the backups at this process's target and must have been allocated with malloc.
 * `directory` is the cluster's current directory. */
void locations_append_unreachable(const struct admin *admin, const char *directory,
                                  Norikv__V1__ListBackupsResponse *list);
