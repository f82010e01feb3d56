#pragma once

/* Reads the objects of backups and compares them with their hashes.  Their tables were compared
 * with their own checksums when they were copied, so this finds all damage since. */

#include "services/admin/backup/throttle.h"
#include "services/admin/backup/archive/archive.h"

#define VERIFIER_PARALLELISM ((size_t)4)

/* A zeroed one is empty. */
struct verifier {
    const struct archive *archive; /* borrowed */
    struct throttle *throttle;     /* Owned. NULL if the check is not paced. */
    struct nk_map objects;         /* name -> struct checked; each once */
    size_t damaged_count;
};

void verifier_deinit(struct verifier *verifier);

/* Adds the objects of a backup.  Any thread. */
void verifier_add_backup(struct verifier *verifier, const Norikv__Internal__V1__Manifest *manifest);

/* Of a step that checks them.  The state of the work begins with the check. */
size_t verifier_count_tasks(struct job *job);
void verifier_start_task(struct task *task);

/* Afterwards: adds the shards of the backup that have damaged objects to `shards`, which has
 * NK_SHARDS_MAX places.  False: there are none.  Any thread. */
bool verifier_find_corruption(const struct verifier *verifier,
                              const Norikv__Internal__V1__Manifest *manifest, bool *shards);

/* Makes them the operation's damaged_shards. */
void verifier_report_shards(struct job *job, const bool *shards);
