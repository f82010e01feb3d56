/* A session is one record, which is written atomically with the effect of its command. No command
 * deletes or replaces a live session. An expired session is treated as missing, so the result of a
 * command does not depend on whether compaction has dropped the record. */

#include "session.h"

#include "common/base/assert.h"

#include "expire.h"
#include "outcome.h"

enum nk_err kv_session_find(struct kv *kv, const struct kv_command *command,
                            struct kv_result *out_result)
{
    struct kv_key key;
    kv_key_make(&key, KV_SPACE_SESSION, command->idempotency_key);
    struct lsm_entry entry;
    enum nk_err err = kv_read(kv, &key, &entry, &kv->scratch);
    if (err != NK_OK) {
        return err;
    }
    if (!kv_entry_is_live(&entry, kv->time.log_ms)) {
        return NK_NOT_FOUND;
    }
    return kv_outcome_decode(nk_buf_bytes(&kv->scratch), command, out_result);
}

void kv_session_store(struct kv *kv, struct lsm_sequence version, const struct kv_command *command,
                      const struct kv_result *result)
{
    NK_ASSERT(!result->replayed);
    nk_buf_clear(&kv->scratch);
    kv_outcome_encode(command, result, &kv->scratch);
    kv_session_add(kv, version, command->idempotency_key, nk_buf_bytes(&kv->scratch),
                   command->stamp.session_ttl_ms);
}

void kv_session_add(struct kv *kv, struct lsm_sequence version, struct nk_bytes idempotency_key,
                    struct nk_bytes outcome, uint64_t ttl_ms)
{
    struct kv_key key;
    kv_key_make(&key, KV_SPACE_SESSION, idempotency_key);
    struct lsm_record record = {
        .key = kv_key_bytes(&key),
        .value = outcome,
        .sequence = version,
        .expire_at_ms = kv_expire_at(kv->time.log_ms, ttl_ms),
    };
    kv_write(kv, &record);
}
