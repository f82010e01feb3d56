#pragma once

/* Parses one line of the format that "norikvctl export" writes. */

#include "common/base/units.h"
#include "common/data_json/data_json.h"

/* The longest line. In the worst case, each byte of a key or value takes six bytes in JSON. */
#define CTL_IMPORT_LINE_BYTES_MAX ((size_t)(8 * NK_MIB))

/* Returns the key, the value and the TTL, allocated from `arena`, which must not have a limit.
 * Returns NULL and appends the cause to `reason` if the line is malformed, lacks the key or the
 * value, or exceeds the size limits of a put. */
const Norikv__V1__KeyValue *ctl_import_line_parse(struct nk_bytes line, struct nk_arena *arena,
                                                  struct nk_text *reason);
