/* common/etcd_file/format.h describes the buckets. The file has no index by key. A key is live
 * if its last record is not a deletion. */

#include "etcd.h"

#include <errno.h>
#include <openssl/evp.h>
#include <openssl/sha.h>
#include <sys/file.h>
#include <sys/stat.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/buf.h"
#include "common/base/codec.h"
#include "common/base/limits.h"
#include "common/base/map.h"
#include "common/base/table_hash.h"
#include "common/base/units.h"
#include "common/etcd_file/etcd_file.h"
#include "proto/binary.h"
#include "proto/etcd/v3/rpc.pb-c.h"
#include "proto/frame.h"

#define READ_BYTES   ((size_t)(256 * NK_KIB))

/* A database is a multiple of this size, which reveals whether a hash follows it. */
#define SECTOR_BYTES 512

static uint64_t get_big_endian(const uint8_t *bytes)
{
    return __builtin_bswap64(nk_get_u64(bytes));
}

static bool report_corrupt(const char *item, struct nk_text *reason)
{
    nk_text_printf(reason, "the file is corrupt: %s is invalid", item);
    return false;
}

/* Returns the revision that `bytes` encodes, or -1. */
static int64_t parse_revision(struct nk_bytes bytes)
{
    return bytes.size == ETCD_REVISION_BYTES && bytes.data[8] == '_' && bytes.data[0] < 0x80
               ? (int64_t)get_big_endian(bytes.data)
               : -1;
}

/* ---- Records ---- */

struct record {
    uint32_t number;
    int64_t revision;
    bool is_deletion;
    const Mvccpb__KeyValue *kv;
};

struct record_scan {
    struct nk_text *reason;
    bool (*visit)(void *ctx, const struct record *record);
    void *ctx;
    uint32_t count;
    uint32_t count_max;
    struct nk_arena arena;
};

static bool is_valid_record(const struct record *record)
{
    const Mvccpb__KeyValue *kv = record->kv;
    if (record->revision < 1 || kv == NULL || kv->base.n_unknown_fields > 0) {
        return false;
    }
    if (record->is_deletion) {
        return kv->version == 0;
    }
    return kv->key.len > 0 && kv->mod_revision == record->revision && kv->create_revision > 0 &&
           kv->create_revision <= kv->mod_revision && kv->version > 0 &&
           kv->version <= kv->mod_revision;
}

static bool parse_record(void *ctx, struct nk_bytes key, struct nk_bytes value)
{
    struct record_scan *scan = ctx;
    if (scan->count == scan->count_max) {
        return report_corrupt("the number of records", scan->reason);
    }
    bool is_marked = key.size == ETCD_REVISION_BYTES + 1 && key.data[ETCD_REVISION_BYTES] == 't';
    nk_arena_reset(&scan->arena);

    /* "etcdutl snapshot restore --bump-revision" adds an empty record, which affects no key. */
    const struct record record = {
        .number = scan->count++,
        .revision = parse_revision(nk_bytes_of(key.data, key.size - is_marked)),
        .is_deletion = is_marked || value.size == 0,
        .kv = (const void *)nk_unpack(&mvccpb__key_value__descriptor, value, &scan->arena),
    };
    return is_valid_record(&record) ? scan->visit(scan->ctx, &record)
                                    : report_corrupt("the record of a key", scan->reason);
}

/* Visits the records in the order of their revisions. Fails if there are more than `count_max`. */
static bool scan_records(const struct etcd_snapshot *snapshot, uint32_t count_max,
                         bool (*visit)(void *ctx, const struct record *record), void *ctx,
                         struct nk_text *reason)
{
    struct record_scan scan = {
        .reason = reason, .visit = visit, .ctx = ctx, .count_max = count_max};

    /* The limit is far above the largest request that etcd is designed for. */
    nk_arena_init(&scan.arena, READ_BYTES, 128 * NK_MIB);
    bool ok = bolt_file_visit(&snapshot->file, "key", parse_record, &scan, reason);
    nk_arena_deinit(&scan.arena);
    return ok;
}

/* ---- Opening ---- */

/* The latest record of a key. A 96-bit hash with a secret key takes the place of the key, so that
 * two of 100 million keys collide with a probability of less than 10^-13. */
struct slot {
    uint64_t hash_high;
    uint32_t hash_low;

    /* The number of the record plus 1, or 0 if the slot is empty. */
    uint32_t record;
};

struct loader {
    struct etcd_snapshot *snapshot;
    const struct etcd_snapshot_options *options;
    struct nk_text *reason;
    struct nk_buf leases;

    /* If there is a prefix, the IDs of the leases of its live keys. */
    struct nk_map selected_leases;

    /* Each pass handles the keys whose hash selects that pass, in a table with linear probing. */
    uint32_t pass;
    uint32_t pass_count;
    struct slot *slots;
    size_t slot_count;
};

static void report_progress(const struct loader *loader, const char *step, uint64_t done,
                            uint64_t total)
{
    loader->options->on_progress(loader->options->ctx, step,
                                 total > 0 ? (int)(100 * done / total) : -1);
}

static bool verify_checksum(const struct loader *loader, uint64_t size)
{
    const struct bolt_file *file = &loader->snapshot->file;
    EVP_MD_CTX *digest = EVP_MD_CTX_new();
    int result = digest != NULL ? EVP_DigestInit_ex(digest, EVP_sha256(), NULL) : 0;
    NK_ASSERT(result == 1);
    uint8_t *buffer = nk_alloc(READ_BYTES);
    bool ok = true;
    for (uint64_t offset = 0; offset < size && ok; offset += READ_BYTES) {
        report_progress(loader, "Verifying the checksum", offset, size);
        size_t count = (size_t)nk_min_u64(size - offset, READ_BYTES);
        ok = bolt_file_read(file, offset, count, buffer, loader->reason);
        result = EVP_DigestUpdate(digest, buffer, ok ? count : 0);
        NK_ASSERT(result == 1);
    }
    uint8_t actual[SHA256_DIGEST_LENGTH];
    result = EVP_DigestFinal_ex(digest, actual, NULL);
    NK_ASSERT(result == 1);
    ok = ok && bolt_file_read(file, size, sizeof actual, buffer, loader->reason);
    if (ok && memcmp(actual, buffer, sizeof actual) != 0) {
        ok = report_corrupt("its checksum", loader->reason);
    }
    nk_free(buffer);
    EVP_MD_CTX_free(digest);
    return ok;
}

static bool open_database(struct loader *loader, int fd)
{
    struct stat status;
    if (fstat(fd, &status) != 0 || !S_ISREG(status.st_mode)) {
        nk_text_add(loader->reason, "the snapshot must be a regular file, not a pipe; in a data "
                                    "directory of etcd, it is member/snap/db");
        return false;
    }

    /* etcd holds an exclusive lock on its database. Some file systems do not support locks. */
    if (flock(fd, LOCK_SH | LOCK_NB) != 0 && errno == EWOULDBLOCK) {
        nk_text_add(loader->reason, "etcd is using the file; stop etcd, or import a snapshot");
        return false;
    }
    struct etcd_snapshot *snapshot = loader->snapshot;
    uint64_t size = (uint64_t)status.st_size;
    snapshot->has_checksum = size % SECTOR_BYTES == SHA256_DIGEST_LENGTH;
    size -= snapshot->has_checksum ? SHA256_DIGEST_LENGTH : 0;
    return bolt_file_init(&snapshot->file, fd, size, loader->reason) &&
           (!snapshot->has_checksum || verify_checksum(loader, size));
}

static void raise_revision(struct etcd_snapshot *snapshot, int64_t revision)
{
    snapshot->revision = revision > snapshot->revision ? revision : snapshot->revision;
}

/* A later format could record something else that makes an import unsafe. etcd stores an empty
 * version while it upgrades a file of 3.5. */
static bool check_storage_version(struct nk_bytes version, struct nk_text *reason)
{
    static const char *const known[] = {"3.5.", "3.6.", "3.7."};
    bool is_known = version.size == 0;
    for (size_t i = 0; i < NK_COUNT_OF(known); i++) {
        is_known |= nk_bytes_starts_with(version, nk_bytes_of_string(known[i]));
    }
    if (!is_known) {
        nk_text_add(reason, "only the formats of etcd 3.4 to 3.7 are supported, but the file has "
                            "the storage version ");
        nk_text_add_escaped(reason, version);
    }
    return is_known;
}

static bool load_meta(void *ctx, struct nk_bytes key, struct nk_bytes value)
{
    struct loader *loader = ctx;
    if (nk_bytes_equal(key, nk_bytes_of_string("storageVersion"))) {
        return check_storage_version(value, loader->reason);
    }

    /* A compaction can remove the records of the latest revisions, if they are deletions. */
    if (!nk_bytes_equal(key, nk_bytes_of_string("scheduledCompactRev")) &&
        !nk_bytes_equal(key, nk_bytes_of_string("finishedCompactRev"))) {
        return true;
    }
    int64_t revision = parse_revision(value);
    raise_revision(loader->snapshot, revision);
    return revision >= 0 || report_corrupt("the compacted revision", loader->reason);
}

/* NOSPACE only rejects writes, so it does not affect the data. CORRUPT is rejected whichever member
 * it names, because a file does not record the member that it came from. */
static bool check_alarm(void *ctx, struct nk_bytes key, struct nk_bytes)
{
    struct loader *loader = ctx;
    struct nk_arena arena;
    nk_arena_init(&arena, NK_KIB, NK_MIB);
    const Etcdserverpb__AlarmMember *alarm =
        (const void *)nk_unpack(&etcdserverpb__alarm_member__descriptor, key, &arena);
    bool is_harmless = alarm != NULL && alarm->alarm == ETCDSERVERPB__ALARM_TYPE__NOSPACE;
    if (alarm != NULL && alarm->alarm == ETCDSERVERPB__ALARM_TYPE__CORRUPT) {
        nk_text_add(loader->reason,
                    "etcd has raised the alarm CORRUPT, so the values may be wrong; replace the "
                    "corrupt member, run etcdctl alarm disarm, and save a new snapshot");
    } else if (!is_harmless) {
        nk_text_add(loader->reason, "the file records an unknown alarm; see etcdctl alarm list");
    }
    nk_arena_deinit(&arena);
    return is_harmless;
}

static bool load_authentication(void *ctx, struct nk_bytes key, struct nk_bytes value)
{
    struct loader *loader = ctx;
    if (nk_bytes_equal(key, nk_bytes_of_string("authEnabled"))) {
        loader->snapshot->has_authentication = value.size != 1 || value.data[0] != 0;
    }
    return true;
}

static bool count_member(void *ctx, struct nk_bytes, struct nk_bytes)
{
    struct loader *loader = ctx;
    loader->snapshot->member_count++;
    return true;
}

static bool report_too_many_leases(const struct loader *loader)
{
    nk_text_add(loader->reason, "the file exceeds the limit of 100,000 leases in a keyspace");
    return false;
}

static bool select_lease(void *ctx, const Mvccpb__KeyValue *kv)
{
    struct loader *loader = ctx;
    report_progress(loader, "Finding the leases", 0, 0);
    if (kv->lease != 0) {
        (void)nk_map_put(&loader->selected_leases, nk_bytes_of(&kv->lease, sizeof kv->lease), ctx);
    }
    return loader->selected_leases.count <= NK_KEYSPACE_LEASES_MAX ||
           report_too_many_leases(loader);
}

static bool load_lease(void *ctx, struct nk_bytes key, struct nk_bytes value)
{
    struct loader *loader = ctx;
    struct etcd_snapshot_lease lease = {0};
    struct nk_reader reader = nk_reader_of(value);
    while (nk_reader_remaining(&reader) > 0 && !reader.failed) {
        /* All fields are varints, for which the low three bits of the tag are 0. */
        uint64_t tag = nk_read_varint(&reader);
        int64_t number = (int64_t)nk_read_varint(&reader);
        reader.failed |= tag % 8 != 0;
        lease.id = tag / 8 == 1 ? number : lease.id;
        lease.ttl_s = tag / 8 == 2 ? number : lease.ttl_s;
    }
    if (reader.failed || key.size != 8 || get_big_endian(key.data) != (uint64_t)lease.id ||
        lease.id == 0 || lease.ttl_s < 1 || lease.ttl_s > NK_KEYSPACE_LEASE_TTL_S_MAX) {
        return report_corrupt("a lease", loader->reason);
    }
    if (loader->options->prefix.size > 0 &&
        nk_map_get(&loader->selected_leases, nk_bytes_of(&lease.id, sizeof lease.id)) == NULL) {
        return true;
    }
    struct etcd_snapshot *snapshot = loader->snapshot;
    if (snapshot->lease_count == NK_KEYSPACE_LEASES_MAX) {
        return report_too_many_leases(loader);
    }
    nk_buf_append(&loader->leases, nk_bytes_of(&lease, sizeof lease));
    snapshot->leases = (void *)loader->leases.data;
    snapshot->lease_count++;
    return true;
}

static bool count_record(void *ctx, const struct record *record)
{
    struct loader *loader = ctx;
    report_progress(loader, "Checking the records", 0, 0);
    loader->snapshot->record_count++;
    raise_revision(loader->snapshot, record->revision);
    return true;
}

static bool is_live(const struct etcd_snapshot *snapshot, uint32_t number)
{
    return (snapshot->live_bits[number / 8] >> number % 8 & 1) != 0;
}

static void set_live(struct etcd_snapshot *snapshot, uint32_t number, bool live)
{
    if (is_live(snapshot, number) != live) {
        snapshot->live_bits[number / 8] ^= (uint8_t)(1u << number % 8);
        snapshot->key_count = live ? snapshot->key_count + 1 : snapshot->key_count - 1;
    }
}

/* Makes the record the latest one of its key, if the key belongs to the current pass. */
static bool mark_record(void *ctx, const struct record *record)
{
    struct loader *loader = ctx;
    struct etcd_snapshot *snapshot = loader->snapshot;
    report_progress(loader, "Finding the live keys",
                    (uint64_t)loader->pass * snapshot->record_count + record->number,
                    (uint64_t)loader->pass_count * snapshot->record_count);
    struct nk_bytes key = nk_bytes_of_binary(record->kv->key);
    if (!nk_bytes_starts_with(key, loader->options->prefix)) {
        return true;
    }
    struct nk_siphash_key second_key = *nk_table_hash_key();
    second_key.words[0] ^= 1;
    uint64_t second_hash = nk_siphash(&second_key, key);
    if ((second_hash >> 32) % loader->pass_count != loader->pass) {
        return true;
    }
    const struct slot latest = {nk_table_hash(key), (uint32_t)second_hash, record->number + 1};
    for (size_t i = 0; i < loader->slot_count; i++) {
        struct slot *slot = &loader->slots[(latest.hash_high / 2 + i) % loader->slot_count];
        if (slot->record != 0 && slot->hash_high == latest.hash_high &&
            slot->hash_low == latest.hash_low) {
            set_live(snapshot, slot->record - 1, false);
        } else if (slot->record != 0) {
            continue;
        }
        *slot = latest;
        set_live(snapshot, record->number, !record->is_deletion);
        return true;
    }
    return report_corrupt("the number of records", loader->reason);
}

static bool find_live_keys(struct loader *loader)
{
    struct etcd_snapshot *snapshot = loader->snapshot;
    snapshot->live_bits = nk_alloc_zero(snapshot->record_count / 8 + 1, 1);
    loader->pass_count = snapshot->record_count / loader->options->records_per_pass + 1;

    /* The constant covers the random variation between the passes of a small table. */
    loader->slot_count = (size_t)(snapshot->record_count / loader->pass_count) * 3 / 2 + 256;
    bool ok = true;
    for (; loader->pass < loader->pass_count && ok; loader->pass++) {
        loader->slots = nk_alloc_zero(loader->slot_count, sizeof *loader->slots);
        ok = scan_records(snapshot, snapshot->record_count, mark_record, loader, loader->reason);
        nk_free(loader->slots);
    }
    return ok;
}

bool etcd_snapshot_open(struct etcd_snapshot *snapshot, int fd,
                        const struct etcd_snapshot_options *options, struct nk_text *reason)
{
    NK_ASSERT(options->records_per_pass > 1);
    *snapshot = (struct etcd_snapshot){.revision = 1};
    struct loader loader = {.snapshot = snapshot, .options = options, .reason = reason};
    nk_map_init(&loader.selected_leases);
    bool ok = open_database(&loader, fd) &&
              bolt_file_visit(&snapshot->file, "meta", load_meta, &loader, reason) &&
              bolt_file_visit(&snapshot->file, "alarm", check_alarm, &loader, reason) &&
              bolt_file_visit(&snapshot->file, "auth", load_authentication, &loader, reason) &&
              bolt_file_visit(&snapshot->file, "members", count_member, &loader, reason) &&
              scan_records(snapshot, UINT32_MAX, count_record, &loader, reason) &&
              find_live_keys(&loader) &&
              (options->prefix.size == 0 ||
               etcd_snapshot_visit(snapshot, select_lease, &loader, reason)) &&
              bolt_file_visit(&snapshot->file, "lease", load_lease, &loader, reason);
    nk_map_deinit(&loader.selected_leases);
    return ok;
}

void etcd_snapshot_deinit(struct etcd_snapshot *snapshot)
{
    nk_free(snapshot->leases);
    nk_free(snapshot->live_bits);
}

/* ---- Reading ---- */

struct live_scan {
    const struct etcd_snapshot *snapshot;
    etcd_snapshot_visit_fn *visit;
    void *ctx;
};

static bool visit_if_live(void *ctx, const struct record *record)
{
    const struct live_scan *scan = ctx;
    return !is_live(scan->snapshot, record->number) || scan->visit(scan->ctx, record->kv);
}

bool etcd_snapshot_visit(const struct etcd_snapshot *snapshot, etcd_snapshot_visit_fn *visit,
                         void *ctx, struct nk_text *reason)
{
    struct live_scan scan = {snapshot, visit, ctx};
    return scan_records(snapshot, snapshot->record_count, visit_if_live, &scan, reason);
}

int64_t etcd_snapshot_lease_ttl_s(const struct etcd_snapshot *snapshot, int64_t id)
{
    size_t low = 0;
    size_t high = snapshot->lease_count;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if ((uint64_t)snapshot->leases[middle].id < (uint64_t)id) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low < snapshot->lease_count && snapshot->leases[low].id == id
               ? snapshot->leases[low].ttl_s
               : 0;
}
