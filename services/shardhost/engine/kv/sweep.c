/* Plans sweeps from a snapshot. expiration_index.c applies them. */

#include "services/shardhost/engine/kv/kv.h"

#include "common/base/map.h"

#include "expiration_index.h"

/* A plan also stops after it has skipped this many tombstones, has read values of this total size,
 * or has built a request of this size. */
#define TOMBSTONES_MAX    ((size_t)8192)
#define VALUE_BYTES_MAX   ((size_t)(4 * NK_MIB))
#define REQUEST_BYTES_MAX ((size_t)(128 * NK_KIB))

struct plan {
    struct kv_sweep *sweep;
    size_t tombstone_count;
    size_t value_bytes;
    struct nk_buf value;

    /* The encoded records to remove. */
    struct nk_buf records;

    /* The set of the keys that the sweep reports as expired. */
    struct nk_map reported;
};

void kv_sweep_begin(struct kv *kv, struct kv_sweep *sweep)
{
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(kv->db, &applied, &image);
    kv_reader_acquire(kv, &sweep->reader);
    sweep->applied = applied.index;
    sweep->added_total = kv->index.added;
    sweep->removed_total = kv->index.removed;
    sweep->cursor = kv->index.cursor;
    nk_buf_init(&sweep->request);
}

void kv_sweep_end(struct kv_sweep *sweep)
{
    kv_reader_release(&sweep->reader);
    nk_buf_deinit(&sweep->request);
}

/* Determines whether an index record is obsolete. That is the case if the key has since been
 * deleted or given another expiration time, because the later write has produced an event and, if
 * necessary, an index record of its own. An obsolete record never becomes relevant again. */
static enum nk_err check_obsolete(struct plan *plan, const struct kv_swept_record *record,
                                  bool *out_obsolete)
{
    const struct kv_reader *reader = &plan->sweep->reader;
    struct kv_key key;
    struct lsm_entry entry;
    kv_key_make(&key, KV_SPACE_USER, record->key);
    enum nk_err err =
        lsm_snapshot_get(reader->snapshot, kv_key_bytes(&key), LSM_DISK, &entry, &plan->value);
    if (err == NK_NOT_FOUND) {
        *out_obsolete = true;
        return NK_OK;
    }
    if (err == NK_OK) {
        plan->value_bytes += plan->value.size;
        *out_obsolete = !kv_index_record_is_current(record, &entry);
    }
    return err;
}

static enum nk_err examine_record(struct plan *plan, struct kv_swept_record record)
{
    struct kv_sweep *sweep = plan->sweep;
    if (record.key.size == 0 || record.key.size > NK_KEY_BYTES_MAX) {
        return NK_CORRUPT;
    }
    bool obsolete = false;
    enum nk_err err = check_obsolete(plan, &record, &obsolete);
    sweep->examined_count++;
    if (err == NK_OK && (obsolete || sweep->goal == KV_SWEEP_EXPIRE)) {
        /* A key has several current records if it was renewed with the same expiration time. */
        obsolete = obsolete || nk_map_put(&plan->reported, record.key, plan) != NULL;
        record.key.size = obsolete ? 0 : record.key.size;
        kv_swept_record_encode(&record, &plan->records);
        sweep->removed_count++;
    }
    return err;
}

static bool plan_is_full(const struct plan *plan)
{
    return plan->sweep->examined_count == KV_SWEEP_RECORDS_MAX ||
           plan->tombstone_count == TOMBSTONES_MAX || plan->value_bytes >= VALUE_BYTES_MAX ||
           plan->records.size >= REQUEST_BYTES_MAX;
}

/* Examines records until the plan is full or has reached its goal, and sets sweep->next. Returns
 * NK_NOT_FOUND at the end of the index. */
static enum nk_err walk_index(struct plan *plan, struct lsm_iter *iter)
{
    struct kv_sweep *sweep = plan->sweep;
    bool expires = sweep->goal == KV_SWEEP_EXPIRE;
    for (;;) {
        struct nk_bytes key;
        struct lsm_entry entry;
        struct kv_swept_record record;
        enum nk_err err = lsm_iter_next(iter, &key, &entry, &record.key);
        if (err != NK_OK) {
            return err;
        }
        if (!kv_index_key_decode(key, &record.position)) {
            return NK_CORRUPT;
        }
        if (plan_is_full(plan) ||
            (expires && !entry.tombstone && record.position.expire_at_ms > sweep->now_ms)) {
            sweep->next = record.position;
            return NK_OK;
        }
        plan->tombstone_count += entry.tombstone;
        err = entry.tombstone ? NK_OK : examine_record(plan, record);
        if (err != NK_OK) {
            return err;
        }
    }
}

enum nk_err kv_sweep_plan(struct kv_sweep *sweep)
{
    struct plan plan = {.sweep = sweep};
    nk_map_init(&plan.reported);
    bool prunes = sweep->goal == KV_SWEEP_PRUNE;
    bool skips = prunes && kv_index_is_before(sweep->cursor, sweep->start);
    struct kv_key start;
    const uint8_t limit = KV_SPACE_EXPIRATION + 1;
    kv_index_key(&start, skips ? sweep->start : sweep->cursor);
    sweep->next = (struct kv_index_position){.expire_at_ms = UINT64_MAX};
    sweep->examined_count = 0;
    sweep->removed_count = 0;
    struct lsm_iter *iter;
    lsm_iter_open(sweep->reader.snapshot, kv_key_bytes(&start), nk_bytes_of(&limit, 1), &iter);
    enum nk_err err = walk_index(&plan, iter);
    lsm_iter_close(&iter);
    sweep->has_more = err == NK_OK && (prunes || sweep->next.expire_at_ms <= sweep->now_ms);
    err = err == NK_NOT_FOUND ? NK_OK : err;

    /* A sweep without records is still needed to advance the cursor, which holds back
     * compaction. */
    struct kv_index_position cursor = prunes ? sweep->cursor : sweep->next;
    if (err == NK_OK && (sweep->removed_count > 0 || kv_index_is_before(sweep->cursor, cursor))) {
        struct kv_sweep_request request = {
            .applied = sweep->applied,
            .time_ms = sweep->reader.time_ms,
            .added_total = sweep->added_total,
            .removed_total = sweep->removed_total,
            .cursor = cursor,
            .records = nk_buf_bytes(&plan.records),
        };
        kv_sweep_request_encode(&request, &sweep->request);
    }
    nk_buf_deinit(&plan.value);
    nk_buf_deinit(&plan.records);
    nk_map_deinit(&plan.reported);
    return err;
}
