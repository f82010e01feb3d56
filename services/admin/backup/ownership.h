#pragma once

/* Decides which backups at the target belong to this cluster, and detects a second writer: another
 * cluster that started from a copy of the same disks and therefore has the same cluster ID.
 *
 * The admin state records the cluster's directory at the target, the backups that the cluster has
 * published there, and the random tokens with which it has claimed the directory. A cluster that
 * finds a token or a manifest that its admin state does not record has been displaced. It moves to
 * a new directory and leaves a notice in the old one. Both clusters then suspend deletion until an
 * operator resumes it. archive/FORMAT.md describes the protocol.
 *
 * The record also overrules the target. A backup is confirmed from its publication until its
 * manifest has been removed, and nothing is deleted while a confirmed backup is missing from the
 * target.
 *
 * Functions run on the event loop thread and require the loaded admin state, unless stated
 * otherwise.
 */

#include "services/admin/jobs/runner.h"
#include "services/admin/backup/archive/archive.h"

/* A snapshot of the admin state's ownership record, and the result of the last inspection. */
struct ownership;

/* The caller frees the snapshot. Freeing NULL is a no-op. */
struct ownership *ownership_new(void);
void ownership_free(struct ownership **ownership);

/* Updates the snapshot from the admin state. Must be called before the snapshot is first used. */
void ownership_refresh(struct ownership *ownership, const struct admin *admin);

/* Returns the directory in which the cluster currently writes backups. */
struct archive ownership_current_archive(const struct admin *admin);

/* Clears the suspension of deletion. Returns false if deletion was not suspended. */
bool ownership_resume_deletion(struct admin *admin);

/* The following functions change the admin state, which the caller must save. The first one records
 * that the manifest of an owned backup exists, and refreshes admin->ownership. */
void ownership_confirm_publication(struct admin *admin, const char *id);

/* Records that the manifest of a backup need not exist any longer. For a backup in the current
 * directory, the change must be durable before the manifest is removed. admin->ownership expects
 * the manifest until ownership_remove_backup has removed it. Returns false if the backup was not
 * confirmed. */
bool ownership_give_up(struct admin *admin, const char *id);

/* Records whether the target expires or archives objects. */
void ownership_set_lifecycle_rule(struct admin *admin, bool found);

/* These two functions do not require the admin state to be loaded. */
bool ownership_has_lifecycle_rule(const struct admin *admin);
size_t ownership_missing_count(const struct admin *admin);

/* Appends a message about the missing backups, of which there must be at least one. */
void ownership_describe_missing(const struct admin *admin, struct nk_text *out);

/* ---- Functions that any thread may call, but not concurrently ---- */

/* Returns the cluster's directory. The pointer is valid until the snapshot is freed. */
const struct archive *ownership_archive(const struct ownership *ownership);

/* Returns whether the admin state shows that this cluster published the backup `id` in
 * `directory`. */
bool ownership_includes(const struct ownership *ownership, const char *directory, const char *id);

/* Returns whether a backup in the cluster's directory is confirmed, in which case every backup and
 * verification checks its files. */
bool ownership_is_confirmed(const struct ownership *ownership, const char *id);

/* Confirms an owned backup whose manifest has been found. ownership_record passes the confirmation
 * to the admin state, which also undoes ownership_give_up unless the manifest has been removed. */
void ownership_confirm(struct ownership *ownership, const char *id);

/* Exempts the last backups from before each new recovery from retention. `backups` must be the
 * cluster's backups, sorted from oldest to newest. The choice is recorded, so that deleting such a
 * backup does not exempt its predecessor. ownership_record passes it to the admin state. */
void ownership_retain_before_recoveries(struct ownership *ownership,
                                        Norikv__V1__Backup *const *backups, size_t count);

/* Returns whether the backup is exempt from retention. */
bool ownership_retains(const struct ownership *ownership, const char *id);

/* Reads the catalog of the cluster's directory, including recorded backups that the target does
 * not list yet. May block. The caller deinitializes the catalog even after an error. */
enum nk_err ownership_read_catalog(struct ownership *ownership, struct archive_catalog *out_catalog,
                                   struct nk_text *reason);

/* Returns whether the objects of a backup are never deleted, because a backup that the record lacks
 * may share them. */
bool ownership_has_forgotten(const struct ownership *ownership, const char *id);

/* Looks for a second writer and for missing backups. It does not write to the target, so it also
 * works if the target is full. May block. The caller must later pass the result to the admin state
 * with ownership_record. */
enum nk_err ownership_inspect(struct ownership *ownership, struct nk_text *reason);

/* Inspects the directory again to check that backups can be deleted safely. Returns NK_CONFLICT if
 * deletion is suspended or a backup is missing, or the target's error if the inspection fails. May
 * block. */
enum nk_err ownership_check_deletion(struct ownership *ownership, struct nk_text *reason);

/* Removes the manifest of an owned backup. Does nothing for any other ID. May block. */
enum nk_err ownership_remove_backup(struct ownership *ownership, const char *id,
                                    struct nk_text *reason);

/* Returns the highest operation number whose objects may be garbage collected. `published_through`
 * is the last operation that is known to have published one of this cluster's backups, or 0. */
uint64_t ownership_sweep_limit(const struct ownership *ownership, uint64_t published_through);

/* ---- Functions for single-task steps, which use admin->ownership ---- */

/* Claims the directory for the running backup, or switches to a new directory if another cluster
 * has claimed it. If `publish` is set, also records that the backup belongs to this cluster. If the
 * target returns an error, the operation fails and `next` is not called. */
void ownership_claim(struct task *task, bool publish, task_function *next);

/* Writes the confirmed, removed and retained backups and the result of the last inspection to the
 * admin state, then continues with `next`. The outcome in task->err and task->reason is passed on
 * to `next`. */
void ownership_record(struct task *task, task_function *next);
