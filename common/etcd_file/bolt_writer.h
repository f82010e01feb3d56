#pragma once

/* Writes a bbolt file from front to back, in constant memory. Every function appends the pages that
 * it has completed to `out`. The caller adds the entries of one bucket in key order, ends that
 * bucket, and continues with the next. */

#include "common/base/buf.h"
#include "common/base/units.h"

#include "format.h"

constexpr size_t BOLT_WRITER_KEY_BYTES_MAX = 24;

/* A leaf is written once its entries have this size. */
constexpr size_t BOLT_WRITER_LEAF_BYTES = 128 * NK_KIB;

/* The number of levels above the leaves, which suffices for more than 10 TiB. */
constexpr size_t BOLT_WRITER_LEVELS = 4;

/* An upper bound on the memory that a writer keeps between two calls. */
constexpr size_t BOLT_WRITER_MEMORY_BYTES = 2 * BOLT_WRITER_LEAF_BYTES + 64 * NK_KIB;

/* The owner may read the first two fields. */
struct bolt_writer {
    /* The size of the file, and of the pages that have been written. */
    uint64_t file_bytes;
    uint64_t written_bytes;

    /* The sum of bolt_entry_bytes for the entries that have been added. */
    uint64_t entry_bytes;

    /* The entries of the next leaf, and for each level, the pages that have no parent yet. */
    struct nk_buf leaf;
    struct nk_buf children[BOLT_WRITER_LEVELS + 1];
};

static inline uint64_t bolt_entry_bytes(uint64_t key_size, uint64_t value_size)
{
    return BOLT_ELEMENT_BYTES + key_size + value_size;
}

/* Starts a file of `bucket_count` buckets. The sum of bolt_entry_bytes for their entries must not
 * exceed `entry_bytes_max`, which must be at most 10 TiB. Any difference becomes free pages. */
void bolt_writer_init(struct bolt_writer *writer, size_t bucket_count, uint64_t entry_bytes_max,
                      struct nk_buf *out);

/* A zeroed writer is also accepted. */
void bolt_writer_deinit(struct bolt_writer *writer);

void bolt_writer_add(struct bolt_writer *writer, struct nk_bytes key, struct nk_bytes value,
                     struct nk_buf *out);

/* Completes the current bucket, which may be empty, and returns its root page. */
uint64_t bolt_writer_end_bucket(struct bolt_writer *writer, struct nk_buf *out);

/* Completes the file. The buckets must be in the order of their names, and their list must fit into
 * one page. */
void bolt_writer_finish(struct bolt_writer *writer, const char *const *names,
                        const uint64_t *root_pages, size_t bucket_count, struct nk_buf *out);
