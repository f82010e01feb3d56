/* Reads the live records of all key spaces, so that the data of replicas can be compared. A record
 * is live according to the log time of the snapshot, which is the same on every replica at the same
 * index. Compaction drops only records that are no longer live, so it cannot change the result. */

#include "services/shardhost/engine/kv/kv.h"

#include "common/base/codec.h"
#include "common/base/hash.h"

#include "expire.h"

uint64_t kv_record_hash(const struct kv_record *record, uint64_t seed)
{
    uint8_t header[4 * 8];
    nk_put_u64(header, record->version.term);
    nk_put_u64(header + 8, record->version.index);
    nk_put_u64(header + 16, record->expire_at_ms);
    nk_put_u64(header + 24, nk_xxh64(record->key, seed));
    return nk_xxh64(record->value, nk_xxh64(nk_bytes_of(header, sizeof header), 0));
}

void kv_records_open(const struct kv_reader *reader, struct nk_bytes start,
                     struct kv_records *out_records)
{
    *out_records = (struct kv_records){.time_ms = reader->time_ms};
    lsm_iter_open_uncached(reader->snapshot, start, &out_records->iter);
}

void kv_records_close(struct kv_records *records)
{
    lsm_iter_close(&records->iter);
}

enum nk_err kv_records_next(struct kv_records *records, struct kv_record *out_record)
{
    uint64_t shadowed_count = lsm_iter_shadowed_count(records->iter);
    struct lsm_entry entry;
    struct kv_record record;
    enum nk_err err = lsm_iter_next(records->iter, &record.key, &entry, &record.value);
    if (err != NK_OK) {
        return err;
    }

    /* The sizes of the shadowed records are unknown, so they are estimated from this record. */
    uint64_t count = 1 + lsm_iter_shadowed_count(records->iter) - shadowed_count;
    records->read_bytes += count * (sizeof entry + record.key.size + record.value.size);
    record.version = lsm_entry_version(&entry);
    record.expire_at_ms = entry.expire_at_ms;
    record.live = kv_entry_is_live(&entry, records->time_ms);
    *out_record = record;
    return NK_OK;
}
