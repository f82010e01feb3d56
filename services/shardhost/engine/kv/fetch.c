/* Reads the records that kv_prefetch or kv_apply has reported as missing on a worker, and supplies
 * their copies to kv_read. */

#include "services/shardhost/engine/kv/kv.h"

#include "common/base/assert.h"
#include "common/base/codec.h"

#include "state.h"

/* Reads the next key of a list that kv_key_list_add has built. */
static struct nk_bytes read_key(struct nk_reader *list)
{
    return nk_read_bytes(list, nk_read_u16(list));
}

size_t kv_key_list_count(struct nk_bytes keys)
{
    size_t count = 0;
    for (struct nk_reader list = nk_reader_of(keys); nk_reader_remaining(&list) > 0; count++) {
        (void)read_key(&list);
    }
    return count;
}

enum nk_err kv_reader_fetch(const struct kv_reader *reader, struct nk_bytes keys)
{
    for (struct nk_reader list = nk_reader_of(keys); nk_reader_remaining(&list) > 0;) {
        struct lsm_entry entry;
        enum nk_err err =
            lsm_snapshot_get(reader->snapshot, read_key(&list), LSM_DISK, &entry, NULL);
        if (err != NK_OK && err != NK_NOT_FOUND) {
            return err;
        }
    }
    return NK_OK;
}

/* The header of a copied record, which is followed by the key and the value. */
struct copied_record {
    bool exists;
    struct lsm_entry entry;
    size_t key_size;
    size_t value_size;
};

enum nk_err kv_reader_copy(const struct kv_reader *reader, struct nk_bytes keys,
                           struct nk_buf *out_records)
{
    struct nk_buf value = {0};
    enum nk_err err = NK_OK;
    struct nk_reader list = nk_reader_of(keys);
    while (err == NK_OK && nk_reader_remaining(&list) > 0) {
        struct nk_bytes key = read_key(&list);
        struct copied_record record = {.key_size = key.size};
        err = lsm_snapshot_get(reader->snapshot, key, LSM_DISK, &record.entry, &value);
        record.exists = err == NK_OK;
        record.value_size = record.exists ? nk_min_size(value.size, KV_READ_VALUE_BYTES_MAX) : 0;
        nk_buf_append(out_records, nk_bytes_of(&record, sizeof record));
        nk_buf_append(out_records, key);
        nk_buf_append(out_records, nk_bytes_of(value.data, record.value_size));
        err = err == NK_NOT_FOUND ? NK_OK : err;
    }
    nk_buf_deinit(&value);
    return err;
}

void kv_provide_records(struct kv *kv, struct nk_bytes records)
{
    nk_buf_append(&kv->provided, records);
}

enum nk_err kv_find_provided(const struct kv *kv, struct nk_bytes key, struct lsm_entry *out_entry,
                             struct nk_buf *out_value)
{
    struct nk_reader records = nk_reader_of(nk_buf_bytes(&kv->provided));
    while (nk_reader_remaining(&records) > 0) {
        struct copied_record record;
        struct nk_bytes header = nk_read_bytes(&records, sizeof record);
        NK_ASSERT(!records.failed);
        memcpy(&record, header.data, sizeof record);
        bool matches = nk_bytes_equal(nk_read_bytes(&records, record.key_size), key);
        struct nk_bytes value = nk_read_bytes(&records, record.value_size);
        if (!matches) {
            continue;
        }
        *out_entry = record.entry;
        if (out_value != NULL) {
            nk_buf_clear(out_value);
            nk_buf_append(out_value, value);
        }
        return record.exists ? NK_OK : NK_NOT_FOUND;
    }
    return NK_WOULD_BLOCK;
}
