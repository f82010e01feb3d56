#pragma once

/* Estimates the size of the unconsumed watch responses of each connection, host and user.
 *
 * Frontend threads consume responses without updating the estimates, so that the records need no
 * locking. An estimate is therefore an upper bound, which usage_update makes exact. */

#include "common/base/map.h"
#include "services/gateway/request/request.h"

struct usage_account {
    size_t watch_count;
    int64_t bytes;

    /* These fields belong to backfill.c. They are the number of a connection's subscriptions that
     * have a slot to scan, and the subscriptions that wait for a slot. */
    size_t scan_slot_count;
    struct nk_list awaiting_scan_slot;
};

struct usage_table {
    /* Maps the endpoint of a connection, or the IP address of a host, to its account. */
    struct nk_map accounts;
    struct nk_shares shares;

    /* The watches whose `bytes` is not 0. */
    struct nk_list charged;
};

/* One watch's contribution to the accounts of its connection and its host. */
struct watch_usage {
    const struct gateway_watch *watch;
    struct usage_account *connection;
    struct usage_account *host;
    int64_t bytes;
    struct nk_list link;
};

void usage_init(struct usage_table *table);
void usage_deinit(struct usage_table *table);

/* Starts and stops tracking a watch, which is borrowed in between. */
void usage_add(struct usage_table *table, struct watch_usage *usage,
               const struct gateway_watch *watch);
void usage_remove(struct usage_table *table, struct watch_usage *usage);

/* Records the current backlog of one watch. Must be called whenever the backlog has grown. */
void usage_update(struct usage_table *table, struct watch_usage *usage);
