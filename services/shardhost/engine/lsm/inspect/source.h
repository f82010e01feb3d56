#pragma once

/* Reads files that another process may be writing concurrently. */

#include "services/shardhost/engine/lsm/inspect/inspect.h"

/* This limit is far above the size of any table that the engine writes. */
#define INSPECT_TABLE_BYTES_MAX ((uint64_t)(4 * NK_GIB))

/* Reads an entire file into *out. May return NK_NOT_FOUND, NK_TOO_LARGE, NK_IO, or NK_NO_SPACE if
 * there is not enough memory. */
enum nk_err source_read(const struct nk_fs *fs, const char *name, uint64_t bytes_max,
                        struct nk_buf *out);

/* Reads a manifest repeatedly until two consecutive reads agree, because a single read can mix data
 * from before and after a concurrent change. */
enum nk_err source_read_manifest(const struct nk_fs *fs, const char *name, struct nk_buf *out);
