#pragma once

/* Turns a store that cannot start, or that cannot use its only copies of some shards, into a new
 * store with the same node ID. README.md describes the design. */

#include "common/service/service.h"
#include "services/shardhost/store/identity.h"

/* Salvages the data directory, whose shardhost must not be running. Uses only `config`, `secret`
 * and `env` of the context, and blocks on the disk.
 *
 * On success, appends a report for the operator to `out`. A store that needs no salvage is not
 * changed. On failure, explains the error in `reason`, and the call can be repeated, as it can
 * after a crash. */
enum nk_err salvage_store(const struct nk_service_context *context, struct nk_buf *out,
                          struct nk_text *reason);

/* Resets a store that has failed to start, and whose data other nodes have. This is a salvage that
 * moves the old files to lost/ and restarts no group. If the salvage fails, the new store is empty.
 * `identity` is that of the old store, or has no cluster if it was lost.
 *
 * Appends the outcome to `reason`. Returns false if the disk does not allow a new store. */
bool salvage_reset_store(const struct nk_service_context *context, const struct identity *identity,
                         struct nk_text *reason);
