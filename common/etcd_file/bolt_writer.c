/* The metadata comes first, and states the size of the file and its root page. The size is
 * therefore an upper bound that follows from the total size of the entries, and the root is the
 * last page. The file has no free list, so bbolt treats the pages that no tree uses as free. These
 * pages are spread over the file, so that no call produces much more output than its input. */

#include "bolt_writer.h"

#include "common/base/assert.h"
#include "common/base/codec.h"

constexpr size_t PAGE_BYTES = 4096;
constexpr size_t META_PAGES = 2;
constexpr uint64_t NO_FREE_LIST = UINT64_MAX;

/* bbolt requires two children in every branch. A branch is therefore written when two further
 * children are known, and the last branch of a level may have one child more than the others. */
constexpr size_t BRANCH_CHILDREN =
    (PAGE_BYTES - BOLT_PAGE_HEADER_BYTES) / (BOLT_ELEMENT_BYTES + BOLT_WRITER_KEY_BYTES_MAX) - 1;

/* What a full leaf can need in addition to its entries: its header, the rest of its last page, and
 * its share of the branches. */
constexpr size_t LEAF_OVERHEAD_BYTES =
    BOLT_PAGE_HEADER_BYTES + PAGE_BYTES + PAGE_BYTES / (BRANCH_CHILDREN - 1) + 1;

struct child {
    uint64_t page;
    size_t key_size;
    uint8_t key[BOLT_WRITER_KEY_BYTES_MAX];
};

/* Returns the number of pages for entries of `bytes`, except for the last leaf and the last
 * branches of each bucket. */
static uint64_t pages_for_entries(uint64_t bytes)
{
    return (bytes + bytes / BOLT_WRITER_LEAF_BYTES * LEAF_OVERHEAD_BYTES) / PAGE_BYTES + 1;
}

static uint64_t next_page(const struct bolt_writer *writer)
{
    return writer->written_bytes / PAGE_BYTES;
}

static uint8_t *append_zeroed_pages(struct bolt_writer *writer, uint64_t count, struct nk_buf *out)
{
    size_t size = (size_t)count * PAGE_BYTES;
    writer->written_bytes += size;
    NK_ASSERT(writer->written_bytes <= writer->file_bytes);
    return memset(nk_buf_extend(out, size), 0, size);
}

static void append_free_pages(struct bolt_writer *writer, uint64_t end_page, struct nk_buf *out)
{
    if (next_page(writer) < end_page) {
        (void)append_zeroed_pages(writer, end_page - next_page(writer), out);
    }
}

/* Appends a page with a body of `size` bytes, and returns the zeroed body. */
static uint8_t *append_page(struct bolt_writer *writer, uint16_t type, size_t element_count,
                            size_t size, struct nk_buf *out)
{
    NK_ASSERT(element_count < UINT16_MAX);
    uint64_t number = next_page(writer);
    size_t further_count = (BOLT_PAGE_HEADER_BYTES + size - 1) / PAGE_BYTES;
    uint8_t *page = append_zeroed_pages(writer, further_count + 1, out);
    nk_put_u64(page, number);
    nk_put_u16(page + 8, type);
    nk_put_u16(page + 10, (uint16_t)element_count);
    nk_put_u32(page + 12, (uint32_t)further_count);
    return page + BOLT_PAGE_HEADER_BYTES;
}

/* ---- Branches ---- */

static size_t child_count(const struct bolt_writer *writer, size_t level)
{
    return writer->children[level].size / sizeof(struct child);
}

static void add_child(struct bolt_writer *writer, size_t level, const struct child *child)
{
    NK_ASSERT(level <= BOLT_WRITER_LEVELS);
    nk_buf_append(&writer->children[level], nk_bytes_of(child, sizeof *child));
}

/* Moves the first `count` children of a level into a branch. */
static void write_branch(struct bolt_writer *writer, size_t level, size_t count, struct nk_buf *out)
{
    struct nk_buf *pending = &writer->children[level];
    struct child *children = (void *)pending->data;
    struct child branch = children[0];
    branch.page = next_page(writer);
    uint8_t *element =
        append_page(writer, BOLT_PAGE_BRANCH, count, PAGE_BYTES - BOLT_PAGE_HEADER_BYTES, out);
    uint8_t *data = element + count * BOLT_ELEMENT_BYTES;
    for (size_t i = 0; i < count; i++, element += BOLT_ELEMENT_BYTES) {
        nk_put_u32(element, (uint32_t)(data - element));
        nk_put_u32(element + 4, (uint32_t)children[i].key_size);
        nk_put_u64(element + 8, children[i].page);
        memcpy(data, children[i].key, children[i].key_size);
        data += children[i].key_size;
    }
    pending->size -= count * sizeof *children;
    memmove(children, children + count, pending->size);
    add_child(writer, level + 1, &branch);
}

static void write_full_branches(struct bolt_writer *writer, struct nk_buf *out)
{
    for (size_t level = 0; level < BOLT_WRITER_LEVELS; level++) {
        if (child_count(writer, level) == BRANCH_CHILDREN + 2) {
            write_branch(writer, level, BRANCH_CHILDREN, out);
        }
    }
}

/* ---- Leaves ---- */

/* An entry waits as its element, which has no offset yet, followed by its key and its value. */
static void buffer_entry(struct bolt_writer *writer, uint32_t flags, struct nk_bytes key,
                         struct nk_bytes value)
{
    NK_ASSERT(key.size <= BOLT_WRITER_KEY_BYTES_MAX);
    uint8_t element[BOLT_ELEMENT_BYTES] = {};
    nk_put_u32(element, flags);
    nk_put_u32(element + 8, (uint32_t)key.size);
    nk_put_u32(element + 12, (uint32_t)value.size);
    nk_buf_append(&writer->leaf, nk_bytes_of(element, sizeof element));
    nk_buf_append(&writer->leaf, key);
    nk_buf_append(&writer->leaf, value);
}

static size_t data_size_of(const uint8_t *element)
{
    return (size_t)nk_get_u32(element + 8) + nk_get_u32(element + 12);
}

static struct child write_leaf(struct bolt_writer *writer, struct nk_buf *out)
{
    const uint8_t *entry = writer->leaf.data;
    struct child leaf = {.page = next_page(writer)};
    size_t count = 0;
    for (size_t at = 0; at < writer->leaf.size; count++) {
        at += BOLT_ELEMENT_BYTES + data_size_of(entry + at);
    }
    if (count > 0) {
        leaf.key_size = nk_get_u32(entry + 8);
        memcpy(leaf.key, entry + BOLT_ELEMENT_BYTES, leaf.key_size);
    }
    uint8_t *element = append_page(writer, BOLT_PAGE_LEAF, count, writer->leaf.size, out);
    uint8_t *data = element + count * BOLT_ELEMENT_BYTES;
    for (size_t i = 0; i < count; i++, element += BOLT_ELEMENT_BYTES) {
        size_t size = data_size_of(entry);
        memcpy(element, entry, BOLT_ELEMENT_BYTES);
        nk_put_u32(element + 4, (uint32_t)(data - element));
        memcpy(data, entry + BOLT_ELEMENT_BYTES, size);
        data += size;
        entry += BOLT_ELEMENT_BYTES + size;
    }
    nk_buf_deinit(&writer->leaf);
    return leaf;
}

static void end_leaf(struct bolt_writer *writer, struct nk_buf *out)
{
    struct child leaf = write_leaf(writer, out);
    add_child(writer, 0, &leaf);
    write_full_branches(writer, out);
}

/* ---- Files ---- */

void bolt_writer_init(struct bolt_writer *writer, size_t bucket_count, uint64_t entry_bytes_max,
                      struct nk_buf *out)
{
    /* The last leaf of a bucket can need two pages more than its entries. */
    size_t last_pages = 2 + (entry_bytes_max >= BOLT_WRITER_LEAF_BYTES ? BOLT_WRITER_LEVELS : 0);
    uint64_t root_page =
        META_PAGES + pages_for_entries(entry_bytes_max) + bucket_count * last_pages;
    *writer = (struct bolt_writer){.file_bytes = (root_page + 1) * PAGE_BYTES};
    for (uint64_t transaction = 0; transaction < META_PAGES; transaction++) {
        uint8_t *meta = append_page(writer, BOLT_PAGE_META, 0, BOLT_META_BYTES, out);
        nk_put_u32(meta, BOLT_MAGIC);
        nk_put_u32(meta + 4, BOLT_FORMAT_VERSION);
        nk_put_u32(meta + 8, PAGE_BYTES);
        nk_put_u64(meta + 16, root_page);
        nk_put_u64(meta + 32, NO_FREE_LIST);
        nk_put_u64(meta + 40, root_page + 1);
        nk_put_u64(meta + 48, transaction);
        nk_put_u64(meta + 56, bolt_meta_checksum(meta));
    }
}

void bolt_writer_deinit(struct bolt_writer *writer)
{
    nk_buf_deinit(&writer->leaf);
    for (size_t level = 0; level <= BOLT_WRITER_LEVELS; level++) {
        nk_buf_deinit(&writer->children[level]);
    }
}

void bolt_writer_add(struct bolt_writer *writer, struct nk_bytes key, struct nk_bytes value,
                     struct nk_buf *out)
{
    buffer_entry(writer, 0, key, value);
    writer->entry_bytes += bolt_entry_bytes(key.size, value.size);
    if (writer->leaf.size >= BOLT_WRITER_LEAF_BYTES) {
        end_leaf(writer, out);
        append_free_pages(writer, META_PAGES + pages_for_entries(writer->entry_bytes), out);
    }
}

uint64_t bolt_writer_end_bucket(struct bolt_writer *writer, struct nk_buf *out)
{
    if (writer->leaf.size > 0 || child_count(writer, 0) == 0) {
        end_leaf(writer, out);
    }

    /* Every level that has written a branch has at least two children left. */
    size_t level = 0;
    for (; child_count(writer, level) > 1; level++) {
        write_branch(writer, level, child_count(writer, level), out);
        write_full_branches(writer, out);
    }
    const struct child *root = (const void *)writer->children[level].data;
    nk_buf_clear(&writer->children[level]);
    return root->page;
}

void bolt_writer_finish(struct bolt_writer *writer, const char *const *names,
                        const uint64_t *root_pages, size_t bucket_count, struct nk_buf *out)
{
    for (size_t i = 0; i < bucket_count; i++) {
        uint8_t bucket[BOLT_BUCKET_HEADER_BYTES] = {};
        nk_put_u64(bucket, root_pages[i]);
        buffer_entry(writer, BOLT_ELEMENT_IS_BUCKET, nk_bytes_of_string(names[i]),
                     nk_bytes_of(bucket, sizeof bucket));
    }
    append_free_pages(writer, writer->file_bytes / PAGE_BYTES - 1, out);
    (void)write_leaf(writer, out);
}
