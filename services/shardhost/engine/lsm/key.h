#pragma once

/* Key utilities, and the encoding of the metadata that precedes each value in a data block
 * (FORMAT.md). */

#include "common/base/codec.h"
#include "common/base/limits.h"
#include "services/shardhost/engine/lsm/lsm.h"

#define LSM_KEY_BYTES_MAX       NK_TREE_KEY_BYTES_MAX

/* The longest key in a table of version 4 or earlier. */
#define LSM_SHORT_KEY_BYTES_MAX ((size_t)1025)

/* The maximum encoded size of the tag, sequence, expiry time and origin. */
#define LSM_ENTRY_BYTES_MAX     ((size_t)51)

/* Reads a varint like nk_read_varint, with a fast path for one- and two-byte values. */
static inline uint64_t lsm_read_varint(struct nk_reader *reader)
{
    const uint8_t *at = reader->next;
    if (nk_reader_remaining(reader) >= 2) {
        if (at[0] < 0x80) {
            reader->next = at + 1;
            return at[0];
        }
        if (at[1] < 0x80 && at[1] != 0) {
            reader->next = at + 2;
            return (uint64_t)(at[0] & 0x7f) | (uint64_t)at[1] << 7;
        }
    }
    return nk_read_varint(reader);
}

/* Returns the first eight bytes of a key, padded with zeros, as a big-endian integer. If two
 * prefixes differ, they compare in the same order as their keys. */
static inline uint64_t lsm_key_prefix(struct nk_bytes key)
{
    uint8_t bytes[8] = {0};
    const uint8_t *from = key.data;
    if (key.size < sizeof bytes) {
        memcpy(bytes, key.data, key.size);
        from = bytes;
    }
    uint64_t prefix = 0;

    /* The compiler reduces this loop to one load and one byte swap. */
    for (size_t i = 0; i < sizeof bytes; i++) {
        prefix = prefix << 8 | from[i];
    }
    return prefix;
}

/* Stores in `out` a short key that is at or after `last` and before `next`. Falls back to `last` if
 * no shorter key is found. `last` must be less than `next`. */
void lsm_key_separator(struct nk_bytes last, struct nk_bytes next, struct nk_buf *out);

/* Encodes `entry` into `out` and returns its size, which is at most LSM_ENTRY_BYTES_MAX. */
size_t lsm_entry_encode(const struct lsm_entry *entry, uint8_t *out);

static inline bool lsm_entry_equal(const struct lsm_entry *a, const struct lsm_entry *b)
{
    return a->sequence.term == b->sequence.term && a->sequence.index == b->sequence.index &&
           a->origin.term == b->origin.term && a->origin.index == b->origin.index &&
           a->expire_at_ms == b->expire_at_ms && a->tombstone == b->tombstone;
}

/* Splits the payload of a data block entry into its metadata and its value. Returns NK_CORRUPT if
 * the payload is malformed. */
enum nk_err lsm_entry_decode(struct nk_bytes payload, struct lsm_entry *out_entry,
                             struct nk_bytes *out_value);
