#include "common/service/audit.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/spin.h"

/* The maximum number of distinct events per period. Rejections may use only part of the table, so
 * that they cannot crowd out administrative calls. */
#define LINES_MAX           ((size_t)256)
#define REJECTIONS_MAX      ((size_t)128)

/* Rejections are also limited per host, so that one host cannot crowd out the others. */
#define HOST_REJECTIONS_MAX ((size_t)16)

static const char target[] = "audit";

static const char *const checks[] = {"bus",           "gossip", "tls", "authentication",
                                     "authorization", "limit"};

static const struct {
    const char *name;
    const char *warning;
} protections[NK_PROTECTION_COUNT] = {
    {"bus", "cluster.secret_file is not set: any process that reaches the ports between nodes has "
            "all data"},
    {"plaintext", "tls.cert_file is not set: keys, values and tokens of clients are not encrypted"},
    {"anonymous", "callers without credentials may do everything"},
};

struct line {
    struct {
        enum nk_audit_check check;
        uint8_t ip[16];
        char user[68];
        char action[160];
        char reason[160];
    } same;
    uint16_t port;
    uint64_t repeated;
};

struct period {
    size_t count;

    /* The number of lines that are rejections. */
    size_t rejections;

    /* The number of rejections that were not logged because of the limits. */
    uint64_t omitted;
    uint64_t hashes[LINES_MAX];
    struct line lines[LINES_MAX];
};

struct nk_audit {
    struct nk_log log;
    struct nk_counter rejected[NK_COUNT_OF(checks)];
    struct nk_gauge open[NK_PROTECTION_COUNT];
    struct nk_series *insecure_series[NK_PROTECTION_COUNT];
    bool was_open[NK_PROTECTION_COUNT];
    uint64_t end_us;

    /* Protects `period` and the object that it points to. */
    atomic_flag lock;
    struct period *period;
    struct period periods[2];
};

void nk_audit_open(const struct nk_log *log, struct nk_registry *metrics,
                   struct nk_audit **out_audit)
{
    struct nk_audit *audit = nk_alloc_zero(1, sizeof *audit);
    audit->log = *log;

    /* Audit events are logged regardless of log.level. */
    audit->log.level_min = NK_LOG_DEBUG;
    audit->period = &audit->periods[0];
    atomic_flag_clear(&audit->lock);
    for (size_t i = 0; i < NK_COUNT_OF(checks); i++) {
        struct nk_metric metric = {
            .name = "norikv_rejected_total",
            .help = "Connections, packets and requests that were refused, by what they failed.",
            .labels = {{"check", checks[i]}},
        };
        (void)nk_registry_add_counter(metrics, &metric, &audit->rejected[i]);
    }
    for (size_t i = 0; i < NK_PROTECTION_COUNT; i++) {
        struct nk_metric metric = {
            .name = "norikv_insecure_listener",
            .help = "1 if other machines can reach a port that lacks this protection.",
            .labels = {{"reason", protections[i].name}},
        };
        audit->insecure_series[i] = nk_registry_add_gauge(metrics, &metric, &audit->open[i]);
        nk_series_show(audit->insecure_series[i], false);
    }
    *out_audit = audit;
}

static void write_line(const struct nk_audit *audit, const struct line *line)
{
    char address[NK_ENDPOINT_TEXT_BYTES];
    struct nk_text text;
    nk_text_init(&text, address, sizeof address);
    struct nk_endpoint endpoint = {.port = line->port};
    memcpy(endpoint.ip, line->same.ip, sizeof endpoint.ip);
    if (line->port != 0) {
        nk_endpoint_add(&text, &endpoint);
    }
    bool passed = line->same.check == NK_AUDIT_PASSED;
    const struct nk_log_field fields[] = {
        NK_LOG_TEXT("user", line->same.user),      NK_LOG_TEXT("address", address),
        NK_LOG_TEXT("action", line->same.action),  NK_LOG_TEXT("reason", line->same.reason),
        NK_LOG_NUMBER("repeated", line->repeated),
    };
    nk_log_event(&audit->log, passed ? NK_LOG_INFO : NK_LOG_WARN, target,
                 passed ? "allowed" : "rejected", fields,
                 NK_COUNT_OF(fields) - (line->repeated == 0));
}

/* Records an event in the current period. Returns true if it should be logged now. */
static bool count_line(struct period *period, const struct line *line, uint64_t hash)
{
    size_t host_rejections = 0;
    for (size_t i = 0; i < period->count; i++) {
        host_rejections +=
            period->lines[i].same.check != NK_AUDIT_PASSED &&
            memcmp(period->lines[i].same.ip, line->same.ip, sizeof line->same.ip) == 0;
        if (period->hashes[i] == hash &&
            memcmp(&period->lines[i].same, &line->same, sizeof line->same) == 0) {
            period->lines[i].repeated++;
            return false;
        }
    }
    bool is_rejection = line->same.check != NK_AUDIT_PASSED;
    if (is_rejection && (host_rejections == HOST_REJECTIONS_MAX ||
                         period->rejections == REJECTIONS_MAX || period->count == LINES_MAX)) {
        period->omitted++;
        return false;
    }
    if (period->count < LINES_MAX) {
        period->rejections += is_rejection;
        period->hashes[period->count] = hash;
        period->lines[period->count++] = *line;
    }
    return true;
}

void nk_audit(struct nk_audit *audit, const struct nk_audit_event *event)
{
    if (audit == NULL) {
        return;
    }
    struct line line;
    memset(&line, 0, sizeof line);
    line.same.check = event->check;
    line.port = event->address.port;
    memcpy(line.same.ip, event->address.ip, sizeof line.same.ip);
    (void)snprintf(line.same.user, sizeof line.same.user, "%s",
                   event->user != NULL ? event->user : "");
    (void)snprintf(line.same.action, sizeof line.same.action, "%s", event->action);
    (void)snprintf(line.same.reason, sizeof line.same.reason, "%s",
                   event->reason != NULL ? event->reason : "");
    if (event->check != NK_AUDIT_PASSED) {
        nk_counter_add(&audit->rejected[event->check], 1);
    }
    uint64_t hash = nk_xxh64(nk_bytes_of(&line.same, sizeof line.same), 0);
    nk_spin_lock(&audit->lock);
    bool is_first = count_line(audit->period, &line, hash);
    nk_spin_unlock(&audit->lock);
    if (is_first) {
        write_line(audit, &line);
    }
}

static void end_period(struct nk_audit *audit)
{
    nk_spin_lock(&audit->lock);
    struct period *ended = audit->period;
    audit->period = &audit->periods[ended == &audit->periods[0]];
    nk_spin_unlock(&audit->lock);
    for (size_t i = 0; i < ended->count; i++) {
        if (ended->lines[i].repeated > 0) {
            write_line(audit, &ended->lines[i]);
        }
    }
    if (ended->omitted > 0) {
        nk_log_warn(&audit->log, target, "more were refused than the log has lines for",
                    NK_LOG_NUMBER("count", ended->omitted));
    }
    ended->count = 0;
    ended->rejections = 0;
    ended->omitted = 0;
}

void nk_audit_tick(struct nk_audit *audit, uint64_t now_us)
{
    if (audit != NULL && now_us >= audit->end_us) {
        audit->end_us = now_us + NK_AUDIT_PERIOD_US;
        end_period(audit);
    }
}

void nk_audit_close(struct nk_audit **audit)
{
    if (*audit != NULL) {
        end_period(*audit);
        nk_free(*audit);
        *audit = NULL;
    }
}

void nk_audit_set_insecure(struct nk_audit *audit, enum nk_protection door, bool open)
{
    if (audit == NULL) {
        return;
    }
    if (open && !audit->was_open[door]) {
        nk_log_warn(&audit->log, target, protections[door].warning,
                    NK_LOG_TEXT("insecure_listener", protections[door].name));
    }
    audit->was_open[door] = open;
    nk_gauge_set(&audit->open[door], open);
    nk_series_show(audit->insecure_series[door], true);
}
