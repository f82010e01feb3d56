#pragma once

/* Encodes and decodes the block trailers, index values, properties and footer of a table file.
 * FORMAT.md specifies the layout. */

#include "common/base/codec.h"
#include "services/shardhost/engine/lsm/table.h"

#define LSM_TABLE_MAGIC              UINT64_C(0x31656C6261744B4E) /* "NKtable1" */
#define LSM_TABLE_VERSION            UINT32_C(5)
#define LSM_TABLE_VERSION_MIN        UINT32_C(2)
#define LSM_FOOTER_BYTES             ((size_t)76)
#define LSM_TRAILER_BYTES            ((size_t)9)
#define LSM_HANDLE_BYTES_MAX         (2 * NK_VARINT_BYTES_MAX)
#define LSM_INDEX_VALUE_BYTES_MAX    (LSM_HANDLE_BYTES_MAX + LSM_ENTRY_BYTES_MAX)

/* The version of a table that has no key above LSM_SHORT_KEY_BYTES_MAX, which release 0.11.0 can
 * read. */
#define LSM_TABLE_VERSION_SHORT_KEYS UINT32_C(4)

/* The version that release 0.10.0 wrote. It has no origins, no prefix filter and no
 * filter partitions. */
#define LSM_TABLE_VERSION_0_10       UINT32_C(3)

/* The target size of a data or index block. */
#define LSM_BLOCK_BYTES              ((size_t)4096)

/* A record is large if its value has at least this size. A large record has a data block of its
 * own, and its key and metadata are repeated in the index. */
#define LSM_LARGE_VALUE_BYTES        LSM_BLOCK_BYTES

/* The maximum uncompressed size of any block. */
#define LSM_BLOCK_RAW_BYTES_MAX      ((size_t)(64 * NK_MIB))
#define LSM_RESTARTS_DATA            16
#define LSM_RESTARTS_INDEX           4

/* A data block also gets a restart point after this many bytes, which shortens the linear scan when
 * records are large. */
#define LSM_RESTART_BYTES            ((size_t)1024)

/* Encodes the trailer of a block that is stored at `offset`. */
void lsm_trailer_encode(struct nk_bytes stored, uint64_t offset, uint8_t type, uint32_t raw_size,
                        uint8_t out[LSM_TRAILER_BYTES]);

/* Extends a table's digest with the next block trailer. The digest starts at 0 and covers all
 * trailers in file order. */
uint32_t lsm_digest_extend(uint32_t digest, const uint8_t trailer[LSM_TRAILER_BYTES]);

/* Verifies a block and decodes the trailer that follows it. Returns false if the block is corrupt
 * or was written for a different offset. */
bool lsm_trailer_decode(const uint8_t *stored, size_t stored_size, uint64_t offset,
                        uint8_t *out_type, uint32_t *out_raw_size);

/* The value of an entry in an index block or in the top-level index. */
struct lsm_index_value {
    struct lsm_handle handle;

    /* Set if the block holds one large record. The key of the index entry is then the record's key,
     * and `entry` is its metadata. */
    bool is_large;
    struct lsm_entry entry;
};

/* Encodes `value` into `out` and returns its size. */
size_t lsm_index_value_encode(const struct lsm_index_value *value,
                              uint8_t out[LSM_INDEX_VALUE_BYTES_MAX]);

/* Decodes the value of an index entry. Returns false unless it is valid in a file whose footer
 * starts at `limit`. */
bool lsm_index_value_decode(struct nk_bytes bytes, uint64_t limit,
                            struct lsm_index_value *out_value);

/* Returns the number of filter partitions in the table. */
static inline size_t lsm_footer_partition_count(const struct lsm_footer *footer)
{
    return (size_t)footer->filters[LSM_FILTER_KEYS].partition_count +
           footer->filters[LSM_FILTER_PREFIXES].partition_count;
}

/* Returns the size of a filter in the file, including the trailers of its partitions. */
static inline uint64_t lsm_footer_filter_bytes(const struct lsm_footer *footer,
                                               enum lsm_filter_kind kind)
{
    struct lsm_filter_shape shape = footer->filters[kind];
    return shape.partition_count * ((uint64_t)shape.partition_bytes + LSM_TRAILER_BYTES);
}

/* Returns the number of the partition that a filter has for *hash, and replaces *hash with the hash
 * to look up in that partition. Partitions are numbered in file order, across both filters. The
 * filter must not be absent. */
static inline size_t lsm_footer_select_partition(const struct lsm_footer *footer,
                                                 enum lsm_filter_kind kind, uint64_t *hash)
{
    size_t first = kind == LSM_FILTER_KEYS ? 0 : footer->filters[LSM_FILTER_KEYS].partition_count;
    return first + lsm_filter_select_partition(footer->filters[kind], hash);
}

/* Returns the handle of a filter partition. */
struct lsm_handle lsm_footer_partition(const struct lsm_footer *footer, size_t number);

void lsm_footer_encode(const struct lsm_footer *footer, uint8_t out[LSM_FOOTER_BYTES]);

/* Decodes the footer from the last bytes of a file. May return NK_CORRUPT or NK_FORMAT_TOO_NEW. */
enum nk_err lsm_footer_decode(const uint8_t in[LSM_FOOTER_BYTES], uint64_t file_size,
                              struct lsm_footer *out_footer);

/* Encodes the properties block, which contains all metadata except the number, size and digest. */
void lsm_properties_encode(const struct lsm_table_meta *meta, struct nk_buf *out);

/* Decodes the properties block, leaving the number, size and digest in *out_meta unchanged. The
 * keys point into `bytes`. Returns NK_CORRUPT if the block is malformed. */
enum nk_err lsm_properties_decode(struct nk_bytes bytes, struct lsm_table_meta *out_meta);
