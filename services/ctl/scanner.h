#pragma once

/* Reads a range of keys page by page. The next page is requested before the current one is
 * returned, so the cluster and the command work in parallel. A failed request is retried with the
 * same page token, at another node if possible. */

#include "services/ctl/kv.h"

struct ctl_scanner;

/* Starts a scan that returns at most `limit` keys, or all keys if `limit` is 0. The scanner sets
 * the request's page token and page size. The memory that `request` refers to is borrowed until the
 * scanner is closed. */
struct ctl_scanner *ctl_scanner_open(const struct ctl_common *common,
                                     const Norikv__V1__ScanRequest *request, uint64_t limit);

/* Returns the next page, which may be empty and is valid until the next call. Returns NULL after
 * the last page or an error. */
const Norikv__V1__ScanResponse *ctl_scanner_next(struct ctl_scanner *scanner);

/* Frees the scanner. If the scan has failed, prints the error for `command` and returns false. */
bool ctl_scanner_close(struct ctl_scanner **scanner, const char *command);

struct ctl_listing {
    /* The maximum number of keys, or 0 for all keys. */
    uint64_t limit;

    /* Selects the format of "norikvctl export" instead of that of ctl_kv_format_item, and shows
     * the progress. */
    bool is_export;
};

/* Prints the keys of a range to standard output, and sets *out_count to their number. Prints the
 * error and returns false if the scan or the output fails. */
bool ctl_list_keys(const struct ctl_kv *command, const Norikv__V1__ScanRequest *request,
                   const struct ctl_listing *listing, uint64_t *out_count);

/* Counts the keys of a range and shows the progress. Prints the error and returns false on
 * failure. */
bool ctl_count_keys(const struct ctl_kv *command, const Norikv__V1__ScanRequest *request,
                    uint64_t *out_count);
