#include "change.h"

#include "expiration_index.h"
#include "expire.h"

static void write_key(struct kv *kv, const struct kv_change *change, uint64_t expire_at_ms)
{
    struct kv_key key;
    kv_key_make(&key, KV_SPACE_USER, change->key);
    kv_write(kv, &(struct lsm_record){.key = kv_key_bytes(&key),
                                      .value = change->value,
                                      .sequence = change->version,
                                      .expire_at_ms = expire_at_ms,
                                      .tombstone = change->type == KV_CHANGE_DELETE});

    /* The keys of a full restore are covered by KV_CHANGE_RESET. */
    if (kv->restore.phase == KV_PHASE_OPEN) {
        kv_report_change(kv, change);
    }
}

void kv_put_key(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                struct nk_bytes value, uint64_t ttl_ms)
{
    uint64_t expire_at_ms = ttl_ms > 0 ? kv_expire_at(kv->time.log_ms, ttl_ms) : 0;
    kv_update_key(kv, version, key, value, expire_at_ms);
    if (ttl_ms > 0) {
        kv_index_add(kv, version, key, expire_at_ms);
    }
}

void kv_update_key(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                   struct nk_bytes value, uint64_t expire_at_ms)
{
    struct kv_change change = {
        .type = KV_CHANGE_PUT,
        .version = version,
        .key = key,
        .value = value,
        .ttl_ms = expire_at_ms > 0 ? expire_at_ms - kv->time.log_ms : 0,
    };
    write_key(kv, &change, expire_at_ms);
}

void kv_touch_key(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                  struct lsm_sequence origin, struct nk_bytes value, uint64_t expire_at_ms)
{
    struct kv_key name;
    kv_key_make(&name, KV_SPACE_USER, key);
    kv_write(kv, &(struct lsm_record){.key = kv_key_bytes(&name),
                                      .value = value,
                                      .sequence = version,
                                      .origin = origin,
                                      .expire_at_ms = expire_at_ms});
    if (expire_at_ms != 0) {
        kv_index_add(kv, version, key, expire_at_ms);
    }
}

void kv_delete_key(struct kv *kv, struct lsm_sequence version, struct nk_bytes key)
{
    write_key(kv, &(struct kv_change){.type = KV_CHANGE_DELETE, .version = version, .key = key}, 0);
}
