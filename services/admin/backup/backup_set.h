#pragma once

/* A compact set of the backup IDs of one directory, for use in the admin state. Functions may be
 * called on any thread, and treat NULL as an empty set. */

#include "services/admin/backup/archive/archive.h"

/* Limits the encoded size of a set to 80 kB. */
#define BACKUP_SET_MAX ((size_t)10000)

typedef Norikv__Internal__V1__BackupSet backup_set;

/* Returns an empty set, which the caller frees with message_free. */
backup_set *backup_set_new(const struct archive *archive);

/* Adds a valid ID. If the set is full or cannot encode the ID, it forgets the oldest ID or that ID,
 * and raises `forgotten_through` accordingly. */
void backup_set_add(backup_set *set, const char *id);

/* Returns false if the set does not contain the ID. */
bool backup_set_remove(backup_set *set, const char *id);
bool backup_set_contains(const backup_set *set, const char *id);
size_t backup_set_count(const backup_set *set);

/* Formats the ID at `index`, in ascending order of operation number. Returns `out`. */
const char *backup_set_id(const backup_set *set, size_t index, char out[ARCHIVE_NAME_SIZE]);
