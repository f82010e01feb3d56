#pragma once

/* Manifest inspection functions that are shared with database.c. */

#include "services/shardhost/engine/lsm/manifest_state.h"
#include "services/shardhost/engine/lsm/inspect/report.h"

/* Reports the contents of a manifest file and applies its records to an empty state, as far as they
 * are consistent. The tables in the state are then sorted as in a version. May return
 * NK_FORMAT_TOO_NEW. */
enum nk_err inspect_manifest_bytes(struct report *report, struct nk_bytes file,
                                   struct lsm_manifest_state *state);

/* Writes a line of the form "WORD version=... time_ms=... state=...". */
void inspect_position(struct report *report, const char *word, const struct lsm_position *position);
