/* Checks whether the records that a command will read are in memory. Commands are applied on the
 * event loop thread, which must not read from disk.
 *
 * The result is only a hint. Earlier commands have not been applied yet and may add
 * sessions, and a cached block may be evicted. If a record is still missing during apply, kv_apply
 * reports its key, and a worker copies the record itself. A copy cannot be evicted, so a command
 * can be applied even if its blocks do not fit in the cache together. */

#include "services/shardhost/engine/kv/kv.h"

#include "common/base/units.h"
#include "services/shardhost/engine/kv/keyspace/execute.h"

#include "command.h"
#include "expire.h"
#include "restore.h"
#include "state.h"

static void check_command(struct kv *kv, const struct kv_command *command, uint64_t time_ms,
                          struct nk_buf *out_keys);
static enum nk_err check_record(struct kv *kv, const struct kv_key *key,
                                struct lsm_entry *out_entry, struct nk_buf *out_keys);

enum nk_err kv_prefetch(struct kv *kv, const struct kv_request *request, uint64_t time_ms,
                        struct nk_buf *out_keys)
{
    nk_buf_clear(out_keys);
    check_command(kv, request->command, time_ms, out_keys);
    return out_keys->size > 0 ? NK_WOULD_BLOCK : NK_OK;
}

size_t kv_record_bound(struct kv *kv, const struct kv_request *request)
{
    const struct kv_command *command = request->command;
    return command->keyspace != NULL ? keyspace_record_bound(kv, command->keyspace)
                                     : command->op_count;
}

/* The total size of the values that a request touches, and the latest of their expiry times. */
struct touched {
    size_t bytes;
    uint64_t expire_at_ms;
};

static struct touched find_touched(struct kv *kv, const struct kv_request *request)
{
    const struct kv_command *command = request->command;
    size_t bytes = 0;
    uint64_t latest_ms = 0;
    struct nk_buf value = {0};
    for (size_t i = 0; i < command->op_count && bytes < KV_TOUCHED_BYTES_MAX; i++) {
        if (command->ops[i].type != KV_KEY_TOUCH) {
            continue;
        }
        struct kv_key key;
        struct lsm_entry entry;
        kv_key_make(&key, KV_SPACE_USER, command->ops[i].key);
        enum nk_err err = lsm_get(kv->db, kv_key_bytes(&key), LSM_MEMORY, &entry, &value);
        bytes += err == NK_OK ? value.size : err == NK_NOT_FOUND ? 0 : NK_VALUE_BYTES_MAX;
        if (err != NK_NOT_FOUND && (err != NK_OK || !entry.tombstone)) {
            bool expires = err == NK_OK && entry.expire_at_ms != 0;
            latest_ms = nk_max_u64(latest_ms, expires ? entry.expire_at_ms : UINT64_MAX);
        }
    }
    nk_buf_deinit(&value);
    return (struct touched){nk_min_size(bytes, KV_TOUCHED_BYTES_MAX), latest_ms};
}

size_t kv_rewrite_bytes(struct kv *kv, const struct kv_request *request)
{
    return find_touched(kv, request).bytes;
}

bool kv_touched_keys_expire_before(struct kv *kv, const struct kv_request *request,
                                   uint64_t time_ms)
{
    return find_touched(kv, request).expire_at_ms < time_ms;
}

void kv_prefetch_command(struct kv *kv, struct nk_bytes payload, struct nk_buf *out_keys)
{
    struct kv_command command;
    nk_arena_reset(kv->arena);
    if (kv_command_decode(payload, kv->arena, &command) == NK_OK && kv_op_has_request(command.op) &&
        kv_request_within_limits(&command)) {
        check_command(kv, &command, command.stamp.time.log_ms, out_keys);
    }
}

static void check_command(struct kv *kv, const struct kv_command *command, uint64_t time_ms,
                          struct nk_buf *out_keys)
{
    if (command->keyspace != NULL) {
        keyspace_prefetch(kv, command->keyspace, out_keys);
        return;
    }
    struct kv_key key;
    struct lsm_entry entry;
    for (size_t i = 0; command->restore != NULL && i < command->restore->n_records; i++) {
        kv_restore_key(&key, command->restore->records[i]);
        (void)check_record(kv, &key, &entry, out_keys);
    }
    size_t size_before = out_keys->size;
    for (size_t i = 0; i < command->op_count; i++) {
        if (kv_depends_on_record(&command->ops[i])) {
            kv_key_make(&key, KV_SPACE_USER, command->ops[i].key);
            (void)check_record(kv, &key, &entry, out_keys);
        }
    }
    if (command->idempotency_key.size == 0) {
        return;
    }

    /* If no other record is missing, it is irrelevant whether the session exists. */
    kv_key_make(&key, KV_SPACE_SESSION, command->idempotency_key);
    if ((out_keys->size > size_before || lsm_tables_need_read(kv->db, kv_key_bytes(&key))) &&
        check_record(kv, &key, &entry, out_keys) == NK_OK && kv_entry_is_live(&entry, time_ms)) {
        /* The request is a retry, so applying it reads only the stored session. */
        out_keys->size = size_before;
    }
}

/* Looks up a record in memory, and appends its key to *out_keys unless the lookup is conclusive.
 * The key is also appended after an error, because kv_reader_fetch will encounter the same error
 * and report it. */
static enum nk_err check_record(struct kv *kv, const struct kv_key *key,
                                struct lsm_entry *out_entry, struct nk_buf *out_keys)
{
    enum nk_err err = lsm_get(kv->db, kv_key_bytes(key), LSM_MEMORY, out_entry, NULL);
    if (err != NK_OK && err != NK_NOT_FOUND) {
        kv_key_list_add(out_keys, key);
    }
    return err;
}
