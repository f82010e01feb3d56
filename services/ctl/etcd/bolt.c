/* Only the metadata of a file has a checksum, so every redundant field of the other pages is
 * verified. */

#include "bolt.h"

#include <errno.h>
#include <unistd.h>

#include "common/base/buf.h"
#include "common/base/codec.h"
#include "common/base/units.h"
#include "common/etcd_file/etcd_file.h"

#define PAGE_BYTES_MIN 512u

/* A branch page of etcd has dozens of children, so real trees have fewer than ten levels. */
#define DEPTH_MAX      32

/* The limit on the pages from the root to a leaf. A leaf has at most a few large values. */
#define PATH_BYTES_MAX ((uint64_t)256 * NK_MIB)

bool bolt_file_read(const struct bolt_file *file, uint64_t offset, size_t size, uint8_t *out,
                    struct nk_text *reason)
{
    for (size_t done = 0; done < size;) {
        ssize_t count = pread(file->fd, out + done, size - done, (off_t)(offset + done));
        if (count > 0) {
            done += (size_t)count;
        } else if (count == 0 || errno != EINTR) {
            nk_text_add(reason, count == 0 ? "the file is truncated" : strerror(errno));
            return false;
        }
    }
    return true;
}

static bool report_corrupt_page(uint64_t number, struct nk_text *reason)
{
    nk_text_printf(reason, "the file is corrupt: page %" PRIu64 " is invalid", number);
    return false;
}

/* ---- Metadata ---- */

/* Reads page 0 or 1 into `file`. */
static bool read_meta(struct bolt_file *file, uint64_t number, uint64_t *out_transaction,
                      struct nk_text *reason)
{
    uint8_t meta[BOLT_META_BYTES];
    if (!bolt_file_read(file, number * file->page_bytes + BOLT_PAGE_HEADER_BYTES, sizeof meta, meta,
                        reason)) {
        return false;
    }
    uint32_t page_bytes = nk_get_u32(meta + 8);
    if (nk_get_u32(meta) != BOLT_MAGIC || nk_get_u32(meta + 4) != BOLT_FORMAT_VERSION ||
        nk_get_u64(meta + 56) != bolt_meta_checksum(meta) || page_bytes < PAGE_BYTES_MIN ||
        (number == 1 && page_bytes != file->page_bytes)) {
        return report_corrupt_page(number, reason);
    }
    file->page_bytes = page_bytes;
    file->root_page = nk_get_u64(meta + 16);
    file->page_count = nk_get_u64(meta + 40);
    *out_transaction = nk_get_u64(meta + 48);
    return true;
}

bool bolt_has_magic(int fd)
{
    uint8_t magic[4];
    return pread(fd, magic, sizeof magic, (off_t)BOLT_PAGE_HEADER_BYTES) == (ssize_t)sizeof magic &&
           nk_get_u32(magic) == BOLT_MAGIC;
}

/* Both metadata pages must be intact. The older one is no substitute for the newer one, because it
 * would silently omit the last transaction. */
bool bolt_file_init(struct bolt_file *file, int fd, uint64_t size, struct nk_text *reason)
{
    *file = (struct bolt_file){.fd = fd};
    uint8_t magic[4] = {0};
    if (size >= BOLT_PAGE_HEADER_BYTES + sizeof magic &&
        !bolt_file_read(file, BOLT_PAGE_HEADER_BYTES, sizeof magic, magic, reason)) {
        return false;
    }
    if (nk_get_u32(magic) != BOLT_MAGIC) {
        nk_text_add(reason, "the file is not an etcd snapshot; decompress it, or create one with "
                            "etcdctl snapshot save");
        return false;
    }
    uint64_t transactions[2];
    if (!read_meta(file, 0, &transactions[0], reason)) {
        return false;
    }
    struct bolt_file second = *file;
    if (!read_meta(&second, 1, &transactions[1], reason)) {
        return false;
    }
    if (transactions[1] > transactions[0]) {
        *file = second;
    }
    if (file->page_count > size / file->page_bytes || size % file->page_bytes != 0) {
        nk_text_add(reason, "the file is truncated");
        return false;
    }
    return true;
}

/* ---- Trees ---- */

struct level {
    uint64_t number;
    struct nk_buf page;
    bool is_leaf;
    size_t element_count;
    size_t next_element;

    /* The offset at which the key of the next element must start. */
    size_t next_offset;
};

struct walk {
    const struct bolt_file *file;
    struct nk_text *reason;

    /* The flags that every leaf element must have. */
    uint32_t leaf_flags;
    bolt_visit_fn *visit;
    void *ctx;

    /* The pages from the root to the current page, and their total size. */
    struct level path[DEPTH_MAX];
    size_t depth;
    uint64_t path_bytes;

    /* A tree cannot have more pages than the file, which bounds the work for a cyclic tree. */
    uint64_t visited_page_count;

    /* The latest key. The next key must be greater, or may be equal if this key is from a branch.
     * The key is initially empty, which is not a valid key. */
    struct nk_buf previous_key;
    bool may_repeat_key;
};

/* Parses the header of the page that was added to the path last. Only a root can be empty. */
static bool parse_page_header(struct walk *walk)
{
    struct level *level = &walk->path[walk->depth - 1];
    struct nk_reader header = nk_reader_of(nk_buf_bytes(&level->page));
    uint64_t number = nk_read_u64(&header);
    uint16_t type = nk_read_u16(&header);
    level->is_leaf = type == BOLT_PAGE_LEAF;
    level->element_count = nk_read_u16(&header);
    level->next_offset = BOLT_PAGE_HEADER_BYTES + level->element_count * BOLT_ELEMENT_BYTES;
    return (number == level->number && (level->is_leaf || type == BOLT_PAGE_BRANCH) &&
            level->next_offset <= level->page.size &&
            (level->element_count > 0 || (level->is_leaf && walk->depth == 1))) ||
           report_corrupt_page(level->number, walk->reason);
}

static bool push_page(struct walk *walk, uint64_t number)
{
    const struct bolt_file *file = walk->file;
    if (number < 2 || number >= file->page_count || walk->depth == DEPTH_MAX) {
        return report_corrupt_page(number, walk->reason);
    }
    uint64_t offset = number * file->page_bytes;
    uint8_t header[BOLT_PAGE_HEADER_BYTES];
    if (!bolt_file_read(file, offset, sizeof header, header, walk->reason)) {
        return false;
    }
    uint64_t count = (uint64_t)nk_get_u32(header + 12) + 1;
    walk->visited_page_count += count;
    if (count > file->page_count - number || walk->visited_page_count > file->page_count ||
        count * file->page_bytes > PATH_BYTES_MAX - walk->path_bytes) {
        return report_corrupt_page(number, walk->reason);
    }
    size_t size = (size_t)(count * file->page_bytes);
    struct level *level = &walk->path[walk->depth++];
    *level = (struct level){.number = number};
    walk->path_bytes += size;
    return bolt_file_read(file, offset, size, nk_buf_extend(&level->page, size), walk->reason) &&
           parse_page_header(walk);
}

static void pop_page(struct walk *walk)
{
    struct level *level = &walk->path[--walk->depth];
    walk->path_bytes -= level->page.size;
    nk_buf_deinit(&level->page);
}

/* Visits the next entry of a leaf, or descends to the next child of a branch. */
static bool visit_element(struct walk *walk, struct level *level)
{
    size_t position = BOLT_PAGE_HEADER_BYTES + level->next_element++ * BOLT_ELEMENT_BYTES;
    struct nk_reader element =
        nk_reader_of(nk_bytes_of(level->page.data + position, BOLT_ELEMENT_BYTES));
    struct nk_reader data = nk_reader_of(
        nk_bytes_of(level->page.data + level->next_offset, level->page.size - level->next_offset));
    bool has_valid_flags = !level->is_leaf || nk_read_u32(&element) == walk->leaf_flags;
    uint64_t offset = (uint64_t)position + nk_read_u32(&element);
    struct nk_bytes key = nk_read_bytes(&data, nk_read_u32(&element));
    struct nk_bytes value = nk_read_bytes(&data, level->is_leaf ? nk_read_u32(&element) : 0);
    int order = nk_bytes_compare(key, nk_buf_bytes(&walk->previous_key));
    if (!has_valid_flags || offset != level->next_offset || data.failed || order < 0 ||
        (order == 0 && !walk->may_repeat_key)) {
        return report_corrupt_page(level->number, walk->reason);
    }
    level->next_offset += key.size + value.size;
    nk_buf_clear(&walk->previous_key);
    nk_buf_append(&walk->previous_key, key);
    walk->may_repeat_key = !level->is_leaf;
    return level->is_leaf ? walk->visit(walk->ctx, key, value)
                          : push_page(walk, nk_read_u64(&element));
}

/* Visits the tree below `root_page`, or the entries of `inline_page` if `root_page` is 0. */
static bool walk_tree(struct walk *walk, uint64_t root_page, struct nk_bytes inline_page)
{
    bool ok;
    if (root_page != 0) {
        ok = push_page(walk, root_page);
    } else {
        nk_buf_append(&walk->path[walk->depth++].page, inline_page);
        walk->path_bytes = inline_page.size;
        ok = parse_page_header(walk);
    }
    while (walk->depth > 0) {
        struct level *level = &walk->path[walk->depth - 1];
        if (ok && level->next_element < level->element_count) {
            ok = visit_element(walk, level);
        } else {
            pop_page(walk);
        }
    }
    nk_buf_deinit(&walk->previous_key);
    return ok;
}

struct bucket_search {
    const char *name;
    struct nk_buf value;
};

static bool match_bucket(void *ctx, struct nk_bytes key, struct nk_bytes value)
{
    struct bucket_search *search = ctx;
    if (nk_bytes_equal(key, nk_bytes_of_string(search->name))) {
        nk_buf_append(&search->value, value);
    }
    return true;
}

bool bolt_file_visit(const struct bolt_file *file, const char *bucket, bolt_visit_fn *visit,
                     void *ctx, struct nk_text *reason)
{
    struct bucket_search search = {.name = bucket};
    struct walk walk = {.file = file,
                        .reason = reason,
                        .leaf_flags = BOLT_ELEMENT_IS_BUCKET,
                        .visit = match_bucket,
                        .ctx = &search};
    bool ok = walk_tree(&walk, file->root_page, nk_bytes_of(NULL, 0));
    if (ok && search.value.size < BOLT_BUCKET_HEADER_BYTES) {
        nk_text_printf(reason, "the file is corrupt or not from etcd: it has no bucket \"%s\"",
                       bucket);
        ok = false;
    }
    if (ok) {
        walk = (struct walk){.file = file, .reason = reason, .visit = visit, .ctx = ctx};
        ok = walk_tree(&walk, nk_get_u64(search.value.data),
                       nk_bytes_of(search.value.data + BOLT_BUCKET_HEADER_BYTES,
                                   search.value.size - BOLT_BUCKET_HEADER_BYTES));
    }
    nk_buf_deinit(&search.value);
    return ok;
}
