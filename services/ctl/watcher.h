#pragma once

/* A watch that survives the failure of its stream. It resumes with the last token and omits the
 * events that it has already returned, so events are neither repeated nor skipped silently. */

#include "proto/norikv/v1/kv.pb-c.h"

#include "services/ctl/options.h"

struct ctl_watcher;

enum ctl_watcher_result {
    CTL_WATCHER_RESPONSE,
    /* The watch could not be resumed, so events may have been missed. The next call starts over
     * with the original request. */
    CTL_WATCHER_GAP,
    CTL_WATCHER_FAILED,
};

/* Creates a watcher without connecting. The fields of `request` are borrowed. Until the first
 * response, the usual timeouts of `common` apply. Afterward, the watcher retries forever. */
struct ctl_watcher *ctl_watcher_open(const struct ctl_common *common,
                                     const Norikv__V1__WatchRequest *request);
void ctl_watcher_close(struct ctl_watcher **watcher);

/* Waits for the next response, which is valid until the next call. Each new stream sends `synced`
 * again. On CTL_WATCHER_GAP and CTL_WATCHER_FAILED, sets `reason`. */
enum ctl_watcher_result ctl_watcher_next(struct ctl_watcher *watcher,
                                         const Norikv__V1__WatchResponse **out_response,
                                         struct nk_text *reason);
