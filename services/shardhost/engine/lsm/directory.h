#pragma once

/* Creates and removes database directories. All functions block on disk I/O. */

#include "common/env/fs.h"
#include "services/shardhost/engine/lsm/names.h"

/* Removes a closed database, or completes an interrupted removal. The removal takes effect
 * atomically when the manifest is renamed. Unrecognized files are preserved, together with the
 * directory. After NK_IO, the call should be retried. */
enum nk_err lsm_directory_remove(const struct nk_fs *fs, const char *directory);

/* Creates a directory and any missing ancestors, syncing each directory entry before creating the
 * next. Succeeds if the directory already exists. May return NK_NO_SPACE or NK_IO. The ancestors of
 * its parent are not synced again if the previous call had the same parent. *durable_parent
 * remembers that parent and is initially 0. May be called from several threads at once. */
enum nk_err lsm_directory_make_cached(const struct nk_fs *fs, const char *directory,
                                      _Atomic uint64_t *durable_parent);
