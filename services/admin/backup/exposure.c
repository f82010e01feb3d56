#include "services/admin/backup/exposure.h"

#include "common/base/buf.h"
#include "proto/binary.h"

/* Finds a read prefix of the user that includes `key`. */
static bool find_read_prefix(const Norikv__V1__User *user, struct nk_bytes key,
                             struct nk_bytes *out_prefix)
{
    for (size_t i = 0; i < user->n_read; i++) {
        if (nk_bytes_starts_with(key, nk_bytes_of_binary(user->read[i]))) {
            *out_prefix = nk_bytes_of_binary(user->read[i]);
            return true;
        }
    }
    return false;
}

/* Each iteration removes the keys of one prefix from the start of the range. */
static bool may_read_range(const Norikv__V1__User *user, struct nk_key_range range)
{
    struct nk_key_bound storage;
    struct nk_bytes prefix;
    while (!user->admin && !nk_key_range_is_empty(range)) {
        if (!find_read_prefix(user, range.start, &prefix)) {
            return false;
        }
        range.start = nk_key_range_of_prefix(prefix, &storage).end;
        if (range.start.size == 0) {
            break;
        }
    }
    return true;
}

/* Returns whether `source` may read the originals of all restored keys that start with `prefix`. */
static bool may_read_originals(const Norikv__V1__User *source, const struct restored_keys *keys,
                               struct nk_bytes prefix)
{
    if (keys->new_prefix.size > 0 && !nk_bytes_starts_with(prefix, keys->new_prefix)) {
        return !nk_bytes_starts_with(keys->new_prefix, prefix) ||
               may_read_range(source, keys->range);
    }
    struct nk_buf original = {0};
    if (keys->new_prefix.size > 0) {
        nk_buf_append(&original, keys->prefix);
        prefix.data += keys->new_prefix.size;
        prefix.size -= keys->new_prefix.size;
    }
    nk_buf_append(&original, prefix);
    bool may_read = true;
    if (original.size <= NK_KEY_BYTES_MAX) {
        struct nk_key_bound storage;
        struct nk_key_range range = nk_key_range_of_prefix(nk_buf_bytes(&original), &storage);
        may_read = may_read_range(source, nk_key_range_intersect(range, keys->range));
    }
    nk_buf_deinit(&original);
    return may_read;
}

bool exposure_is_possible(const Norikv__V1__User *source, const Norikv__V1__User *target,
                          const struct restored_keys *keys)
{
    bool is_possible = target->admin && !may_read_range(source, keys->range);
    for (size_t i = 0; i < target->n_read && !is_possible; i++) {
        is_possible = !may_read_originals(source, keys, nk_bytes_of_binary(target->read[i]));
    }
    return is_possible;
}
