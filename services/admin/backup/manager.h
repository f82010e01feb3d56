#pragma once

/* Owns the backup target and the backup metrics. Functions
 * must be called on the event loop thread unless stated otherwise. */

#include "services/admin/backup/archive/archive.h"
#include "services/admin/backup/retrying_target.h"
#include "services/admin/state/admin_state.h"

/* Opens the configured target, or data_dir/backups if backup.target is not set. Borrows `admin`. */
struct backup_manager *backup_manager_new(struct admin *admin);

/* Frees the manager and sets *manager to NULL. No call to the target may be in progress. Freeing
 * NULL is a no-op. */
void backup_manager_free(struct backup_manager **manager);

/* Updates the metrics and the health of the target. Call it at least once a second. */
void backup_manager_tick(struct backup_manager *manager);

/* Returns the health of the target as of the last tick. */
enum target_health backup_target_health(const struct admin *admin);

struct retrying_target *backup_retrying_target(const struct admin *admin);

/* Returns the retrying target for operations. May be called on any thread. */
const struct nk_target *backup_target(const struct admin *admin);

/* Returns the retrying target for API requests, which has a shorter timeout. May be called on any
 * thread. */
const struct nk_target *backup_request_target(const struct admin *admin);

/* Adds to the metric backup_copied_bytes_total. */
void backup_count_copied_bytes(const struct admin *admin, uint64_t bytes);
