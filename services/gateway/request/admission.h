#pragma once

/* Decides whether a request starts, waits or is rejected, for a frontend whose connections carry
 * many concurrent requests. README.md ("Admission control") explains the rules.
 *
 * This module performs no I/O and is not thread-safe. Times are microseconds on the monotonic
 * clock. */

#include "common/base/map.h"
#include "services/gateway/request/request.h"

/* The total cost of the batches and scans that one connection may run concurrently. A batch costs
 * one unit per operation. */
#define ADMISSION_WINDOW               ((size_t)2048)
#define ADMISSION_SCAN_COST            ((size_t)64)

/* The total size of the running and waiting requests of one connection. */
#define ADMISSION_CONNECTION_BYTES_MAX (NK_GATEWAY_INFLIGHT_BYTES_MAX / 2)

/* The last eighth of the gateway's capacity is reserved for connections whose requests in progress,
 * including the new request, occupy at most this many units. A request occupies its cost, but at
 * least one unit. */
#define ADMISSION_LIGHT_UNITS          ((size_t)32)

/* A new request's deadline is checked only if this many requests of its operation are running.
 * With fewer requests, rejections would hardly reduce the load. Operations are counted separately
 * because only admitted requests can lower an operation's average latency after a stall. */
#define ADMISSION_BUSY_COUNT           ((size_t)32)

enum gateway_admission_decision {
    ADMISSION_START,

    /* The request is unlikely to complete before its deadline. */
    ADMISSION_REJECT_DEADLINE,

    /* The request would exceed ADMISSION_CONNECTION_BYTES_MAX. */
    ADMISSION_REJECT_BYTES,

    /* The remaining capacity is reserved for light connections, or the request would have to wait
     * while the gateway holds NK_GATEWAY_INFLIGHT_BYTES_MAX of requests. */
    ADMISSION_REJECT_CAPACITY,
};

enum gateway_admission_state {
    /* The request was rejected or has finished. */
    ADMISSION_RELEASED,
    ADMISSION_WAITING,
    ADMISSION_RUNNING,
};

/* The admission state of one request. The caller owns the ticket and may read `state`. */
struct gateway_admission_ticket {
    enum gateway_admission_state state;
    struct admission_connection *connection;
    struct nk_list link;
    enum gateway_op op;
    size_t cost;
    size_t bytes;
    uint64_t deadline_us;
    uint64_t started_us;
};

/* Receives the decision for a ticket. It must not call the functions of this module. */
typedef void gateway_admission_callback(struct gateway_admission_ticket *ticket,
                                        enum gateway_admission_decision decision);

struct gateway_admission {
    /* The number of tickets in each state. The caller may read these two fields. */
    size_t running_count;
    size_t waiting_count;
    gateway_admission_callback *decided;
    size_t capacity;

    /* The units of the running tickets, and the size of all running and waiting requests. */
    size_t running_units;
    size_t bytes;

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

/* Initializes the module. `capacity` is the number of requests and batch operations that the
 * gateway can have in flight. */
void gateway_admission_init(struct gateway_admission *admission, size_t capacity,
                            gateway_admission_callback *decided);

/* Frees the module's memory. All tickets must have been released. */
void gateway_admission_deinit(struct gateway_admission *admission);

/* Initializes `ticket` for a request that has not been submitted or validated. The callback runs
 * during this call or, if the ticket has to wait, during a later gateway_admission_release. The
 * ticket must not move until it has been released. */
void gateway_admission_request(struct gateway_admission *admission,
                               struct gateway_admission_ticket *ticket,
                               const struct gateway_request *request, uint64_t now_us);

/* Releases a running or waiting ticket, and decides on the tickets that were waiting for it.
 * `err` is the result of the request. Does nothing if the ticket has already been released. */
void gateway_admission_release(struct gateway_admission *admission,
                               struct gateway_admission_ticket *ticket, enum nk_err err,
                               uint64_t now_us);
