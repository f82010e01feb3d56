#pragma once

/* Records that a new data directory was rejected because its node ID belongs to a live node.
 *
 * Service managers restart a rejected process repeatedly. Without this record, a restart that
 * coincides with a restart of the live node would be mistaken for a disk replacement, and the new
 * process would take over the live node's replicas. The record is stored in the role's metadata
 * under the key "node_id_conflict", and its value is the node ID. */

#include "common/service/service.h"

/* Records the rejection synchronously, just before the process exits. Errors are ignored. */
void nk_node_id_conflict_record(const struct nk_service_context *context);

/* Checks for a recorded rejection at startup. Returns NK_CONFLICT if this node ID was rejected, or
 * the error from the metadata store, and appends an explanation to `reason`. */
enum nk_err nk_node_id_conflict_check(const struct nk_service_context *context,
                                      struct nk_text *reason);
