#pragma once

/* Prints the contents of a database's files as text. README.md documents the output format, which
 * is stable so that scripts can parse it.
 *
 * Inspection never creates, locks or modifies files, so it works on a copy as well as on the files
 * of a running process. Corruption is reported with its file and offset, and does not stop the
 * inspection. Decoding is done by the engine's own functions, and this library adds only the checks
 * that span blocks and files.
 *
 * All functions block on disk I/O. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/env/fs.h"

struct lsm_inspect {
    const struct nk_fs *fs;

    /* A prefix for the file names in the output, such as "data/lsm/shard-7/". */
    const char *prefix;

    /* Receives the output, one or more complete lines at a time. */
    void (*write)(void *ctx, struct nk_bytes text);
    void *ctx;

    /* Whether to print each record of a table. */
    bool entries;

    /* Whether to include the values when printing records. */
    bool values;

    /* Whether to print long keys in full. The keys of records are never truncated. */
    bool full_keys;

    /* Whether lsm_inspect_shard reads every block of every table. */
    bool check;
};

/* Each of the following functions writes a report and stores the number of corruptions in
 * *out_corruption_count. Corruption alone does not make the call fail.
 *
 * They return NK_NOT_FOUND if the file or database does not exist, NK_FORMAT_TOO_NEW if a newer
 * version wrote it, NK_TOO_LARGE if the file is larger than any that the engine writes, and NK_IO
 * if it cannot be read. NK_NO_SPACE means that there was not enough memory to load a file. For a
 * shard, the remaining files are still reported and counted in that case. */

/* Inspects the table file `name`. */
enum nk_err lsm_inspect_table(const struct lsm_inspect *inspect, const char *name,
                              uint64_t *out_corruption_count);

/* Inspects the manifest file `name`. */
enum nk_err lsm_inspect_manifest(const struct lsm_inspect *inspect, const char *name,
                                 uint64_t *out_corruption_count);

/* Inspects the database in the root directory of `fs`. */
enum nk_err lsm_inspect_shard(const struct lsm_inspect *inspect, uint64_t *out_corruption_count);
