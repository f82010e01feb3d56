#pragma once

/* Implements the metadata store of common/env/meta.h with one LMDB environment per process.
 * FORMAT.md describes the file format. */

#include "common/base/text.h"
#include "common/base/units.h"
#include "common/env/meta.h"

/* The maximum size of data.mdb. */
#define NK_META_LMDB_BYTES_MAX ((size_t)NK_GIB)

struct nk_meta_lmdb;

/* Opens or creates the environment in `directory`. The directory must exist, and the caller must
 * hold its role's lock so that no other process uses it.
 *
 * Returns NK_CORRUPT if the file fails verification, NK_FORMAT_TOO_NEW if a newer release wrote it,
 * NK_UNSUPPORTED if its format is too old, NK_NO_SPACE or NK_IO. On failure, `reason` contains a
 * one-line message. A file that is rejected is not modified. */
enum nk_err nk_meta_lmdb_open(const char *directory, struct nk_meta_lmdb **out_lmdb,
                              struct nk_text *reason);
void nk_meta_lmdb_close(struct nk_meta_lmdb **lmdb);

/* Returns the nk_meta interface, which is valid until the store is closed. */
struct nk_meta nk_meta_lmdb_interface(struct nk_meta_lmdb *lmdb);

/* Returns whether the contents of a data.mdb file have a format that is too old to be opened. Does
 * not call LMDB, and may be called from any thread. */
bool nk_meta_lmdb_is_unsupported(struct nk_bytes file);
