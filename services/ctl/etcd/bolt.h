#pragma once

/* Reads the buckets of a bbolt file, which is the database format of etcd. A bucket is a B+ tree of
 * pages. The file is untrusted, and is read with pread, so that memory use does not depend on its
 * size. Only little-endian files are supported.
 *
 * The functions that return false append the cause to `reason`. */

#include "common/base/bytes.h"
#include "common/base/text.h"

struct bolt_file {
    int fd;
    uint32_t page_bytes;
    uint64_t page_count;

    /* The root page of the tree that lists the buckets. */
    uint64_t root_page;
};

/* Receives an entry, which is valid during the call. Returns false to fail the visit. */
typedef bool bolt_visit_fn(void *ctx, struct nk_bytes key, struct nk_bytes value);

/* Returns whether a regular file starts like a database. The file offset is not changed. */
bool bolt_has_magic(int fd);

/* Reads the metadata of a database that occupies the first `size` bytes of `fd`. */
bool bolt_file_init(struct bolt_file *file, int fd, uint64_t size, struct nk_text *reason);

/* Reads exactly `size` bytes. */
bool bolt_file_read(const struct bolt_file *file, uint64_t offset, size_t size, uint8_t *out,
                    struct nk_text *reason);

/* Calls `visit` for each entry of a top-level bucket in key order. Fails if the bucket is missing,
 * malformed or has nested buckets. If `visit` fails, `reason` is not changed. */
bool bolt_file_visit(const struct bolt_file *file, const char *bucket, bolt_visit_fn *visit,
                     void *ctx, struct nk_text *reason);
