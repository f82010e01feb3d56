#pragma once

/* Enforces the limits on gRPC connections that apply to all workers together. Each host other than
 * localhost is limited to:
 *
 *   - half of the port's connections;
 *   - 1,024 connections that have not started a call, including incomplete handshakes;
 *   - 320 MiB of estimated memory. Above this limit, the host's most expensive connection is
 *     evicted.
 *
 * If the port is full, a new connection evicts an idle connection. If blocked connections hold too
 * much memory in total, the one that has been blocked the longest is evicted. Eviction removes a
 * connection from the table and shuts down its socket, so that its worker closes it.
 *
 * If the cluster has users, a connection belongs to NK_SHARE_UNKNOWN until its first authenticated
 * call. A new connection may be an administrator's, so it is never rejected. If the port or its
 * host is full, it evicts a connection of the user that has the most. Likewise, the user that holds
 * the most memory loses connections before gRPC's quota is exhausted, unless it is the only user.
 * In both cases, unauthenticated connections that exceed the size of the reserve are evicted first.
 * Blocked connections are evicted from the user whose blocked buffers hold the most.
 *
 * The functions are thread-safe, except for initialization and cleanup. */

#include <pthread.h>

#include "common/base/err.h"
#include "common/base/host_table.h"
#include "common/base/list.h"
#include "common/base/share.h"
#include "common/env/meter.h"
#include "common/service/audit.h"

/* The order of the values is the order of eviction among idle connections. */
enum connection_phase {
    CONNECTION_HANDSHAKE,
    CONNECTION_WITHOUT_CALLS,
    CONNECTION_USED,
};

struct connection_usage {
    enum connection_phase phase;

    /* The estimated memory, and the part of it that is held by blocked socket buffers. */
    size_t cost_bytes;
    size_t blocked_bytes;

    /* When the client last sent data, on the monotonic clock. */
    uint64_t received_us;

    /* The part of `cost_bytes` that gRPC's memory quota does not cover. */
    size_t unmetered_bytes;
};

struct connection_entry {
    /* The client's socket and address. The socket must stay open while the entry is in a table. */
    int fd;
    struct nk_endpoint peer;

    /* The remaining fields are private. `host` is NULL once the entry has left the table. */
    struct connection_host *host;
    struct nk_list link;
    struct nk_list host_link;
    struct nk_list blocked_link;
    struct connection_usage usage;
    nk_share_user user;
    uint64_t added_us;
};

struct connection_table {
    /* The number of entries. The caller may read this field. */
    struct nk_gauge count;
    size_t count_max;
    size_t blocked_bytes_max;
    struct nk_audit *audit;

    /* The user of a new connection, which the caller may read, and the limit on `metered_bytes`. */
    nk_share_user initial_user;
    size_t metered_bytes_max;

    /* Protects the remaining fields and the private fields of the entries. */
    pthread_mutex_t lock;
    struct nk_list entries;
    struct nk_host_table hosts;

    /* The entries that have blocked buffers, in the order in which they became blocked. */
    struct nk_list blocked;
    size_t blocked_bytes;

    size_t metered_bytes;
    struct nk_shares count_shares;
    struct nk_shares cost_shares;
    struct nk_shares metered_shares;
    struct nk_shares blocked_shares;
};

/* `audit` is borrowed until connection_table_deinit, which requires an empty table. */
void connection_table_init(struct connection_table *table, size_t count_max,
                           size_t blocked_bytes_max, struct nk_audit *audit);
void connection_table_deinit(struct connection_table *table);

/* Divides the connections and `quota_bytes` of memory among users. The table must be empty, and no
 * other thread may be using it. */
void connection_table_enable_users(struct connection_table *table, size_t quota_bytes);

/* Adds an entry whose `fd` and `peer` are set. Returns NK_DENIED if its host is over a limit, or
 * NK_BUSY if the port is full and no connection is idle. Both are audited, and neither occurs if
 * the cluster has users. */
NK_MUST_CHECK enum nk_err connection_table_add(struct connection_table *table,
                                               struct connection_entry *entry, uint64_t now_us);

/* Replaces the usage of an entry, which may evict any entry. */
void connection_table_update(struct connection_table *table, struct connection_entry *entry,
                             struct connection_usage usage);

/* Charges an entry to another user, which may evict any entry. */
void connection_table_set_user(struct connection_table *table, struct connection_entry *entry,
                               nk_share_user user);

/* Removes an entry, unless it has been evicted. */
void connection_table_remove(struct connection_table *table, struct connection_entry *entry);

/* Writes the rejection of a connection to the audit log. */
void connection_table_audit(const struct connection_table *table,
                            const struct connection_entry *entry, enum nk_audit_check check,
                            const char *reason);
