#pragma once

/* The names of the files in a database directory. */

#include "common/base/bytes.h"
#include "common/base/limits.h"

/* The maximum size of a file name, including the terminating NUL. */
#define LSM_FILE_NAME_BYTES_MAX ((size_t)32)
#define LSM_DIRECTORY_BYTES_MAX (NK_PATH_BYTES_MAX - LSM_FILE_NAME_BYTES_MAX)
#define LSM_MANIFEST_NAME       "manifest"
#define LSM_MANIFEST_NEW_NAME   "manifest.new"

/* The manifest is renamed to this name when the database is being removed. */
#define LSM_DROPPED_NAME        "dropped"

/* Joins `directory` and `file` with a slash. */
void lsm_path(const char *directory, const char *file, char out[NK_PATH_BYTES_MAX]);

/* Table numbers must be below this limit, so that incrementing them cannot overflow. */
#define LSM_TABLE_NUMBER_LIMIT   ((uint64_t)1 << 62)

/* A table file can belong to a database only if its number exceeds the manifest's next table number
 * by less than this distance. Numbers are allocated sequentially and the counter is persisted with
 * every new table, so the real distance stays small. */
#define LSM_TABLE_NUMBER_GAP_MAX ((uint64_t)1 << 32)

/* Returns whether a table file with this number can belong to a database whose manifest records
 * `number_next`. */
static inline bool lsm_table_number_is_plausible(uint64_t number, uint64_t number_next)
{
    return number < number_next || number - number_next < LSM_TABLE_NUMBER_GAP_MAX;
}

/* Formats the file name of a table, such as "0000000042.sst". */
void lsm_table_name(uint64_t number, char out[LSM_FILE_NAME_BYTES_MAX]);

/* Parses a name that lsm_table_name produced. Returns false for any other name. */
bool lsm_table_name_parse(const char *name, uint64_t *out_number);
