#pragma once

/* Reads the input of "norikvctl import" one entry at a time, and detects its format.
 *
 * etcd and Consul write a single JSON document of any size. This module only splits the document
 * into its entries, so memory use depends on the largest entry. json/ parses each entry. */

#include "services/ctl/json/json.h"
#include "services/ctl/lines.h"

enum ctl_import_state {
    CTL_IMPORT_STATE_START,
    /* Before a member of etcd's top-level object. */
    CTL_IMPORT_STATE_MEMBER,
    CTL_IMPORT_STATE_AFTER_MEMBER,
    CTL_IMPORT_STATE_FIRST_ENTRY,
    CTL_IMPORT_STATE_AFTER_ENTRY,
    CTL_IMPORT_STATE_AFTER_DOCUMENT,
};

struct ctl_import_input {
    struct ctl_lines lines;

    /* Valid after the first call of ctl_import_input_next. */
    enum ctl_import_format format;

    /* The number of the line or entry that was read last, counting from 1. */
    uint64_t number;

    /* The remaining fields are private. */
    enum ctl_import_state state;
    enum ctl_line_result read_result;

    /* The number of keys that etcd reports for the range, and whether it has omitted some. */
    uint64_t total_count;
    bool has_more;
};

enum ctl_import_result {
    CTL_IMPORT_ENTRY,
    CTL_IMPORT_END,
    /* Entry `number` is malformed. The caller may continue with the next entry. */
    CTL_IMPORT_INVALID,
    /* The input cannot be read beyond entry `number`, or it is incomplete. */
    CTL_IMPORT_FAILED,
};

void ctl_import_input_init(struct ctl_import_input *input, int fd, size_t entry_bytes_max);
void ctl_import_input_deinit(struct ctl_import_input *input);

/* Reads the next entry into `arena`, which must not have a limit. Appends the cause of an error to
 * `reason`. */
enum ctl_import_result ctl_import_input_next(struct ctl_import_input *input, struct nk_arena *arena,
                                             struct ctl_import_entry *out_entry,
                                             struct nk_text *reason);
