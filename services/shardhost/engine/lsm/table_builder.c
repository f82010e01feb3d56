/* A table consists of the data blocks, the filters, the index blocks, the top-level index, the
 * properties and the footer, in that order.
 *
 * The index blocks and the filters are buffered in memory until all data has been written. They are
 * also inserted into the cache, because a new table is read almost immediately. */

#include "services/shardhost/engine/lsm/table_builder.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "services/shardhost/engine/lsm/block_builder.h"
#include "services/shardhost/engine/lsm/compress.h"
#include "services/shardhost/engine/lsm/filter.h"
#include "services/shardhost/engine/lsm/names.h"
#include "services/shardhost/engine/lsm/table_format.h"

/* Output is buffered and written in units of about this size. */
#define WRITE_BYTES                ((size_t)(512 * NK_KIB))
#define META_BLOCK_BYTES_MAX       (LSM_BLOCK_RAW_BYTES_MAX / 4)

/* One long key fills an index block, so the top-level index could otherwise be half as large as the
 * data. A flush cannot be divided, and its top-level index must fit into one block. */
#define LONG_KEY_INDEX_ENTRIES_MIN 16

/* The two limits are defined independently. */
/* NOLINTNEXTLINE(misc-redundant-expression) */
static_assert(LSM_LARGE_VALUE_BYTES >= LSM_BLOCK_BYTES, "a large record must fill its block");

struct lsm_table_builder {
    const struct lsm_io *io;
    const char *directory;
    struct lsm_fault_box *faults;
    struct lsm_options options;
    char path[NK_PATH_BYTES_MAX];
    struct nk_file *file;
    bool has_long_key;

    /* The number of bytes written to the file. `output` buffers the bytes that follow. */
    uint64_t written;
    struct nk_buf output;
    struct lsm_block_builder data;
    struct lsm_block_builder index;
    struct lsm_block_builder top;

    /* The 64-bit filter hashes of all keys, and of all distinct prefixes. */
    struct nk_buf hashes[LSM_FILTER_KIND_COUNT];

    /* The concatenated, uncompressed index blocks, and a struct index_block for each of them. */
    struct nk_buf index_blocks;
    struct nk_buf index_entries;

    /* An upper bound on the size of the top-level index. */
    size_t top_bytes;
    struct nk_buf separator;
    struct nk_buf smallest;

    /* The last finished data block. Its index entry is deferred until the next key is known. */
    struct lsm_index_value data_block;

    /* The uncompressed size of the ephemeral records in the current data block. */
    size_t block_ephemeral_bytes;
    uint64_t time_ms;
    uint64_t shadowed_bytes_per_tombstone;
    struct lsm_table_meta meta;
};

/* The location of a finished index block in index_blocks. */
struct index_block {
    size_t start;
    size_t size;

    /* The location of the block's last key, which is also stored in index_blocks. */
    size_t key_start;
    size_t key_size;
};

static struct nk_bytes no_bytes(void)
{
    return nk_bytes_of(NULL, 0);
}

static enum nk_err check_write(struct lsm_table_builder *builder, enum nk_err err, const char *what)
{
    char name[LSM_FILE_NAME_BYTES_MAX];
    lsm_table_name(builder->meta.number, name);
    return lsm_fault_check(builder->faults, err, builder->directory, name, builder->written, what);
}

/* ---- Writing blocks ---- */

static enum nk_err write_output(struct lsm_table_builder *builder)
{
    enum nk_err err = nk_fs_pwrite(builder->io->fs, builder->file, builder->written,
                                   nk_buf_bytes(&builder->output));
    if (err == NK_OK) {
        builder->written += builder->output.size;
        nk_gauge_add(&builder->io->stats->file_bytes, (int64_t)builder->output.size);
        nk_buf_clear(&builder->output);
    }
    return check_write(builder, err, "cannot write table");
}

static enum nk_err put_block(struct lsm_table_builder *builder, struct nk_bytes raw,
                             enum lsm_compression wanted, struct lsm_handle *out_handle)
{
    NK_ASSERT(raw.size <= LSM_BLOCK_RAW_BYTES_MAX);
    size_t start = builder->output.size;
    enum lsm_compression type = lsm_compress(wanted, raw, &builder->output);
    size_t size = builder->output.size - start;
    *out_handle = (struct lsm_handle){.offset = builder->written + start, .size = size};
    uint8_t *trailer = nk_buf_extend(&builder->output, LSM_TRAILER_BYTES);
    lsm_trailer_encode(nk_bytes_of(builder->output.data + start, size), out_handle->offset,
                       (uint8_t)type, (uint32_t)raw.size, trailer);
    builder->meta.digest = lsm_digest_extend(builder->meta.digest, trailer);
    return builder->output.size >= WRITE_BYTES ? write_output(builder) : NK_OK;
}

static void finish_index_block(struct lsm_table_builder *builder)
{
    struct nk_buf *blocks = &builder->index_blocks;
    struct index_block entry = {.start = blocks->size};
    struct nk_bytes last = nk_buf_bytes(&builder->index.last_key);
    struct nk_bytes raw = lsm_block_builder_finish(&builder->index);
    nk_buf_append(blocks, raw);
    entry.size = raw.size;
    entry.key_start = blocks->size;
    entry.key_size = last.size;
    nk_buf_append(blocks, last);
    builder->top_bytes += last.size + 2 * LSM_HANDLE_BYTES_MAX;
    nk_buf_append(&builder->index_entries, nk_bytes_of(&entry, sizeof entry));
}

/* Adds the index entry for the last finished data block. `key` must be at or after the block's last
 * key. */
static void add_index_entry(struct lsm_table_builder *builder, struct nk_bytes key)
{
    uint8_t value[LSM_INDEX_VALUE_BYTES_MAX];
    size_t size = lsm_index_value_encode(&builder->data_block, value);
    lsm_block_builder_add(&builder->index, key, nk_bytes_of(value, size), no_bytes());
    builder->data_block = (struct lsm_index_value){0};
    if (lsm_block_builder_size(&builder->index) >= LSM_BLOCK_BYTES &&
        (!builder->has_long_key || builder->index.count >= LONG_KEY_INDEX_ENTRIES_MIN)) {
        finish_index_block(builder);
    }
}

static enum nk_err finish_data_block(struct lsm_table_builder *builder)
{
    struct nk_bytes raw = lsm_block_builder_finish(&builder->data);
    enum nk_err err =
        put_block(builder, raw, builder->options.compression, &builder->data_block.handle);
    builder->meta.ephemeral.bytes +=
        builder->data_block.handle.size * builder->block_ephemeral_bytes / raw.size;
    builder->block_ephemeral_bytes = 0;
    return err;
}

/* ---- Records ---- */

static void count_record(struct lsm_table_builder *builder, const struct lsm_entry *entry)
{
    struct lsm_table_meta *meta = &builder->meta;
    uint64_t index = entry->sequence.index;
    meta->index_min = meta->record_count == 0 ? index : nk_min_u64(meta->index_min, index);
    meta->index_max = nk_max_u64(meta->index_max, index);
    meta->record_count++;
    meta->tombstone_count += entry->tombstone;
    if (entry->expire_at_ms != 0 && !entry->tombstone) {
        uint64_t expire = entry->expire_at_ms;
        bool first = meta->expire_count == 0;
        meta->expire_min_ms = first ? expire : nk_min_u64(meta->expire_min_ms, expire);
        meta->expire_max_ms = nk_max_u64(meta->expire_max_ms, expire);
        meta->expire_count++;
    }
}

static size_t hash_count(const struct lsm_table_builder *builder, enum lsm_filter_kind kind)
{
    return builder->hashes[kind].size / sizeof(uint64_t);
}

static void add_hash(struct lsm_table_builder *builder, enum lsm_filter_kind kind,
                     struct nk_bytes bytes)
{
    uint64_t hash = lsm_filter_hash(bytes);
    nk_buf_append(&builder->hashes[kind], nk_bytes_of(&hash, sizeof hash));
}

/* Adds the next key to the filters. The keys with a given prefix are adjacent, so a prefix is new
 * unless the previous key has it. */
static void add_to_filters(struct lsm_table_builder *builder, struct nk_bytes key)
{
    add_hash(builder, LSM_FILTER_KEYS, key);
    size_t sizes[LSM_FILTER_PREFIXES_MAX];
    for (size_t i = lsm_filter_find_prefixes(key, sizes); i-- > 0;) {
        struct nk_bytes prefix = nk_bytes_of(key.data, sizes[i]);
        if (nk_bytes_starts_with(nk_buf_bytes(&builder->data.last_key), prefix)) {
            break;
        }
        add_hash(builder, LSM_FILTER_PREFIXES, prefix);
    }
}

void lsm_table_builder_set_shadowed(struct lsm_table_builder *builder, uint64_t shadowed_bytes,
                                    uint64_t tombstone_count)
{
    builder->shadowed_bytes_per_tombstone = shadowed_bytes / nk_max_u64(tombstone_count, 1);
}

void lsm_table_builder_set_time(struct lsm_table_builder *builder, uint64_t time_ms)
{
    builder->time_ms = time_ms;
}

void lsm_table_builder_repeat_keys(struct lsm_table_builder *builder)
{
    builder->meta.repeats_keys = true;
    builder->data.repeats_keys = true;
    builder->index.repeats_keys = true;
    builder->top.repeats_keys = true;
}

enum nk_err lsm_table_builder_add(struct lsm_table_builder *builder, struct nk_bytes key,
                                  const struct lsm_entry *entry, struct nk_bytes value)
{
    NK_ASSERT(key.size > 0);
    builder->has_long_key |= key.size > LSM_SHORT_KEY_BYTES_MAX;
    bool is_large = value.size >= LSM_LARGE_VALUE_BYTES;
    enum nk_err err = is_large && builder->data.count > 0 ? finish_data_block(builder) : NK_OK;
    if (err != NK_OK) {
        return err;
    }
    if (builder->data_block.handle.size > 0) {
        struct nk_bytes index_key = nk_buf_bytes(&builder->data.last_key);
        if (!builder->data_block.is_large && !builder->meta.repeats_keys) {
            lsm_key_separator(index_key, key, &builder->separator);
            index_key = nk_buf_bytes(&builder->separator);
        }
        add_index_entry(builder, index_key);
    }
    if (is_large) {
        builder->data_block = (struct lsm_index_value){.is_large = true, .entry = *entry};
    }
    if (builder->meta.record_count == 0) {
        nk_buf_append(&builder->smallest, key);
    }
    if (builder->options.filter_bits_per_key > 0) {
        add_to_filters(builder, key);
    }
    uint8_t head[LSM_ENTRY_BYTES_MAX];
    size_t head_size = lsm_entry_encode(entry, head);
    size_t size_before = lsm_block_builder_size(&builder->data);
    lsm_block_builder_add(&builder->data, key, nk_bytes_of(head, head_size), value);
    if (lsm_key_is_ephemeral(&builder->options, key)) {
        lsm_ephemeral_count(&builder->meta.ephemeral, entry->expire_at_ms, builder->time_ms);
        builder->block_ephemeral_bytes += lsm_block_builder_size(&builder->data) - size_before;
    }
    count_record(builder, entry);
    return lsm_block_builder_size(&builder->data) >= LSM_BLOCK_BYTES ? finish_data_block(builder)
                                                                     : NK_OK;
}

uint64_t lsm_table_builder_bytes(const struct lsm_table_builder *builder)
{
    return builder->written + builder->output.size + lsm_block_builder_size(&builder->data);
}

bool lsm_table_builder_full(const struct lsm_table_builder *builder)
{
    size_t count = hash_count(builder, LSM_FILTER_KEYS) + hash_count(builder, LSM_FILTER_PREFIXES);
    return count * builder->options.filter_bits_per_key / 8 >= META_BLOCK_BYTES_MAX ||
           builder->top_bytes >= META_BLOCK_BYTES_MAX;
}

/* ---- Finishing the table ---- */

/* The blocks to preload into the cache, so that the first reads of the table avoid disk I/O. */
struct warm {
    /* The partitions of all filters, without their trailers. */
    struct nk_buf partitions;

    /* The struct lsm_handle of each index block. */
    struct nk_buf index_handles;
    struct nk_bytes top_bytes;
    struct lsm_footer footer;
};

/* Returns the bits per prefix. A listing queries the prefix filter of every sorted run, so a small
 * table causes as many false positives as a large one, but avoiding them costs it far less memory.
 * A filter therefore gets up to twice the usual bits as long as it fits in one partition. */
static uint32_t bits_per_prefix(const struct lsm_table_builder *builder)
{
    size_t bits = builder->options.filter_bits_per_key;
    size_t fitting_bits = LSM_FILTER_PARTITION_LINES * LSM_FILTER_LINE_BYTES * 8 /
                          nk_max_size(hash_count(builder, LSM_FILTER_PREFIXES), 1);
    return (uint32_t)nk_min_size(nk_max_size(fitting_bits, bits), 2 * bits);
}

static void build_filter(const struct lsm_table_builder *builder, enum lsm_filter_kind kind,
                         uint32_t bits, struct warm *warm)
{
    warm->footer.filters[kind] =
        lsm_filter_build((const uint64_t *)(const void *)builder->hashes[kind].data,
                         hash_count(builder, kind), bits, &warm->partitions);
}

static enum nk_err put_filters(struct lsm_table_builder *builder, struct warm *warm)
{
    struct lsm_footer *footer = &warm->footer;
    uint32_t bits = builder->options.filter_bits_per_key;
    footer->filters_offset = builder->written + builder->output.size;
    if (bits > 0) {
        build_filter(builder, LSM_FILTER_KEYS, bits, warm);
        build_filter(builder, LSM_FILTER_PREFIXES, bits_per_prefix(builder), warm);
    }
    enum nk_err err = NK_OK;
    for (size_t i = 0, at = 0; err == NK_OK && i < lsm_footer_partition_count(footer); i++) {
        struct lsm_handle handle = lsm_footer_partition(footer, i);
        struct nk_bytes partition = nk_bytes_of(warm->partitions.data + at, handle.size);
        err = put_block(builder, partition, LSM_COMPRESSION_NONE, &handle);
        at += partition.size;
    }
    return err;
}

static const struct index_block *index_block_at(const struct lsm_table_builder *builder, size_t i)
{
    return (const struct index_block *)(const void *)builder->index_entries.data + i;
}

static enum nk_err put_index(struct lsm_table_builder *builder, struct warm *warm)
{
    const uint8_t *blocks = builder->index_blocks.data;
    size_t count = builder->index_entries.size / sizeof(struct index_block);
    for (size_t i = 0; i < count; i++) {
        const struct index_block *block = index_block_at(builder, i);
        struct lsm_handle handle;
        enum nk_err err = put_block(builder, nk_bytes_of(blocks + block->start, block->size),
                                    builder->options.compression, &handle);
        if (err != NK_OK) {
            return err;
        }
        nk_buf_append(&warm->index_handles, nk_bytes_of(&handle, sizeof handle));
        uint8_t bytes[LSM_INDEX_VALUE_BYTES_MAX];
        size_t size = lsm_index_value_encode(&(struct lsm_index_value){.handle = handle}, bytes);
        lsm_block_builder_add(&builder->top,
                              nk_bytes_of(blocks + block->key_start, block->key_size),
                              nk_bytes_of(bytes, size), no_bytes());
    }
    warm->top_bytes = lsm_block_builder_finish(&builder->top);
    return put_block(builder, warm->top_bytes, builder->options.compression, &warm->footer.index);
}

static enum nk_err put_properties_and_footer(struct lsm_table_builder *builder, struct warm *warm)
{
    struct nk_buf properties = {0};
    struct lsm_footer *footer = &warm->footer;
    lsm_properties_encode(&builder->meta, &properties);
    enum nk_err err =
        put_block(builder, nk_buf_bytes(&properties), LSM_COMPRESSION_NONE, &footer->properties);
    nk_buf_deinit(&properties);
    if (err != NK_OK) {
        return err;
    }
    footer->file_size = builder->written + builder->output.size + LSM_FOOTER_BYTES;
    footer->start = footer->file_size - LSM_FOOTER_BYTES;
    footer->digest = builder->meta.digest;
    builder->meta.size_bytes = footer->file_size;
    lsm_footer_encode(footer, nk_buf_extend(&builder->output, LSM_FOOTER_BYTES));
    return write_output(builder);
}

/* Preloads the filters and the index. If the cache cannot hold all of them, an unused key filter is
 * evicted first, because a get needs a few filters, whereas a listing needs thousands. */
static void warm_table(struct lsm_table_builder *builder, const struct warm *warm,
                       struct lsm_table *table)
{
    lsm_table_adopt(table, &builder->file, &warm->footer);
    for (size_t i = 0, at = 0; i < lsm_footer_partition_count(&warm->footer); i++) {
        struct lsm_handle handle = lsm_footer_partition(&warm->footer, i);
        bool is_key_filter = i < warm->footer.filters[LSM_FILTER_KEYS].partition_count;
        lsm_table_warm(table, handle,
                       is_key_filter ? LSM_CACHE_LOW_PRIORITY : LSM_CACHE_HIGH_PRIORITY,
                       nk_bytes_of(warm->partitions.data + at, handle.size));
        at += handle.size;
    }
    const struct lsm_handle *handles = (const void *)warm->index_handles.data;
    for (size_t i = 0; i < warm->index_handles.size / sizeof *handles; i++) {
        const struct index_block *block = index_block_at(builder, i);
        lsm_table_warm(table, handles[i], LSM_CACHE_HIGH_PRIORITY,
                       nk_bytes_of(builder->index_blocks.data + block->start, block->size));
    }
    lsm_table_warm_top(table, warm->footer.index, warm->top_bytes);
}

static enum nk_err write_remaining_blocks(struct lsm_table_builder *builder, struct warm *warm)
{
    enum nk_err err = NK_OK;
    if (builder->data.count > 0) {
        err = finish_data_block(builder);
    }
    if (err == NK_OK) {
        add_index_entry(builder, nk_buf_bytes(&builder->data.last_key));
        if (builder->index.count > 0) {
            finish_index_block(builder);
        }
        err = put_filters(builder, warm);
    }
    if (err == NK_OK) {
        err = put_index(builder, warm);
    }
    if (err == NK_OK) {
        err = put_properties_and_footer(builder, warm);
    }

    /* XFS allocates up to twice the size of a growing file, and keeps the excess until the file is
     * closed or truncated. The finished table keeps the file open. */
    if (err == NK_OK) {
        err = check_write(builder, nk_fs_truncate(builder->io->fs, builder->file, builder->written),
                          "cannot truncate table");
    }
    if (err == NK_OK && !NK_BUG_INJECTED(manifest_before_tables)) {
        err = check_write(builder, nk_fs_sync(builder->io->fs, builder->file), "cannot sync table");
    }
    return err;
}

enum nk_err lsm_table_builder_finish(struct lsm_table_builder **builder,
                                     struct lsm_table **out_table)
{
    struct lsm_table_builder *b = *builder;
    NK_ASSERT(b->meta.record_count > 0);
    b->meta.shadowed_bytes = b->meta.tombstone_count * b->shadowed_bytes_per_tombstone;
    b->meta.smallest = nk_buf_bytes(&b->smallest);
    b->meta.largest = nk_buf_bytes(&b->data.last_key);
    struct warm warm = {.footer.version =
                            b->has_long_key ? LSM_TABLE_VERSION : LSM_TABLE_VERSION_SHORT_KEYS};
    enum nk_err err = write_remaining_blocks(b, &warm);
    if (err == NK_OK) {
        struct lsm_table *table = NULL;
        lsm_table_new(b->io, b->directory, b->faults, &b->meta, &table);
        warm_table(b, &warm, table);
        lsm_table_builder_close(builder);
        *out_table = table;
    }
    nk_buf_deinit(&warm.partitions);
    nk_buf_deinit(&warm.index_handles);
    return err;
}

/* ---- Opening and closing ---- */

enum nk_err lsm_table_builder_open(const struct lsm_io *io, const char *directory,
                                   struct lsm_fault_box *faults, uint64_t number,
                                   const struct lsm_options *options,
                                   struct lsm_table_builder **out_builder)
{
    struct lsm_table_builder *builder = nk_alloc_zero(1, sizeof *builder);
    builder->io = io;
    builder->directory = directory;
    builder->faults = faults;
    builder->options = *options;
    builder->meta.number = number;
    char name[LSM_FILE_NAME_BYTES_MAX];
    lsm_table_name(number, name);
    lsm_path(directory, name, builder->path);
    lsm_block_builder_init(&builder->data, LSM_RESTARTS_DATA);
    builder->data.restart_bytes = LSM_RESTART_BYTES;
    lsm_block_builder_init(&builder->index, LSM_RESTARTS_INDEX);
    lsm_block_builder_init(&builder->top, LSM_RESTARTS_INDEX);
    enum nk_err err = nk_fs_open(io->fs, builder->path, NK_FS_CREATE, &builder->file);
    err = check_write(builder, err, "cannot create table");
    if (err != NK_OK) {
        lsm_table_builder_close(&builder);
        return err;
    }
    *out_builder = builder;
    return NK_OK;
}

void lsm_table_builder_close(struct lsm_table_builder **builder)
{
    struct lsm_table_builder *b = *builder;
    if (b == NULL) {
        return;
    }

    /* Subtract the builder's bytes from the gauge. If the file was finished, the table object
     * accounts for its size from now on. */
    nk_gauge_add(&b->io->stats->file_bytes, -(int64_t)b->written);
    nk_fs_close(b->io->fs, &b->file);
    nk_buf_deinit(&b->output);
    lsm_block_builder_deinit(&b->data);
    lsm_block_builder_deinit(&b->index);
    lsm_block_builder_deinit(&b->top);
    for (size_t i = 0; i < LSM_FILTER_KIND_COUNT; i++) {
        nk_buf_deinit(&b->hashes[i]);
    }
    nk_buf_deinit(&b->index_blocks);
    nk_buf_deinit(&b->index_entries);
    nk_buf_deinit(&b->separator);
    nk_buf_deinit(&b->smallest);
    nk_free(b);
    *builder = NULL;
}

void lsm_table_builder_abandon(struct lsm_table_builder **builder)
{
    if (*builder == NULL) {
        return;
    }
    nk_fs_close((*builder)->io->fs, &(*builder)->file);
    /* If this fails, the file is deleted as an orphan at the next open. */
    (void)nk_fs_remove((*builder)->io->fs, (*builder)->path);
    lsm_table_builder_close(builder);
}
