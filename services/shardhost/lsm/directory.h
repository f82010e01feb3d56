#pragma once

/* Making and removing the directory of a database.  Blocking calls. */

#include "common/env/fs.h"
#include "services/shardhost/lsm/names.h"

/* mkdir for each part of the path, each name synced before the next.  NK_OK if it exists.
 * NK_NO_SPACE, NK_IO. */
NK_MUST_CHECK enum nk_err lsm_directory_make(const struct nk_fs *fs, const char *directory);

/* Removes a database that is not open, or the rest of one.  Once the manifest is renamed the
 * database is gone for good, whatever happens.  Files of others stay, and then the directory does.
 * NK_IO: repeat it. */
NK_MUST_CHECK enum nk_err lsm_directory_remove(const struct nk_fs *fs, const char *directory);

/* Creates a directory like lsm_directory_make, but does not sync the ancestors of its parent again
 * if the previous call had the same parent. *durable_parent remembers that parent and is initially
 * 0. May be called from several threads at once. */
NK_MUST_CHECK enum nk_err lsm_directory_make_cached(const struct nk_fs *fs, const char *directory,
                                                    _Atomic uint64_t *durable_parent);
