#include "services/shardhost/engine/lsm/table_format.h"

#include "common/base/assert.h"
#include "common/base/crc32c.h"

#define TRAILER_CRC_AT       5

/* The offsets of the footer fields. */
#define FOOTER_INDEX_AT      0
#define FOOTER_FILTERS_AT    16
#define FOOTER_LINES_AT      24
#define FOOTER_PROPERTIES_AT 32
#define FOOTER_FILE_SIZE_AT  48
#define FOOTER_DIGEST_AT     56
#define FOOTER_VERSION_AT    60
#define FOOTER_CRC_AT        64
#define FOOTER_MAGIC_AT      68

static_assert(LSM_FOOTER_BYTES == FOOTER_MAGIC_AT + 8, "the magic number ends the file");

enum property {
    PROPERTY_RECORD_COUNT = 1,
    PROPERTY_TOMBSTONE_COUNT = 2,
    PROPERTY_INDEX_MIN = 3,
    PROPERTY_INDEX_MAX = 4,
    PROPERTY_EXPIRE_MIN_MS = 5,
    PROPERTY_SMALLEST = 6,
    PROPERTY_LARGEST = 7,
    PROPERTY_EXPIRE_COUNT = 8,
    PROPERTY_EXPIRE_MAX_MS = 9,
};

/* ---- Trailer ---- */

/* Computes a block's checksum. It covers the block's offset so that misplaced blocks are
 * detected. */
static uint32_t block_crc(struct nk_bytes stored, const uint8_t type_and_size[5], uint64_t offset)
{
    uint8_t offset_bytes[8];
    nk_put_u64(offset_bytes, offset);
    uint32_t crc = nk_crc32c(stored);
    crc = nk_crc32c_extend(crc, nk_bytes_of(type_and_size, 5));
    return nk_crc32c_extend(crc, nk_bytes_of(offset_bytes, sizeof offset_bytes));
}

void lsm_trailer_encode(struct nk_bytes stored, uint64_t offset, uint8_t type, uint32_t raw_size,
                        uint8_t out[LSM_TRAILER_BYTES])
{
    out[0] = type;
    nk_put_u32(out + 1, raw_size);
    nk_put_u32(out + TRAILER_CRC_AT, block_crc(stored, out, offset));
}

uint32_t lsm_digest_extend(uint32_t digest, const uint8_t trailer[LSM_TRAILER_BYTES])
{
    return nk_crc32c_extend(digest, nk_bytes_of(trailer + TRAILER_CRC_AT, sizeof(uint32_t)));
}

bool lsm_trailer_decode(const uint8_t *stored, size_t stored_size, uint64_t offset,
                        uint8_t *out_type, uint32_t *out_raw_size)
{
    const uint8_t *trailer = stored + stored_size;
    if (block_crc(nk_bytes_of(stored, stored_size), trailer, offset) !=
        nk_get_u32(trailer + TRAILER_CRC_AT)) {
        return false;
    }
    *out_type = trailer[0];
    *out_raw_size = nk_get_u32(trailer + 1);
    return *out_raw_size <= LSM_BLOCK_RAW_BYTES_MAX;
}

/* ---- Index values ---- */

size_t lsm_index_value_encode(const struct lsm_index_value *value,
                              uint8_t out[LSM_INDEX_VALUE_BYTES_MAX])
{
    size_t size = nk_put_varint(out, value->handle.offset);
    size += nk_put_varint(out + size, value->handle.size);
    return value->is_large ? size + lsm_entry_encode(&value->entry, out + size) : size;
}

static bool handle_fits(struct lsm_handle handle, uint64_t limit)
{
    return handle.size > 0 && handle.size <= LSM_BLOCK_RAW_BYTES_MAX && handle.offset <= limit &&
           handle.size + LSM_TRAILER_BYTES <= limit - handle.offset;
}

bool lsm_index_value_decode(struct nk_bytes bytes, uint64_t limit,
                            struct lsm_index_value *out_value)
{
    struct nk_reader reader = nk_reader_of(bytes);
    struct lsm_index_value value = {0};
    value.handle.offset = nk_read_varint(&reader);
    value.handle.size = nk_read_varint(&reader);
    if (reader.failed || !handle_fits(value.handle, limit)) {
        return false;
    }
    struct nk_bytes rest = nk_bytes_of(reader.next, nk_reader_remaining(&reader));
    value.is_large = rest.size > 0;
    if (value.is_large && (lsm_entry_decode(rest, &value.entry, &rest) != NK_OK || rest.size > 0)) {
        return false;
    }
    *out_value = value;
    return true;
}

/* ---- Footer ---- */

struct lsm_handle lsm_footer_partition(const struct lsm_footer *footer, size_t number)
{
    uint64_t offset = footer->filters_offset;
    struct lsm_filter_shape shape = footer->filters[LSM_FILTER_KEYS];
    if (number >= shape.partition_count) {
        number -= shape.partition_count;
        offset += lsm_footer_filter_bytes(footer, LSM_FILTER_KEYS);
        shape = footer->filters[LSM_FILTER_PREFIXES];
    }
    NK_ASSERT(number < shape.partition_count);
    return (struct lsm_handle){offset + number * (shape.partition_bytes + LSM_TRAILER_BYTES),
                               shape.partition_bytes};
}

static void put_handle(uint8_t *out, struct lsm_handle handle)
{
    nk_put_u64(out, handle.offset);
    nk_put_u64(out + 8, handle.size);
}

static struct lsm_handle get_handle(const uint8_t *in)
{
    return (struct lsm_handle){nk_get_u64(in), nk_get_u64(in + 8)};
}

static void encode_filters(const struct lsm_footer *footer, uint8_t out[LSM_FOOTER_BYTES])
{
    nk_put_u64(out + FOOTER_FILTERS_AT, footer->filters_offset);
    if (footer->version <= LSM_TABLE_VERSION_0_10) {
        nk_put_u64(out + FOOTER_LINES_AT, footer->filters[LSM_FILTER_KEYS].partition_bytes);
        return;
    }
    for (size_t i = 0; i < LSM_FILTER_KIND_COUNT; i++) {
        nk_put_u32(out + FOOTER_LINES_AT + 4 * i, lsm_filter_line_count(footer->filters[i]));
    }
}

/* Returns false unless the filters end before the footer. */
static bool decode_filters(const uint8_t in[LSM_FOOTER_BYTES], struct lsm_footer *footer)
{
    if (footer->version <= LSM_TABLE_VERSION_0_10) {
        struct lsm_handle handle = get_handle(in + FOOTER_FILTERS_AT);
        if (handle.size == 0) {
            return true;
        }
        footer->filters_offset = handle.offset;
        footer->filters[LSM_FILTER_KEYS] = (struct lsm_filter_shape){1, (uint32_t)handle.size};
        return handle_fits(handle, footer->start);
    }
    uint64_t bytes = 0;
    for (enum lsm_filter_kind kind = 0; kind < LSM_FILTER_KIND_COUNT; kind++) {
        footer->filters[kind] =
            lsm_filter_shape_of(nk_get_u32(in + FOOTER_LINES_AT + 4 * (size_t)kind));
        bytes += lsm_footer_filter_bytes(footer, kind);
    }
    footer->filters_offset = nk_get_u64(in + FOOTER_FILTERS_AT);
    return footer->filters_offset <= footer->start &&
           bytes <= footer->start - footer->filters_offset;
}

void lsm_footer_encode(const struct lsm_footer *footer, uint8_t out[LSM_FOOTER_BYTES])
{
    put_handle(out + FOOTER_INDEX_AT, footer->index);
    encode_filters(footer, out);
    put_handle(out + FOOTER_PROPERTIES_AT, footer->properties);
    nk_put_u64(out + FOOTER_FILE_SIZE_AT, footer->file_size);
    nk_put_u32(out + FOOTER_DIGEST_AT, footer->digest);
    nk_put_u32(out + FOOTER_VERSION_AT, footer->version);
    nk_put_u32(out + FOOTER_CRC_AT, nk_crc32c(nk_bytes_of(out, FOOTER_CRC_AT)));
    nk_put_u64(out + FOOTER_MAGIC_AT, LSM_TABLE_MAGIC);
}

enum nk_err lsm_footer_decode(const uint8_t in[LSM_FOOTER_BYTES], uint64_t file_size,
                              struct lsm_footer *out_footer)
{
    uint32_t version = nk_get_u32(in + FOOTER_VERSION_AT);
    if (nk_get_u64(in + FOOTER_MAGIC_AT) != LSM_TABLE_MAGIC) {
        return NK_CORRUPT;
    }
    if (nk_get_u32(in + FOOTER_CRC_AT) != nk_crc32c(nk_bytes_of(in, FOOTER_CRC_AT))) {
        return NK_CORRUPT;
    }
    if (version > LSM_TABLE_VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    struct lsm_footer footer = {
        .index = get_handle(in + FOOTER_INDEX_AT),
        .properties = get_handle(in + FOOTER_PROPERTIES_AT),
        .file_size = nk_get_u64(in + FOOTER_FILE_SIZE_AT),
        .version = version,
        .digest = nk_get_u32(in + FOOTER_DIGEST_AT),
    };
    if (version < LSM_TABLE_VERSION_MIN || footer.file_size != file_size ||
        file_size < LSM_FOOTER_BYTES) {
        return NK_CORRUPT;
    }
    footer.start = file_size - LSM_FOOTER_BYTES;
    if (!handle_fits(footer.index, footer.start) || !handle_fits(footer.properties, footer.start) ||
        !decode_filters(in, &footer)) {
        return NK_CORRUPT;
    }
    *out_footer = footer;
    return NK_OK;
}

/* ---- Properties ---- */

static void put_property(struct nk_buf *out, enum property id, struct nk_bytes bytes)
{
    nk_buf_append_varint(out, (uint64_t)id);
    nk_buf_append_varint(out, bytes.size);
    nk_buf_append(out, bytes);
}

static void put_number(struct nk_buf *out, enum property id, uint64_t number)
{
    uint8_t bytes[8];
    nk_put_u64(bytes, number);
    put_property(out, id, nk_bytes_of(bytes, sizeof bytes));
}

void lsm_properties_encode(const struct lsm_table_meta *meta, struct nk_buf *out)
{
    put_number(out, PROPERTY_RECORD_COUNT, meta->record_count);
    put_number(out, PROPERTY_TOMBSTONE_COUNT, meta->tombstone_count);
    put_number(out, PROPERTY_INDEX_MIN, meta->index_min);
    put_number(out, PROPERTY_INDEX_MAX, meta->index_max);
    put_number(out, PROPERTY_EXPIRE_COUNT, meta->expire_count);
    put_number(out, PROPERTY_EXPIRE_MIN_MS, meta->expire_min_ms);
    put_number(out, PROPERTY_EXPIRE_MAX_MS, meta->expire_max_ms);
    put_property(out, PROPERTY_SMALLEST, meta->smallest);
    put_property(out, PROPERTY_LARGEST, meta->largest);
}

static bool decode_number(struct nk_bytes bytes, uint64_t *out_number)
{
    if (bytes.size != 8) {
        return false;
    }
    *out_number = nk_get_u64(bytes.data);
    return true;
}

static bool decode_key(struct nk_bytes bytes, struct nk_bytes *out_key)
{
    *out_key = bytes;
    return bytes.size > 0 && bytes.size <= LSM_KEY_BYTES_MAX;
}

static bool decode_property(uint64_t id, struct nk_bytes bytes, struct lsm_table_meta *meta)
{
    switch (id) {
    case PROPERTY_RECORD_COUNT:
        return decode_number(bytes, &meta->record_count);
    case PROPERTY_TOMBSTONE_COUNT:
        return decode_number(bytes, &meta->tombstone_count);
    case PROPERTY_INDEX_MIN:
        return decode_number(bytes, &meta->index_min);
    case PROPERTY_INDEX_MAX:
        return decode_number(bytes, &meta->index_max);
    case PROPERTY_EXPIRE_COUNT:
        return decode_number(bytes, &meta->expire_count);
    case PROPERTY_EXPIRE_MAX_MS:
        return decode_number(bytes, &meta->expire_max_ms);
    case PROPERTY_EXPIRE_MIN_MS:
        return decode_number(bytes, &meta->expire_min_ms);
    case PROPERTY_SMALLEST:
        return decode_key(bytes, &meta->smallest);
    case PROPERTY_LARGEST:
        return decode_key(bytes, &meta->largest);
    default:
        return true;
    }
}

enum nk_err lsm_properties_decode(struct nk_bytes bytes, struct lsm_table_meta *out_meta)
{
    struct lsm_table_meta meta = {
        .number = out_meta->number,
        .size_bytes = out_meta->size_bytes,
        .digest = out_meta->digest,
    };
    struct nk_reader reader = nk_reader_of(bytes);
    while (nk_reader_remaining(&reader) > 0) {
        uint64_t id = nk_read_varint(&reader);
        struct nk_bytes value = nk_read_bytes(&reader, nk_read_varint(&reader));
        if (reader.failed || !decode_property(id, value, &meta)) {
            return NK_CORRUPT;
        }
    }
    if (meta.smallest.size == 0 || nk_bytes_compare(meta.smallest, meta.largest) > 0) {
        return NK_CORRUPT;
    }
    *out_meta = meta;
    return NK_OK;
}
