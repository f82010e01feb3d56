#pragma once

/* The audit trail: what a process has refused, and the administrative calls that it has let in, as
 * log lines with the target "audit".  An event that comes again within NK_AUDIT_PERIOD_US is
 * counted, and the count is one line at the end of the period.  Events are the same if they differ
 * only in the port of the address.  So a stranger cannot fill the log.
 *
 * Any thread.  Without an audit (NULL) nothing happens. */

#include "common/base/endpoint.h"
#include "common/base/units.h"
#include "common/env/log.h"
#include "common/observe/observe.h"

#define NK_AUDIT_PERIOD_US (10 * NK_US_PER_SEC)

/* The label `check` of norikv_rejected_total. */
enum nk_audit_check {
    NK_AUDIT_BUS,
    NK_AUDIT_GOSSIP,
    NK_AUDIT_TLS,
    NK_AUDIT_AUTHENTICATION,
    NK_AUDIT_AUTHORIZATION,
    NK_AUDIT_LIMIT,
    NK_AUDIT_PASSED, /* no refusal: an administrative call */
};

/* Texts are copied, and may be cut.  None has a token, a key or a value. */
struct nk_audit_event {
    enum nk_audit_check check;
    const char *user;           /* NULL: not known */
    struct nk_endpoint address; /* port 0: not known */
    const char *action;
    const char *reason; /* NULL: none */
};

struct nk_audit;

/* `log` is copied; `metrics` is not rendered after close. */
void nk_audit_open(const struct nk_log *log, struct nk_registry *metrics,
                   struct nk_audit **out_audit);
void nk_audit_close(struct nk_audit **audit); /* writes the last counts */

void nk_audit(struct nk_audit *audit, const struct nk_audit_event *event);

/* Ends the period if it is time.  One thread. */
void nk_audit_tick(struct nk_audit *audit, uint64_t now_us);

/* A port beyond loopback is without this protection: the label `reason` of
 * norikv_insecure_listener. */
enum nk_door {
    NK_DOOR_BUS,
    NK_DOOR_PLAINTEXT,
    NK_DOOR_ANONYMOUS,
    NK_DOOR_COUNT,
};

/* Sets the metric, and logs a warning when the door has opened.  Loop thread. */
void nk_audit_door(struct nk_audit *audit, enum nk_door door, bool open);
