#pragma once

/* Decides from which connections a worker reads during an overload. The gateway's README
 * ("Admission control") explains the reasons for the two rules:
 *
 *   - Connections that keep delivering bursts of calls take turns, so that other connections do not
 *     wait for all of them. This resembles the priority of sparse flows in FQ-CoDel (RFC 8290).
 *   - A connection is paused if most of its calls are *wasted*, which means that admission control
 *     rejects them or the client cancels them. A pause ends with a *drain*, during which the worker
 *     reads the socket's backlog in small chunks. If the backlog is too long, the connection is
 *     closed.
 *
 * This module performs no I/O and is not thread-safe. Times are microseconds on the monotonic
 * clock. */

#include "common/base/list.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "common/env/meter.h"

/* A connection that delivers this many complete requests between two ticks has to wait for its next
 * turn. Incomplete requests do not count, because they cause no event that would lead to a tick. */
#define READ_SCHEDULER_BURST_CALLS          ((size_t)128)

/* Calls are counted in periods of this length. An ordinary turn lasts at most one period. */
#define READ_SCHEDULER_PERIOD_US            (100 * NK_US_PER_MS)

/* The gateway is *overloaded* for READ_SCHEDULER_PERIOD_US after any wasted call that leaves
 * scheduler.wasted_count at or above this value. Pauses begin only in this state. */
#define READ_SCHEDULER_TOTAL_WASTED_MIN     ((size_t)256)

/* A period is *wasteful* for a connection if it wasted at least this many calls, and they were more
 * than half of its calls. */
#define READ_SCHEDULER_WASTED_MIN           ((size_t)32)

/* A connection is paused after a random number of wasteful periods in this range, or as soon as
 * cancellations alone make a period wasteful. A period that is not wasteful restarts the count. The
 * number is random because pausing some of the connections may allow the others to catch up. */
#define READ_SCHEDULER_WASTEFUL_PERIODS_MIN 3
#define READ_SCHEDULER_WASTEFUL_PERIODS_MAX 6

/* A connection is *catching up* if its rejected calls have on average this much more time left than
 * in the previous period, for which the average is 0 if no call was rejected. Such a period does
 * not count toward a pause. */
#define READ_SCHEDULER_PROGRESS_US          (5 * NK_US_PER_MS)

/* A connection's wasteful periods and backoff are forgotten if it is idle for this long. */
#define READ_SCHEDULER_IDLE_US              NK_US_PER_SEC

/* A pause lasts between half of the backoff and the whole backoff. The backoff doubles with each
 * pause and is halved by each period that is not wasteful. */
#define READ_SCHEDULER_BACKOFF_US_MIN       (500 * NK_US_PER_MS)
#define READ_SCHEDULER_BACKOFF_US_MAX       (1500 * NK_US_PER_MS)

/* If the gateway is overloaded when a pause would end, the pause is extended by between half of
 * the backoff and the whole backoff, up to this many times. */
#define READ_SCHEDULER_EXTENSIONS_MAX       2

/* The number of bytes that may be read from a draining connection between two ticks. This
 * corresponds to at most a few hundred canceled calls. */
#define READ_SCHEDULER_DRAIN_BYTES          ((size_t)(8 * NK_KIB))

/* A drain is cut short after this many reads or canceled calls. With the default flow control
 * window, a client normally reaches these limits only if it keeps replacing canceled calls during
 * the pause. */
#define READ_SCHEDULER_DRAIN_READS_MAX      64
#define READ_SCHEDULER_DRAIN_CANCELED_MAX   ((size_t)2048)

/* A drain that is cut short closes the connection if at least this many calls were canceled, and
 * they were more than half of the drained calls. The minimum protects a client whose backlog
 * consists of a few canceled calls and a large live request. */
#define READ_SCHEDULER_CLOSE_CANCELED_MIN   ((size_t)512)

/* A drain also ends if nothing has been read for a period and for this many ticks. Time alone is
 * not sufficient, because a slow machine can need more than a period to process one read. */
#define READ_SCHEDULER_DRAIN_IDLE_TICKS     16

enum read_scheduler_mode {
    READ_SCHEDULER_READING,

    /* The connection is paused or waiting for its turn. Responses are still sent, up to the flow
     * control window that the client has already granted. */
    READ_SCHEDULER_BLOCKED,

    /* The worker is reading the requests that expired in the socket during a pause. The socket is
     * corked, because the flow control update would make the client send its next requests, and
     * they would also expire while gRPC processes the cancellations. Corking delays output by at
     * most 200 ms, and only until the output fills a TCP segment. */
    READ_SCHEDULER_DRAINING,

    /* The backlog was too long to drain, so the caller must close the connection. */
    READ_SCHEDULER_CLOSING,
};

/* The numbers of calls that one read from a connection has opened, completed and canceled. */
struct read_scheduler_read {
    size_t opened;
    size_t complete;
    size_t canceled;
};

/* The numbers of calls on one connection during one period. */
struct read_scheduler_calls {
    size_t opened;

    /* The calls that admission control rejected, and the total time until their deadlines. */
    size_t rejected;
    uint64_t remaining_us;

    /* The calls that the client canceled before the response had begun. */
    size_t canceled;
};

/* The state of one connection. The caller owns the struct and may read `mode`. */
struct read_scheduler_connection {
    enum read_scheduler_mode mode;

    /* The link in scheduler.queue. */
    struct nk_list link;

    /* The end of the pause, or 0 if the connection is not paused. */
    uint64_t pause_end_us;
    uint64_t backoff_us;
    unsigned extension_count;

    /* The tick count at the last read, and the number of complete requests since that tick. */
    uint64_t read_tick;
    size_t burst_count;

    /* The end of the current period, and the calls that have been recorded during it. */
    uint64_t period_end_us;
    struct read_scheduler_calls calls;

    /* The average remaining time of the calls that were rejected in the previous period. */
    uint64_t previous_remaining_us;

    /* The number of further wasteful periods after which the connection is paused. */
    unsigned periods_until_pause;
};

/* Applies a connection's mode to its socket, which closes the connection in READ_SCHEDULER_CLOSING.
 * Returns the number of unread bytes in the socket. It must not call the functions of this
 * module. */
typedef size_t read_scheduler_callback(struct read_scheduler_connection *connection);

/* The numbers of pauses and turns. The schedulers of several threads may share them. */
struct read_scheduler_metrics {
    struct nk_counter pauses;
    struct nk_counter turns;
};

struct read_scheduler {
    struct read_scheduler_metrics *metrics;
    read_scheduler_callback *update_socket;
    struct nk_prng prng;
    uint64_t tick_count;

    /* The connections that are paused or need another turn, in order of arrival. */
    struct nk_list queue;

    /* The connection that was unblocked last, or NULL if its turn is over. An ordinary turn ends
     * at the first tick at or after `turn_end_us`. Each read of a drain advances that time, and the
     * drain continues after it until READ_SCHEDULER_DRAIN_IDLE_TICKS have passed without a read. */
    struct read_scheduler_connection *turn;
    uint64_t turn_end_us;

    /* The number of reads in the current drain, the number of ticks since its last read, and the
     * bytes that were unread at the last tick. */
    unsigned drain_read_count;
    unsigned drain_idle_ticks;
    size_t drain_unread_bytes;

    /* The earliest time at which another pause can end. A drain that has read any data is
     * followed by a period without drains, because processing the expired calls of several
     * connections in a row would delay all other connections, including the resumed connection. */
    uint64_t next_resume_us;

    /* The number of calls that all connections have wasted, which is halved in each period. */
    size_t wasted_count;
    uint64_t period;
    uint64_t overloaded_until_us;
};

/* `seed` must differ between gateways, so that they do not resume their connections together. */
void read_scheduler_init(struct read_scheduler *scheduler, read_scheduler_callback *update_socket,
                         struct read_scheduler_metrics *metrics, uint64_t seed);

/* Initializes a connection, which must not move until it has been removed. */
void read_scheduler_connection_init(struct read_scheduler_connection *connection);

/* Forgets a closed connection without calling the callback. */
void read_scheduler_remove(struct read_scheduler *scheduler,
                           struct read_scheduler_connection *connection);

/* Returns the number of bytes that the next read from a connection may return. The result is 0 if
 * the connection has to wait, and SIZE_MAX if there is no limit. */
size_t read_scheduler_read_limit(const struct read_scheduler *scheduler,
                                 const struct read_scheduler_connection *connection);

/* Records a read, even one without calls. The read ends the connection's turn at the next tick,
 * unless the connection is draining. */
void read_scheduler_record_read(struct read_scheduler *scheduler,
                                struct read_scheduler_connection *connection,
                                struct read_scheduler_read read, uint64_t now_us);

/* Records that admission control has rejected a call whose deadline is `deadline_us`, which is
 * UINT64_MAX if the call has no deadline. */
void read_scheduler_record_rejection(struct read_scheduler *scheduler,
                                     struct read_scheduler_connection *connection,
                                     uint64_t deadline_us, uint64_t now_us);

/* Continues or ends the current turn, and starts the next one. Call it after each batch of gRPC
 * events. Returns the time by which it must be called again, or UINT64_MAX. */
uint64_t read_scheduler_tick(struct read_scheduler *scheduler, uint64_t now_us);
