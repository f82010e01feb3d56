#pragma once

/* The audit log records rejected requests and accepted administrative calls under the log target
 * "audit". To prevent log flooding, an event that repeats within NK_AUDIT_PERIOD_US is only
 * counted, and the count is logged at the end of the period. Events that differ only in the
 * client's port count as repeats.
 *
 * Recording an event is thread-safe, and does nothing if `audit` is NULL. */

#include "common/base/endpoint.h"
#include "common/base/units.h"
#include "common/env/log.h"
#include "common/observe/observe.h"

#define NK_AUDIT_PERIOD_US (10 * NK_US_PER_SEC)

/* The values of the `check` label of norikv_rejected_total. */
enum nk_audit_check {
    NK_AUDIT_BUS,
    NK_AUDIT_GOSSIP,
    NK_AUDIT_TLS,
    NK_AUDIT_AUTHENTICATION,
    NK_AUDIT_AUTHORIZATION,
    NK_AUDIT_LIMIT,
    /* An accepted administrative call. It is not counted as a rejection. */
    NK_AUDIT_ALLOWED,
};

/* An audit event. The strings must not contain tokens, keys or values. The action of an accepted
 * call must be printable ASCII and is logged in full, on several lines if necessary. The other
 * strings may be truncated. */
struct nk_audit_event {
    enum nk_audit_check check;

    /* NULL if the user is unknown. */
    const char *user;

    /* The port is 0 if the address is unknown. */
    struct nk_endpoint address;
    const char *action;

    /* May be NULL. */
    const char *reason;
};

struct nk_audit;

/* Creates an audit log. `log` is copied. `metrics` must not be rendered after nk_audit_close. */
void nk_audit_open(const struct nk_log *log, struct nk_registry *metrics,
                   struct nk_audit **out_audit);

/* Logs the pending repeat counts and frees the audit log. */
void nk_audit_close(struct nk_audit **audit);

void nk_audit(struct nk_audit *audit, const struct nk_audit_event *event);

/* Starts a new period if the current one has elapsed. Must not be called concurrently. */
void nk_audit_tick(struct nk_audit *audit, uint64_t now_us);

/* The security features that may be disabled on an externally reachable port. These correspond to
 * the values of the `reason` label of norikv_insecure_listener. */
enum nk_protection {
    NK_PROTECTION_BUS,
    NK_PROTECTION_TLS,
    NK_PROTECTION_AUTH,

    /* The cluster has users, but the gateway has no cluster secret. Unlike the other values, this
     * one also applies to a loopback port. */
    NK_PROTECTION_USERS,
    NK_PROTECTION_COUNT,
};

/* Updates norikv_insecure_listener, and logs a warning when a listener becomes insecure. Must be
 * called on the event loop thread. */
void nk_audit_set_insecure(struct nk_audit *audit, enum nk_protection protection, bool insecure);
