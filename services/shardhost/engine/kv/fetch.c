/* Reads records for kv_apply. A record that is not in memory is reported as missing, and a worker
 * then supplies a copy of it. */

#include "services/shardhost/engine/kv/kv.h"

#include "common/base/assert.h"
#include "common/base/codec.h"

#include "services/shardhost/engine/kv/keyspace/execute.h"

#include "state.h"

/* Each element of a key list is a 16-bit size followed by the key. This bit of the size requests a
 * copy of the whole value. */
#define WHOLE_VALUE_FLAG 0x8000

static_assert(NK_TREE_KEY_BYTES_MAX < WHOLE_VALUE_FLAG, "a key size must leave room for the flag");

struct listed_key {
    struct nk_bytes key;
    bool whole;
};

static void add_key(struct nk_buf *keys, const struct kv_key *key, bool whole)
{
    nk_put_u16(nk_buf_extend(keys, 2), (uint16_t)(key->size | (whole ? WHOLE_VALUE_FLAG : 0)));
    nk_buf_append(keys, kv_key_bytes(key));
}

void kv_key_list_add(struct nk_buf *keys, const struct kv_key *key)
{
    add_key(keys, key, false);
}

static struct listed_key read_key(struct nk_reader *list)
{
    size_t header = nk_read_u16(list);
    return (struct listed_key){.key = nk_read_bytes(list, header % WHOLE_VALUE_FLAG),
                               .whole = header >= WHOLE_VALUE_FLAG};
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
            lsm_snapshot_get(reader->snapshot, read_key(&list).key, LSM_DISK, &entry, NULL);
        if (err != NK_OK && err != NK_NOT_FOUND) {
            return err;
        }
    }
    return NK_OK;
}

/* The header of a copied record, which is followed by the key and the value. */
struct copied_record {
    bool exists;
    bool truncated;
    struct lsm_entry entry;
    size_t key_size;
    size_t value_size;
};

enum nk_err kv_reader_copy(const struct kv_reader *reader, struct nk_bytes keys,
                           struct nk_buf *out_records)
{
    if (keys.size >= 2 && nk_get_u16(keys.data) == KV_DEFERRED_PLAN) {
        return keyspace_plan_deferred(reader, nk_bytes_of(keys.data + 2, keys.size - 2),
                                      out_records);
    }
    struct nk_buf value = {0};
    enum nk_err err = NK_OK;
    struct nk_reader list = nk_reader_of(keys);

    /* A command fails once its whole values exceed the limit, so it needs no further copies. */
    size_t whole_bytes = 0;
    while (err == NK_OK && nk_reader_remaining(&list) > 0 && whole_bytes <= KV_TOUCHED_BYTES_MAX) {
        struct listed_key listed = read_key(&list);
        struct nk_bytes key = listed.key;
        struct copied_record record = {.key_size = key.size};
        err = lsm_snapshot_get(reader->snapshot, key, LSM_DISK, &record.entry, &value);
        record.exists = err == NK_OK;
        size_t size = record.exists ? value.size : 0;
        record.truncated = !listed.whole && size > KV_READ_VALUE_BYTES_MAX;
        record.value_size = record.truncated ? KV_READ_VALUE_BYTES_MAX : size;
        whole_bytes += listed.whole ? size : 0;
        nk_buf_append(out_records, nk_bytes_of(&record, sizeof record));
        nk_buf_append(out_records, key);
        nk_buf_append(out_records, nk_bytes_of(value.data, record.value_size));
        err = err == NK_NOT_FOUND ? NK_OK : err;
    }
    nk_buf_deinit(&value);
    return err;
}

void kv_provide_records(struct kv *kv, struct nk_buf *records)
{
    if (kv->provided.size > 0) {
        nk_buf_append(&kv->provided, nk_buf_bytes(records));
        nk_buf_deinit(records);
    } else {
        nk_buf_deinit(&kv->provided);
        kv->provided = *records;
        *records = (struct nk_buf){0};
    }
}

/* Looks up a record in kv->provided. Returns NK_WOULD_BLOCK if the record was not provided, and
 * otherwise the result that lsm_get had. */
static enum nk_err find_provided(const struct kv *kv, struct nk_bytes key, bool whole,
                                 struct lsm_entry *out_entry, struct nk_buf *out_value)
{
    struct nk_reader records = nk_reader_of(nk_buf_bytes(&kv->provided));
    while (nk_reader_remaining(&records) > 0) {
        struct copied_record record;
        struct nk_bytes header = nk_read_bytes(&records, sizeof record);
        NK_ASSERT(!records.failed);
        memcpy(&record, header.data, sizeof record);
        bool matches = nk_bytes_equal(nk_read_bytes(&records, record.key_size), key);
        struct nk_bytes value = nk_read_bytes(&records, record.value_size);
        if (!matches || (whole && record.truncated)) {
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

static enum nk_err read_record(struct kv *kv, const struct kv_key *key, bool whole,
                               struct lsm_entry *out_entry, struct nk_buf *out_value)
{
    enum lsm_reach reach = kv->missing != NULL ? LSM_MEMORY : LSM_DISK;
    size_t bytes_max = whole ? LSM_VALUE_BYTES_MAX : KV_READ_VALUE_BYTES_MAX;
    enum nk_err err =
        lsm_get_truncated(kv->db, kv_key_bytes(key), reach, bytes_max, out_entry, out_value);
    if (err == NK_WOULD_BLOCK) {
        err = find_provided(kv, kv_key_bytes(key), whole, out_entry, out_value);
    }
    if (err == NK_WOULD_BLOCK) {
        add_key(kv->missing, key, whole);
    } else if (err == NK_OK && out_entry->sequence.index <= lsm_durable(kv->db).index) {
        lsm_count_replay_read(kv->db);
    }
    return err;
}

enum nk_err kv_read(struct kv *kv, const struct kv_key *key, struct lsm_entry *out_entry,
                    struct nk_buf *out_value)
{
    return read_record(kv, key, false, out_entry, out_value);
}

enum nk_err kv_read_whole(struct kv *kv, const struct kv_key *key, struct lsm_entry *out_entry,
                          struct nk_buf *out_value)
{
    return read_record(kv, key, true, out_entry, out_value);
}
