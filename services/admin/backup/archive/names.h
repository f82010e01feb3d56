#pragma once

/* Names at the target: FORMAT.md. */

#include "services/admin/backup/archive/archive.h"

#define ARCHIVE_BACKUPS   "backups"
#define ARCHIVE_OBJECTS   "objects"
#define ARCHIVE_DAMAGED   "damaged"
#define ARCHIVE_PATH_SIZE (2 * ARCHIVE_NAME_SIZE)

/* "<cluster id>/<directory>/<name>"; without the last part if `name` is "".  Returns `out`. */
const char *archive_path(const struct archive *archive, const char *directory, const char *name,
                         char out[ARCHIVE_PATH_SIZE]);

/* The inverse of archive_object_name; false for every other name. */
bool archive_object_parse(const char *name, struct archive_object *out_object);
