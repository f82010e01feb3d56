#pragma once

/* Applies restore commands. FORMAT.md specifies the encoding. */

#include "command.h"
#include "state.h"

/* Builds the tree key of a restored record. */
void kv_restore_key(struct kv_key *key, const Norikv__Internal__V1__RestoredRecord *record);

/* Executes a restore command that is within the size limits, and returns the same errors as
 * kv_apply. Sets result->err to NK_CONFLICT if the command is not allowed in the shard's phase, or
 * to the result of kv_phase_error if it requires an open shard. */
enum nk_err kv_restore_execute(struct kv *kv, struct lsm_sequence version,
                               const struct kv_command *command, struct kv_result *result);
