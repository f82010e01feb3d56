#pragma once

/* Builds manifests that have valid checksums and arbitrary contents. */

#include "common/base/buf.h"
#include "tests/sim/env/fs.h"

/* Appends an edit that adds a table with two records and a size of 100 bytes. */
void manifest_file_add(struct nk_buf *payload, uint32_t level, uint64_t number,
                       const char *smallest, const char *largest);

/* Writes a manifest that contains one record. Its slots record `committed` as the committed length,
 * or the size of the file if `committed` is 0. */
void manifest_file_put(struct sim_fs *sim, const char *path, struct nk_bytes payload,
                       uint64_t committed);
