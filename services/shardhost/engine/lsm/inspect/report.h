#pragma once

/* Formats the output of an inspection. Each line consists of a keyword followed by name=value
 * pairs. A value is a number, a word or a quoted byte string and never contains a space, so lines
 * can be split at spaces. */

#include "services/shardhost/engine/lsm/inspect/inspect.h"
#include "services/shardhost/engine/lsm/table.h"

struct report {
    const struct lsm_inspect *inspect;

    /* The file that is being inspected, relative to inspect->prefix. */
    const char *file;

    /* If set, only corruption is reported. */
    bool quiet;
    uint64_t corruption_count;
    struct nk_buf line;
};

void report_init(struct report *report, const struct lsm_inspect *inspect, const char *file);
void report_deinit(struct report *report);

void report_begin(struct report *report, const char *word);
void report_number(struct report *report, const char *name, uint64_t number);

/* Appends a number as eight hexadecimal digits. */
void report_hex(struct report *report, const char *name, uint32_t number);

/* Appends a word, which must not contain spaces. */
void report_word(struct report *report, const char *name, const char *word);

/* Appends a name without a value. */
void report_flag(struct report *report, const char *name);
void report_extent(struct report *report, const char *name, uint64_t offset, uint64_t size);
void report_sequence(struct report *report, const char *name, struct lsm_sequence sequence);

/* Appends a quoted byte string. Spaces, quotes, backslashes and non-printable bytes are escaped as
 * \xNN. */
void report_bytes(struct report *report, const char *name, struct nk_bytes bytes);

/* Appends a key like report_bytes. Unless full_keys is set, a long key is truncated and followed by
 * +N, where N is the number of omitted bytes. */
void report_key(struct report *report, const char *name, struct nk_bytes key);

/* Appends a table's metadata, except for its number, size and digest. The smallest and largest keys
 * are included if `keys` is set. */
void report_meta(struct report *report, const struct lsm_table_meta *meta, bool keys);

/* Appends a file name with inspect->prefix. */
void report_file(struct report *report, const char *name, const char *file);
void report_end(struct report *report);

/* Writes a line of the form "CORRUPT file at offset: what". No other line may be in progress. */
void report_corruption(struct report *report, uint64_t offset, const char *what);

/* Writes the final line of an inspection. */
void report_corruption_count(struct report *report);
