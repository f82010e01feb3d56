#pragma once

/* The state of a sequential scan over the blocks of one table file. */

#include "services/shardhost/engine/lsm/inspect/report.h"
#include "services/shardhost/engine/lsm/table_format.h"

enum block_kind {
    BLOCK_DATA,
    BLOCK_FILTER,
    BLOCK_INDEX,
    BLOCK_TOP,
    BLOCK_PROPERTIES,
};

/* The location of a block according to the footer or an index. */
struct block_location {
    enum block_kind kind;
    struct lsm_handle handle;

    /* The offset of the block's index key in table_scan.separators. */
    size_t separator_at;
    size_t separator_size;

    /* Whether the block has an index key. */
    bool has_separator;

    /* Set if the index states that the block holds one large record with this metadata. */
    bool is_large;
    struct lsm_entry entry;
};

struct table_scan {
    struct report *report;
    struct nk_bytes file;

    /* Whether `footer` is valid. */
    bool has_footer;
    struct lsm_footer footer;

    /* The offset at which the blocks end. This is the start of the footer, or the end of the file
     * if the footer is corrupt. */
    uint64_t limit;

    /* The blocks to scan, sorted by offset. They overlap only if the table is corrupt. */
    struct block_location *blocks;
    size_t block_count;
    size_t block_capacity;
    struct nk_buf separators;

    /* The partitions of the filters, in file order. A partition is empty if it is unusable. */
    struct nk_buf *partitions;

    /* The decompressed contents of the current block. */
    struct nk_buf buffer;

    /* The remaining fields accumulate the results of the scan. */

    /* Set if some records or properties could not be read. */
    bool lost;
    uint64_t data_blocks;
    uint64_t other_blocks;
    bool has_key;

    /* The last key that was read. */
    struct nk_buf key;

    /* The most recent index key of a data block. Blocks without an index key leave it unchanged. */
    struct nk_buf separator;
    bool has_separator;
    struct nk_buf smallest;

    /* The metadata computed from the records, except for the smallest and largest keys. */
    struct lsm_table_meta seen;
    bool has_properties;
    uint64_t properties_offset;
    struct nk_buf properties_bytes;

    /* The decoded properties, whose keys point into properties_bytes. */
    struct lsm_table_meta properties;
};

/* Verifies and decompresses the block at `handle`, which must end within scan->limit. Returns a
 * description of the problem, or NULL on success. *out_raw is valid until the next call. */
const char *scan_unpack_block(struct table_scan *scan, struct lsm_handle handle, uint8_t *out_type,
                              struct nk_bytes *out_raw);

/* Reports the contents of one block and adds them to the results of the scan. */
void scan_block(struct table_scan *scan, const struct block_location *block);

/* Loads a filter partition into scan->partitions if it is readable. */
void scan_load_partition(struct table_scan *scan, size_t number);
