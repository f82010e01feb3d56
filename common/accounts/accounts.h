#pragma once

/* Divides one budget of memory and connections among the clients of a process. The manual
 * (concepts/overload.md) states the policy, and README.md gives the reasons.
 *
 * Each unit of work, such as a connection, a call or a watch, holds a *charge*. A charge belongs to
 * the *account* of its connection, which belongs to a user or is on *probation*:
 *
 *   users ----- user ------------------- connection --- charge
 *         \---- anonymous user --- host --- connection --- charge
 *   probation -------------------- host --- connection --- charge
 *
 * If new work does not fit, the budget *reclaims* work of a larger account, as evictClients does in
 * Valkey. A reclaimed charge stops counting at once, and its owner must end the work promptly.
 *
 * This module has no clock, and its only I/O is the audit log. All functions are thread-safe unless
 * noted otherwise. Functions that change a charge do nothing if it is NULL, zeroed, closed or
 * reclaimed. */

#include "common/base/endpoint.h"
#include "common/base/list.h"
#include "common/base/units.h"
#include "common/env/meter.h"

/* Work counts as stalled when it has waited this long for its client without any progress, and is
 * reclaimed unconditionally after the timeout. */
#define NK_STALLED_US            NK_US_PER_SEC
#define NK_STALL_TIMEOUT_US      (30 * NK_US_PER_SEC)

/* The *margin* is this fraction of a limit. Probation may always use one margin. Output may be
 * granted until the limit on bytes is exceeded by one margin, and memory that cannot be denied by
 * two. */
#define NK_BUDGET_MARGIN_DIVISOR 16

/* The most output that one connection may reserve. More would not keep its socket any busier. */
#define NK_OUTPUT_WINDOW_BYTES   ((size_t)(32 * NK_MIB))

/* Identifies a user. The caller chooses the values for named users. The gateway passes one value
 * for all users of a keyspace, so that a tenant gains nothing from having many users. */
typedef uint64_t nk_user_id;
#define NK_USER_ID_UNKNOWN   ((nk_user_id)0)
#define NK_USER_ID_ANONYMOUS ((nk_user_id)1)

struct nk_account;
struct nk_audit;
struct nk_budget;

/* Wakes a thread. It is called on any thread under the budget's lock, so it must neither block nor
 * call this module. */
struct nk_waker {
    void (*wake)(void *ctx);
    void *ctx;
};

/* Holds the reclaimed charges of one thread until that thread takes them. The fields are
 * private. */
struct nk_reclaim_queue {
    struct nk_budget *budget;
    struct nk_waker waker;
    struct nk_list charges;
    _Atomic bool has_charges;
};

enum nk_resource { NK_RESOURCE_BYTES, NK_RESOURCE_CONNECTIONS, NK_RESOURCE_COUNT };

/* The owner embeds a charge in its work, and must not move it until it has been closed. The fields
 * are private. */
struct nk_charge {
    enum { NK_CHARGE_CLOSED, NK_CHARGE_OPEN, NK_CHARGE_RECLAIMED } state;
    struct nk_budget *budget;
    struct nk_reclaim_queue *queue;

    /* A shared charge has a group, and every other charge has an account. */
    struct nk_account *account;
    struct account_group *group;

    /* The total, and the part of it that is output. */
    size_t bytes;
    size_t output_bytes;

    /* The link in the charges of the account, or in `queue`. */
    struct nk_list link;

    /* The links in the lists of the group. Only a connection holds NK_RESOURCE_CONNECTIONS. */
    struct nk_list age_links[NK_RESOURCE_COUNT];
    struct nk_list stall_links[NK_RESOURCE_COUNT];
    bool is_stalled;

    /* The state of nk_charge_await_output. */
    struct nk_list wait_link;
    size_t wanted_bytes;
    void *waiter;
};

/* ---- The budget ---- */

struct nk_budget_metrics {
    /* These arrays are indexed by enum nk_resource. `used` includes `on_probation`. */
    struct nk_gauge limit[NK_RESOURCE_COUNT];
    struct nk_gauge used[NK_RESOURCE_COUNT];
    struct nk_gauge on_probation[NK_RESOURCE_COUNT];

    /* The number of charges that are waiting for memory for their output. */
    struct nk_gauge waiting;
    struct nk_counter rejected;
    struct nk_counter reclaimed;

    /* The number of times that a bridge has paused a connection (common/bridge/pacer.h). */
    struct nk_counter paced;
};

/* Creates a budget. Both limits must be positive. `audit` may be NULL, and is borrowed. */
struct nk_budget *nk_budget_new(size_t bytes_max, size_t connections_max, struct nk_audit *audit);

/* Frees a budget whose accounts and charges have all been closed, and sets *budget to NULL. */
void nk_budget_free(struct nk_budget **budget);

/* Returns the limit on connections with which the budget was created. */
size_t nk_budget_connections_max(const struct nk_budget *budget);

/* Returns the metrics, which are valid until the budget is freed. */
struct nk_budget_metrics *nk_budget_metrics(struct nk_budget *budget);

/* Initializes a queue, which needs no cleanup once its charges have been closed. */
void nk_reclaim_queue_init(struct nk_reclaim_queue *queue, struct nk_budget *budget,
                           struct nk_waker waker);

/* Returns the next reclaimed charge, or NULL. The caller must end its work, and then close the
 * charge. A charge that has a queue must be closed on the thread that calls this function, or
 * before that thread can know of it. */
struct nk_charge *nk_reclaim_queue_take(struct nk_reclaim_queue *queue);

/* ---- Accounts ---- */

/* Opens the account of a new connection on probation, and opens `charge` for the connection itself.
 * The account exists until all of its charges have been closed. Returns NULL, and leaves the charge
 * closed, only if `bytes` alone exceeds the limit of probation.
 *
 * Reclaiming `charge` reclaims all charges of the account, but only `charge` is queued. */
struct nk_account *nk_account_open(struct nk_charge *charge, const struct nk_endpoint *peer,
                                   size_t bytes, struct nk_reclaim_queue *queue);

/* Moves a connection to the user of its new request, unless that user is unknown or the connection
 * has work of another user. A connection that leaves probation is new work of the user.
 * Returns false if it does not fit. The connection then stays on probation. */
bool nk_account_assign(struct nk_account *account, nk_user_id user);

/* Records that the client has sent data. Among the connections of equal hosts, probation reclaims
 * the one whose client has been silent longest. */
void nk_account_record_input(struct nk_account *account);

/* Returns the user of a connection, which is unknown while it is on probation. */
nk_user_id nk_account_user(const struct nk_account *account);

/* Binds a connection to a keyspace, which a nonzero number identifies. Returns false if the
 * connection is bound to another keyspace. */
bool nk_account_bind_keyspace(struct nk_account *account, uint64_t keyspace);

/* Puts a connection back on probation, because its credentials have been revoked. */
void nk_account_revoke(struct nk_account *account);

/* Returns whether another user holds more memory than the user of this connection. Anonymous
 * clients are also compared by host. Returns false if `account` is NULL. */
bool nk_account_is_outweighed(const struct nk_account *account);

/* ---- Charges ---- */

/* Admits new work of `bytes`, which may reclaim other work. Returns false, and leaves the charge
 * closed, if the work does not fit or the connection has been reclaimed. */
bool nk_charge_open(struct nk_charge *charge, struct nk_account *account, size_t bytes,
                    struct nk_reclaim_queue *queue);

/* Opens an empty charge for memory that the work of one user shares. It is never reclaimed, so the
 * memory must be freed when that work ends. */
void nk_charge_open_shared(struct nk_charge *charge, struct nk_budget *budget, nk_user_id user);

/* Releases a charge in any state. It may then be opened again. */
void nk_charge_close(struct nk_charge *charge);

/* Adds `bytes` under the rule for new work. Returns false if they do not fit or the charge is not
 * open, which adding 0 bytes tests. Returns true if `charge` is NULL. */
bool nk_charge_grow(struct nk_charge *charge, size_t bytes);

/* Adds memory that is already in use. If the budget is then exceeded by more than two margins, the
 * largest account loses work, which may include this charge. */
void nk_charge_add(struct nk_charge *charge, size_t bytes);
void nk_charge_remove(struct nk_charge *charge, size_t bytes);

/* Reports for how long the work has waited for its client without progress, or 0 if it is not
 * waiting. Call it about twice a second, and always on the same thread. */
void nk_charge_set_stall(struct nk_charge *charge, uint64_t duration_us);

/* Reclaims a charge that has a queue. `reason` is for the audit log. It is NULL if the charge has
 * failed to grow, which already counts as a rejection. */
void nk_charge_reclaim(struct nk_charge *charge, const char *reason);

/* ---- Output ----
 *
 * A small request can have a large response, so memory for output is reserved before the output
 * exists. Output waits for memory instead of being rejected. */

/* Sets the output of a charge as nk_charge_add and nk_charge_remove would, and ends its wait. */
void nk_charge_set_output(struct nk_charge *charge, size_t bytes);

/* Adds up to `bytes_max` to the output for a response of unknown size, and returns the amount. It
 * takes only a small part of the unused first half of the budget and of the connection's window. */
size_t nk_charge_speculate(struct nk_charge *charge, size_t bytes_max);

/* Queues a charge that is not waiting yet, until nk_budget_grant_output has added `bytes` to its
 * output and returned `waiter`. `waker` is called whenever that function may succeed, and must be
 * the same for all charges of a budget. A reclaimed charge is never granted. */
void nk_charge_await_output(struct nk_charge *charge, size_t bytes, void *waiter,
                            struct nk_waker waker);

/* Grants the output of one waiting charge and returns its waiter, or returns NULL. Connections are
 * served in round-robin order, and the output of a connection and of its user or host together may
 * only be as large as what remains free (Choudhury and Hahne, "Dynamic Queue Length Thresholds for
 * Shared-Memory Packet Switches", 1998), unless another user or host holds more. */
void *nk_budget_grant_output(struct nk_budget *budget);

/* Returns whether the work of `charge` may add to `shared_bytes` of output that its user holds in a
 * shared charge. The rule is that of nk_budget_grant_output. `is_first` means that the work has no
 * unsent output, in which case it may use the margin and reclaim stalled work. Returns true if
 * `charge` is NULL or zeroed. */
bool nk_charge_may_add_output(struct nk_charge *charge, size_t shared_bytes, bool is_first);
