#pragma once

/* The paths at the backup target. FORMAT.md describes the layout. */

#include "services/admin/backup/archive/archive.h"

#define ARCHIVE_BACKUPS          "backups"
#define ARCHIVE_OBJECTS          "objects"
#define ARCHIVE_CORRUPTION_MARKS "corrupt"
#define ARCHIVE_ARCHIVAL_MARKS   "archived"
#define ARCHIVE_PATH_SIZE        (2 * ARCHIVE_NAME_SIZE)

/* Formats "<cluster id>/<directory>/<name>" and returns `out`. Omits the last component if `name`
 * is empty. */
const char *archive_path(const struct archive *archive, const char *directory, const char *name,
                         char out[ARCHIVE_PATH_SIZE]);

/* Parses a name that archive_object_name has formatted. Returns false for any other name. */
bool archive_object_parse(const char *name, struct archive_object *out_object);
