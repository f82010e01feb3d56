/* The limit of a connection is the dynamic threshold of Choudhury and Hahne, "Dynamic Queue Length
 * Thresholds for Shared-Memory Packet Switches", 1998. */

#include "services/gateway/request/response_budget.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* This fraction of the budget is a reserve for light connections and for overdrafts. */
#define RESERVE_DIVISOR     4

/* The speculative reservations may total the size of the reserve. The reads of each operation
 * divide this fraction of that size equally among themselves. */
#define SPECULATIVE_DIVISOR 4

/* A connection is light if it holds less than this fraction of the reserve. Overdrafts leave the
 * same amount free. */
#define LIGHT_DIVISOR       4

struct response_host {
    struct nk_host base;

    /* The host's parts of the fields of the same names in the budget. */
    size_t bytes;
    size_t expected_bytes;

    /* The last search in which one of the host's connections was waiting for the host's limit. */
    uint64_t starved_search;
};

/* Identifies an account. A connection that carries several users has an account for each. */
struct response_client {
    nk_share_user user;
    struct nk_endpoint address;
};

static_assert(offsetof(struct response_client, address) == sizeof(nk_share_user),
              "a key must not contain padding");

/* The state of a connection. It exists while the connection holds or awaits memory. */
struct response_account {
    struct response_client client;
    struct response_host *host;

    /* The firm reservations and the charges, and the charges alone. */
    size_t bytes;
    size_t charged_bytes;

    /* The speculative reservations, small reservations and partial results, and the partial results
     * alone. */
    size_t expected_bytes;
    size_t partial_bytes;

    /* The waiting reservations, and the link in budget->waiting. */
    struct nk_heap waiting;
    struct nk_list link;
};

struct response_charge {
    struct nk_mpsc_node node;
    struct response_account *account;
    size_t bytes;
};

void response_budget_init(struct response_budget *budget, size_t total_bytes)
{
    NK_ASSERT(total_bytes >= 3 * NK_RESPONSE_BYTES_MAX);
    *budget = (struct response_budget){
        .bytes_max = total_bytes - total_bytes / RESERVE_DIVISOR,
        .reserve_bytes = total_bytes / RESERVE_DIVISOR,
    };
    nk_map_init(&budget->accounts);
    nk_shares_init(&budget->shares, NK_SHARE_BYTES);
    nk_host_table_init(&budget->hosts, sizeof(struct response_host));
    nk_list_init(&budget->waiting);
    nk_mpsc_init(&budget->returned);
}

void response_budget_deinit(struct response_budget *budget)
{
    response_budget_collect(budget);
    NK_ASSERT(budget->accounts.count == 0);
    NK_ASSERT(budget->speculative_bytes == 0);
    nk_map_deinit(&budget->accounts);
    nk_shares_deinit(&budget->shares);
    nk_host_table_deinit(&budget->hosts);
}

/* ---- Accounts ---- */

static struct response_client client_of(const struct gateway_caller *caller)
{
    return (struct response_client){caller->user, caller->address};
}

static struct nk_bytes key_of(const struct response_client *client)
{
    return nk_bytes_of(client, sizeof client->user + sizeof client->address);
}

static struct response_account *find_account(const struct response_budget *budget,
                                             const struct gateway_caller *caller)
{
    struct response_client client = client_of(caller);
    return budget->accounts.count > 0 ? nk_map_get(&budget->accounts, key_of(&client)) : NULL;
}

static struct response_account *find_or_add_account(struct response_budget *budget,
                                                    const struct gateway_caller *caller)
{
    struct response_account *account = find_account(budget, caller);
    if (account == NULL) {
        account = nk_alloc_zero(1, sizeof *account);
        account->client = client_of(caller);
        account->host = nk_host_table_acquire(&budget->hosts, &caller->address);
        nk_heap_init(&account->waiting);
        nk_list_init(&account->link);
        (void)nk_map_put(&budget->accounts, key_of(&account->client), account);
    }
    return account;
}

static void add_bytes(struct response_budget *budget, struct response_account *account,
                      size_t bytes)
{
    account->bytes += bytes;
    account->host->bytes += bytes;
    budget->bytes += bytes;
    nk_shares_add(&budget->shares, account->client.user, bytes);
}

/* Subtracts `bytes` from an account, and frees the account if it has become idle. */
static void subtract_bytes(struct response_budget *budget, struct response_account *account,
                           size_t bytes)
{
    account->bytes -= bytes;
    account->host->bytes -= bytes;
    budget->bytes -= bytes;
    nk_shares_remove(&budget->shares, account->client.user, bytes);
    budget->may_grant = budget->waiting_count > 0;
    if (account->bytes == 0 && account->expected_bytes == 0 && account->waiting.count == 0) {
        nk_heap_deinit(&account->waiting);
        nk_host_table_release(&budget->hosts, &account->client.address);
        (void)nk_map_remove(&budget->accounts, key_of(&account->client));
        nk_free(account);
    }
}

/* Adds `bytes` to a reservation that is speculative, small or partial. */
static void add_expected(struct response_budget *budget, struct response_reservation *reservation,
                         const struct gateway_caller *client, enum response_reservation_state state,
                         size_t bytes)
{
    if (reservation->state == RESERVATION_NONE) {
        *reservation = (struct response_reservation){
            .state = state, .account = find_or_add_account(budget, client)};
    }
    NK_ASSERT(reservation->state == state && bytes > 0);
    reservation->bytes += bytes;
    reservation->account->expected_bytes += bytes;
    reservation->account->host->expected_bytes += bytes;
    budget->expected_bytes += bytes;
    nk_shares_add(&budget->shares, client->user, bytes);
}

static void release_expected(struct response_budget *budget,
                             const struct response_reservation *reservation)
{
    reservation->account->expected_bytes -= reservation->bytes;
    reservation->account->host->expected_bytes -= reservation->bytes;
    budget->expected_bytes -= reservation->bytes;
    nk_shares_remove(&budget->shares, reservation->account->client.user, reservation->bytes);
    subtract_bytes(budget, reservation->account, 0);
}

/* ---- Limits ---- */

static size_t light_bytes(const struct response_budget *budget)
{
    return budget->reserve_bytes / LIGHT_DIVISOR;
}

static size_t overdraft_limit_bytes(const struct response_budget *budget)
{
    return budget->bytes_max + budget->reserve_bytes - light_bytes(budget);
}

static bool fits_user_share(const struct response_budget *budget, nk_share_user user, size_t bytes)
{
    return nk_shares_allow(&budget->shares, user, bytes, budget->bytes + budget->expected_bytes,
                           budget->bytes_max + budget->reserve_bytes);
}

static bool is_light_user(const struct response_budget *budget, nk_share_user user, size_t bytes)
{
    return nk_shares_is_light(&budget->shares, user, bytes,
                              budget->bytes_max + budget->reserve_bytes);
}

/* Returns the memory of an account, which may be NULL, without its speculative reservations. */
static size_t held_bytes(const struct response_account *account)
{
    return account != NULL ? account->bytes + account->partial_bytes : 0;
}

/* Returns whether a connection stays within its share of `limit_bytes` if it reserves another
 * `bytes`. `account` is NULL if the connection has no account. */
static bool fits_share(const struct response_budget *budget, struct response_client client,
                       const struct response_account *account, size_t bytes, size_t limit_bytes)
{
    size_t own_bytes = account != NULL ? account->bytes + account->expected_bytes : 0;
    size_t needed_bytes = budget->bytes + budget->expected_bytes + own_bytes + bytes;
    if (needed_bytes <= limit_bytes / 2) {
        return true;
    }
    if (needed_bytes > limit_bytes || !fits_user_share(budget, client.user, bytes)) {
        return false;
    }
    const struct response_host *host = nk_host_table_find(&budget->hosts, &client.address);
    return host == NULL || nk_endpoint_is_localhost(&client.address) ||
           is_light_user(budget, client.user, bytes) ||
           host->bytes + host->expected_bytes + held_bytes(account) + bytes <= limit_bytes / 2;
}

/* Returns whether a connection may have a firm reservation of `bytes` without an overdraft. */
static bool fits(const struct response_budget *budget, struct response_client client,
                 const struct response_account *account, size_t bytes)
{
    bool is_light = held_bytes(account) + bytes < light_bytes(budget) ||
                    is_light_user(budget, client.user, bytes);
    return fits_share(budget, client, account, bytes,
                      budget->bytes_max + (is_light ? budget->reserve_bytes : 0));
}

/* Returns whether a connection may exceed its share by another `bytes` to complete a batch or a
 * scan. If only partial results are in the way, it may always do so, because they would otherwise
 * wait for each other. */
static bool fits_overdraft(const struct response_budget *budget,
                           const struct response_account *account, size_t bytes)
{
    const struct response_host *host = account->host;
    size_t limit_bytes = overdraft_limit_bytes(budget);
    return (account->bytes == 0 || account->bytes + bytes < light_bytes(budget)) &&
           (budget->bytes == 0 || (budget->bytes + budget->expected_bytes + bytes <= limit_bytes &&
                                   fits_user_share(budget, account->client.user, bytes))) &&
           (host->bytes == 0 || nk_endpoint_is_localhost(&account->client.address) ||
            host->bytes + host->expected_bytes + bytes <= limit_bytes / 2);
}

bool response_budget_has_space(const struct response_budget *budget,
                               const struct gateway_caller *client, size_t bytes)
{
    const struct response_account *account = find_account(budget, client);
    return (account == NULL || account->waiting.count == 0) &&
           fits(budget, client_of(client), account, bytes);
}

/* Returns whether a connection may reserve `bytes` for a response of unknown size. Such a
 * reservation never uses the reserve, and does not overtake a starved connection of its host. */
static bool may_speculate(const struct response_budget *budget, const struct gateway_caller *client,
                          size_t bytes)
{
    const struct response_account *account = find_account(budget, client);
    if (budget->waiting_count > 0) {
        const struct response_host *host = nk_host_table_find(&budget->hosts, &client->address);
        if ((account != NULL && account->waiting.count > 0) ||
            (host != NULL && host->starved_search == budget->search_count)) {
            return false;
        }
    }
    return fits_share(budget, client_of(client), account, bytes, budget->bytes_max);
}

bool response_budget_is_overdrawn(const struct response_budget *budget,
                                  const struct gateway_caller *client)
{
    if (budget->bytes <= overdraft_limit_bytes(budget)) {
        return false;
    }
    const struct response_account *account = find_account(budget, client);
    return (account != NULL && account->charged_bytes > 0) ||
           (client->user != NK_SHARE_NONE && !is_light_user(budget, client->user, 0));
}

/* ---- Reservations ---- */

bool response_budget_speculate(struct response_budget *budget,
                               struct response_reservation *reservation,
                               const struct gateway_caller *client, enum gateway_op op,
                               size_t wanted_bytes)
{
    NK_ASSERT(reservation->state == RESERVATION_NONE);
    size_t share_bytes =
        budget->reserve_bytes / SPECULATIVE_DIVISOR / (budget->speculative_counts[op] + 1);
    size_t free_bytes = budget->reserve_bytes - budget->speculative_bytes;
    size_t bytes = nk_min_size(wanted_bytes, nk_min_size(share_bytes, free_bytes / 2));
    if (bytes <= RESPONSE_SMALL_BYTES || !may_speculate(budget, client, bytes)) {
        return false;
    }
    add_expected(budget, reservation, client, RESERVATION_SPECULATIVE, bytes);
    reservation->op = op;
    budget->speculative_bytes += bytes;
    budget->speculative_counts[op]++;
    return true;
}

bool response_budget_reserve_small(struct response_budget *budget,
                                   struct response_reservation *reservation,
                                   const struct gateway_caller *client, size_t bytes)
{
    NK_ASSERT(reservation->state == RESERVATION_NONE && bytes <= RESPONSE_SMALL_BYTES);

    /* Most of these reservations are far larger than their responses, so they must leave space for
     * the reads whose size is known. */
    if (budget->expected_bytes + bytes > budget->bytes_max / 2 ||
        !may_speculate(budget, client, bytes)) {
        return false;
    }
    add_expected(budget, reservation, client, RESERVATION_SMALL, bytes);
    return true;
}

void response_budget_add_partial(struct response_budget *budget,
                                 struct response_reservation *reservation,
                                 const struct gateway_caller *client, size_t bytes)
{
    if (bytes > 0) {
        add_expected(budget, reservation, client, RESERVATION_PARTIAL, bytes);
        reservation->account->partial_bytes += bytes;
        budget->may_grant = budget->waiting_count > 0;
    }
}

void response_budget_wait(struct response_budget *budget, struct response_reservation *reservation,
                          const struct gateway_caller *client, size_t bytes, uint64_t order)
{
    response_budget_release(budget, reservation);
    struct response_account *account = find_or_add_account(budget, client);
    *reservation = (struct response_reservation){
        .state = RESERVATION_WAITING, .bytes = bytes, .account = account, .node.order = order};
    if (account->waiting.count == 0) {
        nk_list_append(&budget->waiting, &account->link);
        budget->may_grant = true;
    }
    nk_heap_push(&account->waiting, &reservation->node);
    budget->waiting_count++;
}

static void stop_waiting(struct response_budget *budget, struct response_reservation *reservation)
{
    nk_heap_remove(&reservation->account->waiting, &reservation->node);
    budget->waiting_count--;
    if (reservation->account->waiting.count == 0) {
        nk_list_remove(&reservation->account->link);
    }
}

/* Returns the next reservation of an account that is in budget->waiting. */
static struct response_reservation *first_waiting(const struct response_account *account)
{
    return NK_CONTAINER_OF(nk_heap_peek(&account->waiting), struct response_reservation, node);
}

static struct response_reservation *grant_first(struct response_budget *budget,
                                                struct response_account *account)
{
    struct response_reservation *reservation = first_waiting(account);
    nk_list_remove(&account->link);
    nk_list_append(&budget->waiting, &account->link);
    stop_waiting(budget, reservation);
    reservation->state = RESERVATION_FIRM;
    add_bytes(budget, account, reservation->bytes);
    return reservation;
}

/* Returns the connection that may overdraw its share, or NULL. It has partial results but no unread
 * responses, so waiting would not free its memory. Only the connection with the oldest read is
 * chosen, so that one response is completed before the next one is continued. A connection that
 * exceeds the limit of its host does not block the other hosts. */
static struct response_account *find_overdrawing_account(const struct response_budget *budget)
{
    struct response_account *oldest = NULL;
    NK_LIST_FOR_EACH (struct response_account, account, &budget->waiting, link) {
        const struct response_reservation *first = first_waiting(account);
        if (account->partial_bytes > 0 && account->charged_bytes == 0 &&
            (account->bytes > 0 || fits_overdraft(budget, account, first->bytes)) &&
            (oldest == NULL || first->node.order < first_waiting(oldest)->node.order)) {
            oldest = account;
        }
    }
    return oldest;
}

struct response_reservation *response_budget_next(struct response_budget *budget)
{
    if (!budget->may_grant) {
        return NULL;
    }

    /* If a connection that holds nothing has to wait, the connections behind it do not add to the
     * memory that they hold. Otherwise, smaller reads would take each byte as it became free. If
     * only the limit of its host is in the way, this applies only to that host. */
    uint64_t search = ++budget->search_count;
    bool is_starved = false;
    NK_LIST_FOR_EACH (struct response_account, account, &budget->waiting, link) {
        if (account->bytes > 0 && (is_starved || account->host->starved_search == search)) {
            continue;
        }
        size_t bytes = first_waiting(account)->bytes;
        if (fits(budget, account->client, account, bytes)) {
            return grant_first(budget, account);
        }
        if (held_bytes(account) == 0) {
            is_starved =
                is_starved || budget->bytes + budget->expected_bytes + bytes > budget->bytes_max;
            account->host->starved_search = search;
        }
    }
    struct response_account *account = find_overdrawing_account(budget);
    if (account != NULL && fits_overdraft(budget, account, first_waiting(account)->bytes)) {
        return grant_first(budget, account);
    }
    budget->may_grant = false;
    return NULL;
}

struct response_reservation *response_budget_any_waiting(const struct response_budget *budget)
{
    struct response_account *account =
        NK_LIST_FIRST(struct response_account, &budget->waiting, link);
    return account != NULL ? first_waiting(account) : NULL;
}

void response_budget_release(struct response_budget *budget,
                             struct response_reservation *reservation)
{
    switch (reservation->state) {
    case RESERVATION_NONE:
        break;
    case RESERVATION_SPECULATIVE:
        budget->speculative_bytes -= reservation->bytes;
        budget->speculative_counts[reservation->op]--;
        release_expected(budget, reservation);
        break;
    case RESERVATION_SMALL:
        release_expected(budget, reservation);
        break;
    case RESERVATION_PARTIAL:
        reservation->account->partial_bytes -= reservation->bytes;
        release_expected(budget, reservation);
        break;
    case RESERVATION_WAITING:
        stop_waiting(budget, reservation);
        subtract_bytes(budget, reservation->account, 0);
        break;
    case RESERVATION_FIRM:
        subtract_bytes(budget, reservation->account, reservation->bytes);
        break;
    }
    reservation->state = RESERVATION_NONE;
}

/* ---- Charges ---- */

struct response_charge *response_budget_charge(struct response_budget *budget,
                                               const struct gateway_caller *client, size_t bytes)
{
    struct response_charge *charge = nk_alloc(sizeof *charge);
    *charge =
        (struct response_charge){.account = find_or_add_account(budget, client), .bytes = bytes};
    add_bytes(budget, charge->account, bytes);
    charge->account->charged_bytes += bytes;
    return charge;
}

bool response_budget_return(struct response_budget *budget, struct response_charge *charge)
{
    return nk_mpsc_push(&budget->returned, &charge->node);
}

void response_budget_collect(struct response_budget *budget)
{
    struct nk_mpsc_node *node =
        nk_mpsc_empty(&budget->returned) ? NULL : nk_mpsc_take_all(&budget->returned);
    while (node != NULL) {
        struct response_charge *charge = NK_CONTAINER_OF(node, struct response_charge, node);
        node = node->next;
        charge->account->charged_bytes -= charge->bytes;
        subtract_bytes(budget, charge->account, charge->bytes);
        nk_free(charge);
    }
}
