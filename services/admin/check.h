#pragma once

/* Reads the objects of backups and compares them with their hashes.  Their tables were compared
 * with their own checksums when they were copied, so this finds all damage since. */

#include "services/admin/throttle.h"

#define CHECK_PARALLEL ((size_t)4)

/* A zeroed one is empty. */
struct check {
    const struct archive *archive; /* borrowed */
    struct throttle *throttle;     /* Owned. NULL if the check is not paced. */
    struct nk_map objects;         /* name -> struct checked; each once */
    size_t damaged_count;
};

void check_deinit(struct check *check);

/* Adds the objects of a backup.  Any thread. */
void check_add(struct check *check, const Norikv__Internal__V1__Manifest *manifest);

/* Of a step that checks them.  The state of the work begins with the check. */
size_t check_count(struct work *work);
void check_begin(struct task *task);

/* Afterwards: adds the shards of the backup that have damaged objects to `shards`, which has
 * NK_SHARDS_MAX places.  False: there are none.  Any thread. */
bool check_find_damage(const struct check *check, const Norikv__Internal__V1__Manifest *manifest,
                       bool *shards);

/* Makes them the operation's damaged_shards. */
void check_report(struct work *work, const bool *shards);
