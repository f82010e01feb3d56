#include "common/service/audit.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/service/mutex.h"

/* The maximum number of distinct events per period. Rejections may use only part of the table, so
 * that they cannot crowd out administrative calls. */
#define ENTRIES_MAX         ((size_t)256)
#define REJECTIONS_MAX      ((size_t)128)

/* Rejections are also limited per host, so that one host cannot crowd out the others. */
#define HOST_REJECTIONS_MAX ((size_t)16)

/* The length of each part of a long action. Escaping can double the length, and the log truncates
 * values at 1024 bytes. */
#define PART_BYTES          ((size_t)500)

static const char target[] = "audit";

static const char *const checks[] = {"bus",           "gossip", "tls", "authentication",
                                     "authorization", "limit"};

static const struct {
    const char *name;
    const char *warning;
} protections[NK_PROTECTION_COUNT] = {
    {"bus", "cluster.secret_file is not set: any process that can connect to the peer ports can "
            "read and modify all data"},
    {"plaintext", "tls.cert_file is not set: client traffic, including tokens, is not encrypted"},
    {"anonymous", "access control is disabled: unauthenticated clients have full access"},
    {"users_ignored", "the cluster has users, but cluster.secret_file is not set: this node "
                      "serves no data until all nodes restart with a secret"},
};

struct entry {
    struct {
        enum nk_audit_check check;
        uint8_t ip[16];
        char user[68];
        char action[160];
        char reason[160];
    } key;
    uint16_t port;
    uint64_t repeated;
};

struct period {
    size_t count;

    /* The number of entries that are rejections. */
    size_t rejections;

    /* The number of rejections that were not logged because of the limits. */
    uint64_t omitted;
    uint64_t hashes[ENTRIES_MAX];
    struct entry entries[ENTRIES_MAX];
};

struct nk_audit {
    struct nk_log log;
    struct nk_counter rejected[NK_COUNT_OF(checks)];
    struct nk_gauge insecure[NK_PROTECTION_COUNT];
    struct nk_series *insecure_series[NK_PROTECTION_COUNT];
    bool was_insecure[NK_PROTECTION_COUNT];
    uint64_t period_end_us;

    /* The number of events that log_long_action has logged. */
    _Atomic uint64_t long_action_count;

    /* Protects `period` and the object that it points to. */
    struct nk_mutex lock;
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
    nk_mutex_init(&audit->lock);
    for (size_t i = 0; i < NK_COUNT_OF(checks); i++) {
        struct nk_metric metric = {
            .name = "norikv_rejected_total",
            .help = "Total number of rejected connections, packets and requests, labeled by the "
                    "check that failed.",
            .labels = {{"check", checks[i]}},
        };
        (void)nk_registry_add_counter(metrics, &metric, &audit->rejected[i]);
    }
    for (size_t i = 0; i < NK_PROTECTION_COUNT; i++) {
        struct nk_metric metric = {
            .name = "norikv_insecure_listener",
            .help = "Whether a port is exposed to other machines without peer authentication, TLS "
                    "or access control (1 if so, 0 otherwise). The reason label identifies the "
                    "missing protection. The reason users_ignored also applies to loopback ports.",
            .labels = {{"reason", protections[i].name}},
        };
        audit->insecure_series[i] = nk_registry_add_gauge(metrics, &metric, &audit->insecure[i]);
        nk_series_show(audit->insecure_series[i], false);
    }
    *out_audit = audit;
}

static void format_address(const struct entry *entry, char out[NK_ENDPOINT_TEXT_BYTES])
{
    struct nk_text text;
    nk_text_init(&text, out, NK_ENDPOINT_TEXT_BYTES);
    struct nk_endpoint endpoint = {.port = entry->port};
    memcpy(endpoint.ip, entry->key.ip, sizeof endpoint.ip);
    if (entry->port != 0) {
        nk_endpoint_add(&text, &endpoint);
    }
}

static void log_entry(const struct nk_audit *audit, const struct entry *entry)
{
    char address[NK_ENDPOINT_TEXT_BYTES];
    format_address(entry, address);
    bool passed = entry->key.check == NK_AUDIT_ALLOWED;
    const struct nk_log_field fields[] = {
        NK_LOG_TEXT("user", entry->key.user),       NK_LOG_TEXT("address", address),
        NK_LOG_TEXT("action", entry->key.action),   NK_LOG_TEXT("reason", entry->key.reason),
        NK_LOG_NUMBER("repeated", entry->repeated),
    };
    nk_log_event(&audit->log, passed ? NK_LOG_INFO : NK_LOG_WARN, target,
                 passed ? "allowed" : "rejected", fields,
                 NK_COUNT_OF(fields) - (entry->repeated == 0));
}

/* Logs an accepted call whose action does not fit in an entry. Such calls are never combined,
 * because two of them may differ only in the text that the entry omits. */
static void log_long_action(struct nk_audit *audit, const struct entry *entry, const char *action)
{
    char address[NK_ENDPOINT_TEXT_BYTES];
    format_address(entry, address);
    uint64_t number = atomic_fetch_add(&audit->long_action_count, 1) + 1;
    size_t part_count = (strlen(action) + PART_BYTES - 1) / PART_BYTES;
    for (size_t i = 0; i < part_count; i++) {
        char part[PART_BYTES + 1];
        (void)snprintf(part, sizeof part, "%.*s", (int)PART_BYTES, action + i * PART_BYTES);
        nk_log_info(&audit->log, target, "allowed", NK_LOG_TEXT("user", entry->key.user),
                    NK_LOG_TEXT("address", address), NK_LOG_TEXT("action", part),
                    NK_LOG_TEXT("reason", entry->key.reason), NK_LOG_NUMBER("event", number),
                    NK_LOG_NUMBER("part", i + 1), NK_LOG_NUMBER("parts", part_count));
    }
}

/* Records an event in the current period. Returns true if it should be logged now. */
static bool count_entry(struct period *period, const struct entry *entry, uint64_t hash)
{
    size_t host_rejections = 0;
    for (size_t i = 0; i < period->count; i++) {
        host_rejections +=
            period->entries[i].key.check != NK_AUDIT_ALLOWED &&
            memcmp(period->entries[i].key.ip, entry->key.ip, sizeof entry->key.ip) == 0;
        if (period->hashes[i] == hash &&
            memcmp(&period->entries[i].key, &entry->key, sizeof entry->key) == 0) {
            period->entries[i].repeated++;
            return false;
        }
    }
    bool is_rejection = entry->key.check != NK_AUDIT_ALLOWED;
    if (is_rejection && (host_rejections == HOST_REJECTIONS_MAX ||
                         period->rejections == REJECTIONS_MAX || period->count == ENTRIES_MAX)) {
        period->omitted++;
        return false;
    }
    if (period->count < ENTRIES_MAX) {
        period->rejections += is_rejection;
        period->hashes[period->count] = hash;
        period->entries[period->count++] = *entry;
    }
    return true;
}

void nk_audit(struct nk_audit *audit, const struct nk_audit_event *event)
{
    if (audit == NULL) {
        return;
    }
    struct entry entry;
    memset(&entry, 0, sizeof entry);
    entry.key.check = event->check;
    entry.port = event->address.port;
    memcpy(entry.key.ip, event->address.ip, sizeof entry.key.ip);
    (void)snprintf(entry.key.user, sizeof entry.key.user, "%s",
                   event->user != NULL ? event->user : "");
    (void)snprintf(entry.key.action, sizeof entry.key.action, "%s", event->action);
    (void)snprintf(entry.key.reason, sizeof entry.key.reason, "%s",
                   event->reason != NULL ? event->reason : "");
    if (event->check != NK_AUDIT_ALLOWED) {
        nk_counter_add(&audit->rejected[event->check], 1);
    } else if (strlen(event->action) >= sizeof entry.key.action) {
        log_long_action(audit, &entry, event->action);
        return;
    }
    uint64_t hash = nk_xxh64(nk_bytes_of(&entry.key, sizeof entry.key), 0);
    nk_mutex_lock(&audit->lock);
    bool is_first = count_entry(audit->period, &entry, hash);
    nk_mutex_unlock(&audit->lock);
    if (is_first) {
        log_entry(audit, &entry);
    }
}

static void end_period(struct nk_audit *audit)
{
    nk_mutex_lock(&audit->lock);
    struct period *finished = audit->period;
    audit->period = &audit->periods[finished == &audit->periods[0]];
    nk_mutex_unlock(&audit->lock);
    for (size_t i = 0; i < finished->count; i++) {
        if (finished->entries[i].repeated > 0) {
            log_entry(audit, &finished->entries[i]);
        }
    }
    if (finished->omitted > 0) {
        nk_log_warn(&audit->log, target, "audit rate limit exceeded; dropped events",
                    NK_LOG_NUMBER("count", finished->omitted));
    }
    finished->count = 0;
    finished->rejections = 0;
    finished->omitted = 0;
}

void nk_audit_tick(struct nk_audit *audit, uint64_t now_us)
{
    if (audit != NULL && now_us >= audit->period_end_us) {
        audit->period_end_us = now_us + NK_AUDIT_PERIOD_US;
        end_period(audit);
    }
}

void nk_audit_close(struct nk_audit **audit)
{
    if (*audit != NULL) {
        end_period(*audit);
        nk_mutex_deinit(&(*audit)->lock);
        nk_free(*audit);
        *audit = NULL;
    }
}

void nk_audit_set_insecure(struct nk_audit *audit, enum nk_protection protection, bool insecure)
{
    if (audit == NULL) {
        return;
    }
    if (insecure && !audit->was_insecure[protection]) {
        nk_log_warn(&audit->log, target, protections[protection].warning,
                    NK_LOG_TEXT("insecure_listener", protections[protection].name));
    }
    audit->was_insecure[protection] = insecure;
    nk_gauge_set(&audit->insecure[protection], insecure);
    nk_series_show(audit->insecure_series[protection], true);
}
