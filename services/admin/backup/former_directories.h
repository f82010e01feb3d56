#pragma once

/* Records the backups in the directories that the cluster no longer uses, so that a later deletion
 * can tell whether a manifest is absent. A recovery can lose all knowledge of these directories, so
 * the record comes from a search of the target. Functions may be called on any thread. */

#include "services/admin/backup/backup_set.h"

/* Returns the recorded backups of a directory, or NULL. */
backup_set *former_directories_find(const Norikv__Internal__V1__BackupOwnership *record,
                                    const char *directory);

/* Adds the backups of the directories other than `current` that the cluster `cluster_id` has
 * written. Omits a directory if the record would become too large. May block. */
enum nk_err former_directories_search(Norikv__Internal__V1__BackupOwnership *record,
                                      const struct archive *current, const uint8_t cluster_id[16],
                                      struct nk_text *reason);
