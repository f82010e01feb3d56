#pragma once

/* A new data_dir whose node_id belongs to a live node stays refused under that node_id.
 *
 * Service managers start a refused process again and again.  Without this record, a start during a
 * restart of the live node would look like that node with a new disk, and would take its replicas.
 * The record is the key "refused" of the role's metadata; its value is the node_id. */

#include "common/service/service.h"

/* Waits for the disk; the process ends next.  A failure is ignored. */
void nk_refusal_record(const struct nk_service_context *context);

/* At a start.  A failure has one line in `reason`.  NK_CONFLICT: this node_id was refused. */
NK_MUST_CHECK enum nk_err nk_refusal_check(const struct nk_service_context *context,
                                           struct nk_text *reason);
