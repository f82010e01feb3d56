/* The offsets follow MDB_page, MDB_meta, MDB_db and MDB_node in LMDB's mdb.c. Fields that do not
 * affect LMDB's behavior, such as statistics and the map size, are not checked. */
#include "common/meta_lmdb/pages.h"

#include <lmdb.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/units.h"

static_assert(MDB_VERSION_MAJOR == 0 && MDB_VERSION_MINOR == 9, "the offsets require LMDB 0.9");
static_assert(sizeof(size_t) == 8, "the offsets require 64-bit page numbers");

#define MAGIC          0xBEEFC0DEU
#define LMDB_VERSION   1
#define HEADER_PAGES   2
#define PAGE_BYTES_MIN (4 * NK_KIB)
#define PAGE_BYTES_MAX (32 * NK_KIB)
#define PAGE_COUNT_MAX (NK_GIB / PAGE_BYTES_MIN)
#define DEPTH_MAX      32

enum { PAGE_KIND = 10, PAGE_LOWER = 12, PAGE_UPPER = 14, PAGE_RUN = 12, PAGE_BODY = 16 };
enum { KIND_BRANCH = 1, KIND_LEAF = 2, KIND_OVERFLOW = 4, KIND_HEADER = 8 };
enum { HEADER_MAGIC = 16, HEADER_VERSION = 20, HEADER_PAGE_BYTES = 40, HEADER_TABLES = 40 };
enum { HEADER_LAST_PAGE = 136, HEADER_TRANSACTION = 144 };
enum { TABLE_FLAGS = 4, TABLE_DEPTH = 6, TABLE_ROOT = 40 };
enum { NODE_FLAGS = 4, NODE_KEY_BYTES = 6, NODE_KEY = 8 };
enum { VALUE_OVERFLOW = 1, VALUE_TABLE = 2 };

/* ---- Headers ---- */

static bool is_header(const uint8_t *page, size_t page_bytes)
{
    return nk_get_u16(page + PAGE_KIND) == KIND_HEADER &&
           nk_get_u32(page + HEADER_MAGIC) == MAGIC &&
           nk_get_u32(page + HEADER_PAGE_BYTES) == page_bytes;
}

static struct meta_snapshot snapshot_of(struct nk_bytes file, const uint8_t *header)
{
    uint64_t page_count = nk_min_u64(nk_get_u64(header + HEADER_LAST_PAGE), PAGE_COUNT_MAX) + 1;
    return (struct meta_snapshot){
        .file = file,
        .page_bytes = nk_get_u32(header + HEADER_PAGE_BYTES),
        .page_count = page_count,
        .transaction = nk_get_u64(header + HEADER_TRANSACTION),
        .free_table = header + HEADER_TABLES,
        .unnamed_table = header + HEADER_TABLES + META_TABLE_BYTES,
        .claimed = nk_alloc_zero(page_count, sizeof(bool)),
    };
}

enum nk_err meta_snapshots_open(struct nk_bytes file, struct meta_snapshot *out_newer,
                                struct meta_snapshot *out_older)
{
    size_t page_bytes = file.size < PAGE_BYTES_MIN ? 0 : nk_get_u32(file.data + HEADER_PAGE_BYTES);
    if (page_bytes < PAGE_BYTES_MIN || page_bytes > PAGE_BYTES_MAX ||
        file.size < HEADER_PAGES * page_bytes) {
        return NK_CORRUPT;
    }
    const uint8_t *headers[HEADER_PAGES] = {file.data, file.data + page_bytes};
    uint32_t version = nk_get_u32(headers[0] + HEADER_VERSION);
    if (!is_header(headers[0], page_bytes) || !is_header(headers[1], page_bytes) ||
        version != nk_get_u32(headers[1] + HEADER_VERSION) || version < LMDB_VERSION) {
        return NK_CORRUPT;
    }
    if (version > LMDB_VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    /* Transaction n writes header n % 2. In a new file, both headers have transaction 0. */
    uint64_t even = nk_get_u64(headers[0] + HEADER_TRANSACTION);
    uint64_t odd = nk_get_u64(headers[1] + HEADER_TRANSACTION);
    bool is_new = even == 0 && odd == 0;
    if (!is_new && (even % 2 != 0 || (odd != even + 1 && odd + 1 != even))) {
        return NK_CORRUPT;
    }
    *out_newer = snapshot_of(file, headers[odd > even]);
    *out_older = snapshot_of(file, headers[odd <= even]);
    return NK_OK;
}

void meta_snapshot_close(struct meta_snapshot *snapshot)
{
    nk_free(snapshot->claimed);
    snapshot->claimed = NULL;
}

/* ---- Pages ---- */

static uint64_t pages_in_file(const struct meta_snapshot *snapshot)
{
    return snapshot->file.size / snapshot->page_bytes;
}

static bool claim_page_number(struct meta_snapshot *snapshot, uint64_t number)
{
    if (number < HEADER_PAGES || number >= snapshot->page_count || snapshot->claimed[number]) {
        return false;
    }
    snapshot->claimed[number] = true;
    return true;
}

/* Marks a page as used and returns it. Returns NULL if the page is invalid or already used. */
static const uint8_t *claim_page(struct meta_snapshot *snapshot, uint64_t number, uint16_t kind)
{
    if (number >= pages_in_file(snapshot) || !claim_page_number(snapshot, number)) {
        return NULL;
    }
    const uint8_t *page = snapshot->file.data + number * snapshot->page_bytes;
    return nk_get_u64(page) == number && nk_get_u16(page + PAGE_KIND) == kind ? page : NULL;
}

/* Claims the overflow pages of a large value, which are contiguous and share one header. Returns
 * the value, or NULL if the pages are corrupt. */
static const uint8_t *claim_overflow(struct meta_snapshot *snapshot, uint64_t first, size_t size)
{
    const uint8_t *page = claim_page(snapshot, first, KIND_OVERFLOW);
    uint64_t count = page != NULL ? nk_get_u32(page + PAGE_RUN) : 0;
    bool valid = PAGE_BODY + size <= count * snapshot->page_bytes &&
                 first + count <= pages_in_file(snapshot);
    for (uint64_t i = 1; valid && i < count; i++) {
        valid = claim_page_number(snapshot, first + i);
    }
    return valid ? page + PAGE_BODY : NULL;
}

/* Claims a branch or leaf page, and checks that its nodes exactly fill the space from `upper` to
 * the end of the page. Returns NULL if the page is corrupt. */
static const uint8_t *claim_nodes(struct meta_snapshot *snapshot, uint64_t number, bool leaf)
{
    const uint8_t *page = claim_page(snapshot, number, leaf ? KIND_LEAF : KIND_BRANCH);
    if (page == NULL) {
        return NULL;
    }
    size_t lower = nk_get_u16(page + PAGE_LOWER);
    size_t upper = nk_get_u16(page + PAGE_UPPER);
    if (lower <= PAGE_BODY || lower % 2 != 0 || lower > upper || upper > snapshot->page_bytes) {
        return NULL;
    }
    size_t filled = 0;
    for (size_t slot = PAGE_BODY; slot < lower; slot += 2) {
        size_t offset = nk_get_u16(page + slot);
        if (offset < upper || offset + NODE_KEY > snapshot->page_bytes) {
            return NULL;
        }
        const uint8_t *node = page + offset;
        size_t size = (size_t)NODE_KEY + nk_get_u16(node + NODE_KEY_BYTES);
        if (leaf) {
            size += nk_get_u16(node + NODE_FLAGS) == VALUE_OVERFLOW ? 8 : nk_get_u32(node);
        }
        if (offset + size > snapshot->page_bytes) {
            return NULL;
        }
        filled += size + size % 2;
    }
    return upper + filled == snapshot->page_bytes ? page : NULL;
}

/* ---- Tables ---- */

struct key_order {
    bool numeric;

    /* The previous key, or empty before the first key. */
    struct nk_bytes last;

    /* Whether `last` is a branch key, which the next key is allowed to equal. */
    bool last_in_branch;
};

static bool key_follows(struct key_order *order, struct nk_bytes key, bool in_branch)
{
    if (key.size == 0 || (order->numeric && key.size != 8)) {
        return false;
    }
    bool follows = order->last.size == 0 ||
                   (order->last_in_branch && nk_bytes_equal(key, order->last)) ||
                   (order->numeric ? nk_get_u64(key.data) > nk_get_u64(order->last.data)
                                   : nk_bytes_compare(key, order->last) > 0);
    order->last = key;
    order->last_in_branch = in_branch;
    return follows;
}

static struct nk_bytes key_of(const uint8_t *node)
{
    return nk_bytes_of(node + NODE_KEY, nk_get_u16(node + NODE_KEY_BYTES));
}

static bool visit_node(struct meta_snapshot *snapshot, const uint8_t *node, meta_visit *visit,
                       void *visitor)
{
    uint16_t flags = nk_get_u16(node + NODE_FLAGS);
    size_t size = nk_get_u32(node);
    struct nk_bytes key = key_of(node);
    const uint8_t *value = key.data + key.size;
    if (flags == VALUE_OVERFLOW) {
        value = claim_overflow(snapshot, nk_get_u64(value), size);
    }
    if (value == NULL || flags > VALUE_TABLE ||
        (flags == VALUE_TABLE && size != META_TABLE_BYTES)) {
        return false;
    }
    struct meta_record record = {key, nk_bytes_of(value, size), flags == VALUE_TABLE};
    return visit(visitor, &record);
}

struct position {
    /* NULL if the page is corrupt. */
    const uint8_t *page;

    /* The position of the next node's offset within the page. */
    size_t slot;
};

bool meta_snapshot_walk(struct meta_snapshot *snapshot, const uint8_t *table, meta_visit *visit,
                        void *visitor)
{
    struct key_order order = {.numeric = table == snapshot->free_table};
    size_t depth = nk_get_u16(table + TABLE_DEPTH);
    uint64_t root = nk_get_u64(table + TABLE_ROOT);
    if (nk_get_u16(table + TABLE_FLAGS) != (order.numeric ? MDB_INTEGERKEY : 0) ||
        depth > DEPTH_MAX) {
        return false;
    }
    if (depth == 0) {
        return root == UINT64_MAX;
    }
    struct position path[DEPTH_MAX] = {{claim_nodes(snapshot, root, depth == 1), PAGE_BODY}};
    for (size_t level = 1; level > 0;) {
        struct position *at = &path[level - 1];
        if (at->page == NULL) {
            return false;
        }
        if (at->slot == nk_get_u16(at->page + PAGE_LOWER)) {
            level--;
            continue;
        }
        const uint8_t *node = at->page + nk_get_u16(at->page + at->slot);
        bool in_branch = level < depth;
        bool has_key = !in_branch || at->slot > PAGE_BODY;
        at->slot += 2;
        if (has_key && !key_follows(&order, key_of(node), in_branch)) {
            return false;
        }
        if (in_branch) {
            uint64_t child = nk_get_u32(node) | (uint64_t)nk_get_u16(node + NODE_FLAGS) << 32;
            const uint8_t *page = claim_nodes(snapshot, child, level + 1 == depth);
            path[level++] = (struct position){page, PAGE_BODY};
        } else if (!visit_node(snapshot, node, visit, visitor)) {
            return false;
        }
    }
    return true;
}

/* ---- The free list ---- */

/* Claims the pages of a free list record. The key is a transaction ID, and the value is a count
 * followed by that many page numbers. */
static bool claim_free(void *visitor, const struct meta_record *record)
{
    struct meta_snapshot *snapshot = visitor;
    uint64_t transaction = nk_get_u64(record->key.data);
    struct nk_reader reader = nk_reader_of(record->value);
    bool valid = !record->is_table && transaction > 0 && transaction <= snapshot->transaction;
    for (uint64_t left = nk_read_u64(&reader); valid && left > 0; left--) {
        valid = claim_page_number(snapshot, nk_read_u64(&reader));
    }
    return valid && !reader.failed;
}

bool meta_snapshot_check_free(struct meta_snapshot *snapshot)
{
    bool valid = snapshot->page_count >= HEADER_PAGES &&
                 meta_snapshot_walk(snapshot, snapshot->free_table, claim_free, snapshot);
    /* Pages beyond the end of the file must be free. They exist because LMDB does not write a page
     * that is allocated and freed in the same transaction. */
    for (uint64_t i = pages_in_file(snapshot); valid && i < snapshot->page_count; i++) {
        valid = snapshot->claimed[i];
    }
    return valid;
}
