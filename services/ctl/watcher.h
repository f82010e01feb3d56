#pragma once

/* A watch that survives the failure of its stream. It reconnects to the next node and resumes with
 * the last token, so events may be repeated but are never skipped silently. */

#include "proto/norikv/v1/kv.pb-c.h"

#include "services/ctl/options.h"

struct ctl_watcher;

enum ctl_watcher_result {
    CTL_WATCHER_RESPONSE,
    /* The watch could not be resumed, so events may have been missed. The next call starts over
     * with the original request. */
    CTL_WATCHER_GAP,
    /* The caller's deadline passed. */
    CTL_WATCHER_DEADLINE,
    CTL_WATCHER_FAILED,
};

/* Creates a watcher without connecting. The fields of `request` are borrowed. Until the first
 * response, the usual timeouts of `common` apply. Afterward, the watcher fails if no node can serve
 * the watch for `outage_ms`, which may be UINT64_MAX. */
struct ctl_watcher *ctl_watcher_open(const struct ctl_common *common,
                                     const Norikv__V1__WatchRequest *request, uint64_t outage_ms);
void ctl_watcher_close(struct ctl_watcher **watcher);

/* Waits for the next response until `deadline_us` (ctl_now_us). The response is valid until
 * the next call. Each new stream sends `synced` again. On CTL_WATCHER_GAP and CTL_WATCHER_FAILED,
 * sets `reason`. */
enum ctl_watcher_result ctl_watcher_next(struct ctl_watcher *watcher, uint64_t deadline_us,
                                         const Norikv__V1__WatchResponse **out_response,
                                         struct nk_text *reason);
