/* The digest covers the trailers of all blocks in file order:
 *
 *   data blocks | filters | index blocks | top-level index | properties
 *
 * The check therefore traverses the index twice, first for the data blocks and then for the index
 * blocks. */

#include "services/shardhost/engine/lsm/table_check.h"

#include "services/shardhost/engine/lsm/table_format.h"

struct check {
    struct lsm_table *table;
    struct lsm_footer footer;

    /* A buffer for one block and its trailer. */
    struct nk_buf stored;
    uint32_t digest;
};

static enum nk_err verify_block(struct check *check, struct lsm_handle handle)
{
    uint8_t type = 0;
    uint32_t raw_size = 0;
    size_t size = (size_t)handle.size;
    nk_buf_clear(&check->stored);
    uint8_t *stored = nk_buf_extend(&check->stored, size + LSM_TRAILER_BYTES);
    enum nk_err err = lsm_table_read(check->table, handle.offset, stored, size + LSM_TRAILER_BYTES);
    if (err == NK_OK && !lsm_trailer_decode(stored, size, handle.offset, &type, &raw_size)) {
        err = lsm_table_fault(check->table, NK_CORRUPT, handle.offset, "bad checksum");
    }
    check->digest = lsm_digest_extend(check->digest, stored + size);
    return err;
}

/* Calls `visit` for each handle in the index block at `handle`. */
static enum nk_err for_each_handle(struct check *check, struct lsm_handle handle,
                                   enum nk_err (*visit)(struct check *check,
                                                        struct lsm_handle handle))
{
    struct lsm_lookup lookup = {.reach = LSM_DISK, .bypass_cache = true};
    struct lsm_cached *block = NULL;
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    enum nk_err err = lsm_table_block(check->table, handle, LSM_CACHE_TRANSIENT, &lookup, &block);
    if (err != NK_OK) {
        return err;
    }
    bool bad = lsm_block_open(&cursor, lsm_cached_bytes(block)) != NK_OK;
    while (!bad && err == NK_OK) {
        struct lsm_index_value child;
        enum nk_err next = lsm_block_next(&cursor);
        if (next == NK_NOT_FOUND) {
            break;
        }
        bad = next != NK_OK || !lsm_index_value_decode(cursor.value, check->footer.start, &child);
        err = bad ? NK_OK : visit(check, child.handle);
    }
    lsm_cached_release(&block);
    return bad ? lsm_table_fault(check->table, NK_CORRUPT, handle.offset, "bad index block") : err;
}

static enum nk_err verify_data_blocks(struct check *check, struct lsm_handle index)
{
    return for_each_handle(check, index, verify_block);
}

enum nk_err lsm_table_check(struct lsm_table *table)
{
    struct check check = {.table = table};
    const struct lsm_footer *footer = NULL;
    enum nk_err err = lsm_table_footer(table, LSM_DISK, &footer);
    if (err != NK_OK) {
        return err;
    }
    check.footer = *footer;
    err = for_each_handle(&check, footer->index, verify_data_blocks);
    for (size_t i = 0; err == NK_OK && i < lsm_footer_partition_count(footer); i++) {
        err = verify_block(&check, lsm_footer_partition(footer, i));
    }
    if (err == NK_OK) {
        err = for_each_handle(&check, footer->index, verify_block);
    }
    if (err == NK_OK) {
        err = verify_block(&check, footer->index);
    }
    if (err == NK_OK) {
        err = verify_block(&check, footer->properties);
    }
    if (err == NK_OK && check.digest != footer->digest) {
        err = lsm_table_fault(table, NK_CORRUPT, footer->start,
                              "table digest does not match its blocks");
    }
    nk_buf_deinit(&check.stored);
    return err;
}

/* ---- Copies in memory ---- */

static enum nk_err verify_cached_block(struct check *check, struct lsm_handle handle)
{
    lsm_table_evict_if_corrupt(check->table, handle);
    return NK_OK;
}

/* The index block is verified first, because its cached copy then supplies the handles. */
static enum nk_err verify_cached_index_block(struct check *check, struct lsm_handle handle)
{
    lsm_table_evict_if_corrupt(check->table, handle);
    return for_each_handle(check, handle, verify_cached_block);
}

enum nk_err lsm_table_check_memory(struct lsm_table *table)
{
    const struct lsm_footer *footer = NULL;
    enum nk_err err = lsm_table_check_metadata(table);

    /* No block is read before the footer. */
    if (err != NK_OK || lsm_table_footer(table, LSM_MEMORY, &footer) != NK_OK) {
        return err;
    }
    struct check check = {.table = table, .footer = *footer};
    return for_each_handle(&check, footer->index, verify_cached_index_block);
}
