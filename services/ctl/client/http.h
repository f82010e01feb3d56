#pragma once

/* Fetches documents from the HTTP port of a NoriKV process. */

#include "common/config/config.h"

#include "services/ctl/client/credentials.h"

/* Sends GET `path` and appends the response body to `out`. Returns the HTTP status. If no response
 * arrives within the timeout, returns 0 and appends the cause to `reason`. */
unsigned http_get(const struct nk_config_address *address, const char *path,
                  const struct credential_files *files, uint64_t timeout_ms, struct nk_buf *out,
                  struct nk_text *reason);
