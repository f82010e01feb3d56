#pragma once

/* Verifies the integrity of an entire table, on disk or in memory. */

#include "services/shardhost/engine/lsm/table.h"

/* Verifies the checksum of every block and the digest of the table, without populating the block
 * cache. Blocks on disk I/O. May return NK_BUSY or NK_FORMAT_TOO_NEW, or NK_CORRUPT or NK_IO, which
 * are recorded as errors of the table. */
enum nk_err lsm_table_check(struct lsm_table *table);

/* Verifies every block of the table that is cached or pinned, and evicts those that are corrupt.
 * Reads the index blocks that are not cached, and may return the same errors as lsm_table_check. */
enum nk_err lsm_table_check_memory(struct lsm_table *table);
