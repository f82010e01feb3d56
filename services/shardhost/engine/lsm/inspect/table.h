#pragma once

/* Table inspection functions that are shared with database.c. */

#include "services/shardhost/engine/lsm/inspect/report.h"
#include "services/shardhost/engine/lsm/table.h"

/* Reports the contents of a table file. May return NK_FORMAT_TOO_NEW. */
enum nk_err inspect_table_bytes(struct report *report, struct nk_bytes file);
