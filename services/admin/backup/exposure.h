#pragma once

/* Decides whether a restore would expose keys, that is, let anonymous clients read keys that they
 * could not read in the cluster that made the backup. */

#include "common/base/key_range.h"
#include "proto/norikv/v1/admin.pb-c.h"

/* The keys that a restore copies. */
struct restored_keys {
    /* The keys in the backup. All of them start with `prefix`. */
    struct nk_key_range range;
    struct nk_bytes prefix;

    /* If not empty, replaces `prefix` in the restored keys. */
    struct nk_bytes new_prefix;
};

/* Returns whether `target` may read the copy of any key that `source` may not read. Only the
 * permissions are compared, regardless of which keys exist. The prefixes and bounds in `keys` must
 * not be longer than NK_KEY_BYTES_MAX. */
bool exposure_is_possible(const Norikv__V1__User *source, const Norikv__V1__User *target,
                          const struct restored_keys *keys);
