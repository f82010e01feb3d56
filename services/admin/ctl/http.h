#pragma once

/* Reads a page of a node's HTTP port. */

#include "common/config/config.h"

#include "services/admin/ctl/client.h"

/* Appends the body of the response to GET `path`, whatever its status.  False: none came within the
 * client's time. */
bool http_get(const struct client *client, const struct nk_config_address *address,
              const char *path, struct nk_buf *out);
