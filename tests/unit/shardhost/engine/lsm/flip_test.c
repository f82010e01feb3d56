/* Corrupts one byte of one file at a time. Every operation must then either return the correct
 * result or fail with NK_CORRUPT (or NK_FORMAT_TOO_NEW if the byte is a version number), reporting
 * the file and the start of the affected block or record. */

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/prng.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lsm/compress.h"
#include "services/shardhost/engine/lsm/manifest.h"
#include "services/shardhost/engine/lsm/table_format.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_flip, .timeout = 86400);

#define FILES_MAX 40
#define KEYS_MAX  8000

struct file {
    char name[64];
    struct nk_buf bytes;

    /* The start offsets of the file's blocks or records, as an unsorted array of uint64_t. */
    struct nk_buf offsets;
};

/* A copy of a database's files and its expected contents. */
struct image {
    struct lsm_options options;
    unsigned keys;

    /* The number of entries. Entry n wrote or deleted key n * 7 % keys. */
    uint64_t entries;

    /* The last entry that wrote each key, or 0. */
    uint64_t last[KEYS_MAX];
    struct file files[FILES_MAX];
    size_t file_count;
};

static struct image image;

static unsigned key_of(uint64_t entry)
{
    return (unsigned)(entry * 7 % image.keys);
}

static void make_value(uint64_t entry, char out[160])
{
    (void)snprintf(out, 160, "value of entry %u %0*u", (unsigned)entry, (int)(entry % 90),
                   (unsigned)entry);
}

static uint64_t expiry_of(uint64_t entry)
{
    return entry % 4 == 0 ? UINT64_C(1) << 40 | entry : 0;
}

static void write_entry(struct rig *rig, uint64_t entry)
{
    char key[24];
    char value[160];
    (void)snprintf(key, sizeof key, "some/key/%05u", key_of(entry));
    make_value(entry, value);
    struct lsm_record record = {
        .key = nk_bytes_of_string(key),
        .sequence = {1, entry},
        .expire_at_ms = expiry_of(entry),
        .tombstone = entry % 9 == 0,
    };
    if (!record.tombstone) {
        record.value = nk_bytes_of_string(value);
    } else {
        record.expire_at_ms = 0;
    }
    lsm_write(rig->db, &record);
    rig_commit(rig, entry);
}

/* ---- Block and record offsets ---- */

static void record_offset(struct file *file, uint64_t offset)
{
    nk_buf_append(&file->offsets, nk_bytes_of(&offset, sizeof offset));
}

/* Records the offset of a block and, recursively, of the blocks that it indexes. `height` is 0 for
 * a data block. */
static void record_block_offsets(struct file *file, struct lsm_handle handle, unsigned height)
{
    record_offset(file, handle.offset);
    if (height == 0) {
        return;
    }
    struct nk_bytes stored = nk_bytes_of(file->bytes.data + handle.offset, (size_t)handle.size);
    uint8_t type = 0;
    uint32_t raw_size = 0;
    struct nk_buf raw = {0};
    cr_assert(lsm_trailer_decode(stored.data, stored.size, handle.offset, &type, &raw_size));
    cr_assert_eq(lsm_decompress(type, stored, nk_buf_extend(&raw, raw_size), raw_size), NK_OK);
    struct lsm_block_cursor at = LSM_BLOCK_CURSOR_INIT;
    cr_assert_eq(lsm_block_open(&at, nk_buf_bytes(&raw)), NK_OK);
    while (lsm_block_next(&at) == NK_OK) {
        struct lsm_index_value lower;
        cr_assert(lsm_index_value_decode(at.value, file->bytes.size - LSM_FOOTER_BYTES, &lower));
        record_block_offsets(file, lower.handle, height - 1);
    }
    nk_buf_deinit(&raw);
}

static void record_table_offsets(struct file *file)
{
    uint64_t footer_at = file->bytes.size - LSM_FOOTER_BYTES;
    struct lsm_footer footer;
    cr_assert_eq(lsm_footer_decode(file->bytes.data + footer_at, file->bytes.size, &footer), NK_OK);
    record_block_offsets(file, footer.index, 2);
    for (size_t i = 0; i < lsm_footer_partition_count(&footer); i++) {
        record_offset(file, lsm_footer_partition(&footer, i).offset);
    }
    record_offset(file, footer.properties.offset);
    record_offset(file, footer_at);
}

static void record_manifest_offsets(struct file *file)
{
    struct nk_bytes payload;
    record_offset(file, 0);
    for (uint64_t offset = LSM_RECORDS_AT;
         lsm_record_decode(nk_buf_bytes(&file->bytes), offset, &payload);
         offset += LSM_RECORD_HEAD_BYTES + payload.size) {
        record_offset(file, offset);
    }
}

/* Returns the start of the block or record that contains `offset`. */
static uint64_t block_start_of(const struct file *file, uint64_t offset)
{
    const uint64_t *offsets = (const void *)file->offsets.data;
    uint64_t nearest = 0;
    for (size_t i = 0; i < file->offsets.size / sizeof *offsets; i++) {
        if (offsets[i] <= offset) {
            nearest = nk_max_u64(nearest, offsets[i]);
        }
    }
    return nearest;
}

/* ---- Database image ---- */

static void capture_image(unsigned keys, uint64_t entries, uint64_t entries_per_flush,
                          enum lsm_compression compression)
{
    struct rig rig;
    image.options = rig_options();
    image.options.memtable_bytes = NK_MIB;
    image.options.write_buffer_total_bytes = NK_MIB;
    image.options.table_bytes = entries_per_flush * 20;
    image.options.block_cache_bytes = 0;
    image.options.compression = compression;
    cr_assert_leq(keys, KEYS_MAX);
    image.keys = keys;
    image.entries = entries;
    rig_init(&rig, 1, &image.options);
    rig_must_open(&rig);
    for (uint64_t entry = 1; entry <= entries; entry++) {
        write_entry(&rig, entry);
        image.last[key_of(entry)] = entry;
        if (entry % entries_per_flush == 0 || entry == entries) {
            rig_flush(&rig);
        }
    }
    struct nk_buf names = {0};
    sim_fs_list(rig.sim, RIG_DIRECTORY, &names);
    nk_buf_append_u8(&names, 0);
    char *at = (char *)names.data;
    for (char *name = strsep(&at, "\n"); name != NULL && *name != '\0'; name = strsep(&at, "\n")) {
        cr_assert_lt(image.file_count, FILES_MAX);
        struct file *file = &image.files[image.file_count++];
        (void)snprintf(file->name, sizeof file->name, RIG_DIRECTORY "/%s", name);
        sim_fs_read(rig.sim, file->name, &file->bytes);
        if (strcmp(name, "manifest") == 0) {
            record_manifest_offsets(file);
        } else {
            record_table_offsets(file);
        }
    }
    nk_buf_deinit(&names);
    rig_deinit(&rig);
}

static void free_image(void)
{
    for (size_t i = 0; i < image.file_count; i++) {
        nk_buf_deinit(&image.files[i].bytes);
        nk_buf_deinit(&image.files[i].offsets);
    }
    memset(&image, 0, sizeof image);
}

static bool is_corruption(enum nk_err err)
{
    return err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW;
}

/* Returns the last entry up to `entries` that wrote `key`, including entries written after the
 * image was captured. */
static uint64_t last_writer(unsigned key, uint64_t entries)
{
    for (uint64_t entry = entries; entry > image.entries; entry--) {
        if (key_of(entry) == key) {
            return entry;
        }
    }
    return image.last[key];
}

static void check_record(unsigned key, const struct lsm_entry *entry, struct nk_bytes value,
                         uint64_t entries)
{
    uint64_t last = last_writer(key, entries);
    bool tombstone = last % 9 == 0;
    char expected[160];
    make_value(last, expected);
    cr_assert(entry->sequence.index == last && entry->sequence.term == 1 &&
                  entry->tombstone == tombstone &&
                  entry->expire_at_ms == (tombstone ? 0 : expiry_of(last)) &&
                  nk_bytes_equal(value, nk_bytes_of_string(tombstone ? "" : expected)),
              "key %u: entry %u", key, (unsigned)entry->sequence.index);
}

static void check_gets(struct rig *rig, uint64_t entries, unsigned stride)
{
    struct nk_buf value = {0};
    for (unsigned key = 0; key < image.keys; key += stride) {
        char name[24];
        struct lsm_entry entry;
        (void)snprintf(name, sizeof name, "some/key/%05u", key);
        enum nk_err err = lsm_get(rig->db, nk_bytes_of_string(name), LSM_DISK, &entry, &value);
        uint64_t last = last_writer(key, entries);
        if (err == NK_OK) {
            check_record(key, &entry, nk_buf_bytes(&value), entries);
        } else {
            cr_assert(is_corruption(err) || (err == NK_NOT_FOUND && (last == 0 || last % 9 == 0)),
                      "key %u: %s", key, nk_err_name(err));
        }
    }
    nk_buf_deinit(&value);
}

/* Checks that an iterator returns only correct records and skips none before it reports an
 * error. */
static void check_scan(struct rig *rig, uint64_t entries, bool forward)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig->db);
    struct lsm_iter *iter = NULL;

    /* The number of keys that the iterator has passed. */
    unsigned seen = 0;
    lsm_iter_open(snapshot, nk_bytes_of("", 0), nk_bytes_of("", 0), &iter);
    if (!forward) {
        lsm_iter_seek_end(iter);
    }
    for (;;) {
        struct nk_bytes key;
        struct lsm_entry entry;
        struct nk_bytes value;
        enum nk_err err = forward ? lsm_iter_next(iter, &key, &entry, &value)
                                  : lsm_iter_prev(iter, &key, &entry, &value);
        if (is_corruption(err)) {
            break;
        }
        unsigned found = image.keys;
        if (err == NK_OK) {
            char digits[8] = {0};
            memcpy(digits, key.data + 9, 5);
            found = (unsigned)strtoul(digits, NULL, 10);
            found = forward ? found : image.keys - 1 - found;
        }
        cr_assert(err == NK_OK || err == NK_NOT_FOUND);
        for (; seen < found; seen++) {
            uint64_t last = last_writer(forward ? seen : image.keys - 1 - seen, entries);
            cr_assert(last == 0 || last % 9 == 0);
        }
        if (err == NK_NOT_FOUND) {
            break;
        }
        check_record(forward ? found : image.keys - 1 - found, &entry, value, entries);
        seen++;
    }
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
}

/* Lists a prefix that no key has, which reads the prefix filters. */
static void check_absent_prefix(struct rig *rig)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig->db);
    struct lsm_iter *iter = NULL;
    struct nk_bytes key;
    struct lsm_entry entry;
    lsm_iter_open(snapshot, nk_bytes_of_string("some/key/00010/"),
                  nk_bytes_of_string("some/key/000100"), &iter);
    enum nk_err err = lsm_iter_next(iter, &key, &entry, NULL);
    cr_assert(err == NK_NOT_FOUND || is_corruption(err));
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
}

static void check_fault(const struct lsm_fault *fault, const struct file *flipped, uint64_t offset)
{
    cr_assert_str_eq(fault->file, flipped->name);
    cr_assert_eq(fault->offset, block_start_of(flipped, offset), "%s %zu: reported offset %zu",
                 flipped->name, (size_t)offset, (size_t)fault->offset);
}

/* Corrupts one byte, exercises the database, and returns whether the corruption was detected. */
static bool try_flip(const struct file *flipped, uint64_t offset, uint8_t mask, unsigned stride)
{
    struct rig rig;
    rig_init(&rig, 1, &image.options);
    for (size_t i = 0; i < image.file_count; i++) {
        sim_fs_put(rig.sim, image.files[i].name, nk_buf_bytes(&image.files[i].bytes));
    }
    sim_fs_flip_bits(rig.sim, flipped->name, offset, mask);
    struct lsm_fault fault = {0};
    enum nk_err err = rig_open(&rig, &fault);
    if (err != NK_OK) {
        cr_assert(is_corruption(err), "%s", nk_err_name(err));
        check_fault(&fault, flipped, offset);
        rig_deinit(&rig);
        return true;
    }
    check_gets(&rig, image.entries, stride);
    check_absent_prefix(&rig);
    check_scan(&rig, image.entries, true);
    if (stride == 1) {
        check_scan(&rig, image.entries, false);
        /* Compaction must not propagate corrupt data. */
        uint64_t entries = image.entries;
        for (size_t i = 0; err == NK_OK && i < 4; i++) {
            write_entry(&rig, ++entries);
            write_entry(&rig, ++entries);
            lsm_request_flush(rig.db);
            err = rig_work(&rig, SIZE_MAX);
        }
        cr_assert(err == NK_OK || is_corruption(err), "%s", nk_err_name(err));
        check_gets(&rig, entries, 1);
    }
    const struct lsm_fault *reported = lsm_last_fault(rig.db);
    bool any = reported->err != NK_OK;
    if (any) {
        check_fault(reported, flipped, offset);
    }
    rig_deinit(&rig);
    return any;
}

Test(lsm_flip, every_byte_of_small_files)
{
    for (enum lsm_compression type = LSM_COMPRESSION_NONE; type <= LSM_COMPRESSION_ZSTD; type++) {
        /* Use fewer keys with zstd, because it is slow for small blocks. */
        unsigned keys = type == LSM_COMPRESSION_ZSTD ? 20 : 30;
        capture_image(keys, 3 * keys - 10, 15, type);
        cr_assert_gt(image.file_count, 3);
        size_t tried = 0;
        size_t reported = 0;
        for (size_t i = 0; i < image.file_count; i++) {
            for (uint64_t offset = 0; offset < image.files[i].bytes.size; offset++) {
                uint8_t mask = offset % 3 == 0 ? 0xff : (uint8_t)(1u << (offset % 8));
                reported += try_flip(&image.files[i], offset, mask, 1);
                tried++;
            }
        }
        cr_expect_gt(reported, tried / 2, "%zu of %zu", reported, tried);
        free_image();
    }
}

Test(lsm_flip, some_bytes_of_large_files)
{
    size_t flips = rig_is_long_run() ? 100000 : 150;
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    capture_image(KEYS_MAX, 20000, 2500, LSM_COMPRESSION_LZ4);
    for (size_t i = 0; i < flips; i++) {
        const struct file *file = &image.files[nk_prng_below(&prng, image.file_count)];
        uint64_t offset = nk_prng_below(&prng, file->bytes.size);
        (void)try_flip(file, offset, (uint8_t)nk_prng_between(&prng, 1, 255), 97);
    }
    free_image();
}
