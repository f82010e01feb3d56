#pragma once

/* The commands of a restore.  Format: FORMAT.md. */

#include "command.h"
#include "state.h"

/* The name of the record in the tree. */
void kv_restore_key(struct kv_key *key, const Norikv__Internal__V1__RestoredRecord *record);

/* Carries out a command that is within the limits; errors as of kv_apply.  result->err is
 * NK_CONFLICT if the command does not fit the phase of the shard, NK_RESTORING if it is for a shard
 * that serves. */
NK_MUST_CHECK enum nk_err kv_restore_execute(struct kv *kv, struct lsm_sequence version,
                                             const struct kv_command *command,
                                             struct kv_result *result);
