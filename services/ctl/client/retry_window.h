#pragma once

/* Chooses the `retry_until_ms` field of writes whose idempotency keys norikvctl has generated, so
 * that their records expire soon after the last retry. The field is derived from Kv.GetTime, whose
 * result is cached for the whole process. */

#include "services/ctl/client/client.h"

struct ctl_retry_window {
    /* How long the write may be retried. The caller sets this field and zeroes the others. */
    uint64_t duration_ms;

    /* The value of `retry_until_ms`, or 0 if the cluster does not report its time. */
    uint64_t until_ms;

    /* The local time at which the retries must end. The window is shorter than `duration_ms` if the
     * cluster's maximum is lower. */
    uint64_t end_us;

    /* Set once an attempt may have been applied. The window must not change afterward, because that
     * attempt could outlive the record of a later one. */
    bool is_fixed;
};

/* Starts the window at the current time. Returns false and sets `reason` if no node reported the
 * time within the client's timeout. */
bool ctl_retry_window_open(const struct client *client, struct ctl_retry_window *window,
                           struct nk_text *reason);

/* Returns whether an error message rejects a retry window. If so, discards the cached time. */
bool ctl_retry_window_handle_error(const char *message);

/* Sends a write like client_call. `retry_until_ms` points to the field of `request`. Opens the
 * window unless it is fixed, so the call can be repeated to resolve an unknown outcome. */
enum client_result ctl_retry_window_call(const struct client *client,
                                         struct ctl_retry_window *window,
                                         const struct client_method *method,
                                         const ProtobufCMessage *request, uint64_t *retry_until_ms,
                                         ProtobufCMessage **out_response, struct nk_text *reason);
