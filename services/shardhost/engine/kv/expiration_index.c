#include "expiration_index.h"

#include "common/base/codec.h"

#define INDEX_KEY_BYTES ((size_t)17)

/* ---- Index records ---- */

void kv_index_key(struct kv_key *key, struct kv_index_position position)
{
    key->bytes[0] = KV_SPACE_EXPIRATION;
    kv_put_ordered_u64(key->bytes + 1, position.expire_at_ms);
    kv_put_ordered_u64(key->bytes + 9, position.serial);
    key->size = INDEX_KEY_BYTES;
}

bool kv_index_key_decode(struct nk_bytes key, struct kv_index_position *out_position)
{
    if (key.size != INDEX_KEY_BYTES) {
        return false;
    }
    out_position->expire_at_ms = kv_get_ordered_u64(key.data + 1);
    out_position->serial = kv_get_ordered_u64(key.data + 9);
    return true;
}

void kv_index_add(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                  uint64_t expire_at_ms)
{
    struct kv_index_position position = {expire_at_ms, kv->index.added};
    if (kv_index_record_count(kv) == 0 || kv_index_is_before(position, kv->index.cursor)) {
        kv->index.cursor = position;
    }
    kv->index.added++;
    struct kv_key name;
    kv_index_key(&name, position);
    kv_write(kv,
             &(struct lsm_record){.key = kv_key_bytes(&name), .value = key, .sequence = version});
}

uint64_t kv_index_due_ms(const struct kv *kv)
{
    return kv_index_record_count(kv) > 0 ? kv->index.cursor.expire_at_ms : UINT64_MAX;
}

/* ---- Applying a sweep ---- */

/* Returns whether the records of a sweep are still in the index, and its keys are due. Only sweeps
 * remove records, so it is sufficient that the total of removed records is unchanged. */
static bool sweep_is_current(const struct kv *kv, const struct kv_sweep_request *request)
{
    bool current =
        request->removed_total == kv->index.removed && request->time_ms <= kv->time.log_ms;
    struct nk_reader reader = nk_reader_of(request->records);
    struct kv_swept_record record;
    for (uint64_t count = 1; current && kv_swept_record_read(&reader, &record); count++) {
        current = count <= kv_index_record_count(kv) &&
                  (record.key.size == 0 || record.position.expire_at_ms <= kv->time.log_ms);
    }
    return current;
}

/* Determines whether a key that the leader found to be expiring has since been deleted or given
 * another expiration time. Compaction cannot have dropped the key otherwise, so all replicas get
 * the same result. */
static enum nk_err check_rewritten(struct kv *kv, const struct kv_sweep_request *request,
                                   const struct kv_swept_record *record, bool *out_rewritten)
{
    struct kv_key key;
    struct lsm_entry entry;
    kv_key_make(&key, KV_SPACE_USER, record->key);
    enum nk_err err;
    if (lsm_durable(kv->db).index <= request->applied) {
        /* All later writes are still in the memtables, so a record that is only on disk is the one
         * that the leader has seen. Followers therefore rarely read from disk for a sweep. */
        err = lsm_get(kv->db, kv_key_bytes(&key), LSM_MEMORY, &entry, NULL);
        if (err == NK_WOULD_BLOCK) {
            *out_rewritten = false;
            return NK_OK;
        }
    } else {
        err = kv_read(kv, &key, &entry, NULL);
    }
    *out_rewritten = err != NK_OK || !kv_index_record_is_current(record, &entry);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

/* Determines which records of a sweep produce an event. Continues after NK_WOULD_BLOCK so that a
 * single fetch can load all required blocks. */
static enum nk_err find_expired(struct kv *kv, const struct kv_sweep_request *request,
                                bool out_expired[static KV_SWEEP_RECORDS_MAX])
{
    enum nk_err outcome = NK_OK;
    struct nk_reader reader = nk_reader_of(request->records);
    struct kv_swept_record record;
    for (size_t i = 0; kv_swept_record_read(&reader, &record); i++) {
        bool rewritten = false;
        enum nk_err err =
            record.key.size > 0 ? check_rewritten(kv, request, &record, &rewritten) : NK_OK;
        if (err == NK_WOULD_BLOCK) {
            outcome = err;
        } else if (err != NK_OK) {
            return err;
        }
        out_expired[i] = record.key.size > 0 && !rewritten;
    }
    return outcome;
}

static void advance_cursor(struct kv *kv, const struct kv_sweep_request *request)
{
    /* A record that was added after the snapshot can expire at any time after the snapshot. */
    struct kv_index_position cursor = request->cursor;
    if (request->added_total != kv->index.added && cursor.expire_at_ms > request->time_ms) {
        cursor = (struct kv_index_position){.expire_at_ms = request->time_ms + 1};
    }
    if (kv_index_is_before(kv->index.cursor, cursor)) {
        kv->index.cursor = cursor;
    }
}

static void write_tombstone(struct kv *kv, struct lsm_sequence version, const struct kv_key *key)
{
    kv_write(
        kv, &(struct lsm_record){.key = kv_key_bytes(key), .sequence = version, .tombstone = true});
}

static void report_expiration(struct kv *kv, struct lsm_sequence version,
                              const struct kv_swept_record *record)
{
    /* The index may still have another record of the key with the same time. The tombstone makes
     * that record obsolete. */
    if (record->position.expire_at_ms >= kv->index.cursor.expire_at_ms) {
        struct kv_key key;
        kv_key_make(&key, KV_SPACE_USER, record->key);
        write_tombstone(kv, version, &key);
    }
    kv_report_change(
        kv, &(struct kv_change){.type = KV_CHANGE_EXPIRE, .version = version, .key = record->key});
}

enum nk_err kv_sweep_execute(struct kv *kv, struct lsm_sequence version,
                             const struct kv_sweep_request *request, struct kv_result *result)
{
    if (!sweep_is_current(kv, request)) {
        *result = (struct kv_result){.err = NK_CONFLICT};
        return NK_OK;
    }
    bool expired[KV_SWEEP_RECORDS_MAX] = {0};
    enum nk_err err = find_expired(kv, request, expired);
    if (err != NK_OK) {
        return err;
    }
    advance_cursor(kv, request);
    struct nk_reader reader = nk_reader_of(request->records);
    struct kv_swept_record record;
    for (size_t i = 0; kv_swept_record_read(&reader, &record); i++) {
        struct kv_key key;
        kv_index_key(&key, record.position);
        write_tombstone(kv, version, &key);
        kv->index.removed++;
        if (expired[i]) {
            report_expiration(kv, version, &record);
        }
    }
    return NK_OK;
}
