#pragma once

/* Detects that a data directory was moved or copied to another environment.
 *
 * Processes save the addresses of their peers, so that they can find the cluster even if the seeds
 * are obsolete. A copy of a cluster must not use the saved addresses, because they point to the
 * original cluster. A data directory is considered relocated if all of its seeds have changed,
 * unless the process still listens on the same non-wildcard address. After a relocation, the
 * process discovers its peers only through the new seeds. */

#include "common/service/service.h"

/* Compares the configured addresses with the ones recorded under `key` in the role's metadata, and
 * updates the record. If the data directory was relocated, it first calls `forget_addresses`, which
 * must durably discard the saved addresses. If that call fails, the record is not updated, so the
 * next start retries. This function accesses the disk, so call it before the event loop starts. */
void nk_relocation_check(const struct nk_service_context *context, const char *key,
                         enum nk_err (*forget_addresses)(void *ctx), void *ctx);
