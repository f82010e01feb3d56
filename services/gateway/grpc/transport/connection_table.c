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
                                       .metered_bytes_max = SIZE_MAX,
                                       .audit = audit,
                                       .lock = PTHREAD_MUTEX_INITIALIZER};
    nk_list_init(&table->entries);
    nk_list_init(&table->blocked);
    nk_host_table_init(&table->hosts, sizeof(struct connection_host));
    nk_shares_init(&table->count_shares, NK_SHARE_ITEMS);
    nk_shares_init(&table->cost_shares, NK_SHARE_BYTES);
    nk_shares_init(&table->metered_shares, NK_SHARE_BYTES);
    nk_shares_init(&table->blocked_shares, NK_SHARE_BYTES);
}

void connection_table_enable_users(struct connection_table *table, size_t quota_bytes)
{
    table->initial_user = NK_SHARE_UNKNOWN;

    /* The margin covers the buffers of gRPC that the estimates omit. */
    table->metered_bytes_max = quota_bytes - quota_bytes / 8;
}

void connection_table_deinit(struct connection_table *table)
{
    NK_ASSERT(nk_list_empty(&table->entries));
    nk_host_table_deinit(&table->hosts);
    nk_shares_deinit(&table->count_shares);
    nk_shares_deinit(&table->cost_shares);
    nk_shares_deinit(&table->metered_shares);
    nk_shares_deinit(&table->blocked_shares);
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

static size_t metered_bytes_of(const struct connection_usage *usage)
{
    return usage->cost_bytes - usage->unmetered_bytes;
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
    table->metered_bytes += metered_bytes_of(&usage) - metered_bytes_of(&entry->usage);
    nk_shares_add(&table->metered_shares, entry->user, metered_bytes_of(&usage));
    nk_shares_remove(&table->metered_shares, entry->user, metered_bytes_of(&entry->usage));
    nk_shares_add(&table->cost_shares, entry->user, usage.cost_bytes);
    nk_shares_remove(&table->cost_shares, entry->user, entry->usage.cost_bytes);
    nk_shares_add(&table->blocked_shares, entry->user, usage.blocked_bytes);
    nk_shares_remove(&table->blocked_shares, entry->user, entry->usage.blocked_bytes);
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
    entry->user = table->initial_user;
    entry->added_us = now_us;
    nk_shares_add(&table->count_shares, entry->user, 1);
    nk_gauge_add(&table->count, 1);
}

static void unlink_entry(struct connection_table *table, struct connection_entry *entry)
{
    set_usage(table, entry, (struct connection_usage){.phase = CONNECTION_USED});
    nk_list_remove(&entry->link);
    nk_list_remove(&entry->host_link);
    nk_host_table_release(&table->hosts, &entry->peer);
    entry->host = NULL;
    nk_shares_remove(&table->count_shares, entry->user, 1);
    nk_gauge_add(&table->count, -1);
}

static void evict_entry(struct connection_table *table, struct connection_entry *entry,
                        const char *reason)
{
    connection_table_audit(table, entry, NK_AUDIT_LIMIT, reason);
    unlink_entry(table, entry);
    (void)shutdown(entry->fd, SHUT_RDWR);
}

static bool is_idle(const struct connection_entry *entry, uint64_t now_us)
{
    return entry->usage.received_us + IDLE_US_MIN <= now_us;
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
        if (is_idle(entry, now_us) &&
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

/* The search for a connection of the user that has the most. */
struct eviction {
    struct connection_entry *best;
    size_t best_weight;
    size_t compared_count;
};

/* Returns the number of connections of a user. Once the unauthenticated connections exceed the size
 * of the reserve, they count as the whole port, so that they cannot displace any user. */
static size_t eviction_weight(const struct connection_table *table, nk_share_user user)
{
    return user == NK_SHARE_UNKNOWN &&
                   !nk_shares_is_light(&table->count_shares, user, 0, table->count_max)
               ? table->count_max
               : nk_shares_held(&table->count_shares, user);
}

/* Compares a candidate, and returns whether the search can end. The user of the best candidate must
 * then have at least the average weight, and at least the weight of NK_SHARE_UNKNOWN. Within a
 * user, idle connections are evicted first and then the oldest, so that a new connection has time
 * to authenticate. */
static bool compare_candidate(struct connection_table *table, struct eviction *eviction,
                              struct connection_entry *entry, uint64_t now_us)
{
    const struct connection_entry *best = eviction->best;
    size_t weight = eviction_weight(table, entry->user);
    bool is_better = weight > eviction->best_weight;
    if (best != NULL && weight == eviction->best_weight) {
        is_better = is_idle(entry, now_us)
                        ? !is_idle(best, now_us) || is_evicted_before(&entry->usage, &best->usage)
                        : !is_idle(best, now_us) && entry->added_us < best->added_us;
    }
    if (is_better) {
        eviction->best = entry;
        eviction->best_weight = weight;
    }
    return ++eviction->compared_count >= EVICTION_CANDIDATES &&
           eviction->best_weight >= eviction_weight(table, NK_SHARE_UNKNOWN) &&
           eviction->best_weight * nk_shares_user_count(&table->count_shares) >=
               (size_t)nk_gauge_get(&table->count);
}

/* Evicts a connection of `host`, or of any host if it is NULL, so that a new connection fits. */
static void evict_for_new_entry(struct connection_table *table, struct connection_host *host,
                                const char *reason, uint64_t now_us)
{
    struct eviction eviction = {0};
    if (host == NULL) {
        NK_LIST_FOR_EACH (struct connection_entry, entry, &table->entries, link) {
            if (compare_candidate(table, &eviction, entry, now_us)) {
                break;
            }
        }
    } else {
        bool needs_unused = host->unused_count >= HOST_UNUSED_MAX;
        NK_LIST_FOR_EACH (struct connection_entry, entry, &host->entries, host_link) {
            if ((!needs_unused || entry->usage.phase != CONNECTION_USED) &&
                compare_candidate(table, &eviction, entry, now_us)) {
                break;
            }
        }
    }
    if (eviction.best != NULL) {
        evict_entry(table, eviction.best, reason);
    }
}

enum nk_err connection_table_add(struct connection_table *table, struct connection_entry *entry,
                                 uint64_t now_us)
{
    enum nk_err err = NK_OK;
    (void)pthread_mutex_lock(&table->lock);
    const char *reason = host_limit_reached(table, &entry->peer);
    bool is_full = (size_t)nk_gauge_get(&table->count) >= table->count_max;
    if (table->initial_user != NK_SHARE_NONE && (reason != NULL || is_full)) {
        evict_for_new_entry(table,
                            reason != NULL ? nk_host_table_find(&table->hosts, &entry->peer) : NULL,
                            reason != NULL ? reason : "the port is full", now_us);
        link_entry(table, entry, now_us);
    } else if (reason != NULL) {
        err = NK_DENIED;
    } else if (is_full && !evict_idle_entry(table, now_us)) {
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

/* Returns the most expensive connection of `host`, of the user that holds the most memory. */
static struct connection_entry *find_costliest(const struct connection_table *table,
                                               const struct connection_host *host)
{
    struct connection_entry *costliest = NULL;
    size_t most_held = 0;
    NK_LIST_FOR_EACH (struct connection_entry, entry, &table->entries, link) {
        if (entry->usage.cost_bytes == 0 || entry->host != host) {
            continue;
        }
        size_t held = nk_shares_held(&table->cost_shares, entry->user);
        if (costliest == NULL || held > most_held ||
            (held == most_held && entry->usage.cost_bytes > costliest->usage.cost_bytes)) {
            costliest = entry;
            most_held = held;
        }
    }
    NK_ASSERT(costliest != NULL);
    return costliest;
}

/* Returns the connection that uses the most of gRPC's quota, of the user that uses the most. Once
 * the unauthenticated connections exceed the size of the reserve, they count as that user. */
static struct connection_entry *find_largest_in_quota(const struct connection_table *table)
{
    const struct nk_shares *shares = &table->metered_shares;
    bool is_unknown_first =
        !nk_shares_is_light(shares, NK_SHARE_UNKNOWN, 0, table->metered_bytes_max);
    struct connection_entry *largest = NULL;
    size_t most_held = 0;
    NK_LIST_FOR_EACH (struct connection_entry, entry, &table->entries, link) {
        size_t bytes = metered_bytes_of(&entry->usage);
        if (bytes == 0 || (is_unknown_first && entry->user != NK_SHARE_UNKNOWN)) {
            continue;
        }
        size_t held = nk_shares_held(shares, entry->user);
        if (largest == NULL || held > most_held ||
            (held == most_held && bytes > metered_bytes_of(&largest->usage))) {
            largest = entry;
            most_held = held;
        }
    }
    NK_ASSERT(largest != NULL);
    return largest;
}

/* Returns the connection that has been blocked the longest, of the user whose blocked buffers hold
 * the most memory. */
static struct connection_entry *find_longest_blocked(const struct connection_table *table)
{
    struct connection_entry *chosen = NULL;
    size_t most_held = 0;
    NK_LIST_FOR_EACH (struct connection_entry, entry, &table->blocked, blocked_link) {
        size_t held = nk_shares_held(&table->blocked_shares, entry->user);
        if (chosen == NULL || held > most_held) {
            chosen = entry;
            most_held = held;
        }
    }
    NK_ASSERT(chosen != NULL);
    return chosen;
}

static bool has_single_user(const struct connection_table *table)
{
    return nk_shares_user_count(&table->count_shares) == 1 &&
           nk_shares_held(&table->count_shares, NK_SHARE_UNKNOWN) == 0;
}

/* Evicts connections until the host of `entry` and the port are within their limits on memory. */
static void enforce_cost_limits(struct connection_table *table,
                                const struct connection_entry *entry)
{
    if (entry->host->cost_bytes > HOST_COST_BYTES_MAX && !nk_endpoint_is_localhost(&entry->peer)) {
        const struct connection_host *host;
        while ((host = nk_host_table_find(&table->hosts, &entry->peer)) != NULL &&
               host->cost_bytes > HOST_COST_BYTES_MAX) {
            evict_entry(table, find_costliest(table, host),
                        "the host's open calls exceed the memory limit");
        }
    }
    while (table->metered_bytes > table->metered_bytes_max && !has_single_user(table)) {
        evict_entry(table, find_largest_in_quota(table),
                    "the open calls exceed the memory limit, and the user holds the most");
    }
    while (table->blocked_bytes > table->blocked_bytes_max) {
        evict_entry(table, find_longest_blocked(table),
                    "too many clients are not reading their responses");
    }
}

void connection_table_update(struct connection_table *table, struct connection_entry *entry,
                             struct connection_usage usage)
{
    (void)pthread_mutex_lock(&table->lock);
    if (entry->host != NULL) {
        set_usage(table, entry, usage);
        enforce_cost_limits(table, entry);
    }
    (void)pthread_mutex_unlock(&table->lock);
}

void connection_table_set_user(struct connection_table *table, struct connection_entry *entry,
                               nk_share_user user)
{
    (void)pthread_mutex_lock(&table->lock);
    if (entry->host != NULL) {
        nk_shares_remove(&table->count_shares, entry->user, 1);
        nk_shares_remove(&table->cost_shares, entry->user, entry->usage.cost_bytes);
        nk_shares_remove(&table->blocked_shares, entry->user, entry->usage.blocked_bytes);
        nk_shares_remove(&table->metered_shares, entry->user, metered_bytes_of(&entry->usage));
        entry->user = user;
        nk_shares_add(&table->metered_shares, user, metered_bytes_of(&entry->usage));
        nk_shares_add(&table->blocked_shares, user, entry->usage.blocked_bytes);
        nk_shares_add(&table->count_shares, user, 1);
        nk_shares_add(&table->cost_shares, user, entry->usage.cost_bytes);
        enforce_cost_limits(table, entry);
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
