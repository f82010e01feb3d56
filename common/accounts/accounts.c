#include "common/accounts/accounts.h"

#include "common/base/alloc.h"
#include "common/base/heap.h"
#include "common/base/map.h"
#include "common/service/audit.h"
#include "common/service/mutex.h"

/* An upper bound on the memory of a connection during an ordinary TLS handshake. */
#define HANDSHAKE_BYTES_MAX ((size_t)(512 * NK_KIB))

#define BYTES               NK_RESOURCE_BYTES
#define CONNECTIONS         NK_RESOURCE_CONNECTIONS

struct group_key {
    nk_user_id user;
    uint8_t ip[16];
};

/* A root of the tree, a user or a host. Only a group without children has connections. */
struct account_group {
    struct account_group *parent;

    /* The key of a user omits the IP address. */
    struct group_key key;
    size_t key_size;

    /* The number of children, connections and shared charges. */
    size_t ref_count;
    size_t held[NK_RESOURCE_COUNT];

    /* The children, largest first, and this group's nodes in the heaps of its parent. */
    struct nk_heap children[NK_RESOURCE_COUNT];
    struct nk_heap_node ranks[NK_RESOURCE_COUNT];

    /* The open charges, oldest first. On probation, the age of a connection is the time since its
     * last input. A user also lists its stalled charges, from all hosts. */
    struct nk_list by_age[NK_RESOURCE_COUNT];
    struct nk_list stalled[NK_RESOURCE_COUNT];

    /* The output of the charges that are not waiting, the accounts that have waiting charges, and
     * the link in nk_budget.waiting. */
    size_t output_bytes;
    struct nk_list waiting;
    struct nk_list wait_link;
};

struct nk_account {
    struct nk_budget *budget;
    struct account_group *group;
    struct nk_endpoint peer;

    /* The user of `group`. It may be read without the lock. */
    _Atomic nk_user_id user;

    /* The keyspace to which the connection is bound, or 0. It needs no lock either. */
    _Atomic uint64_t keyspace;

    /* The charge of the connection itself while it is open, and otherwise NULL. */
    struct nk_charge *connection;

    /* The number of charges that have not been closed. */
    size_t ref_count;

    /* The open charges, oldest first, and their total. */
    struct nk_list charges;
    size_t bytes;

    /* These fields are the account's parts of those of its group. */
    size_t output_bytes;
    struct nk_list waiting;
    struct nk_list wait_link;
};

struct nk_budget {
    size_t limits[NK_RESOURCE_COUNT];
    struct nk_audit *audit;
    struct nk_budget_metrics metrics;

    /* Set if a waiting charge may fit. */
    _Atomic bool may_grant;

    /* Protects the remaining fields, and all groups, accounts, charges and queues. */
    struct nk_mutex lock;
    struct account_group users;
    struct account_group probation;
    struct nk_map groups;

    /* The groups that have waiting charges. */
    struct nk_list waiting;
    struct nk_waker output_waker;
};

static size_t margin_of(const struct nk_budget *budget, enum nk_resource resource)
{
    return nk_max_size(budget->limits[resource] / NK_BUDGET_MARGIN_DIVISOR, 1);
}

/* ---- Groups ---- */

static void init_group(struct account_group *group)
{
    for (size_t i = 0; i < NK_RESOURCE_COUNT; i++) {
        nk_heap_init(&group->children[i]);
        nk_list_init(&group->by_age[i]);
        nk_list_init(&group->stalled[i]);
    }
    nk_list_init(&group->waiting);
    nk_list_init(&group->wait_link);
}

static void deinit_group(struct account_group *group)
{
    for (size_t i = 0; i < NK_RESOURCE_COUNT; i++) {
        NK_ASSERT(group->held[i] == 0);
        nk_heap_deinit(&group->children[i]);
    }
}

static struct account_group *find_or_add_child(struct nk_budget *budget,
                                               struct account_group *parent, struct group_key key,
                                               size_t key_size)
{
    struct account_group *group = nk_map_get(&budget->groups, nk_bytes_of(&key, key_size));
    if (group == NULL) {
        group = nk_alloc(sizeof *group);
        *group = (struct account_group){.parent = parent, .key = key, .key_size = key_size};
        init_group(group);
        (void)nk_map_put(&budget->groups, nk_bytes_of(&key, key_size), group);
        parent->ref_count++;
    }
    return group;
}

/* Returns a new reference to the group of a user's connections from `peer`, or to the group of the
 * whole user if `peer` is NULL. */
static struct account_group *acquire_group(struct nk_budget *budget, nk_user_id user,
                                           const struct nk_endpoint *peer)
{
    struct group_key key = {.user = user};
    struct account_group *group = user == NK_USER_ID_UNKNOWN
                                      ? &budget->probation
                                      : find_or_add_child(budget, &budget->users, key, sizeof user);
    if (peer != NULL && user <= NK_USER_ID_ANONYMOUS) {
        memcpy(key.ip, peer->ip, sizeof key.ip);
        group = find_or_add_child(budget, group, key, sizeof key);
    }
    group->ref_count++;
    return group;
}

static void release_group(struct nk_budget *budget, struct account_group *group)
{
    while (--group->ref_count == 0 && group->parent != NULL) {
        struct account_group *parent = group->parent;
        (void)nk_map_remove(&budget->groups, nk_bytes_of(&group->key, group->key_size));
        deinit_group(group);
        nk_free(group);
        group = parent;
    }
}

static bool is_on_probation(const struct account_group *group)
{
    return group->key.user == NK_USER_ID_UNKNOWN;
}

/* Returns the user that contains a group, or the host of a group on probation. */
static struct account_group *user_of(struct account_group *group)
{
    return group->parent->parent != NULL ? group->parent : group;
}

/* Ranks a group among its siblings, after those that hold as much. */
static void rank_group(struct account_group *group, enum nk_resource resource)
{
    struct nk_heap *siblings = &group->parent->children[resource];
    nk_heap_remove(siblings, &group->ranks[resource]);
    group->ranks[resource].order = UINT64_MAX - group->held[resource];
    if (group->held[resource] > 0) {
        nk_heap_push(siblings, &group->ranks[resource]);
    }
}

/* Replaces `previous` of a resource with `amount` in a group and its ancestors. */
static void change_held(struct account_group *group, enum nk_resource resource, size_t previous,
                        size_t amount)
{
    for (; group != NULL && amount != previous; group = group->parent) {
        group->held[resource] += amount - previous;
        if (group->parent != NULL) {
            rank_group(group, resource);
        }
    }
}

static struct account_group *largest_child(const struct account_group *group,
                                           enum nk_resource resource)
{
    struct nk_heap_node *rank = nk_heap_peek(&group->children[resource]);
    return rank != NULL ? NK_CONTAINER_OF(rank - resource, struct account_group, ranks) : NULL;
}

static struct account_group *largest_leaf(struct account_group *group, enum nk_resource resource)
{
    for (struct account_group *child; (child = largest_child(group, resource)) != NULL;) {
        group = child;
    }
    return group;
}

/* ---- The state of a charge ---- */

static bool is_connection(const struct nk_charge *charge)
{
    return charge->account != NULL && charge->account->connection == charge;
}

static size_t resource_count_of(const struct nk_charge *charge)
{
    return is_connection(charge) ? NK_RESOURCE_COUNT : 1;
}

/* Returns how much of a resource reclaiming the charge would free. */
static size_t weight_of(const struct nk_charge *charge, enum nk_resource resource)
{
    return resource == CONNECTIONS ? 1
           : is_connection(charge) ? charge->account->bytes
                                   : charge->bytes;
}

static void wake_waiters(struct nk_budget *budget)
{
    if (!nk_list_empty(&budget->waiting) && !atomic_exchange(&budget->may_grant, true)) {
        budget->output_waker.wake(budget->output_waker.ctx);
    }
}

static void set_bytes(struct nk_charge *charge, size_t bytes)
{
    struct nk_account *account = charge->account;
    change_held(account != NULL ? account->group : charge->group, BYTES, charge->bytes, bytes);
    if (account != NULL) {
        account->bytes += bytes - charge->bytes;
    }
    if (bytes < charge->bytes) {
        wake_waiters(charge->budget);
    }
    charge->bytes = bytes;
}

/* Replaces `previous` with `bytes` in the output that an account holds without waiting. */
static void change_active_output(struct nk_account *account, size_t previous, size_t bytes)
{
    account->output_bytes += bytes - previous;
    account->group->output_bytes += bytes - previous;
}

/* Keeps an account and its group in the lists of waiters exactly while they have waiting charges.
 * If they are added, they are served last. */
static void update_wait_links(struct nk_account *account, bool is_waiting)
{
    struct account_group *group = account->group;
    if (!is_waiting) {
        nk_list_remove(&account->wait_link);
    } else if (!nk_list_linked(&account->wait_link)) {
        nk_list_append(&group->waiting, &account->wait_link);
    }
    if (nk_list_empty(&group->waiting)) {
        nk_list_remove(&group->wait_link);
    } else if (!nk_list_linked(&group->wait_link)) {
        nk_list_append(&account->budget->waiting, &group->wait_link);
    }
}

/* Sets the output size of a charge, and stops it from waiting for memory. */
static void set_output(struct nk_charge *charge, size_t bytes)
{
    struct nk_account *account = charge->account;
    bool was_waiting = nk_list_linked(&charge->wait_link);
    if (was_waiting) {
        nk_list_remove(&charge->wait_link);
        nk_gauge_add(&charge->budget->metrics.waiting, -1);
        update_wait_links(account, !nk_list_empty(&account->waiting));
        wake_waiters(charge->budget);
    }
    change_active_output(account, was_waiting ? 0 : charge->output_bytes, bytes);
    set_bytes(charge, charge->bytes - charge->output_bytes + bytes);
    charge->output_bytes = bytes;
}

/* Lists a charge as stalled. A connection comes first, because its calls cannot free their memory
 * while its socket is blocked. */
static void link_stall(struct nk_charge *charge)
{
    struct account_group *group = user_of(charge->account->group);
    for (size_t i = 0; i < resource_count_of(charge); i++) {
        nk_list_remove(&charge->stall_links[i]);
        if (charge->is_stalled && is_connection(charge) && i == BYTES) {
            nk_list_prepend(&group->stalled[i], &charge->stall_links[i]);
        } else if (charge->is_stalled) {
            nk_list_append(&group->stalled[i], &charge->stall_links[i]);
        }
    }
}

/* Makes a charge the newest of its group. */
static void link_to_group(struct nk_charge *charge)
{
    for (size_t i = 0; i < resource_count_of(charge); i++) {
        nk_list_remove(&charge->age_links[i]);
        nk_list_append(&charge->account->group->by_age[i], &charge->age_links[i]);
    }
    link_stall(charge);
}

static void init_charge(struct nk_charge *charge, struct nk_budget *budget)
{
    *charge = (struct nk_charge){.state = NK_CHARGE_OPEN, .budget = budget};
    nk_list_init(&charge->link);
    nk_list_init(&charge->wait_link);
    for (size_t i = 0; i < NK_RESOURCE_COUNT; i++) {
        nk_list_init(&charge->age_links[i]);
        nk_list_init(&charge->stall_links[i]);
    }
}

static void add_to_account(struct nk_charge *charge, struct nk_account *account, size_t bytes,
                           struct nk_reclaim_queue *queue)
{
    init_charge(charge, account->budget);
    charge->account = account;
    charge->queue = queue;
    account->ref_count++;
    nk_list_append(&account->charges, &charge->link);
    link_to_group(charge);
    set_bytes(charge, bytes);
}

/* Removes an open charge from all totals and lists. */
static void stop_counting(struct nk_charge *charge)
{
    if (charge->account != NULL) {
        set_output(charge, 0);
    }
    set_bytes(charge, 0);
    nk_list_remove(&charge->link);
    for (size_t i = 0; i < NK_RESOURCE_COUNT; i++) {
        nk_list_remove(&charge->age_links[i]);
        nk_list_remove(&charge->stall_links[i]);
    }
    if (is_connection(charge)) {
        change_held(charge->account->group, CONNECTIONS, 1, 0);
        charge->account->connection = NULL;
    }
    charge->state = NK_CHARGE_RECLAIMED;
}

/* ---- The rule ---- */

static void audit_work(const struct nk_account *account, const char *action, const char *reason)
{
    nk_audit(account->budget->audit, &(struct nk_audit_event){.check = NK_AUDIT_LIMIT,
                                                              .address = account->peer,
                                                              .action = action,
                                                              .reason = reason});
}

/* Does nothing if the connection has been reclaimed, which already counts. */
static void count_rejection(const struct nk_account *account)
{
    if (account->connection != NULL) {
        nk_counter_add(&account->budget->metrics.rejected, 1);
        audit_work(account, "request or stream",
                   "the budget is exhausted, and no other user holds more");
    }
}

static void reclaim_charge(struct nk_charge *charge, const char *reason)
{
    struct nk_account *account = charge->account;
    bool is_whole = is_connection(charge);
    if (reason != NULL) {
        nk_counter_add(&charge->budget->metrics.reclaimed, 1);
        audit_work(account, is_whole ? "connection" : "request or stream", reason);
    }
    stop_counting(charge);
    while (is_whole && !nk_list_empty(&account->charges)) {
        stop_counting(NK_LIST_FIRST(struct nk_charge, &account->charges, link));
    }
    nk_list_append(&charge->queue->charges, &charge->link);
    atomic_store(&charge->queue->has_charges, true);
    charge->queue->waker.wake(charge->queue->waker.ctx);
}

/* Returns the charge that owns `link`, an element of `by_age`, or NULL for the head. */
static struct nk_charge *charge_by_age(struct account_group *group, enum nk_resource resource,
                                       struct nk_list *link)
{
    return link != &group->by_age[resource]
               ? NK_CONTAINER_OF(link - resource, struct nk_charge, age_links)
               : NULL;
}

/* Returns a stalled charge that does not belong to `spared`, which may be NULL. */
static struct nk_charge *find_stalled(struct account_group *group, enum nk_resource resource,
                                      const struct nk_account *spared)
{
    struct nk_list *head = &group->stalled[resource];
    for (struct nk_list *link = head->next; link != head; link = link->next) {
        struct nk_charge *charge = NK_CONTAINER_OF(link - resource, struct nk_charge, stall_links);
        if (charge->account != spared) {
            return charge;
        }
    }
    return NULL;
}

/* Returns a stalled charge of a user, or else the newest charge of the user or its largest host.
 * Returns NULL if the group has only shared memory. */
static struct nk_charge *first_to_reclaim(struct account_group *group, enum nk_resource resource)
{
    struct nk_charge *stalled = find_stalled(group, resource, NULL);
    group = largest_leaf(group, resource);
    return stalled != NULL ? stalled : charge_by_age(group, resource, group->by_age[resource].prev);
}

/* Returns the largest user, or else the largest anonymous host, if it remains at least as large as
 * its sibling that contains `group` after that sibling has gained `amount`, and it has lost
 * `shortage` or at least one charge. That charge counts as at most half of the group's size and at
 * most one margin, because one huge charge would otherwise protect the group. */
static struct account_group *find_larger(const struct nk_budget *budget,
                                         const struct account_group *group,
                                         enum nk_resource resource, size_t amount, size_t shortage)
{
    struct account_group *larger = NULL;
    for (; group->parent != NULL; group = group->parent) {
        struct account_group *largest = largest_child(group->parent, resource);
        if (largest == NULL || largest == group) {
            continue;
        }
        const struct nk_charge *victim = first_to_reclaim(largest, resource);
        size_t size = largest->held[resource];
        size_t lost_max = nk_min_size((size + 1) / 2, margin_of(budget, resource));
        size_t lost = victim != NULL ? nk_min_size(weight_of(victim, resource), lost_max) : 0;
        lost = nk_max_size(lost, shortage);
        larger = size >= group->held[resource] + amount + lost ? largest : larger;
    }
    return larger;
}

static size_t probation_limit(const struct nk_budget *budget, enum nk_resource resource)
{
    return nk_max_size(nk_subtract_or_zero(budget->limits[resource], budget->users.held[resource]),
                       margin_of(budget, resource));
}

/* Returns the connection that has waited longest for its client, at the host on probation that has
 * the most connections. Memory does not rank hosts, because a handshake in progress holds more than
 * an idle socket. The exception is a host that holds more than any handshake needs, or half of the
 * memory that probation can rely on, because a few connections could otherwise displace all
 * others. */
static struct nk_charge *first_to_reclaim_on_probation(struct nk_budget *budget,
                                                       enum nk_resource resource)
{
    struct account_group *host = largest_child(&budget->probation, resource);
    struct account_group *busiest = largest_child(&budget->probation, CONNECTIONS);
    if (busiest != NULL &&
        host->held[resource] <= nk_min_size(margin_of(budget, resource) / 2, HANDSHAKE_BYTES_MAX)) {
        host = busiest;
        resource = CONNECTIONS;
    }
    return charge_by_age(host, resource, host->by_age[resource].next);
}

/* Reclaims work on probation until `amount` fits. */
static bool make_space_on_probation(struct nk_budget *budget, enum nk_resource resource,
                                    size_t amount)
{
    size_t limit = probation_limit(budget, resource);
    while (amount <= limit && budget->probation.held[resource] + amount > limit) {
        reclaim_charge(first_to_reclaim_on_probation(budget, resource),
                       "the budget is exhausted, and the client has not authenticated");
    }
    return amount <= limit;
}

/* Returns whether `account` may take `amount` as a member of `group`, and reclaims what is
 * necessary. New work only has to replace as much as it takes, even if output exceeds the limit. */
static bool make_space(struct nk_account *account, struct account_group *group,
                       enum nk_resource resource, size_t amount)
{
    struct nk_budget *budget = account->budget;
    if (is_on_probation(group)) {
        return make_space_on_probation(budget, resource, amount);
    }
    const size_t *used = &budget->users.held[resource];
    size_t limit = nk_max_size(budget->limits[resource], *used);

    /* The larger group is chosen once. Work that reclaimed some charges and was then rejected would
     * do so again at every retry. */
    struct account_group *larger = NULL;
    while (*used + amount > limit) {
        if (larger == NULL) {
            larger = find_larger(budget, group, resource, amount, *used + amount - limit);
        }
        bool is_other_user = larger != NULL && larger->parent == &budget->users;
        struct nk_charge *victim =
            is_other_user ? NULL : find_stalled(user_of(group), resource, account);
        victim = victim == NULL && larger != NULL ? first_to_reclaim(larger, resource) : victim;
        if (victim == NULL) {
            /* If a larger group has no work left, its shared memory is about to be freed. */
            return larger != NULL;
        }
        reclaim_charge(victim, victim->is_stalled
                                   ? "the budget is exhausted, and the client has stalled"
                                   : "the budget is exhausted, and the user holds the most");
    }
    return true;
}

/* Reclaims from the largest user while memory that could not be denied exceeds the limit by two
 * margins. Within that user, the connection that has grown pays before the other connections. */
static void enforce_limit(struct nk_budget *budget, struct nk_account *grown)
{
    while (budget->users.held[BYTES] > budget->limits[BYTES] + 2 * margin_of(budget, BYTES)) {
        struct account_group *largest = largest_child(&budget->users, BYTES);
        struct nk_charge *victim = first_to_reclaim(largest, BYTES);
        if (victim == NULL) {
            return;
        }
        if (!victim->is_stalled && grown != NULL && grown->group == largest_leaf(largest, BYTES) &&
            !nk_list_empty(&grown->charges)) {
            victim = NK_CONTAINER_OF(grown->charges.prev, struct nk_charge, link);
        }
        reclaim_charge(victim, "the buffers of the user exceed the budget");
    }
}

static void lock_budget(struct nk_budget *budget)
{
    nk_mutex_lock(&budget->lock);
}

/* Takes back what probation has borrowed from the users, and publishes the totals. */
static void unlock_budget(struct nk_budget *budget)
{
    for (enum nk_resource i = 0; i < NK_RESOURCE_COUNT; i++) {
        (void)make_space_on_probation(budget, i, 0);
    }
    for (size_t i = 0; i < NK_RESOURCE_COUNT; i++) {
        size_t on_probation = budget->probation.held[i];
        nk_gauge_set(&budget->metrics.used[i], (int64_t)(budget->users.held[i] + on_probation));
        nk_gauge_set(&budget->metrics.on_probation[i], (int64_t)on_probation);
    }
    nk_mutex_unlock(&budget->lock);
}

/* Locks the budget and returns true if the charge is open. Otherwise, holds no lock. */
static bool lock_if_open(const struct nk_charge *charge)
{
    if (charge == NULL || charge->budget == NULL) {
        return false;
    }
    lock_budget(charge->budget);
    if (charge->state != NK_CHARGE_OPEN) {
        nk_mutex_unlock(&charge->budget->lock);
        return false;
    }
    return true;
}

/* ---- The budget ---- */

struct nk_budget *nk_budget_new(size_t bytes_max, size_t connections_max, struct nk_audit *audit)
{
    NK_ASSERT(bytes_max > 0 && connections_max > 0);
    struct nk_budget *budget = nk_alloc(sizeof *budget);
    *budget = (struct nk_budget){
        .limits = {[BYTES] = bytes_max, [CONNECTIONS] = connections_max},
        .audit = audit,
    };
    nk_mutex_init(&budget->lock);
    init_group(&budget->users);
    init_group(&budget->probation);
    nk_map_init(&budget->groups);
    nk_list_init(&budget->waiting);
    for (size_t i = 0; i < NK_RESOURCE_COUNT; i++) {
        nk_gauge_set(&budget->metrics.limit[i], (int64_t)budget->limits[i]);
    }
    return budget;
}

void nk_budget_free(struct nk_budget **budget)
{
    if (*budget == NULL) {
        return;
    }
    NK_ASSERT((*budget)->groups.count == 0);
    deinit_group(&(*budget)->users);
    deinit_group(&(*budget)->probation);
    nk_map_deinit(&(*budget)->groups);
    nk_mutex_deinit(&(*budget)->lock);
    nk_free(*budget);
    *budget = NULL;
}

size_t nk_budget_connections_max(const struct nk_budget *budget)
{
    return budget->limits[NK_RESOURCE_CONNECTIONS];
}

struct nk_budget_metrics *nk_budget_metrics(struct nk_budget *budget)
{
    return &budget->metrics;
}

void nk_reclaim_queue_init(struct nk_reclaim_queue *queue, struct nk_budget *budget,
                           struct nk_waker waker)
{
    *queue = (struct nk_reclaim_queue){.budget = budget, .waker = waker};
    nk_list_init(&queue->charges);
}

struct nk_charge *nk_reclaim_queue_take(struct nk_reclaim_queue *queue)
{
    if (!atomic_load(&queue->has_charges)) {
        return NULL;
    }
    lock_budget(queue->budget);
    struct nk_charge *charge = NK_LIST_FIRST(struct nk_charge, &queue->charges, link);
    if (charge != NULL) {
        nk_list_remove(&charge->link);
    }
    atomic_store(&queue->has_charges, !nk_list_empty(&queue->charges));
    unlock_budget(queue->budget);
    return charge;
}

/* ---- Accounts ---- */

struct nk_account *nk_account_open(struct nk_charge *charge, const struct nk_endpoint *peer,
                                   size_t bytes, struct nk_reclaim_queue *queue)
{
    struct nk_budget *budget = queue->budget;
    struct nk_account *account = NULL;
    *charge = (struct nk_charge){0};
    lock_budget(budget);
    if (make_space_on_probation(budget, BYTES, bytes) &&
        make_space_on_probation(budget, CONNECTIONS, 1)) {
        account = nk_alloc(sizeof *account);
        *account = (struct nk_account){.budget = budget,
                                       .group = acquire_group(budget, NK_USER_ID_UNKNOWN, peer),
                                       .peer = *peer,
                                       .connection = charge};
        nk_list_init(&account->charges);
        nk_list_init(&account->waiting);
        nk_list_init(&account->wait_link);
        change_held(account->group, CONNECTIONS, 0, 1);
        add_to_account(charge, account, bytes, queue);
    }
    unlock_budget(budget);
    return account;
}

/* Moves an account to `group`, and takes over the caller's reference to that group. */
static void move_account(struct nk_account *account, struct account_group *group)
{
    struct account_group *previous = account->group;
    const size_t held[NK_RESOURCE_COUNT] = {
        [BYTES] = account->bytes, [CONNECTIONS] = account->connection != NULL};
    for (enum nk_resource i = 0; i < NK_RESOURCE_COUNT; i++) {
        change_held(previous, i, held[i], 0);
        change_held(group, i, 0, held[i]);
    }
    previous->output_bytes -= account->output_bytes;
    group->output_bytes += account->output_bytes;
    update_wait_links(account, false);
    account->group = group;
    atomic_store(&account->user, group->key.user);
    update_wait_links(account, !nk_list_empty(&account->waiting));
    NK_LIST_FOR_EACH (struct nk_charge, charge, &account->charges, link) {
        link_to_group(charge);
    }
    release_group(account->budget, previous);
    wake_waiters(account->budget);
}

bool nk_account_assign(struct nk_account *account, nk_user_id user)
{
    struct nk_budget *budget = account->budget;
    bool fits = true;
    lock_budget(budget);
    nk_user_id current = account->group->key.user;
    bool has_work = account->charges.next != account->charges.prev;
    if (user != NK_USER_ID_UNKNOWN && user != current && account->connection != NULL &&
        (current == NK_USER_ID_UNKNOWN || !has_work)) {
        struct account_group *group = acquire_group(budget, user, &account->peer);
        fits = current != NK_USER_ID_UNKNOWN || (make_space(account, group, CONNECTIONS, 1) &&
                                                 make_space(account, group, BYTES, account->bytes));
        if (fits) {
            move_account(account, group);
        } else {
            release_group(budget, group);
            count_rejection(account);
        }
    }
    unlock_budget(budget);
    return fits;
}

void nk_account_record_input(struct nk_account *account)
{
    if (nk_account_user(account) != NK_USER_ID_UNKNOWN) {
        return;
    }
    lock_budget(account->budget);
    if (account->connection != NULL && is_on_probation(account->group)) {
        struct nk_list *link = &account->connection->age_links[CONNECTIONS];
        nk_list_remove(link);
        nk_list_append(&account->group->by_age[CONNECTIONS], link);
        rank_group(account->group, CONNECTIONS);
    }
    unlock_budget(account->budget);
}

nk_user_id nk_account_user(const struct nk_account *account)
{
    return atomic_load(&account->user);
}

bool nk_account_bind_keyspace(struct nk_account *account, uint64_t keyspace)
{
    uint64_t bound = 0;
    return atomic_compare_exchange_strong(&account->keyspace, &bound, keyspace) ||
           bound == keyspace;
}

void nk_account_revoke(struct nk_account *account)
{
    struct nk_budget *budget = account->budget;
    lock_budget(budget);
    if (!is_on_probation(account->group)) {
        move_account(account, acquire_group(budget, NK_USER_ID_UNKNOWN, &account->peer));
    }
    unlock_budget(budget);
}

bool nk_account_is_outweighed(const struct nk_account *account)
{
    if (account == NULL) {
        return false;
    }
    lock_budget(account->budget);
    bool is_outweighed = find_larger(account->budget, account->group, BYTES, 0, 0) != NULL;
    unlock_budget(account->budget);
    return is_outweighed;
}

/* ---- Charges ---- */

bool nk_charge_open(struct nk_charge *charge, struct nk_account *account, size_t bytes,
                    struct nk_reclaim_queue *queue)
{
    struct nk_budget *budget = account->budget;
    lock_budget(budget);

    /* On probation, making space can reclaim the connection itself. */
    bool fits = account->connection != NULL && make_space(account, account->group, BYTES, bytes) &&
                account->connection != NULL;
    if (fits) {
        add_to_account(charge, account, bytes, queue);
    } else {
        *charge = (struct nk_charge){0};
        count_rejection(account);
    }
    unlock_budget(budget);
    return fits;
}

void nk_charge_open_shared(struct nk_charge *charge, struct nk_budget *budget, nk_user_id user)
{
    lock_budget(budget);
    init_charge(charge, budget);
    charge->group = acquire_group(budget, nk_max_u64(user, NK_USER_ID_ANONYMOUS), NULL);
    unlock_budget(budget);
}

void nk_charge_close(struct nk_charge *charge)
{
    struct nk_budget *budget = charge != NULL ? charge->budget : NULL;
    if (budget == NULL) {
        return;
    }
    lock_budget(budget);
    if (charge->state == NK_CHARGE_OPEN) {
        stop_counting(charge);
    }
    if (charge->state == NK_CHARGE_RECLAIMED) {
        struct nk_account *account = charge->account;
        nk_list_remove(&charge->link);
        charge->state = NK_CHARGE_CLOSED;
        if (account == NULL) {
            release_group(budget, charge->group);
        } else if (--account->ref_count == 0) {
            release_group(budget, account->group);
            nk_free(account);
        }
    }
    unlock_budget(budget);
}

bool nk_charge_grow(struct nk_charge *charge, size_t bytes)
{
    if (!lock_if_open(charge)) {
        return charge == NULL;
    }
    bool fits = make_space(charge->account, charge->account->group, BYTES, bytes) &&
                charge->state == NK_CHARGE_OPEN;
    if (fits) {
        set_bytes(charge, charge->bytes + bytes);
    } else {
        count_rejection(charge->account);
    }
    unlock_budget(charge->budget);
    return fits;
}

void nk_charge_add(struct nk_charge *charge, size_t bytes)
{
    if (lock_if_open(charge)) {
        set_bytes(charge, charge->bytes + bytes);
        enforce_limit(charge->budget, charge->account);
        unlock_budget(charge->budget);
    }
}

void nk_charge_remove(struct nk_charge *charge, size_t bytes)
{
    if (lock_if_open(charge)) {
        NK_ASSERT(bytes <= charge->bytes - charge->output_bytes);
        set_bytes(charge, charge->bytes - bytes);
        unlock_budget(charge->budget);
    }
}

void nk_charge_set_stall(struct nk_charge *charge, uint64_t duration_us)
{
    /* Only the calling thread writes `is_stalled`, so it can read the field without the lock. */
    bool is_stalled = duration_us >= NK_STALLED_US;
    if (duration_us >= NK_STALL_TIMEOUT_US) {
        nk_charge_reclaim(charge, "the client has stalled for 30 seconds");
    } else if (charge != NULL && is_stalled != charge->is_stalled && lock_if_open(charge)) {
        charge->is_stalled = is_stalled;
        link_stall(charge);
        wake_waiters(charge->budget);
        unlock_budget(charge->budget);
    }
}

void nk_charge_reclaim(struct nk_charge *charge, const char *reason)
{
    if (lock_if_open(charge)) {
        reclaim_charge(charge, reason);
        unlock_budget(charge->budget);
    }
}

/* ---- Output ---- */

void nk_charge_set_output(struct nk_charge *charge, size_t bytes)
{
    if (lock_if_open(charge)) {
        bool has_grown = bytes > charge->output_bytes;
        set_output(charge, bytes);
        if (has_grown) {
            enforce_limit(charge->budget, charge->account);
        }
        unlock_budget(charge->budget);
    }
}

size_t nk_charge_speculate(struct nk_charge *charge, size_t bytes_max)
{
    if (!lock_if_open(charge)) {
        return 0;
    }
    struct nk_budget *budget = charge->budget;
    size_t spare = nk_subtract_or_zero(budget->limits[BYTES] / 2, budget->users.held[BYTES]);
    spare = nk_min_size(
        spare, nk_subtract_or_zero(NK_OUTPUT_WINDOW_BYTES, 2 * charge->account->output_bytes));
    size_t bytes = nk_min_size(bytes_max, spare / NK_BUDGET_MARGIN_DIVISOR);
    set_output(charge, charge->output_bytes + bytes);
    unlock_budget(budget);
    return bytes;
}

void nk_charge_await_output(struct nk_charge *charge, size_t bytes, void *waiter,
                            struct nk_waker waker)
{
    if (!lock_if_open(charge)) {
        return;
    }
    struct nk_budget *budget = charge->budget;
    NK_ASSERT(!nk_list_linked(&charge->wait_link));
    charge->wanted_bytes = bytes;
    charge->waiter = waiter;
    change_active_output(charge->account, charge->output_bytes, 0);
    nk_list_append(&charge->account->waiting, &charge->wait_link);
    update_wait_links(charge->account, true);
    nk_gauge_add(&budget->metrics.waiting, 1);
    budget->output_waker = waker;
    wake_waiters(budget);
    unlock_budget(budget);
}

/* Returns whether `bytes` more of output leave as much free as the account and its group hold. */
static bool leaves_enough_free(const struct nk_account *account, size_t bytes)
{
    const struct nk_budget *budget = account->budget;
    return budget->users.held[BYTES] + bytes + account->output_bytes +
               account->group->output_bytes <=
           budget->limits[BYTES];
}

/* Reclaims one stalled charge that holds output of the account's group, if there is any. */
static bool reclaim_stalled_output(const struct nk_account *account)
{
    NK_LIST_FOR_EACH (struct nk_charge, charge, &user_of(account->group)->stalled[BYTES],
                      stall_links[BYTES]) {
        if (charge->account->group == account->group && charge->account != account &&
            (is_connection(charge) ? charge->account->output_bytes : charge->output_bytes) > 0) {
            reclaim_charge(charge, "the budget is exhausted, and the client has stalled");
            return true;
        }
    }
    return false;
}

/* Returns whether an account may add `bytes` to its output. A group without output may exceed the
 * limit, because waiting requests can fill the budget, and would then wait for each other. Nothing
 * has to remain free while another group is larger. */
static bool make_space_for_output(struct nk_account *account, size_t bytes)
{
    struct nk_budget *budget = account->budget;
    if (is_on_probation(account->group)) {
        return budget->probation.held[BYTES] + bytes <= probation_limit(budget, BYTES);
    }
    if (account->output_bytes > 0 && account->output_bytes + bytes > NK_OUTPUT_WINDOW_BYTES) {
        return false;
    }
    while (account->output_bytes == 0 && !leaves_enough_free(account, bytes) &&
           reclaim_stalled_output(account)) {
    }
    size_t used = budget->users.held[BYTES];
    size_t limit = budget->limits[BYTES];
    return leaves_enough_free(account, bytes) ||
           (account->group->output_bytes == 0 && used <= limit + margin_of(budget, BYTES)) ||
           ((used + bytes > limit ||
             find_larger(budget, account->group, BYTES, bytes, 0) != NULL) &&
            make_space(account, account->group, BYTES, bytes));
}

/* Returns the first waiting charge of a group that fits, or NULL. No connection overtakes one that
 * has no output, because smaller responses would otherwise take each byte as it became free. */
static struct nk_charge *find_grantable(struct account_group *group)
{
    NK_LIST_FOR_EACH (struct nk_account, account, &group->waiting, wait_link) {
        struct nk_charge *charge = NK_LIST_FIRST(struct nk_charge, &account->waiting, wait_link);
        if (make_space_for_output(account, charge->wanted_bytes)) {
            return charge;
        }
        if (account->output_bytes == 0) {
            break;
        }
    }
    return NULL;
}

void *nk_budget_grant_output(struct nk_budget *budget)
{
    if (!atomic_load(&budget->may_grant)) {
        return NULL;
    }
    lock_budget(budget);
    struct nk_charge *charge = NULL;
    NK_LIST_FOR_EACH (struct account_group, group, &budget->waiting, wait_link) {
        if ((charge = find_grantable(group)) != NULL) {
            break;
        }
    }
    void *waiter = NULL;
    if (charge != NULL) {
        /* Removing the links makes set_output add them again at the end. */
        nk_list_remove(&charge->account->wait_link);
        nk_list_remove(&charge->account->group->wait_link);
        set_output(charge, charge->output_bytes + charge->wanted_bytes);
        waiter = charge->waiter;
    }
    atomic_store(&budget->may_grant, waiter != NULL);
    unlock_budget(budget);
    return waiter;
}

bool nk_charge_may_add_output(struct nk_charge *charge, size_t shared_bytes, bool is_first)
{
    struct nk_budget *budget = charge != NULL ? charge->budget : NULL;
    if (budget == NULL ||
        (size_t)nk_gauge_get(&budget->metrics.used[BYTES]) + shared_bytes < budget->limits[BYTES]) {
        return true;
    }
    if (!lock_if_open(charge)) {
        return false;
    }
    struct nk_account *account = charge->account;
    size_t used = budget->users.held[BYTES];

    /* Hosts are not compared, because the shared memory of anonymous clients belongs to no host. A
     * host could otherwise fill it at the expense of a host that merely has more connections. */
    const struct account_group *larger = find_larger(account->budget, account->group, BYTES, 0, 0);
    bool fits = used + shared_bytes < budget->limits[BYTES] ||
                (larger != NULL && larger->parent == &budget->users) ||
                (is_first && used < budget->limits[BYTES] + margin_of(budget, BYTES));
    struct nk_charge *stalled =
        !fits && is_first ? find_stalled(user_of(account->group), BYTES, account) : NULL;
    if (stalled != NULL) {
        reclaim_charge(stalled, "the budget is exhausted, and the client has stalled");
        fits = true;
    }
    unlock_budget(budget);
    return fits;
}
