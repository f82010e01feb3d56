#pragma once

/* Address parsing for strings that are not NUL-terminated. */

#include "common/config/config.h"

bool config_address_parse(struct nk_bytes text, struct nk_config_address *out_address);

/* Returns whether `text` is a valid host name or IP address, without brackets or a port. */
bool config_host_valid(struct nk_bytes text);
