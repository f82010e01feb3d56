#include "services/shardhost/engine/lsm/table.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/crc32c.h"
#include "common/base/warm.h"
#include "services/shardhost/engine/lsm/compress.h"
#include "services/shardhost/engine/lsm/names.h"
#include "services/shardhost/engine/lsm/table_format.h"

/* A compressed block of typical size is read into a stack buffer to avoid an allocation. */
#define READ_BYTES_ON_STACK 8192

/* A reference to a pinned block, or NULL. The table holds the reference for the rest of its
 * lifetime. */
typedef _Atomic(struct lsm_cached *) pin;

/* A corrupt block that has been removed from its pin. It is freed with the table, because readers
 * use a pinned block without a reference. */
struct retired_block {
    struct nk_mpsc_node node;
    pin block;
};

/* The part of a table that depends on its footer. */
struct layout {
    struct lsm_footer footer;
    uint32_t footer_checksum;

    /* One element for each filter partition. A partition is pinned when it is first used, so that a
     * filter that the workload does not need can be evicted. */
    pin partitions[];
};

struct lsm_table {
    _Atomic uint32_t references;

    /* The checksum of `meta` and `keys`. */
    uint32_t meta_checksum;
    _Atomic uint64_t skipped_count;
    const struct lsm_io *io;
    const char *directory;
    struct lsm_fault_box *faults;
    uint64_t cache_id;

    /* The queue to which the table is added when its last reference is released, or NULL if the
     * file must not be deleted. */
    struct lsm_obsolete *obsolete;
    struct nk_mpsc_node obsolete_node;
    struct lsm_open_file *file;
    struct nk_mpsc retired_blocks;
    pin top;

    /* NULL until the footer is first read. */
    _Atomic(struct layout *) layout;

    /* The keys of the metadata point into `keys`. */
    struct lsm_table_meta meta;
    uint8_t keys[];
};

/* ---- Creation and destruction ---- */

static uint32_t checksum_of_meta(const struct lsm_table *table)
{
    size_t key_bytes = table->meta.smallest.size + table->meta.largest.size;
    return nk_crc32c_extend(nk_crc32c(nk_bytes_of(&table->meta, sizeof table->meta)),
                            nk_bytes_of(table->keys, key_bytes));
}

static uint32_t checksum_of_footer(const struct layout *layout)
{
    return nk_crc32c(nk_bytes_of(&layout->footer, sizeof layout->footer));
}

void lsm_table_new(const struct lsm_io *io, const char *directory, struct lsm_fault_box *faults,
                   const struct lsm_table_meta *meta, struct lsm_table **out_table)
{
    size_t key_bytes = meta->smallest.size + meta->largest.size;
    struct lsm_table *table = nk_alloc_zero(1, sizeof *table + key_bytes);
    atomic_init(&table->references, 1);
    atomic_init(&table->skipped_count, 0);
    atomic_init(&table->top, NULL);
    atomic_init(&table->layout, NULL);
    nk_mpsc_init(&table->retired_blocks);
    table->file = lsm_open_file_new();
    table->io = io;
    table->directory = directory;
    table->faults = faults;
    table->cache_id = lsm_cache_new_id(io->cache);
    table->meta = *meta;
    memcpy(table->keys, meta->smallest.data, meta->smallest.size);
    memcpy(table->keys + meta->smallest.size, meta->largest.data, meta->largest.size);
    table->meta.smallest = nk_bytes_of(table->keys, meta->smallest.size);
    table->meta.largest = nk_bytes_of(table->keys + meta->smallest.size, meta->largest.size);
    table->meta_checksum = checksum_of_meta(table);
    nk_gauge_add(&io->stats->file_bytes, (int64_t)meta->size_bytes);
    *out_table = table;
}

struct lsm_table *lsm_table_ref(struct lsm_table *table)
{
    atomic_fetch_add_explicit(&table->references, 1, memory_order_relaxed);
    return table;
}

/* Adds the sizes of the table's filters and index to the statistics if `sign` is 1, and subtracts
 * them if it is -1. */
static void count_layout(const struct lsm_table *table, const struct lsm_footer *footer, int sign)
{
    struct lsm_stats *stats = table->io->stats;
    uint64_t key_bytes = lsm_footer_filter_bytes(footer, LSM_FILTER_KEYS);
    uint64_t prefix_bytes = lsm_footer_filter_bytes(footer, LSM_FILTER_PREFIXES);
    uint64_t index_bytes = footer->index.size;

    /* The index blocks lie between the filters and the top-level index. */
    uint64_t filters_end = footer->filters_offset + key_bytes + prefix_bytes;
    if (filters_end > 0 && filters_end < footer->index.offset) {
        index_bytes += footer->index.offset - filters_end;
    }
    nk_gauge_add(&stats->key_filter_bytes, sign * (int64_t)key_bytes);
    nk_gauge_add(&stats->prefix_filter_bytes, sign * (int64_t)prefix_bytes);
    nk_gauge_add(&stats->index_bytes, sign * (int64_t)index_bytes);
}

static void unpin_block(struct lsm_table *table, pin *slot)
{
    struct lsm_cached *block = atomic_load_explicit(slot, memory_order_relaxed);
    if (block != NULL) {
        lsm_cache_unreserve(table->io->cache, block->size);
        lsm_cached_release(&block);
    }
}

static void close_table(struct lsm_table *table)
{
    struct layout *layout = atomic_load_explicit(&table->layout, memory_order_relaxed);
    if (layout != NULL) {
        for (size_t i = 0; i < lsm_footer_partition_count(&layout->footer); i++) {
            unpin_block(table, &layout->partitions[i]);
        }
        count_layout(table, &layout->footer, -1);
        nk_free(layout);
    }
    unpin_block(table, &table->top);
    for (struct nk_mpsc_node *node = nk_mpsc_take_all(&table->retired_blocks); node != NULL;) {
        struct retired_block *retired = NK_CONTAINER_OF(node, struct retired_block, node);
        node = node->next;
        unpin_block(table, &retired->block);
        nk_free(retired);
    }
    lsm_files_remove(table->io->files, &table->file);
}

/* Removes the filters and the index of an obsolete table from the cache. Otherwise, a heavy write
 * load would fill the cache with them, and evict those of the tables that are rarely rewritten. */
static void erase_cached_blocks(struct lsm_table *table)
{
    struct lsm_cache *cache = table->io->cache;
    const struct layout *layout = atomic_load_explicit(&table->layout, memory_order_relaxed);
    if (layout == NULL) {
        return;
    }
    const struct lsm_footer *footer = &layout->footer;
    for (size_t i = 0; i < lsm_footer_partition_count(footer); i++) {
        lsm_cache_erase(cache, table->cache_id, lsm_footer_partition(footer, i).offset);
    }
    struct lsm_lookup lookup = {.reach = LSM_MEMORY, .bypass_cache = true};
    struct lsm_cached *top = NULL;
    struct lsm_cached *reference = NULL;
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    struct lsm_index_value child;
    if (lsm_table_top(table, footer->index, &lookup, &top, &reference) == NK_OK &&
        lsm_block_open(&cursor, lsm_cached_bytes(top)) == NK_OK) {
        while (lsm_block_next(&cursor) == NK_OK &&
               lsm_index_value_decode(cursor.value, footer->start, &child)) {
            lsm_cache_erase(cache, table->cache_id, child.handle.offset);
        }
    }
    lsm_cached_release(&reference);
    lsm_cache_erase(cache, table->cache_id, footer->index.offset);
}

/* Frees a closed table. If its file is deleted, this must come last, because the host would
 * otherwise attribute the file's space to other programs in the meantime. */
static void free_table(struct lsm_table *table)
{
    nk_gauge_add(&table->io->stats->file_bytes, -(int64_t)table->meta.size_bytes);
    nk_free(table);
}

void lsm_table_release(struct lsm_table **table)
{
    struct lsm_table *t = *table;
    if (t == NULL) {
        return;
    }
    *table = NULL;
    uint32_t before = atomic_fetch_sub_explicit(&t->references, 1, memory_order_acq_rel);
    NK_ASSERT(before > 0);
    if (before > 1) {
        return;
    }
    if (t->obsolete != NULL) {
        nk_gauge_add(&t->io->stats->pinned_bytes, -(int64_t)t->meta.size_bytes);
        (void)nk_mpsc_push(&t->obsolete->tables, &t->obsolete_node);
    } else {
        close_table(t);
        free_table(t);
    }
}

void lsm_table_discard(struct lsm_table *table, struct lsm_obsolete *obsolete)
{
    NK_ASSERT(table->obsolete == NULL);
    table->obsolete = obsolete;
    nk_gauge_add(&table->io->stats->pinned_bytes, (int64_t)table->meta.size_bytes);
}

bool lsm_table_is_obsolete(const struct lsm_table *table)
{
    return table->obsolete != NULL;
}

bool lsm_obsolete_any(struct lsm_obsolete *obsolete)
{
    return obsolete->taken != NULL || !nk_mpsc_empty(&obsolete->tables);
}

void lsm_obsolete_remove(struct lsm_obsolete *obsolete, size_t count_max, bool remove)
{
    for (size_t i = 0; i < count_max && lsm_obsolete_any(obsolete); i++) {
        if (obsolete->taken == NULL) {
            obsolete->taken = nk_mpsc_take_all(&obsolete->tables);
        }
        struct lsm_table *table = NK_CONTAINER_OF(obsolete->taken, struct lsm_table, obsolete_node);
        obsolete->taken = obsolete->taken->next;
        erase_cached_blocks(table);
        close_table(table);
        if (remove) {
            char path[NK_PATH_BYTES_MAX];
            char name[LSM_FILE_NAME_BYTES_MAX];
            lsm_table_name(table->meta.number, name);
            lsm_path(table->directory, name, path);
            (void)nk_fs_remove(table->io->fs, path);
        }
        free_table(table);
    }
}

const struct lsm_table_meta *lsm_table_meta(const struct lsm_table *table)
{
    return &table->meta;
}

size_t lsm_table_find(struct lsm_table *const *tables, size_t count, struct nk_bytes key)
{
    size_t first = 0;
    size_t limit = count;
    while (first < limit) {
        size_t middle = first + (limit - first) / 2;
        if (nk_bytes_compare(tables[middle]->meta.largest, key) < 0) {
            first = middle + 1;
        } else {
            limit = middle;
        }
    }
    return first;
}

size_t lsm_table_find_overlapping(struct lsm_table *const *tables, size_t count,
                                  struct nk_key_range range, size_t *out_first)
{
    size_t first = lsm_table_find(tables, count, range.start);
    size_t end = range.end.size > 0 ? lsm_table_find(tables, count, range.end) : count;
    if (end < count && nk_key_range_ends_after(range, tables[end]->meta.smallest)) {
        end++;
    }
    *out_first = first;
    return end > first ? end - first : 0;
}

struct lsm_stats *lsm_table_stats(const struct lsm_table *table)
{
    return table->io->stats;
}

_Atomic uint64_t *lsm_table_skipped_count(struct lsm_table *table)
{
    return &table->skipped_count;
}

/* ---- Probes ---- */

void lsm_table_warm_fields(const struct lsm_table *table)
{
    nk_warm(table, sizeof *table + NK_CACHE_LINE_BYTES / 2);
}

void lsm_table_warm_lookup(const struct lsm_table *table, struct lsm_handle handle, unsigned depth)
{
    lsm_cache_warm(table->io->cache, table->cache_id, handle.offset, depth);
}

void lsm_table_warm_filter(struct lsm_table *table, enum lsm_filter_kind kind, uint64_t hash,
                           unsigned depth)
{
    struct layout *layout = atomic_load_explicit(&table->layout, memory_order_acquire);
    if (layout == NULL || depth == 0) {
        nk_warm(layout, sizeof *layout);
        return;
    }
    const struct lsm_footer *footer = &layout->footer;
    if (footer->filters[kind].partition_count == 0) {
        return;
    }
    size_t number = lsm_footer_select_partition(footer, kind, &hash);
    if (depth == 1) {
        nk_warm(&layout->partitions[number], sizeof(pin));
        return;
    }
    const struct lsm_cached *block =
        atomic_load_explicit(&layout->partitions[number], memory_order_acquire);
    if (block != NULL) {
        nk_warm(&block->size, sizeof block->size);
        lsm_filter_warm(nk_bytes_of(block->data, footer->filters[kind].partition_bytes), hash);
    }
}

const struct lsm_cached *lsm_table_pinned_top(struct lsm_table *table)
{
    return atomic_load_explicit(&table->top, memory_order_acquire);
}

/* ---- Opening ---- */

enum nk_err lsm_table_fault(struct lsm_table *table, enum nk_err err, uint64_t offset,
                            const char *what)
{
    char name[LSM_FILE_NAME_BYTES_MAX];
    lsm_table_name(table->meta.number, name);
    return lsm_fault_set(table->faults, err, table->directory, name, offset, what);
}

/* Pins the table's file, opening it if necessary. If the file cache is contended, the file is also
 * returned in *out_own, and end_reading closes it. */
static enum nk_err begin_reading(struct lsm_table *table, struct nk_file **out_file,
                                 struct nk_file **out_own)
{
    *out_own = NULL;
    *out_file = lsm_open_file_pin(table->file);
    if (*out_file != NULL) {
        return NK_OK;
    }
    char path[NK_PATH_BYTES_MAX];
    char name[LSM_FILE_NAME_BYTES_MAX];
    lsm_table_name(table->meta.number, name);
    lsm_path(table->directory, name, path);
    enum nk_err err = nk_fs_open(table->io->fs, path, NK_FS_READ, out_own);
    while (err == NK_BUSY && lsm_files_close_one(table->io->files)) {
        err = nk_fs_open(table->io->fs, path, NK_FS_READ, out_own);
    }
    if (err == NK_NOT_FOUND) {
        return lsm_table_fault(table, NK_CORRUPT, 0, "table is missing");
    }
    if (err != NK_OK) {
        return lsm_fault_check(table->faults, err, table->directory, name, 0, "cannot open table");
    }
    *out_file = lsm_files_add(table->io->files, table->file, out_own);
    if (*out_file == NULL) {
        *out_file = *out_own;
    }
    return NK_OK;
}

static void end_reading(struct lsm_table *table, struct nk_file **own)
{
    if (*own != NULL) {
        nk_fs_close(table->io->fs, own);
    } else {
        lsm_open_file_unpin(table->file);
    }
}

enum nk_err lsm_table_read(struct lsm_table *table, uint64_t offset, uint8_t *out, size_t size)
{
    size_t got = 0;
    struct nk_file *file = NULL;
    struct nk_file *own = NULL;
    enum nk_err err = begin_reading(table, &file, &own);
    if (err != NK_OK) {
        return err;
    }
    err = nk_fs_pread(table->io->fs, file, offset, out, size, &got);
    end_reading(table, &own);
    if (err != NK_OK) {
        return nk_err_is_shortage(err) ? err
                                       : lsm_table_fault(table, NK_IO, offset, "cannot read table");
    }
    return got == size ? NK_OK : lsm_table_fault(table, NK_CORRUPT, offset, "table is truncated");
}

/* Starts reading a block in the background. Returns NK_WOULD_BLOCK, or an error if the file cannot
 * be opened. */
static enum nk_err prefetch_block(struct lsm_table *table, struct lsm_handle handle)
{
    struct nk_file *file = NULL;
    struct nk_file *own = NULL;
    enum nk_err err = begin_reading(table, &file, &own);
    if (err != NK_OK) {
        return err;
    }
    nk_fs_prefetch(table->io->fs, file, handle.offset, (size_t)handle.size + LSM_TRAILER_BYTES);
    end_reading(table, &own);
    return NK_WOULD_BLOCK;
}

static enum nk_err read_footer(struct lsm_table *table, struct lsm_footer *footer)
{
    uint64_t size = table->meta.size_bytes;
    if (size < LSM_FOOTER_BYTES) {
        return lsm_table_fault(table, NK_CORRUPT, 0, "table is too short");
    }
    uint8_t bytes[LSM_FOOTER_BYTES];
    uint64_t offset = size - LSM_FOOTER_BYTES;
    enum nk_err err = lsm_table_read(table, offset, bytes, sizeof bytes);
    if (err != NK_OK) {
        return err;
    }
    err = lsm_footer_decode(bytes, size, footer);
    if (err != NK_OK) {
        return lsm_table_fault(table, err, offset, "bad footer");
    }
    return footer->digest == table->meta.digest
               ? NK_OK
               : lsm_table_fault(table, NK_CORRUPT, offset,
                                 "table digest does not match the manifest");
}

/* Publishes the footer. If several threads read it concurrently, all of them use the first
 * result. */
static struct layout *set_footer(struct lsm_table *table, const struct lsm_footer *footer)
{
    size_t count = lsm_footer_partition_count(footer);
    struct layout *layout = nk_alloc(sizeof *layout + count * sizeof(pin));
    layout->footer = *footer;
    layout->footer_checksum = checksum_of_footer(layout);
    for (size_t i = 0; i < count; i++) {
        atomic_init(&layout->partitions[i], NULL);
    }
    struct layout *present = NULL;
    if (atomic_compare_exchange_strong_explicit(&table->layout, &present, layout,
                                                memory_order_acq_rel, memory_order_acquire)) {
        count_layout(table, footer, 1);
        return layout;
    }
    nk_free(layout);
    return present;
}

static enum nk_err load_layout(struct lsm_table *table, enum lsm_reach reach,
                               struct layout **out_layout)
{
    *out_layout = atomic_load_explicit(&table->layout, memory_order_acquire);
    if (*out_layout != NULL) {
        return NK_OK;
    }
    if (reach == LSM_MEMORY) {
        return NK_WOULD_BLOCK;
    }
    struct lsm_footer footer;
    enum nk_err err = read_footer(table, &footer);
    if (err == NK_OK) {
        *out_layout = set_footer(table, &footer);
    }
    return err;
}

enum nk_err lsm_table_footer(struct lsm_table *table, enum lsm_reach reach,
                             const struct lsm_footer **out_footer)
{
    struct layout *layout = NULL;
    enum nk_err err = load_layout(table, reach, &layout);
    if (err == NK_OK) {
        *out_footer = &layout->footer;
    }
    return err;
}

/* ---- Blocks ---- */

/* Verifies `stored`, which holds the block at `handle` and its trailer. */
static enum nk_err check_block(struct lsm_table *table, struct lsm_handle handle,
                               const uint8_t *stored, uint8_t *out_type, uint32_t *out_raw_size)
{
    return lsm_trailer_decode(stored, (size_t)handle.size, handle.offset, out_type, out_raw_size)
               ? NK_OK
               : lsm_table_fault(table, NK_CORRUPT, handle.offset, "bad checksum");
}

static enum nk_err decompress_block(struct lsm_table *table, struct lsm_handle handle,
                                    const uint8_t *stored, uint8_t type, uint8_t *out,
                                    size_t raw_size)
{
    struct nk_bytes bytes = nk_bytes_of(stored, (size_t)handle.size);
    return lsm_decompress(type, bytes, out, raw_size) == NK_OK
               ? NK_OK
               : lsm_table_fault(table, NK_CORRUPT, handle.offset, "cannot decompress");
}

static enum nk_err read_block(struct lsm_table *table, struct lsm_handle handle,
                              struct lsm_cached **out_block)
{
    uint8_t on_stack[READ_BYTES_ON_STACK];
    size_t size = handle.size + LSM_TRAILER_BYTES;
    uint8_t *stored = size <= sizeof on_stack ? on_stack : nk_alloc(size);
    enum nk_err err = lsm_table_read(table, handle.offset, stored, size);
    uint8_t type = 0;
    uint32_t raw_size = 0;
    if (err == NK_OK) {
        nk_counter_add(&table->io->stats->read_blocks, 1);
        err = check_block(table, handle, stored, &type, &raw_size);
    }
    if (err == NK_OK) {
        *out_block = lsm_cached_new(raw_size);
        err = decompress_block(table, handle, stored, type, (*out_block)->data, raw_size);
    }
    if (err == NK_OK) {
        lsm_cached_seal(*out_block);
    } else {
        lsm_cached_release(out_block);
    }
    if (stored != on_stack) {
        nk_free(stored);
    }
    return err;
}

enum nk_err lsm_table_block(struct lsm_table *table, struct lsm_handle handle,
                            enum lsm_cache_class class, struct lsm_lookup *lookup,
                            struct lsm_cached **out_block)
{
    struct lsm_cache *cache = table->io->cache;
    struct lsm_cached *block = lsm_cache_find(cache, table->cache_id, handle.offset, class);
    if (block != NULL) {
        lookup->hits++;
        *out_block = block;
        return NK_OK;
    }
    if (lookup->reach != LSM_DISK) {
        return lookup->reach == LSM_PREFETCH ? prefetch_block(table, handle) : NK_WOULD_BLOCK;
    }
    enum nk_err err = read_block(table, handle, &block);
    if (err == NK_OK) {
        lookup->misses++;
        if (!lookup->bypass_cache) {
            nk_counter_add(&table->io->stats->cache_miss_bytes, handle.size);
            lsm_cache_insert(cache, table->cache_id, handle.offset, class, &block);
        }
        *out_block = block;
    }
    return err;
}

void lsm_table_demote_block(struct lsm_table *table, struct lsm_cached *block)
{
    lsm_cache_demote(table->io->cache, block);
}

/* Pins a block, taking over the caller's reference. Returns false if the cache has no capacity or
 * the block is already pinned. */
static bool try_pin_block(struct lsm_table *table, pin *slot, struct lsm_cached *block)
{
    struct lsm_cached *expected = NULL;
    if (!lsm_cache_reserve(table->io->cache, block->size)) {
        return false;
    }
    if (atomic_compare_exchange_strong_explicit(slot, &expected, block, memory_order_acq_rel,
                                                memory_order_relaxed)) {
        return true;
    }

    /* Another thread pinned the block first. */
    lsm_cache_unreserve(table->io->cache, block->size);
    return false;
}

/* Returns the block of `slot`, and tries to pin it. See lsm_table_top for the results. */
static enum nk_err load_pinnable_block(struct lsm_table *table, pin *slot, struct lsm_handle handle,
                                       struct lsm_lookup *lookup, struct lsm_cached **out_block,
                                       struct lsm_cached **out_reference)
{
    *out_reference = NULL;
    *out_block = atomic_load_explicit(slot, memory_order_acquire);
    if (*out_block != NULL) {
        lookup->hits++;
        return NK_OK;
    }
    enum nk_err err =
        lsm_table_block(table, handle, LSM_CACHE_HIGH_PRIORITY, lookup, out_reference);
    if (err != NK_OK) {
        return err;
    }
    *out_block = *out_reference;
    if (!lookup->bypass_cache && try_pin_block(table, slot, *out_reference)) {
        *out_reference = NULL;
        lsm_cache_erase(table->io->cache, table->cache_id, handle.offset);
    }
    return NK_OK;
}

enum nk_err lsm_table_top(struct lsm_table *table, struct lsm_handle handle,
                          struct lsm_lookup *lookup, struct lsm_cached **out_block,
                          struct lsm_cached **out_reference)
{
    return load_pinnable_block(table, &table->top, handle, lookup, out_block, out_reference);
}

enum nk_err lsm_table_unpack(struct lsm_table *table, struct lsm_handle handle,
                             const uint8_t *stored, struct nk_buf *buffer, struct nk_bytes *out_raw)
{
    uint8_t type = 0;
    uint32_t raw_size = 0;
    enum nk_err err = check_block(table, handle, stored, &type, &raw_size);
    if (err != NK_OK) {
        return err;
    }
    if (type == LSM_COMPRESSION_NONE && raw_size == handle.size) {
        *out_raw = nk_bytes_of(stored, raw_size);
        return NK_OK;
    }
    nk_buf_clear(buffer);
    err = decompress_block(table, handle, stored, type, nk_buf_extend(buffer, raw_size), raw_size);
    *out_raw = nk_buf_bytes(buffer);
    return err;
}

/* ---- Filters ---- */

enum nk_err lsm_table_check_filter(struct lsm_table *table, enum lsm_filter_kind kind,
                                   uint64_t hash, struct lsm_lookup *lookup)
{
    struct layout *layout = NULL;
    enum nk_err err = load_layout(table, lookup->reach, &layout);
    if (err != NK_OK || layout->footer.filters[kind].partition_count == 0) {
        return err;
    }
    size_t number = lsm_footer_select_partition(&layout->footer, kind, &hash);
    struct lsm_handle handle = lsm_footer_partition(&layout->footer, number);
    struct lsm_cached *block = NULL;
    struct lsm_cached *reference = NULL;
    err =
        load_pinnable_block(table, &layout->partitions[number], handle, lookup, &block, &reference);
    if (err == NK_OK && !lsm_filter_may_contain(lsm_cached_bytes(block), hash)) {
        err = NK_NOT_FOUND;
    }
    lsm_cached_release(&reference);
    return err;
}

bool lsm_table_hash_range(const struct lsm_table *table, struct nk_key_range range,
                          uint64_t *out_hash)
{
    if (nk_key_range_ends_after(range, table->meta.largest) ||
        nk_bytes_compare(table->meta.smallest, range.start) >= 0) {
        return false;
    }
    struct nk_bytes prefix = lsm_filter_prefix_of_range(range);
    if (prefix.size == 0) {
        return false;
    }
    *out_hash = lsm_filter_hash(prefix);
    return true;
}

/* ---- Verification ---- */

void lsm_table_evict_if_corrupt(struct lsm_table *table, struct lsm_handle handle)
{
    lsm_cache_evict_if_corrupt(table->io->cache, table->cache_id, handle.offset);
}

static void check_pinnable_block(struct lsm_table *table, pin *slot, struct lsm_handle handle)
{
    lsm_table_evict_if_corrupt(table, handle);
    struct lsm_cached *block = atomic_load_explicit(slot, memory_order_acquire);
    if (block != NULL && lsm_cached_is_corrupt(block) &&
        atomic_compare_exchange_strong(slot, &block, NULL)) {
        nk_counter_add(&table->io->stats->cache_corrupt_blocks, 1);
        struct retired_block *retired = nk_alloc(sizeof *retired);
        atomic_init(&retired->block, block);
        (void)nk_mpsc_push(&table->retired_blocks, &retired->node);
    }
}

enum nk_err lsm_table_check_metadata(struct lsm_table *table)
{
    struct layout *layout = atomic_load_explicit(&table->layout, memory_order_acquire);
    if (table->meta_checksum != checksum_of_meta(table) ||
        (layout != NULL && layout->footer_checksum != checksum_of_footer(layout))) {
        return lsm_table_fault(table, NK_CORRUPT, 0, "table metadata has changed in memory");
    }
    if (layout == NULL) {
        return NK_OK;
    }
    for (size_t i = 0; i < lsm_footer_partition_count(&layout->footer); i++) {
        check_pinnable_block(table, &layout->partitions[i],
                             lsm_footer_partition(&layout->footer, i));
    }
    check_pinnable_block(table, &table->top, layout->footer.index);
    return NK_OK;
}

/* ---- New tables ---- */

void lsm_table_adopt(struct lsm_table *table, struct nk_file **file,
                     const struct lsm_footer *footer)
{
    (void)lsm_files_add(table->io->files, table->file, file);

    /* Unpin the file, or close it if the file cache was contended. */
    end_reading(table, file);
    (void)set_footer(table, footer);
}

static struct lsm_cached *copy_block(struct nk_bytes raw)
{
    struct lsm_cached *block = lsm_cached_new(raw.size);
    memcpy(block->data, raw.data, raw.size);
    lsm_cached_seal(block);
    return block;
}

void lsm_table_warm(struct lsm_table *table, struct lsm_handle handle, enum lsm_cache_class class,
                    struct nk_bytes raw)
{
    struct lsm_cached *block = copy_block(raw);
    lsm_cache_insert(table->io->cache, table->cache_id, handle.offset, class, &block);
    lsm_cached_release(&block);
}

void lsm_table_warm_top(struct lsm_table *table, struct lsm_handle handle, struct nk_bytes raw)
{
    struct lsm_cached *block = copy_block(raw);
    if (!try_pin_block(table, &table->top, block)) {
        lsm_cache_insert(table->io->cache, table->cache_id, handle.offset, LSM_CACHE_HIGH_PRIORITY,
                         &block);
        lsm_cached_release(&block);
    }
}
