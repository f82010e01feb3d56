#pragma once

/* Verifies backups by checking the hash or the authentication tag of each object. The block
 * checksums of the tables were checked when the backup was created, so this detects all corruption
 * that has occurred since then. */

#include "services/admin/backup/archive/archive.h"
#include "services/admin/jobs/runner.h"

#define VERIFIER_PARALLELISM ((size_t)4)

/* A zero-initialized verifier is empty. */
struct verifier {
    const struct archive *archive;

    /* Whether backup.rate_limit_bytes_per_s applies. It does not apply to a restore. */
    bool rate_limited;

    /* Whether an archived object is counted instead of failing the job. */
    bool accepts_archived;

    /* Maps each distinct struct archive_object to its verification result. */
    struct nk_map objects;
    size_t corrupt_count;
    size_t archived_count;
};

void verifier_deinit(struct verifier *verifier);

/* Adds the objects of a backup. May be called on any thread. */
void verifier_add_backup(struct verifier *verifier, const Norikv__Internal__V1__Manifest *manifest);

/* These two functions implement a step that verifies all objects. The verifier must be the first
 * member of the job's state. */
size_t verifier_count_tasks(struct job *job);
void verifier_start_task(struct task *task);

/* Sets shards[i] for each shard of the backup that has a corrupt object, and returns whether there
 * is any. `shards` has NK_SHARDS_MAX elements. May be called on any thread after the step. */
bool verifier_find_corruption(const struct verifier *verifier,
                              const Norikv__Internal__V1__Manifest *manifest, bool *shards);

/* Records the shards that are set in `shards` in the result of the operation. */
void verifier_report_shards(struct job *job, const bool *shards);

/* Corrects the state of a listed backup, which the catalog has derived from the marks at the
 * target. The absence of marks proves nothing unless this cluster checks the backup's files
 * regularly or has verified it. `backup->own` must be set. `ownership` is NULL if the admin state
 * is not loaded. Must be called on the event loop thread. */
void verify_correct_state(const struct admin *admin, const struct ownership *ownership,
                          Norikv__V1__Backup *backup);
