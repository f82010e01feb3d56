#pragma once

/* Fetches documents from a node's HTTP port. */

#include "common/config/config.h"

#include "services/admin/ctl/client.h"

/* Appends the response body of GET `path` to `out`, regardless of the HTTP status. Returns false if
 * no response arrived within the client's timeout. */
bool http_get(const struct client *client, const struct nk_config_address *address,
              const char *path, struct nk_buf *out);
