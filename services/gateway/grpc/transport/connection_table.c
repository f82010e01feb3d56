#include "services/gateway/grpc/transport/connection_table.h"

#include <sys/socket.h>

#include "common/base/assert.h"
#include "common/base/units.h"

#define HOST_UNUSED_MAX     ((size_t)1024)

/* This value is higher than the gateway's limit on in-flight bytes. */
#define HOST_COST_BYTES_MAX ((size_t)(320 * NK_MIB))

/* The number of connections that are compared in order to find an idle connection. */
#define EVICTION_CANDIDATES ((size_t)32)

/* A connection that has received data within this period is not idle. */
#define IDLE_US_MIN         NK_US_PER_SEC

struct connection_host {
    struct nk_host base;
    struct nk_list entries;

    /* The number of connections that have not started a call. */
    size_t unused_count;
    size_t cost_bytes;
};

void connection_table_init(struct connection_table *table, size_t count_max,
                           size_t blocked_bytes_max, struct nk_audit *audit)
{
    *table = (struct connection_table){.count_max = count_max,
                                       .blocked_bytes_max = blocked_bytes_max,
                                       .audit = audit,
                                       .lock = PTHREAD_MUTEX_INITIALIZER};
    nk_list_init(&table->entries);
    nk_list_init(&table->blocked);
    nk_host_table_init(&table->hosts, sizeof(struct connection_host));
}

void connection_table_deinit(struct connection_table *table)
{
    NK_ASSERT(nk_list_empty(&table->entries));
    nk_host_table_deinit(&table->hosts);
    (void)pthread_mutex_destroy(&table->lock);
}

void connection_table_audit(const struct connection_table *table,
                            const struct connection_entry *entry, enum nk_audit_check check,
                            const char *reason)
{
    nk_audit(table->audit, &(struct nk_audit_event){.check = check,
                                                    .address = entry->peer,
                                                    .action = "gRPC connection",
                                                    .reason = reason});
}

static void set_usage(struct connection_table *table, struct connection_entry *entry,
                      struct connection_usage usage)
{
    struct connection_host *host = entry->host;
    host->unused_count -= entry->usage.phase != CONNECTION_USED;
    host->unused_count += usage.phase != CONNECTION_USED;
    host->cost_bytes += usage.cost_bytes - entry->usage.cost_bytes;
    table->blocked_bytes += usage.blocked_bytes - entry->usage.blocked_bytes;
    if (usage.blocked_bytes == 0) {
        nk_list_remove(&entry->blocked_link);
    } else if (entry->usage.blocked_bytes == 0) {
        nk_list_append(&table->blocked, &entry->blocked_link);
    }
    entry->usage = usage;
}

static void link_entry(struct connection_table *table, struct connection_entry *entry,
                       uint64_t now_us)
{
    entry->host = nk_host_table_acquire(&table->hosts, &entry->peer);
    if (entry->host->base.count == 1) {
        nk_list_init(&entry->host->entries);
    }
    nk_list_init(&entry->link);
    nk_list_init(&entry->host_link);
    nk_list_init(&entry->blocked_link);
    nk_list_append(&table->entries, &entry->link);
    nk_list_append(&entry->host->entries, &entry->host_link);
    entry->usage = (struct connection_usage){.phase = CONNECTION_HANDSHAKE, .received_us = now_us};
    entry->host->unused_count++;
    nk_gauge_add(&table->count, 1);
}

static void unlink_entry(struct connection_table *table, struct connection_entry *entry)
{
    set_usage(table, entry, (struct connection_usage){.phase = CONNECTION_USED});
    nk_list_remove(&entry->link);
    nk_list_remove(&entry->host_link);
    nk_host_table_release(&table->hosts, &entry->peer);
    entry->host = NULL;
    nk_gauge_add(&table->count, -1);
}

static void evict_entry(struct connection_table *table, struct connection_entry *entry,
                        const char *reason)
{
    connection_table_audit(table, entry, NK_AUDIT_LIMIT, reason);
    unlink_entry(table, entry);
    (void)shutdown(entry->fd, SHUT_RDWR);
}

static bool is_evicted_before(const struct connection_usage *a, const struct connection_usage *b)
{
    return a->phase != b->phase ? a->phase < b->phase : a->received_us < b->received_us;
}

/* Evicts the best candidate of a sample. Successive calls cycle through the table. Returns false if
 * the sample has no idle connection. */
static bool evict_idle_entry(struct connection_table *table, uint64_t now_us)
{
    struct connection_entry *best = NULL;
    for (size_t i = 0; i < nk_min_size(EVICTION_CANDIDATES, table->count_max); i++) {
        struct connection_entry *entry =
            NK_LIST_FIRST(struct connection_entry, &table->entries, link);
        nk_list_remove(&entry->link);
        nk_list_append(&table->entries, &entry->link);
        if (entry->usage.received_us + IDLE_US_MIN <= now_us &&
            (best == NULL || is_evicted_before(&entry->usage, &best->usage))) {
            best = entry;
        }
    }
    if (best != NULL) {
        evict_entry(table, best, "the port is full, and the connection is idle");
    }
    return best != NULL;
}

/* Returns why the host of `peer` may not open another connection, or NULL if it may. */
static const char *host_limit_reached(const struct connection_table *table,
                                      const struct nk_endpoint *peer)
{
    const struct connection_host *host = nk_host_table_find(&table->hosts, peer);
    if (host == NULL || nk_endpoint_is_localhost(peer)) {
        return NULL;
    }
    if (host->base.count >= table->count_max / 2) {
        return "the host uses more than half of all connections";
    }
    return host->unused_count >= HOST_UNUSED_MAX
               ? "this host has too many connections without a call"
               : NULL;
}

enum nk_err connection_table_add(struct connection_table *table, struct connection_entry *entry,
                                 uint64_t now_us)
{
    enum nk_err err = NK_OK;
    (void)pthread_mutex_lock(&table->lock);
    const char *reason = host_limit_reached(table, &entry->peer);
    if (reason != NULL) {
        err = NK_DENIED;
    } else if ((size_t)nk_gauge_get(&table->count) >= table->count_max &&
               !evict_idle_entry(table, now_us)) {
        reason = "the port is full";
        err = NK_BUSY;
    } else {
        link_entry(table, entry, now_us);
    }
    (void)pthread_mutex_unlock(&table->lock);
    if (err != NK_OK) {
        connection_table_audit(table, entry, NK_AUDIT_LIMIT, reason);
    }
    return err;
}

/* Evicts the most expensive connections of the host of `peer` until the host is within its
 * limit. */
static void enforce_cost_limit(struct connection_table *table, const struct nk_endpoint *peer)
{
    const struct connection_host *host;
    while ((host = nk_host_table_find(&table->hosts, peer)) != NULL &&
           host->cost_bytes > HOST_COST_BYTES_MAX) {
        struct connection_entry *costliest = NULL;
        NK_LIST_FOR_EACH (struct connection_entry, entry, &host->entries, host_link) {
            if (costliest == NULL || entry->usage.cost_bytes > costliest->usage.cost_bytes) {
                costliest = entry;
            }
        }
        NK_ASSERT(costliest != NULL);
        evict_entry(table, costliest, "the host's open calls exceed the memory limit");
    }
}

void connection_table_update(struct connection_table *table, struct connection_entry *entry,
                             struct connection_usage usage)
{
    (void)pthread_mutex_lock(&table->lock);
    if (entry->host != NULL) {
        set_usage(table, entry, usage);
        if (entry->host->cost_bytes > HOST_COST_BYTES_MAX &&
            !nk_endpoint_is_localhost(&entry->peer)) {
            enforce_cost_limit(table, &entry->peer);
        }
    }
    while (table->blocked_bytes > table->blocked_bytes_max) {
        evict_entry(table, NK_LIST_FIRST(struct connection_entry, &table->blocked, blocked_link),
                    "too many clients are not reading their responses");
    }
    (void)pthread_mutex_unlock(&table->lock);
}

void connection_table_remove(struct connection_table *table, struct connection_entry *entry)
{
    (void)pthread_mutex_lock(&table->lock);
    if (entry->host != NULL) {
        unlink_entry(table, entry);
    }
    (void)pthread_mutex_unlock(&table->lock);
}
