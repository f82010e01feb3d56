#pragma once

/* Validates the norikv.v1.KeyRange of a scan or watch. This module performs no I/O. */

#include "common/base/err.h"
#include "common/base/key_range.h"
#include "common/base/text.h"

/* Converts a packed KeyRange to the intersection of its prefix and its bounds. An empty message
 * selects every key. The range may be empty, and it borrows both `message` and `storage`. Its
 * bounds have at most NK_KEY_BYTES_MAX + 1 bytes, which is the size of the successor of the longest
 * key.
 *
 * Returns NK_INVALID if the message is malformed, or NK_TOO_LARGE if a field is too long. On
 * failure, appends the reason to `text`. */
enum nk_err gateway_validate_range(struct nk_bytes message, struct nk_key_bound *storage,
                                   struct nk_key_range *out_range, struct nk_text *text);
