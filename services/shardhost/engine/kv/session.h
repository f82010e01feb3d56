#pragma once

/* Sessions store the results of commands that have an idempotency key, so that retries have no
 * additional effect. FORMAT.md specifies the encoding. */

#include "command.h"
#include "state.h"

/* Looks up the session for command->idempotency_key, possibly reading from disk.
 *
 * Returns NK_OK and the stored result if the same request was executed before, NK_INVALID if a
 * different request used the key, NK_NOT_FOUND if there is no live session, or a read error. */
enum nk_err kv_session_find(struct kv *kv, const struct kv_command *command,
                            struct kv_result *out_result);

/* Creates the command's session, which must not exist. Does not access the disk. */
void kv_session_store(struct kv *kv, struct lsm_sequence version, const struct kv_command *command,
                      const struct kv_result *result);

/* Creates a session from an encoded outcome. No live session may have the same key. Does not access
 * the disk. */
void kv_session_add(struct kv *kv, struct lsm_sequence version, struct nk_bytes idempotency_key,
                    struct nk_bytes outcome, uint64_t ttl_ms);
