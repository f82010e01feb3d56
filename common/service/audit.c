#include "common/service/audit.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/spin.h"

/* Different events of one period.  Refusals get only a part: they must not hide a call. */
#define LINES_MAX    ((size_t)256)
#define REFUSALS_MAX ((size_t)128)
#define OF_HOST_MAX  ((size_t)16) /* refusals, so that one host does not hide the others */

static const char target[] = "audit";

static const char *const checks[] = {"bus",           "gossip", "tls", "authentication",
                                     "authorization", "limit"};

static const struct {
    const char *name;
    const char *warning;
} doors[NK_DOOR_COUNT] = {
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
    size_t refusals;  /* among them */
    uint64_t omitted; /* refusals beyond these */
    uint64_t hashes[LINES_MAX];
    struct line lines[LINES_MAX];
};

struct nk_audit {
    struct nk_log log;
    struct nk_counter refused[NK_COUNT_OF(checks)];
    struct nk_gauge open[NK_DOOR_COUNT];
    struct nk_series *door_series[NK_DOOR_COUNT];
    bool was_open[NK_DOOR_COUNT];
    uint64_t end_us;
    atomic_flag lock; /* protects `period` and what it points to */
    struct period *period;
    struct period periods[2];
};

void nk_audit_open(const struct nk_log *log, struct nk_registry *metrics,
                   struct nk_audit **out_audit)
{
    struct nk_audit *audit = nk_alloc_zero(1, sizeof *audit);
    audit->log = *log;
    audit->log.level_min = NK_LOG_DEBUG; /* log.level does not switch the trail off */
    audit->period = &audit->periods[0];
    atomic_flag_clear(&audit->lock);
    for (size_t i = 0; i < NK_COUNT_OF(checks); i++) {
        struct nk_metric metric = {
            .name = "norikv_rejected_total",
            .help = "Connections, packets and requests that were refused, by what they failed.",
            .labels = {{"check", checks[i]}},
        };
        (void)nk_registry_add_counter(metrics, &metric, &audit->refused[i]);
    }
    for (size_t i = 0; i < NK_DOOR_COUNT; i++) {
        struct nk_metric metric = {
            .name = "norikv_insecure_listener",
            .help = "1 if other machines can reach a port that lacks this protection.",
            .labels = {{"reason", doors[i].name}},
        };
        audit->door_series[i] = nk_registry_add_gauge(metrics, &metric, &audit->open[i]);
        nk_series_show(audit->door_series[i], false);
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

/* Whether it gets a line now. */
static bool count_line(struct period *period, const struct line *line, uint64_t hash)
{
    size_t of_host = 0;
    for (size_t i = 0; i < period->count; i++) {
        of_host += period->lines[i].same.check != NK_AUDIT_PASSED &&
                   memcmp(period->lines[i].same.ip, line->same.ip, sizeof line->same.ip) == 0;
        if (period->hashes[i] == hash &&
            memcmp(&period->lines[i].same, &line->same, sizeof line->same) == 0) {
            period->lines[i].repeated++;
            return false;
        }
    }
    bool is_refusal = line->same.check != NK_AUDIT_PASSED;
    if (is_refusal && (of_host == OF_HOST_MAX || period->refusals == REFUSALS_MAX ||
                       period->count == LINES_MAX)) {
        period->omitted++;
        return false;
    }
    if (period->count < LINES_MAX) {
        period->refusals += is_refusal;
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
        nk_counter_add(&audit->refused[event->check], 1);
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
    ended->refusals = 0;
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

void nk_audit_door(struct nk_audit *audit, enum nk_door door, bool open)
{
    if (audit == NULL) {
        return;
    }
    if (open && !audit->was_open[door]) {
        nk_log_warn(&audit->log, target, doors[door].warning,
                    NK_LOG_TEXT("insecure_listener", doors[door].name));
    }
    audit->was_open[door] = open;
    nk_gauge_set(&audit->open[door], open);
    nk_series_show(audit->door_series[door], true);
}
