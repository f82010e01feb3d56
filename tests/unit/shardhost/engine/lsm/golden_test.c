/* Tests the golden databases in tests/golden/lsm, which exist for each supported format version and
 * compression type. They must always remain readable. Writing the uncompressed database again must
 * reproduce version 4 byte for byte. Compressed output is not compared, because it may change
 * between versions of LZ4 and zstd. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/crc32c.h"
#include "services/shardhost/engine/lsm/table_format.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_golden, .timeout = 20);

static const char *const names[] = {"manifest", "0000000001.sst", "0000000002.sst"};

static const char *const versions[] = {"v2", "v3", "v4"};

#define NEWEST "v4"

/* Whether the records of the version that is being tested have origins. */
static bool has_origins;

struct variant {
    const char *name;
    enum lsm_compression compression;
    uint32_t filter_bits_per_key;
};

static const struct variant variants[] = {
    {"none", LSM_COMPRESSION_NONE, 10},
    {"lz4", LSM_COMPRESSION_LZ4, 0},
    {"zstd", LSM_COMPRESSION_ZSTD, 4},
};

/* ---- Expected contents ---- */

#define ENTRIES      40u

/* The last entry in the first table. The second table holds the rest. */
#define FLUSHED_ONCE 28u

struct golden_record {
    uint8_t key[LSM_SHORT_KEY_BYTES_MAX];
    size_t key_size;
    uint8_t value[6000];
    size_t value_size;
    uint64_t expire_at_ms;
    struct lsm_sequence origin;
    bool tombstone;
};

/* Generates the record of log entry `n`, from 1 to ENTRIES. Many keys are long so that the tables
 * have several index blocks, and the second table overwrites some keys of the first. */
static void make_record(uint64_t n, struct golden_record *record)
{
    memset(record, 0, sizeof *record);
    uint64_t number = n > 36 ? n - 30 : n;
    int size = snprintf((char *)record->key, sizeof record->key, "golden/%02u", (unsigned)number);
    record->key_size = number % 3 == 0 || number >= 14 ? sizeof record->key : (size_t)size;
    memset(record->key + size, (int)(0xF0 + number % 8), record->key_size - (size_t)size);
    record->tombstone = n % 7 == 0;
    record->value_size = record->tombstone ? 0 : n == 5 ? sizeof record->value : n % 4 * 25;
    for (size_t i = 0; i < record->value_size; i++) {
        record->value[i] = (uint8_t)(n + i / 7);
    }
    record->expire_at_ms = n % 5 == 0 ? 1800000000000 + n : 0;
    if (has_origins && n % 3 == 2 && !record->tombstone) {
        record->origin = (struct lsm_sequence){1, n / 2};
    }
}

static void make_state(uint64_t n, uint8_t out[9])
{
    memcpy(out, "at entry", 8);
    out[8] = (uint8_t)n;
}

static uint64_t last_of(const uint8_t *key, size_t key_size)
{
    static struct golden_record record;
    uint64_t last = 0;
    for (uint64_t n = 1; n <= ENTRIES; n++) {
        make_record(n, &record);
        if (nk_bytes_equal(nk_bytes_of(record.key, record.key_size), nk_bytes_of(key, key_size))) {
            last = n;
        }
    }
    return last;
}

/* ---- Writing and reading ---- */

static void rig_of(struct rig *rig, const struct variant *variant)
{
    struct lsm_options options = rig_options();
    options.compression = variant->compression;
    options.filter_bits_per_key = variant->filter_bits_per_key;
    options.memtable_bytes = NK_MIB;
    options.write_buffer_total_bytes = NK_MIB;
    rig_init(rig, 1, &options);
}

static void write_database(struct rig *rig)
{
    static struct golden_record record;
    rig_must_open(rig);
    for (uint64_t n = 1; n <= ENTRIES; n++) {
        make_record(n, &record);
        struct lsm_record written = {
            .key = nk_bytes_of(record.key, record.key_size),
            .value = nk_bytes_of(record.value, record.value_size),
            .sequence = {1 + n / 16, n},
            .origin = record.origin,
            .expire_at_ms = record.expire_at_ms,
            .tombstone = record.tombstone,
        };
        uint8_t state[9];
        make_state(n, state);
        lsm_write(rig->db, &written);
        lsm_commit(rig->db, written.sequence, n * 1000, nk_bytes_of(state, sizeof state));
        if (n == FLUSHED_ONCE || n == ENTRIES) {
            rig_flush(rig);
        }
    }
}

static void read_golden(const char *version, const char *variant, const char *name,
                        struct nk_buf *out)
{
    char path[sizeof GOLDEN_DIRECTORY + 128];
    (void)snprintf(path, sizeof path, "%s/%s/%s/%s", GOLDEN_DIRECTORY, version, variant, name);
    FILE *file = fopen(path, "rb");
    cr_assert_not_null(file, "%s", path);
    static uint8_t bytes[1 << 18];
    size_t size = fread(bytes, 1, sizeof bytes, file);
    (void)fclose(file);
    nk_buf_clear(out);
    nk_buf_append(out, nk_bytes_of(bytes, size));
}

static void path_of(const char *name, char out[128])
{
    (void)snprintf(out, 128, RIG_DIRECTORY "/%s", name);
}

static void load_golden(struct rig *rig, const char *version, const struct variant *variant)
{
    struct nk_buf file = {0};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        char path[128];
        path_of(names[i], path);
        read_golden(version, variant->name, names[i], &file);
        sim_fs_put(rig->sim, path, nk_buf_bytes(&file));
    }
    nk_buf_deinit(&file);
}

static void check_record(uint64_t n, const struct lsm_entry *entry, struct nk_bytes value)
{
    static struct golden_record record;
    make_record(n, &record);
    cr_expect_eq(entry->sequence.index, n);
    cr_expect_eq(entry->sequence.term, 1 + n / 16, "entry %u", (unsigned)n);
    cr_expect_eq(entry->expire_at_ms, record.expire_at_ms, "entry %u", (unsigned)n);
    cr_expect_eq(entry->origin.term, record.origin.term, "entry %u", (unsigned)n);
    cr_expect_eq(entry->origin.index, record.origin.index, "entry %u", (unsigned)n);
    cr_expect_eq(entry->tombstone, record.tombstone, "entry %u", (unsigned)n);
    cr_expect(nk_bytes_equal(value, nk_bytes_of(record.value, record.value_size)), "entry %u",
              (unsigned)n);
}

static void check_gets(struct rig *rig)
{
    static struct golden_record record;
    struct nk_buf value = {0};
    for (uint64_t n = 1; n <= ENTRIES; n++) {
        struct lsm_entry entry;
        make_record(n, &record);
        cr_assert_eq(
            lsm_get(rig->db, nk_bytes_of(record.key, record.key_size), LSM_DISK, &entry, &value),
            NK_OK);
        check_record(last_of(record.key, record.key_size), &entry, nk_buf_bytes(&value));
    }
    nk_buf_deinit(&value);
}

/* Scans the prefix of all golden keys, for which the older versions have no filter. */
static void check_scan(struct rig *rig)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig->db);
    struct lsm_iter *iter = NULL;
    struct nk_bytes key;
    struct lsm_entry entry;
    struct nk_bytes value;
    size_t count = 0;
    lsm_iter_open(snapshot, nk_bytes_of_string("golden/"), nk_bytes_of_string("golden0"), &iter);
    while (lsm_iter_next(iter, &key, &entry, &value) == NK_OK) {
        check_record(last_of(key.data, key.size), &entry, value);
        count++;
    }
    cr_expect_eq(count, 36);
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
}

/* ---- Tests ---- */

static void check_read(const char *version)
{
    has_origins = strcmp(version, NEWEST) == 0;
    for (size_t i = 0; i < NK_COUNT_OF(variants); i++) {
        struct rig rig;
        rig_of(&rig, &variants[i]);
        load_golden(&rig, version, &variants[i]);
        rig_must_open(&rig);
        struct lsm_sequence applied;
        struct nk_bytes state;
        uint8_t expected[9];
        make_state(ENTRIES, expected);
        lsm_applied(rig.db, &applied, &state);
        cr_expect_eq(applied.index, ENTRIES, "%s", variants[i].name);
        cr_expect_eq(applied.term, 1 + ENTRIES / 16, "%s", variants[i].name);
        cr_expect(nk_bytes_equal(state, nk_bytes_of(expected, sizeof expected)));
        check_gets(&rig);
        check_scan(&rig);
        rig_deinit(&rig);
    }
}

Test(lsm_golden, reads_every_supported_version)
{
    for (size_t i = 0; i < NK_COUNT_OF(versions); i++) {
        check_read(versions[i]);
    }
}

/* A golden database must accept new writes and retain its old records. */
Test(lsm_golden, golden_database_accepts_writes)
{
    struct rig rig;
    rig_of(&rig, &variants[0]);
    load_golden(&rig, versions[0], &variants[0]);
    rig_must_open(&rig);
    struct lsm_record record = {
        .key = nk_bytes_of_string("new"),
        .value = nk_bytes_of_string("value"),
        .sequence = {9, ENTRIES + 1},
    };
    lsm_write(rig.db, &record);
    lsm_commit(rig.db, record.sequence, (ENTRIES + 1) * 1000, nk_bytes_of(NULL, 0));
    rig_flush(&rig);
    rig_reopen(&rig);
    cr_expect_str_eq(rig_get(&rig, "new"), "value");
    check_gets(&rig);
    check_scan(&rig);
    rig_deinit(&rig);
}

Test(lsm_golden, output_matches_newest_version)
{
    cr_assert_eq(LSM_TABLE_VERSION_SHORT_KEYS, 4);
    has_origins = true;
    struct rig rig;
    struct nk_buf golden = {0};
    struct nk_buf written = {0};
    rig_of(&rig, &variants[0]);
    write_database(&rig);
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        char path[128];
        path_of(names[i], path);
        read_golden(NEWEST, variants[0].name, names[i], &golden);
        sim_fs_read(rig.sim, path, &written);
        cr_expect(nk_bytes_equal(nk_buf_bytes(&golden), nk_buf_bytes(&written)), "%s", names[i]);
    }
    nk_buf_deinit(&golden);
    nk_buf_deinit(&written);
    rig_deinit(&rig);
}

Test(lsm_golden, compaction_preserves_origins)
{
    struct rig rig;
    has_origins = true;
    rig_of(&rig, &variants[0]);
    load_golden(&rig, NEWEST, &variants[0]);
    rig_must_open(&rig);
    lsm_request_compaction(rig.db);
    rig_flush(&rig);
    cr_expect_gt(nk_counter_get(&lsm_engine_stats(rig.engine)->compacted_bytes), 0);
    struct lsm_entry entry;
    struct nk_buf value = {0};
    cr_assert_eq(lsm_get(rig.db, nk_bytes_of_string("golden/05"), LSM_DISK, &entry, &value), NK_OK);
    check_record(5, &entry, nk_buf_bytes(&value));
    nk_buf_deinit(&value);
    rig_deinit(&rig);
}

/* ---- Partitioned filters ---- */

#define PARTITIONED_KEYS 1100u

/* Both filters of this database's only table have two partitions. */
static const struct variant partitioned = {"partitioned", LSM_COMPRESSION_NONE, 32};

Test(lsm_golden, partitioned_filters_match_newest_version)
{
    struct rig rig;
    struct nk_buf golden = {0};
    struct nk_buf written = {0};
    rig_of(&rig, &partitioned);
    rig_must_open(&rig);
    for (unsigned i = 1; i <= PARTITIONED_KEYS; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "p/%04u:k", i);
        rig_put(&rig, i, key, "v");
    }
    rig_flush(&rig);
    sim_fs_read(rig.sim, RIG_DIRECTORY "/0000000001.sst", &written);
    read_golden(NEWEST, partitioned.name, names[1], &golden);
    cr_assert(nk_bytes_equal(nk_buf_bytes(&golden), nk_buf_bytes(&written)));
    struct lsm_footer footer;
    cr_assert_eq(
        lsm_footer_decode(golden.data + golden.size - LSM_FOOTER_BYTES, golden.size, &footer),
        NK_OK);
    cr_expect_eq(footer.filters[LSM_FILTER_KEYS].partition_count, 2);
    cr_expect_eq(footer.filters[LSM_FILTER_PREFIXES].partition_count, 2);
    rig_reopen(&rig);
    for (unsigned i = 1; i <= PARTITIONED_KEYS; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "p/%04u:k", i);
        cr_assert_str_eq(rig_get(&rig, key), "v");
    }
    nk_buf_deinit(&golden);
    nk_buf_deinit(&written);
    rig_deinit(&rig);
}

/* ---- Long keys ---- */

#define LONG_KEYS 12u

/* The keys differ only at their ends, so the index has long keys too. */
static const char *long_key(unsigned number)
{
    static char key[LSM_KEY_BYTES_MAX + 1];
    (void)snprintf(key, sizeof key, "%0*u", (int)LSM_KEY_BYTES_MAX, number);
    return key;
}

Test(lsm_golden, long_keys_match_version_5)
{
    struct rig rig;
    struct nk_buf golden = {0};
    struct nk_buf written = {0};
    rig_of(&rig, &variants[0]);
    rig_must_open(&rig);
    for (unsigned i = 1; i <= LONG_KEYS; i++) {
        rig_put(&rig, i, long_key(i), "v");
    }
    rig_flush(&rig);
    sim_fs_read(rig.sim, RIG_DIRECTORY "/0000000001.sst", &written);
    read_golden("v5", "long", names[1], &golden);
    cr_assert(nk_bytes_equal(nk_buf_bytes(&golden), nk_buf_bytes(&written)));
    rig_reopen(&rig);
    for (unsigned i = 1; i <= LONG_KEYS; i++) {
        cr_assert_str_eq(rig_get(&rig, long_key(i)), "v");
    }
    nk_buf_deinit(&golden);
    nk_buf_deinit(&written);
    rig_deinit(&rig);
}

static void expect_manifest_version(struct rig *rig, uint32_t version)
{
    struct nk_buf manifest = {0};
    sim_fs_read(rig->sim, RIG_DIRECTORY "/manifest", &manifest);
    cr_expect_eq(nk_get_u32(manifest.data + 8), version);
    cr_expect_eq(nk_get_u32(manifest.data + 512 + 8), version);
    nk_buf_deinit(&manifest);
}

Test(lsm_golden, a_long_key_raises_the_version_of_the_manifest)
{
    struct rig rig;
    rig_of(&rig, &variants[0]);
    rig_must_open(&rig);
    const char *keys[] = {"a", long_key(1), "b"};
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        rig_put(&rig, i + 1, keys[i], "v");
        rig_flush(&rig);
        expect_manifest_version(&rig, i == 0 ? 3 : 4);
    }
    rig_deinit(&rig);
}

/* ---- Unsupported versions ---- */

/* Checks that a manifest with the given format version is rejected and left unmodified. */
static void check_rejected(uint32_t version, enum nk_err expected, const char *message)
{
    struct rig rig;
    struct nk_buf before = {0};
    struct nk_buf after = {0};
    rig_of(&rig, &variants[0]);
    load_golden(&rig, NEWEST, &variants[0]);
    sim_fs_read(rig.sim, RIG_DIRECTORY "/manifest", &before);
    for (size_t slot = 0; slot < 2; slot++) {
        uint8_t *at = before.data + slot * 512;
        nk_put_u32(at + 8, version);
        uint32_t crc = nk_crc32c(nk_bytes_of(at, 12));
        nk_put_u32(at + 12, nk_crc32c_extend(crc, nk_bytes_of(at + 16, 16)));
    }
    sim_fs_put(rig.sim, RIG_DIRECTORY "/manifest", nk_buf_bytes(&before));
    struct lsm_fault fault = {0};
    cr_expect_eq(rig_open(&rig, &fault), expected);
    cr_expect_str_eq(fault.what, message);
    cr_expect_str_eq(fault.file, RIG_DIRECTORY "/manifest");
    sim_fs_read(rig.sim, RIG_DIRECTORY "/manifest", &after);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&before), nk_buf_bytes(&after)));
    nk_buf_deinit(&before);
    nk_buf_deinit(&after);
    rig_deinit(&rig);
}

Test(lsm_golden, rejects_newer_version)
{
    check_rejected(5, NK_FORMAT_TOO_NEW, "written by a newer version");
}

Test(lsm_golden, rejects_version_1)
{
    check_rejected(1, NK_CORRUPT, "bad record");
}
