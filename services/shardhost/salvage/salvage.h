#pragma once

/* Turns a store that cannot start, or that cannot use its only copies of some shards, into a new
 * store with the same node ID. README.md describes the design. */

#include "common/service/service.h"

/* Salvages the data directory, whose shardhost must not be running. Uses only `config`, `secret`
 * and `env` of the context, and blocks on the disk.
 *
 * On success, appends a report for the operator to `out`. A store that needs no salvage is not
 * changed. On failure, explains the error in `reason`, and the call can be repeated, as it can
 * after a crash. */
NK_MUST_CHECK enum nk_err salvage_store(const struct nk_service_context *context,
                                        struct nk_buf *out, struct nk_text *reason);
