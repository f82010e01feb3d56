/* The limit of a connection is the dynamic threshold of Choudhury and Hahne, "Dynamic Queue Length
 * Thresholds for Shared-Memory Packet Switches", 1998. */

#include "services/gateway/request/response_budget.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* The speculative reservations may use this fraction of the budget. The reads of each operation
 * divide the same fraction of that part equally among themselves. */
#define SPECULATIVE_DIVISOR 4

struct response_host {
    struct nk_host base;
    size_t bytes;

    /* The last search in which one of the host's connections was waiting for the host's limit. */
    uint64_t starved_search;
};

/* The state of a connection. It exists while the connection holds or awaits memory. */
struct response_account {
    struct nk_endpoint client;
    struct response_host *host;
    size_t bytes;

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
        .bytes_max = total_bytes - total_bytes / SPECULATIVE_DIVISOR,
        .speculative_bytes_max = total_bytes / SPECULATIVE_DIVISOR,
    };
    nk_map_init(&budget->accounts);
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
    nk_host_table_deinit(&budget->hosts);
}

/* ---- Accounts ---- */

static struct response_account *find_account(const struct response_budget *budget,
                                             const struct nk_endpoint *client)
{
    return budget->accounts.count > 0
               ? nk_map_get(&budget->accounts, nk_bytes_of(client, sizeof *client))
               : NULL;
}

static struct response_account *find_or_add_account(struct response_budget *budget,
                                                    const struct nk_endpoint *client)
{
    struct response_account *account = find_account(budget, client);
    if (account == NULL) {
        account = nk_alloc_zero(1, sizeof *account);
        account->client = *client;
        account->host = nk_host_table_acquire(&budget->hosts, client);
        nk_heap_init(&account->waiting);
        nk_list_init(&account->link);
        (void)nk_map_put(&budget->accounts, nk_bytes_of(client, sizeof *client), account);
    }
    return account;
}

static void add_bytes(struct response_budget *budget, struct response_account *account,
                      size_t bytes)
{
    account->bytes += bytes;
    account->host->bytes += bytes;
    budget->bytes += bytes;
}

/* Subtracts `bytes` from an account, and frees the account if it has become idle. */
static void subtract_bytes(struct response_budget *budget, struct response_account *account,
                           size_t bytes)
{
    account->bytes -= bytes;
    account->host->bytes -= bytes;
    budget->bytes -= bytes;
    budget->may_grant = budget->waiting_count > 0;
    if (account->bytes == 0 && account->waiting.count == 0) {
        nk_heap_deinit(&account->waiting);
        nk_host_table_release(&budget->hosts, &account->client);
        (void)nk_map_remove(&budget->accounts,
                            nk_bytes_of(&account->client, sizeof account->client));
        nk_free(account);
    }
}

/* Returns whether a connection that holds `held_bytes` may reserve another `bytes`. */
static bool fits(const struct response_budget *budget, const struct nk_endpoint *client,
                 size_t held_bytes, size_t bytes)
{
    size_t needed_bytes = held_bytes + bytes;
    if (budget->bytes + needed_bytes <= budget->bytes_max / 2) {
        return true;
    }
    if (budget->bytes + needed_bytes > budget->bytes_max) {
        return false;
    }
    const struct response_host *host = nk_host_table_find(&budget->hosts, client);
    return host == NULL || host->bytes == 0 || nk_endpoint_is_localhost(client) ||
           host->bytes + needed_bytes <= budget->bytes_max / 2;
}

bool response_budget_has_space(const struct response_budget *budget,
                               const struct nk_endpoint *client, size_t bytes)
{
    const struct response_account *account = find_account(budget, client);
    if (account == NULL) {
        return fits(budget, client, 0, bytes);
    }
    return account->waiting.count == 0 && fits(budget, client, account->bytes, bytes);
}

bool response_budget_is_overdrawn(const struct response_budget *budget,
                                  const struct nk_endpoint *client)
{
    return budget->bytes > budget->bytes_max + budget->speculative_bytes_max &&
           find_account(budget, client) != NULL;
}

/* ---- Reservations ---- */

bool response_budget_speculate(struct response_budget *budget,
                               struct response_reservation *reservation,
                               const struct nk_endpoint *client, enum gateway_op op,
                               size_t wanted_bytes)
{
    NK_ASSERT(reservation->state == RESERVATION_NONE);
    size_t share_bytes =
        budget->speculative_bytes_max / SPECULATIVE_DIVISOR / (budget->speculative_counts[op] + 1);
    size_t free_bytes = budget->speculative_bytes_max - budget->speculative_bytes;
    size_t bytes = nk_min_size(wanted_bytes, nk_min_size(share_bytes, free_bytes / 2));
    if (bytes <= RESPONSE_SMALL_BYTES || !response_budget_has_space(budget, client, bytes)) {
        return false;
    }
    reservation->state = RESERVATION_SPECULATIVE;
    reservation->op = op;
    reservation->bytes = bytes;
    budget->speculative_bytes += bytes;
    budget->speculative_counts[op]++;
    return true;
}

void response_budget_wait(struct response_budget *budget, struct response_reservation *reservation,
                          const struct nk_endpoint *client, size_t bytes, uint64_t order)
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
        struct response_reservation *reservation = first_waiting(account);
        if (fits(budget, &account->client, account->bytes, reservation->bytes)) {
            nk_list_remove(&account->link);
            nk_list_append(&budget->waiting, &account->link);
            stop_waiting(budget, reservation);
            reservation->state = RESERVATION_FIRM;
            add_bytes(budget, account, reservation->bytes);
            return reservation;
        }
        if (account->bytes == 0) {
            is_starved = is_starved || budget->bytes + reservation->bytes > budget->bytes_max;
            account->host->starved_search = search;
        }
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
                                               const struct nk_endpoint *client, size_t bytes)
{
    struct response_charge *charge = nk_alloc(sizeof *charge);
    *charge =
        (struct response_charge){.account = find_or_add_account(budget, client), .bytes = bytes};
    add_bytes(budget, charge->account, bytes);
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
        subtract_bytes(budget, charge->account, charge->bytes);
        nk_free(charge);
    }
}
