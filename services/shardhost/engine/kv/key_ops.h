#pragma once

/* Executes the key operations of a put, a delete, an increment, a touch or a transaction. */

#include "command.h"
#include "state.h"

/* Evaluates the command's operations against the state before the command, and writes all of them
 * if none has failed. The caller initializes *result to success at `version`, and a failed
 * operation is reported there.
 *
 * Returns the errors of kv_read, in which case nothing was written. With NK_WOULD_BLOCK, the keys
 * of all records that are known to be needed have been reported. */
enum nk_err kv_key_ops_execute(struct kv *kv, struct lsm_sequence version,
                               const struct kv_command *command, struct kv_result *result);
