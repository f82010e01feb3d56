#pragma once

/* Verifies the integrity of an entire table file. */

#include "services/shardhost/engine/lsm/table.h"

/* Verifies the checksum of every block and the digest of the table, without populating the block
 * cache. Blocks on disk I/O. May return NK_BUSY or NK_FORMAT_TOO_NEW, or NK_CORRUPT or NK_IO, which
 * are recorded as errors of the table. */
NK_MUST_CHECK enum nk_err lsm_table_check(struct lsm_table *table);
