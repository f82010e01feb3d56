#pragma once

/* Writes user keys during kv_apply. Every command must use these functions, because they also
 * report the change to the observer and maintain the expiration index. They do not read any record
 * and cannot fail. Keys must have 1 to NK_KEY_BYTES_MAX bytes, and `version` is the version of the
 * command. */

#include "state.h"

/* Writes a key that expires after `ttl_ms`, or never if `ttl_ms` is 0. */
void kv_put_key(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                struct nk_bytes value, uint64_t ttl_ms);

/* Replaces the value of a live key and preserves its expiration time and index record.
 * `expire_at_ms` must be the expiration time of the key's current record, which is 0 if the key
 * never expires. */
void kv_update_key(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                   struct nk_bytes value, uint64_t expire_at_ms);

/* Rewrites a live key with another expiration time, which is 0 if the key never expires. `origin`
 * and `value` must be the key's current version and value. No change is reported. */
void kv_touch_key(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                  struct lsm_sequence origin, struct nk_bytes value, uint64_t expire_at_ms);

/* Deletes a key, which must be live. */
void kv_delete_key(struct kv *kv, struct lsm_sequence version, struct nk_bytes key);
