#pragma once

/* An outcome is the result of a command as it is stored in a session. FORMAT.md specifies the
 * encoding. */

#include "command.h"

/* Appends the outcome of a command that was evaluated to `out`. */
void kv_outcome_encode(const struct kv_command *command, const struct kv_result *result,
                       struct nk_buf *out);

/* Decodes the outcome that an earlier attempt of `command` stored. The results of the operations
 * are written to command->results.
 *
 * Returns NK_INVALID if the outcome belongs to a different request, NK_CORRUPT if it is malformed,
 * or NK_FORMAT_TOO_NEW if a newer version wrote it. */
enum nk_err kv_outcome_decode(struct nk_bytes record, const struct kv_command *command,
                              struct kv_result *out_result);

/* Validates an outcome and extracts the hash of its routing key. Returns false if the record is
 * malformed. */
bool kv_outcome_check(struct nk_bytes record, uint64_t *out_key_hash);

/* Returns whether version 0.10.0 rejects an outcome that kv_outcome_check has accepted. */
bool kv_outcome_needs_0_11(struct nk_bytes record);
