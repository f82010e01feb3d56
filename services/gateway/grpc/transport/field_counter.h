#pragma once

/* Counts the fields of an HPACK header block (RFC 7541, section 6) without decoding them. The
 * results for a malformed block are unspecified, because gRPC closes its connection. */

#include "common/base/bytes.h"

/* A zeroed struct is the start of a block. */
struct field_counter {
    /* The number of fields that have begun. */
    size_t count;

    /* Whether a field has the literal name "te". Only the first block of a connection must spell
     * out that name, because later blocks can refer to it by an index. */
    bool has_te;

    /* The number of bytes to ignore, which the caller may set at the start of a block. */
    uint64_t skip_bytes;

    /* The remaining fields are private. */
    unsigned remaining_strings;

    /* The length byte and the bytes read so far of a two-byte name, or 0 for any other string. */
    uint32_t short_name;

    /* Whether an integer continues in the next byte, and the weight of that byte in the length of a
     * string. The weight is 0 for any other integer. */
    bool is_in_integer;
    uint64_t weight;
};

/* Processes the next part of the block. */
void field_counter_add(struct field_counter *counter, struct nk_bytes bytes);
