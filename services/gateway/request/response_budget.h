#pragma once

/* Limits the memory of the responses that are on their way from the shardhosts or that clients have
 * not read yet. README.md ("Memory for responses") explains the design.
 *
 * A read holds a *reservation* while it is at a shardhost, which withholds a larger response. The
 * first reservation is *speculative*, because the size of the response is unknown. If the response
 * is withheld, the read waits for a *firm* reservation and is repeated. When a request completes,
 * its response holds a *charge* until the frontend has sent it.
 *
 * Reservations and charges belong to a client connection, as do the *partial results* of its
 * batches and scans, which become a charge later. A connection may hold only as much as remains
 * free, and a host other than localhost may hold only half of the budget. The budget is also
 * divided among users (share.h). Only the address and the user of a `client` are read.
 *
 * All functions must be called on the event loop thread unless noted otherwise. */

#include "common/base/heap.h"
#include "common/base/host_table.h"
#include "services/gateway/request/request.h"

/* A response of up to this size needs no reservation and no charge, because the limits on the
 * number of requests bound the memory of such responses. */
#define RESPONSE_SMALL_BYTES ((size_t)(8 * NK_KIB))

enum response_reservation_state {
    RESERVATION_NONE,
    RESERVATION_SPECULATIVE,

    /* A speculative reservation of at most RESPONSE_SMALL_BYTES for a get of a batch. */
    RESERVATION_SMALL,
    RESERVATION_WAITING,
    RESERVATION_FIRM,
    RESERVATION_PARTIAL,
};

/* The caller owns a reservation, zeroes it before its first use, and may read `state` and `bytes`.
 * It must not move until it has been released. */
struct response_reservation {
    enum response_reservation_state state;
    enum gateway_op op;
    size_t bytes;
    struct response_account *account;
    struct nk_heap_node node;
};

struct response_budget {
    /* The caller may read these four fields. `bytes` is the total of the firm reservations and the
     * charges. `bytes_max` is the part of the budget that any read may use, and excludes the
     * reserve. */
    size_t bytes;
    size_t bytes_max;
    size_t speculative_bytes;
    size_t waiting_count;
    size_t reserve_bytes;

    /* The total of the speculative reservations, small reservations and partial results. */
    size_t expected_bytes;

    /* The number of speculative reservations, indexed by enum gateway_op. */
    size_t speculative_counts[GATEWAY_OP_END];

    /* Maps each connection and user that holds or awaits memory to its account. */
    struct nk_map accounts;
    struct nk_host_table hosts;

    /* Each user's part of `bytes` and `expected_bytes`. */
    struct nk_shares shares;

    /* The accounts that have waiting reservations, in the order in which they are served. */
    struct nk_list waiting;

    /* Set if response_budget_next may be able to grant a reservation. */
    bool may_grant;

    /* Numbers the searches of response_budget_next. */
    uint64_t search_count;

    /* The charges that the frontends have returned. */
    struct nk_mpsc returned;
};

/* Initializes a budget of `total_bytes`, which must be at least three times
 * NK_RESPONSE_BYTES_MAX. */
void response_budget_init(struct response_budget *budget, size_t total_bytes);

/* Frees the budget. All reservations must have been released, and all charges returned. */
void response_budget_deinit(struct response_budget *budget);

/* Returns whether `client` could reserve `bytes` without waiting. */
bool response_budget_has_space(const struct response_budget *budget,
                               const struct gateway_caller *client, size_t bytes);

/* Returns whether the charges fill most of the reserve and `client` is responsible, because its
 * connection has unread responses or its user holds much of the budget. */
bool response_budget_is_overdrawn(const struct response_budget *budget,
                                  const struct gateway_caller *client);

/* Makes a speculative reservation of at most `wanted_bytes` for a read of the operation `op`.
 * Returns false and reserves nothing if no more than RESPONSE_SMALL_BYTES are available. */
bool response_budget_speculate(struct response_budget *budget,
                               struct response_reservation *reservation,
                               const struct gateway_caller *client, enum gateway_op op,
                               size_t wanted_bytes);

/* Reserves `bytes`, which must not exceed RESPONSE_SMALL_BYTES, for a get of a batch. Returns false
 * and reserves nothing if the client has no space. */
bool response_budget_reserve_small(struct response_budget *budget,
                                   struct response_reservation *reservation,
                                   const struct gateway_caller *client, size_t bytes);

/* Adds `bytes` to the partial results of a batch or a scan, regardless of any limit. The
 * reservation must be unused or hold partial results of the same client. */
void response_budget_add_partial(struct response_budget *budget,
                                 struct response_reservation *reservation,
                                 const struct gateway_caller *client, size_t bytes);

/* Replaces a reservation with one that waits for `bytes`, until response_budget_next returns it.
 * `order` numbers the reads in the order in which the gateway accepted them. */
void response_budget_wait(struct response_budget *budget, struct response_reservation *reservation,
                          const struct gateway_caller *client, size_t bytes, uint64_t order);

/* Grants a waiting reservation and returns it, or returns NULL if none fits. Connections take
 * turns. Within a connection, the lowest `order` comes first, so that one batch or scan completes
 * before the next one accumulates partial results. */
struct response_reservation *response_budget_next(struct response_budget *budget);

/* Returns any waiting reservation without granting it, or NULL. */
struct response_reservation *response_budget_any_waiting(const struct response_budget *budget);

/* Releases a reservation in any state. */
void response_budget_release(struct response_budget *budget,
                             struct response_reservation *reservation);

/* Charges a response of `bytes` to `client`. The result must be passed to
 * response_budget_return. */
struct response_charge *response_budget_charge(struct response_budget *budget,
                                               const struct gateway_caller *client, size_t bytes);

/* Queues a charge for response_budget_collect. Returns true if the caller must wake the event loop.
 * Thread-safe. */
NK_MUST_CHECK bool response_budget_return(struct response_budget *budget,
                                          struct response_charge *charge);

/* Releases the charges that have been returned. */
void response_budget_collect(struct response_budget *budget);
