#pragma once

/* Manifests with good checksums and any content. */

#include "common/base/buf.h"
#include "tests/sim/env/fs.h"

/* Adds a table of two records and 100 bytes to the payload of a record. */
void manifest_file_add(struct nk_buf *payload, uint32_t level, uint64_t number,
                       const char *smallest, const char *largest);

/* Puts a manifest of one record and two slots, as FORMAT.md has it.  The slots promise `promised`
 * bytes; 0: all that there are. */
void manifest_file_put(struct sim_fs *sim, const char *path, struct nk_bytes payload,
                       uint64_t promised);
