/* Fuzzes SSTable blocks (see "Block" in services/shardhost/engine/lsm/FORMAT.md).
 *
 * If the first byte is even, the rest is a raw block. The reader must stay within its bounds, and
 * in a well-formed block, seeking must agree with a linear scan. If the first byte is odd, the rest
 * is a list of entries. A block built from them must return every entry and find every key. */

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lsm/block.h"
#include "services/shardhost/engine/lsm/block_builder.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

/* The approximate number of keys to seek in one block. */
#define SEEKS_MAX 64

/* ---- Raw blocks ---- */

static bool has_full_key(struct nk_bytes entries, size_t offset)
{
    struct nk_reader reader =
        nk_reader_of(nk_bytes_of(entries.data + offset, entries.size - offset));
    return nk_read_varint(&reader) == 0 && !reader.failed;
}

/* Scans the block. Returns true if the keys are increasing and the restart points refer, in order,
 * to entries with a full key. */
static bool well_formed(struct nk_bytes raw, size_t *out_count)
{
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    static struct nk_buf last;
    *out_count = 0;
    nk_buf_clear(&last);
    if (lsm_block_open(&cursor, raw) != NK_OK) {
        return false;
    }
    bool valid = true;
    uint32_t restart = 0;
    for (;;) {
        size_t at = cursor.next_offset;
        bool whole = at < cursor.entries.size && has_full_key(cursor.entries, at);
        enum nk_err err = lsm_block_next(&cursor);
        if (err != NK_OK) {
            NK_ASSERT(err == NK_NOT_FOUND || err == NK_CORRUPT);
            return valid && err == NK_NOT_FOUND && restart == cursor.restart_count;
        }
        NK_ASSERT(cursor.key_size <= LSM_KEY_BYTES_MAX);
        if (restart < cursor.restart_count && nk_get_u32(cursor.restarts + 4 * restart) == at) {
            valid &= whole;
            restart++;
        }
        struct nk_bytes key = lsm_block_key(&cursor);
        valid &= *out_count == 0 || nk_bytes_compare(nk_buf_bytes(&last), key) < 0;
        nk_buf_clear(&last);
        nk_buf_append(&last, key);
        (*out_count)++;
    }
}

/* The entry offsets of the current well-formed block. */
static uint32_t offsets[1 << 16];

static size_t find_offsets(struct nk_bytes raw)
{
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    size_t count = 0;
    if (lsm_block_open(&cursor, raw) != NK_OK) {
        return 0;
    }
    while (lsm_block_next(&cursor) == NK_OK) {
        NK_ASSERT(count < NK_COUNT_OF(offsets));
        offsets[count++] = (uint32_t)cursor.offset;
    }
    return count;
}

/* Scans backward. Every step must reach an earlier entry, which in a well-formed block must be the
 * preceding entry. */
static void scan_backward(struct nk_bytes raw, bool valid, size_t count)
{
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    enum nk_err err = lsm_block_open(&cursor, raw);
    if (err == NK_OK) {
        err = lsm_block_last(&cursor);
    }
    size_t left = count;
    while (err == NK_OK) {
        size_t at = cursor.offset;
        NK_ASSERT(at < cursor.next_offset);
        NK_ASSERT(cursor.next_offset <= cursor.entries.size);
        if (valid) {
            NK_ASSERT(left > 0);
            NK_ASSERT(at == offsets[--left]);
        }
        err = lsm_block_prev(&cursor);
        if (err == NK_OK) {
            NK_ASSERT(cursor.offset < at);
        }
    }
    NK_ASSERT(err == NK_NOT_FOUND || err == NK_CORRUPT);
    if (valid) {
        NK_ASSERT(err == NK_NOT_FOUND);
        NK_ASSERT(left == 0);
    }
}

/* Counts the entries with a key less than `key`, including an equal key if `equal` is set. */
static size_t count_before(struct nk_bytes raw, struct nk_bytes key, bool equal)
{
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    size_t count = 0;
    NK_ASSERT(lsm_block_open(&cursor, raw) == NK_OK);
    while (lsm_block_next(&cursor) == NK_OK &&
           nk_bytes_compare(lsm_block_key(&cursor), key) < (equal ? 1 : 0)) {
        count++;
    }
    return count;
}

static void check_seek_result(struct nk_bytes raw, const struct lsm_block_cursor *found,
                              enum nk_err err, size_t expected, size_t count)
{
    NK_ASSERT(err == (expected < count ? NK_OK : NK_NOT_FOUND));
    if (err == NK_OK) {
        struct lsm_block_cursor scanned = LSM_BLOCK_CURSOR_INIT;
        NK_ASSERT(found->offset == offsets[expected]);
        NK_ASSERT(lsm_block_open(&scanned, raw) == NK_OK);
        for (size_t i = 0; i <= expected; i++) {
            NK_ASSERT(lsm_block_next(&scanned) == NK_OK);
        }
        NK_ASSERT(nk_bytes_equal(lsm_block_key(found), lsm_block_key(&scanned)));
        NK_ASSERT(found->value.data == scanned.value.data);
        NK_ASSERT(found->value.size == scanned.value.size);
    }
}

static void check_seeks(struct nk_bytes raw, struct nk_bytes key, bool valid, size_t count)
{
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;

    /* Seek to the first key >= `key`, the last key < `key`, and the last key <= `key`. */
    for (int mode = 0; mode < 3; mode++) {
        bool equal = mode == 2;
        enum nk_err err = lsm_block_open(&cursor, raw);
        if (err == NK_OK) {
            err =
                mode == 0 ? lsm_block_seek(&cursor, key) : lsm_block_seek_back(&cursor, key, equal);
        }
        NK_ASSERT(err == NK_OK || err == NK_NOT_FOUND || err == NK_CORRUPT);
        if (valid) {
            size_t before = count_before(raw, key, equal);
            size_t expected = mode == 0 ? before : before > 0 ? before - 1 : count;
            check_seek_result(raw, &cursor, err, expected, count);
        }
    }
}

static void fuzz_bytes(struct nk_bytes raw)
{
    size_t count = 0;
    bool valid = well_formed(raw, &count);
    if (valid) {
        NK_ASSERT(find_offsets(raw) == count);
    }
    scan_backward(raw, valid, count);
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    size_t step = count / SEEKS_MAX + 1;
    if (lsm_block_open(&cursor, raw) == NK_OK) {
        for (size_t i = 0; lsm_block_next(&cursor) == NK_OK; i++) {
            if (i % step == 0) {
                uint8_t key[LSM_KEY_BYTES_MAX + 1];
                memcpy(key, cursor.key, cursor.key_size);

                /* Appending a zero byte yields the immediate successor of the key. */
                key[cursor.key_size] = 0;
                check_seeks(raw, nk_bytes_of(key, cursor.key_size), valid, count);
                check_seeks(raw, nk_bytes_of(key, cursor.key_size + 1), valid, count);
            }
        }
    }
    check_seeks(raw, nk_bytes_of(NULL, 0), valid, count);
    check_seeks(raw, nk_bytes_of(raw.data, nk_min_size(raw.size, 16)), valid, count);
}

/* ---- Built blocks ---- */

/* Builds a block. Each input entry consists of the shared prefix length, the key suffix and the
 * value, of which the last two are length-prefixed. */
static struct nk_bytes build_block(struct nk_reader *input, struct lsm_block_builder *builder)
{
    uint8_t key[512];
    uint8_t last[512];
    size_t last_size = 0;
    while (nk_reader_remaining(input) >= 3) {
        size_t shared_size = nk_min_size(nk_read_u8(input), last_size);
        struct nk_bytes rest =
            nk_read_bytes(input, nk_min_size(nk_read_u8(input), nk_reader_remaining(input)));
        size_t value_size = nk_reader_remaining(input) > 0 ? nk_read_u8(input) : 0;
        struct nk_bytes value =
            nk_read_bytes(input, nk_min_size(value_size, nk_reader_remaining(input)));
        rest.size = nk_min_size(rest.size, sizeof key - shared_size);
        memcpy(key, last, shared_size);
        if (rest.size > 0) {
            memcpy(key + shared_size, rest.data, rest.size);
        }
        struct nk_bytes whole = nk_bytes_of(key, shared_size + rest.size);
        if (builder->count > 0 && nk_bytes_compare(nk_bytes_of(last, last_size), whole) >= 0) {
            continue;
        }
        size_t head = value.size / 2;
        struct nk_bytes tail =
            value.size > 0 ? nk_bytes_of(value.data + head, value.size - head) : value;
        lsm_block_builder_add(builder, whole, nk_bytes_of(value.data, head), tail);
        memcpy(last, key, whole.size);
        last_size = whole.size;
    }
    return builder->count > 0 ? lsm_block_builder_finish(builder) : nk_bytes_of(NULL, 0);
}

static void fuzz_entries(struct nk_reader *input)
{
    uint32_t interval = 1 + nk_read_u8(input) % 20;
    struct lsm_block_builder builder;
    lsm_block_builder_init(&builder, interval);
    struct nk_bytes built = build_block(input, &builder);
    if (built.size > 0) {
        size_t count = 0;
        NK_ASSERT(well_formed(built, &count));
        NK_ASSERT(count > 0);
        fuzz_bytes(built);

        /* Rebuilding the block from its own entries must produce identical bytes. */
        struct lsm_block_builder again;
        struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
        lsm_block_builder_init(&again, interval);
        NK_ASSERT(lsm_block_open(&cursor, built) == NK_OK);
        while (lsm_block_next(&cursor) == NK_OK) {
            lsm_block_builder_add(&again, lsm_block_key(&cursor), cursor.value,
                                  nk_bytes_of(NULL, 0));
        }
        NK_ASSERT(nk_bytes_equal(lsm_block_builder_finish(&again), built));
        lsm_block_builder_deinit(&again);
    }
    lsm_block_builder_deinit(&builder);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_reader input = nk_reader_of(nk_bytes_of(data, size));
    bool entries = nk_read_u8(&input) % 2 != 0;
    if (input.failed) {
        return 0;
    }
    if (entries) {
        fuzz_entries(&input);
    } else {
        fuzz_bytes(nk_bytes_of(input.next, nk_reader_remaining(&input)));
    }
    return 0;
}
