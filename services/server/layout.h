#pragma once

/* Derives the name and the HTTP address of each role from the node's settings. */

#include "common/base/err.h"
#include "common/base/text.h"
#include "common/config/config.h"

#include "supervise.h"

/* Returns the name of a role, such as "gateway". */
const char *server_role_name(enum supervise_child child);

/* Checks that every role has a valid HTTP address that does not conflict with rpc_addr. Returns
 * NK_INVALID and appends a message to `reason` otherwise. */
enum nk_err server_layout_check(const struct nk_config *config, struct nk_text *reason);

/* Appends the HTTP address of a role. The gateway listens on http_addr. The shardhost, gossip and
 * admin roles listen on the port of http_addr plus one, two and three times server.http_port_step,
 * respectively. If that port or the step is 0, these roles use any free port. Returns NK_INVALID if
 * the resulting port would exceed 65535. */
enum nk_err server_http_address(const struct nk_config *config, enum supervise_child child,
                                struct nk_text *out_address, struct nk_text *reason);

/* The buffer size for a host name, brackets and a port. */
#define SERVER_ADDRESS_BYTES ((size_t)272)
