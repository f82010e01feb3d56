#include "common/meta_lmdb/verify.h"

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/meta_lmdb/meta_lmdb.h"
#include "common/meta_lmdb/pages.h"

enum { CHECKSUM_TRANSACTION = 4, CHECKSUM_SUM = 12 };

/* The records of the unnamed table. The field of a missing record is zero. */
struct unnamed {
    uint32_t version;
    struct nk_bytes checksum;
    const uint8_t *facts;
    bool has_others;
};

uint32_t meta_fact_crc(struct nk_bytes key, struct nk_bytes value)
{
    uint8_t key_size = (uint8_t)key.size;
    return nk_crc32c_extend(nk_crc32c_extend(nk_crc32c(nk_bytes_of(&key_size, 1)), key), value);
}

void meta_checksum_encode(uint64_t transaction, uint32_t sum, uint8_t out[META_CHECKSUM_BYTES])
{
    nk_put_u32(out, META_FORMAT_VERSION);
    nk_put_u64(out + CHECKSUM_TRANSACTION, transaction);
    nk_put_u32(out + CHECKSUM_SUM, sum);
}

static bool has_key(const struct meta_record *record, const char *key)
{
    return nk_bytes_equal(record->key, nk_bytes_of_string(key));
}

static bool collect_unnamed_record(void *visitor, const struct meta_record *record)
{
    struct unnamed *unnamed = visitor;
    if (has_key(record, META_FORMAT_KEY) && record->value.size == 4) {
        unnamed->version = nk_get_u32(record->value.data);
    } else if (has_key(record, META_CHECKSUM_KEY)) {
        unnamed->checksum = record->value;
    } else if (has_key(record, META_FACTS_KEY) && record->is_table) {
        unnamed->facts = record->value.data;
    } else {
        unnamed->has_others = true;
    }
    return true;
}

static bool add_fact(void *visitor, const struct meta_record *record)
{
    uint32_t *sum = visitor;
    *sum += meta_fact_crc(record->key, record->value);
    return !record->is_table;
}

/* Returns whether the checksum record has the current format and was written by `transaction`. */
static bool is_written_in(const struct unnamed *unnamed, uint64_t transaction)
{
    return unnamed->checksum.size == META_CHECKSUM_BYTES &&
           nk_get_u32(unnamed->checksum.data) == META_FORMAT_VERSION &&
           nk_get_u64(unnamed->checksum.data + CHECKSUM_TRANSACTION) == transaction;
}

static enum nk_err verify_snapshot(struct meta_snapshot *snapshot, struct meta_verified *verified)
{
    struct unnamed unnamed = {0};
    if (!meta_snapshot_walk(snapshot, snapshot->unnamed_table, collect_unnamed_record, &unnamed)) {
        return NK_CORRUPT;
    }
    bool checksum_is_current = is_written_in(&unnamed, snapshot->transaction);
    if (unnamed.version > META_FORMAT_VERSION) {
        return checksum_is_current || unnamed.checksum.size == 0 ? NK_CORRUPT : NK_FORMAT_TOO_NEW;
    }
    if (unnamed.version != 0 && unnamed.version < META_FORMAT_VERSION) {
        return checksum_is_current ? NK_CORRUPT : NK_UNSUPPORTED;
    }
    verified->version = unnamed.version;
    bool valid = unnamed.version == 0
                     ? snapshot->transaction == 0 && unnamed.facts == NULL
                     : unnamed.facts != NULL &&
                           meta_snapshot_walk(snapshot, unnamed.facts, add_fact, &verified->sum);
    bool matches = unnamed.version == META_FORMAT_VERSION
                       ? checksum_is_current &&
                             nk_get_u32(unnamed.checksum.data + CHECKSUM_SUM) == verified->sum
                       : unnamed.checksum.size == 0;
    valid = valid && matches && !unnamed.has_others && meta_snapshot_check_free(snapshot);
    return valid ? NK_OK : NK_CORRUPT;
}

/* Detects a corrupt transaction ID in the newest header. For example, a single bit flip can change
 * the headers' transaction IDs from 6 and 7 to 6 and 5. Snapshot 6 then appears to be the newest
 * and passes verification, but the checksum record under the corrupt header still contains
 * transaction ID 7. An interrupted commit of transaction 7 cannot produce this state, because LMDB
 * never overwrites the pages of the two most recent snapshots. */
static bool hides_later_state(struct meta_snapshot *older, uint64_t newer_transaction)
{
    struct unnamed unnamed = {0};
    return meta_snapshot_walk(older, older->unnamed_table, collect_unnamed_record, &unnamed) &&
           is_written_in(&unnamed, newer_transaction + 1);
}

enum nk_err meta_verify(struct nk_bytes file, struct meta_verified *out_verified)
{
    *out_verified = (struct meta_verified){0};
    if (file.size == 0) {
        return NK_OK;
    }
    struct meta_snapshot newer;
    struct meta_snapshot older;
    enum nk_err err = meta_snapshots_open(file, &newer, &older);
    if (err != NK_OK) {
        return err;
    }
    err = verify_snapshot(&newer, out_verified);
    if (err == NK_OK && hides_later_state(&older, newer.transaction)) {
        err = NK_CORRUPT;
    }
    meta_snapshot_close(&newer);
    meta_snapshot_close(&older);
    return err;
}

bool nk_meta_lmdb_is_unsupported(struct nk_bytes file)
{
    struct meta_verified verified;
    return meta_verify(file, &verified) == NK_UNSUPPORTED;
}
