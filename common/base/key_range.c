#include "common/base/key_range.h"

#include "common/base/assert.h"

static void copy_bound(struct nk_bytes bytes, struct nk_key_bound *storage)
{
    NK_ASSERT(bytes.size <= NK_KEY_BYTES_MAX);
    if (bytes.size > 0) {
        memcpy(storage->bytes, bytes.data, bytes.size);
    }
}

struct nk_key_range nk_key_range_of_key(struct nk_bytes key, struct nk_key_bound *storage)
{
    copy_bound(key, storage);
    storage->bytes[key.size] = 0;
    return (struct nk_key_range){key, nk_bytes_of(storage->bytes, key.size + 1)};
}

/* The upper bound is the prefix without its trailing 0xFF bytes, with the last byte incremented. A
 * prefix that consists only of 0xFF bytes has no upper bound. */
struct nk_key_range nk_key_range_of_prefix(struct nk_bytes prefix, struct nk_key_bound *storage)
{
    copy_bound(prefix, storage);
    size_t size = prefix.size;
    while (size > 0 && storage->bytes[size - 1] == 0xFF) {
        size--;
    }
    if (size > 0) {
        storage->bytes[size - 1]++;
    }
    return (struct nk_key_range){prefix, nk_bytes_of(storage->bytes, size)};
}

struct nk_key_range nk_key_range_intersect(struct nk_key_range a, struct nk_key_range b)
{
    return (struct nk_key_range){
        .start = nk_bytes_compare(a.start, b.start) >= 0 ? a.start : b.start,
        .end = a.end.size > 0 && nk_key_range_ends_after(b, a.end) ? a.end : b.end,
    };
}
