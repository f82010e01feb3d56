#pragma once

/* Formats Admin calls for the audit log. This module performs no I/O. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "services/gateway/request/operations.h"

/* Appends a NUL-terminated description of an Admin call to `out`, such as "SnapshotShard 3" or
 * "AddUser app read=orders/". The description includes every permission that the call grants.
 * Spaces, backslashes and bytes outside printable ASCII in the arguments are escaped as \xNN.
 *
 * Returns false if the message is malformed. The call must then be rejected, because its receiver
 * might act on a different user or shard than the audit log records. */
[[nodiscard]] bool audit_action_format(enum gateway_op op, struct nk_bytes message,
                                       struct nk_buf *out);
