#pragma once

/* Decides whether a request starts, waits or is rejected, for a frontend whose connections carry
 * many concurrent requests. README.md ("Admission control") explains the rules.
 *
 * This module performs no I/O and is not thread-safe. Times are microseconds on the monotonic
 * clock. */

#include "common/base/map.h"
#include "services/gateway/request/request.h"

/* The total cost of the batches and scans that one connection may run concurrently. A batch costs
 * one unit per incomplete operation. The cost of a scan falls as its shards respond, and a scan of
 * a single shard costs nothing, like a get. */
#define ADMISSION_WINDOW      ((size_t)2048)
#define ADMISSION_SCAN_COST   ((size_t)64)

/* The shortest interval between two passes over the progress of the batches and scans. */
#define ADMISSION_REFRESH_US  ((uint64_t)NK_US_PER_MS)

/* The last eighth of the gateway's capacity is reserved for connections whose requests in progress,
 * including the new request, occupy at most this many units. A request occupies its cost, but at
 * least one unit. The last eighth of the calls is reserved in the same way. A light user
 * (share.h) may use both reserves on any connection. */
#define ADMISSION_LIGHT_UNITS ((size_t)32)

/* A new request's deadline is checked only if this many requests of its operation are running.
 * With fewer requests, rejections would hardly reduce the load. Operations are counted separately
 * because only admitted requests can lower an operation's average latency after a stall. */
#define ADMISSION_BUSY_COUNT  ((size_t)32)

enum gateway_admission_decision {
    ADMISSION_START,

    /* The request is unlikely to complete before its deadline. */
    ADMISSION_REJECT_DEADLINE,

    /* The request would raise the connection's requests above half of `bytes_max`. */
    ADMISSION_REJECT_BYTES,

    /* The remaining capacity is reserved for light connections, or the request would have to wait
     * while the gateway holds `bytes_max` of requests. */
    ADMISSION_REJECT_CAPACITY,
};

enum gateway_admission_state {
    /* The request was rejected or has finished. */
    ADMISSION_RELEASED,
    ADMISSION_WAITING,
    ADMISSION_RUNNING,

    /* The request has completed, but occupies a call until its response has been sent. */
    ADMISSION_SENDING,
};

/* The admission state of one request. The caller owns the ticket and may read `state`. */
struct gateway_admission_ticket {
    enum gateway_admission_state state;
    struct admission_connection *connection;

    /* The link in the connection's waiting tickets, or in admission->progressing. */
    struct nk_list link;
    const struct gateway_request *request;
    enum gateway_op op;
    nk_share_user user;

    /* The cost of the whole request, and the part of it that is still charged. */
    size_t total_cost;
    size_t cost;
    size_t bytes;
    uint64_t deadline_us;
    uint64_t started_us;
};

/* Receives the decision for a ticket. It must not call the functions of this module. */
typedef void gateway_admission_callback(struct gateway_admission_ticket *ticket,
                                        enum gateway_admission_decision decision);

struct gateway_admission_limits {
    /* The number of requests and batch operations that the gateway can have in flight. */
    size_t units_max;

    /* The number of tickets that have not been released, and the total size of the running and
     * waiting requests. */
    size_t calls_max;
    size_t bytes_max;
};

struct gateway_admission {
    /* The number of tickets in each state. The caller may read these three fields. */
    size_t running_count;
    size_t waiting_count;
    size_t sending_count;
    gateway_admission_callback *decided;
    struct gateway_admission_limits limits;

    /* The running tickets that have a cost, and when their progress was last read. */
    struct nk_list progressing;
    uint64_t refreshed_us;

    /* The units of the running tickets, and the size of all running and waiting requests. */
    size_t running_units;
    size_t bytes;

    /* The units of each user. A ticket that is waiting or sending counts as one unit. */
    struct nk_shares shares;

    /* Maps the address of each recently active client to a struct admission_connection. */
    struct nk_map connections;

    /* The sum of the connections' numbers of recent requests, and the sum of their squares. */
    size_t arrival_count;
    size_t arrival_squares;

    /* The number of running tickets, indexed by enum gateway_op. */
    size_t running_by_op[GATEWAY_OP_END];

    /* The moving average of the latency of successful requests, indexed by enum gateway_op. */
    uint64_t latency_us[GATEWAY_OP_END];
};

void gateway_admission_init(struct gateway_admission *admission,
                            struct gateway_admission_limits limits,
                            gateway_admission_callback *decided);

/* Frees the module's memory. All tickets must have been released. */
void gateway_admission_deinit(struct gateway_admission *admission);

/* Initializes `ticket` for a request that has not been submitted or validated. The callback runs
 * during this call or, if the ticket has to wait, during a later call of this module. Neither the
 * ticket nor the request may move until the ticket has been released. */
void gateway_admission_request(struct gateway_admission *admission,
                               struct gateway_admission_ticket *ticket,
                               const struct gateway_request *request, uint64_t now_us);

/* Releases a ticket, and decides on the tickets that were waiting for it.
 * `err` is the result of the request. Does nothing if the ticket has already been released. */
void gateway_admission_release(struct gateway_admission *admission,
                               struct gateway_admission_ticket *ticket, enum nk_err err,
                               uint64_t now_us);

/* Releases everything that a running ticket holds except its call, which a client could otherwise
 * keep without a limit by not reading the response. The ticket must still be released. */
void gateway_admission_begin_send(struct gateway_admission *admission,
                                  struct gateway_admission_ticket *ticket, enum nk_err err,
                                  uint64_t now_us);

/* Releases the cost of the work that the running batches and scans have completed, and decides on
 * the tickets that were waiting for it. The event loop does not announce that progress, so call
 * this function every ADMISSION_REFRESH_US while any ticket is waiting. */
void gateway_admission_refresh(struct gateway_admission *admission, uint64_t now_us);
