#pragma once

/* Counts the fields of an HPACK header block (RFC 7541, section 6) without decoding them. The count
 * of a malformed block is unspecified, because gRPC closes its connection. */

#include "common/base/bytes.h"

/* A zeroed struct is the start of a block. */
struct field_counter {
    /* The number of fields that have begun. */
    size_t count;

    /* The number of bytes to ignore, which the caller may set at the start of a block. */
    uint64_t skip_bytes;

    /* The remaining fields are private. */
    unsigned remaining_strings;

    /* Whether an integer continues in the next byte, and the weight of that byte in the length of a
     * string. The weight is 0 for any other integer. */
    bool is_in_integer;
    uint64_t weight;
};

/* Processes the next part of the block. */
void field_counter_add(struct field_counter *counter, struct nk_bytes bytes);
