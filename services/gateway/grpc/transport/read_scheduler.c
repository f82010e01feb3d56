#include "services/gateway/grpc/transport/read_scheduler.h"

#include "common/base/bytes.h"

/* The interval between ticks during a turn. Reading canceled calls produces no gRPC event. */
#define TURN_TICK_US     NK_US_PER_MS

/* Longer remaining times are reduced to this value, so that their sum cannot overflow. */
#define REMAINING_US_MAX (3600 * NK_US_PER_SEC)

void read_scheduler_init(struct read_scheduler *scheduler, read_scheduler_callback *update_socket,
                         struct read_scheduler_metrics *metrics, uint64_t seed)
{
    *scheduler = (struct read_scheduler){.metrics = metrics, .update_socket = update_socket};
    nk_prng_init(&scheduler->prng, seed);
    nk_list_init(&scheduler->queue);
}

void read_scheduler_connection_init(struct read_scheduler_connection *connection)
{
    *connection = (struct read_scheduler_connection){
        .mode = READ_SCHEDULER_READING, .periods_until_pause = READ_SCHEDULER_WASTEFUL_PERIODS_MAX};
    nk_list_init(&connection->link);
}

void read_scheduler_remove(struct read_scheduler *scheduler,
                           struct read_scheduler_connection *connection)
{
    nk_list_remove(&connection->link);
    if (scheduler->turn == connection) {
        scheduler->turn = NULL;
    }
}

/* Ends the connection's turn if it has one, and queues it for the next. */
static void block_connection(struct read_scheduler *scheduler,
                             struct read_scheduler_connection *connection)
{
    if (connection->mode == READ_SCHEDULER_READING) {
        read_scheduler_remove(scheduler, connection);
        nk_list_append(&scheduler->queue, &connection->link);
        connection->mode = READ_SCHEDULER_BLOCKED;
    }
}

/* ---- Pauses ---- */

/* Returns whether `wasted` calls make the current period wasteful. The number of opened calls must
 * also be significant, because a client that has stopped sending does not need a pause. */
static bool is_wasteful(const struct read_scheduler_connection *connection, size_t wasted)
{
    return nk_min_size(wasted, connection->calls.opened) >= READ_SCHEDULER_WASTED_MIN &&
           wasted > connection->calls.opened / 2;
}

static void reset_periods_until_pause(struct read_scheduler *scheduler,
                                      struct read_scheduler_connection *connection)
{
    connection->periods_until_pause = (unsigned)nk_prng_between(
        &scheduler->prng, READ_SCHEDULER_WASTEFUL_PERIODS_MIN, READ_SCHEDULER_WASTEFUL_PERIODS_MAX);
}

static void start_next_period(struct read_scheduler *scheduler,
                              struct read_scheduler_connection *connection, uint64_t now_us)
{
    const struct read_scheduler_calls *calls = &connection->calls;
    uint64_t remaining_us = calls->remaining_us / nk_max_size(calls->rejected, 1);
    if (now_us - connection->period_end_us >= READ_SCHEDULER_IDLE_US) {
        reset_periods_until_pause(scheduler, connection);
        connection->backoff_us = 0;
    } else if (is_wasteful(connection, calls->rejected + calls->canceled)) {
        bool is_catching_up =
            remaining_us >= connection->previous_remaining_us + READ_SCHEDULER_PROGRESS_US;

        /* The count stays at 0 while the gateway is not overloaded. Progress raises it to 1. */
        unsigned periods =
            connection->periods_until_pause > 0 ? connection->periods_until_pause : 1;
        connection->periods_until_pause = is_catching_up ? periods : periods - 1;
    } else if (calls->opened > 0) {
        reset_periods_until_pause(scheduler, connection);
        connection->backoff_us /= 2;
    }
    connection->previous_remaining_us = remaining_us;
    connection->period_end_us = now_us + READ_SCHEDULER_PERIOD_US;
    connection->calls = (struct read_scheduler_calls){0};
}

static void count_wasted_calls(struct read_scheduler *scheduler, size_t count, uint64_t now_us)
{
    uint64_t period = nk_max_u64(now_us / READ_SCHEDULER_PERIOD_US, scheduler->period);
    scheduler->wasted_count >>= nk_min_u64(period - scheduler->period, 31);
    scheduler->period = period;
    scheduler->wasted_count += count;
    if (count > 0 && scheduler->wasted_count >= READ_SCHEDULER_TOTAL_WASTED_MIN) {
        scheduler->overloaded_until_us = now_us + READ_SCHEDULER_PERIOD_US;
    }
}

static bool is_overloaded(const struct read_scheduler *scheduler, uint64_t now_us)
{
    return now_us < scheduler->overloaded_until_us;
}

static void schedule_pause_end(struct read_scheduler *scheduler,
                               struct read_scheduler_connection *connection, uint64_t now_us)
{
    connection->pause_end_us =
        now_us +
        nk_prng_between(&scheduler->prng, connection->backoff_us / 2, connection->backoff_us);
    connection->period_end_us = connection->pause_end_us;
}

static void start_pause(struct read_scheduler *scheduler,
                        struct read_scheduler_connection *connection, uint64_t now_us)
{
    uint64_t backoff_us = nk_max_u64(2 * connection->backoff_us, READ_SCHEDULER_BACKOFF_US_MIN);
    connection->backoff_us = nk_min_u64(backoff_us, READ_SCHEDULER_BACKOFF_US_MAX);
    connection->extension_count = 0;
    connection->calls = (struct read_scheduler_calls){0};
    schedule_pause_end(scheduler, connection, now_us);
    reset_periods_until_pause(scheduler, connection);
    block_connection(scheduler, connection);
    nk_counter_add(&scheduler->metrics->pauses, 1);
}

/* Returns the time from which a queued connection may have its turn. */
static uint64_t turn_due_us(const struct read_scheduler *scheduler,
                            const struct read_scheduler_connection *connection)
{
    return connection->pause_end_us != 0
               ? nk_max_u64(connection->pause_end_us, scheduler->next_resume_us)
               : 0;
}

/* Extends a pause that is due to end while the gateway is overloaded. Resuming the connection would
 * cost CPU time for its expired calls, and would only displace another connection. */
static void extend_pause_if_overloaded(struct read_scheduler *scheduler,
                                       struct read_scheduler_connection *connection,
                                       uint64_t now_us)
{
    if (connection->pause_end_us != 0 && turn_due_us(scheduler, connection) <= now_us &&
        connection->extension_count < READ_SCHEDULER_EXTENSIONS_MAX &&
        is_overloaded(scheduler, now_us)) {
        connection->extension_count++;
        schedule_pause_end(scheduler, connection, now_us);
    }
}

/* Counts calls, and pauses the connection if it wastes too many. */
static void record_calls(struct read_scheduler *scheduler,
                         struct read_scheduler_connection *connection,
                         struct read_scheduler_calls calls, uint64_t now_us)
{
    /* The calls that accumulated during a pause do not show whether the client has recovered. */
    if (connection->pause_end_us != 0) {
        return;
    }
    count_wasted_calls(scheduler, calls.rejected + calls.canceled, now_us);
    if (now_us >= connection->period_end_us) {
        start_next_period(scheduler, connection, now_us);
    }
    connection->calls.opened += calls.opened;
    connection->calls.rejected += calls.rejected;
    connection->calls.remaining_us += calls.remaining_us;
    connection->calls.canceled += calls.canceled;
    if (is_overloaded(scheduler, now_us) && (connection->periods_until_pause == 0 ||
                                             is_wasteful(connection, connection->calls.canceled))) {
        start_pause(scheduler, connection, now_us);
    }
}

void read_scheduler_record_rejection(struct read_scheduler *scheduler,
                                     struct read_scheduler_connection *connection,
                                     uint64_t deadline_us, uint64_t now_us)
{
    uint64_t remaining_us = nk_min_u64(nk_max_u64(deadline_us, now_us) - now_us, REMAINING_US_MAX);
    record_calls(scheduler, connection,
                 (struct read_scheduler_calls){.rejected = 1, .remaining_us = remaining_us},
                 now_us);
}

size_t read_scheduler_read_limit(const struct read_scheduler *scheduler,
                                 const struct read_scheduler_connection *connection)
{
    if (connection->mode == READ_SCHEDULER_DRAINING &&
        connection->read_tick != scheduler->tick_count) {
        return READ_SCHEDULER_DRAIN_BYTES;
    }
    return connection->mode == READ_SCHEDULER_READING ? SIZE_MAX : 0;
}

void read_scheduler_record_read(struct read_scheduler *scheduler,
                                struct read_scheduler_connection *connection,
                                struct read_scheduler_read read, uint64_t now_us)
{
    bool is_first_read = connection->read_tick != scheduler->tick_count;
    connection->read_tick = scheduler->tick_count;
    if (connection->mode == READ_SCHEDULER_DRAINING) {
        connection->calls.opened += read.opened;
        connection->calls.canceled += read.canceled;
        return;
    }
    if (scheduler->turn == connection) {
        scheduler->turn_end_us = now_us;
    }
    connection->burst_count = read.complete + (is_first_read ? 0 : connection->burst_count);

    /* The connection is blocked at once, so that the gateway sends its rejections before gRPC reads
     * the client's cancellations of the same calls. Canceling a finished call costs nothing. */
    if (connection->burst_count >= READ_SCHEDULER_BURST_CALLS) {
        block_connection(scheduler, connection);
    }
    record_calls(scheduler, connection,
                 (struct read_scheduler_calls){.opened = read.opened, .canceled = read.canceled},
                 now_us);
}

/* ---- Turns ---- */

/* Ends the pause of the draining connection. */
static void end_drain(struct read_scheduler *scheduler, enum read_scheduler_mode mode,
                      uint64_t now_us)
{
    struct read_scheduler_connection *connection = scheduler->turn;
    scheduler->turn = NULL;
    if (scheduler->drain_read_count > 0) {
        scheduler->next_resume_us = now_us + READ_SCHEDULER_PERIOD_US;
    }
    connection->pause_end_us = 0;
    connection->period_end_us = now_us;
    connection->calls = (struct read_scheduler_calls){0};
    connection->mode = mode;
    (void)scheduler->update_socket(connection);
}

/* Allows the next read from the draining connection, or ends the drain. The drain is complete if
 * the socket is empty, or if its backlog fit in one read both before and after the last read. */
static void continue_drain(struct read_scheduler *scheduler, uint64_t now_us)
{
    struct read_scheduler_connection *connection = scheduler->turn;
    bool was_read = connection->read_tick + 1 == scheduler->tick_count;
    if (was_read) {
        scheduler->drain_read_count++;
        scheduler->turn_end_us = now_us + READ_SCHEDULER_PERIOD_US;
    }
    scheduler->drain_idle_ticks = was_read ? 0 : scheduler->drain_idle_ticks + 1;
    bool is_stalled = now_us >= scheduler->turn_end_us &&
                      scheduler->drain_idle_ticks > READ_SCHEDULER_DRAIN_IDLE_TICKS;
    size_t unread_bytes = scheduler->update_socket(connection);
    bool is_complete = was_read && nk_max_size(scheduler->drain_unread_bytes, unread_bytes) <=
                                       READ_SCHEDULER_DRAIN_BYTES;
    scheduler->drain_unread_bytes = unread_bytes;
    if (is_complete || unread_bytes == 0 || is_stalled) {
        end_drain(scheduler, READ_SCHEDULER_READING, now_us);
    } else if (scheduler->drain_read_count >= READ_SCHEDULER_DRAIN_READS_MAX ||
               connection->calls.canceled >= READ_SCHEDULER_DRAIN_CANCELED_MAX) {
        bool must_close = connection->calls.canceled >= READ_SCHEDULER_CLOSE_CANCELED_MIN &&
                          is_wasteful(connection, connection->calls.canceled);
        end_drain(scheduler, must_close ? READ_SCHEDULER_CLOSING : READ_SCHEDULER_READING, now_us);
    }
}

static void start_turn(struct read_scheduler *scheduler,
                       struct read_scheduler_connection *connection, uint64_t now_us)
{
    nk_list_remove(&connection->link);
    scheduler->turn = connection;
    scheduler->turn_end_us = now_us + READ_SCHEDULER_PERIOD_US;
    nk_counter_add(&scheduler->metrics->turns, 1);
    if (connection->pause_end_us != 0) {
        connection->mode = READ_SCHEDULER_DRAINING;
        scheduler->drain_read_count = 0;
        scheduler->drain_idle_ticks = 0;
        scheduler->drain_unread_bytes = SIZE_MAX;
        continue_drain(scheduler, now_us);
        return;
    }
    connection->mode = READ_SCHEDULER_READING;
    if (scheduler->update_socket(connection) == 0) {
        scheduler->turn = NULL;
    }
}

uint64_t read_scheduler_tick(struct read_scheduler *scheduler, uint64_t now_us)
{
    scheduler->tick_count++;
    if (scheduler->turn != NULL && scheduler->turn->mode == READ_SCHEDULER_DRAINING) {
        continue_drain(scheduler, now_us);
    } else if (scheduler->turn != NULL && now_us >= scheduler->turn_end_us) {
        scheduler->turn = NULL;
    }
    uint64_t next_us = UINT64_MAX;
    NK_LIST_FOR_EACH_SAFE (struct read_scheduler_connection, connection, &scheduler->queue, link) {
        extend_pause_if_overloaded(scheduler, connection, now_us);
        uint64_t due_us = turn_due_us(scheduler, connection);
        if (due_us > now_us) {
            next_us = nk_min_u64(next_us, due_us);
        } else if (scheduler->turn == NULL) {
            start_turn(scheduler, connection, now_us);
        }
    }
    return scheduler->turn != NULL ? now_us + TURN_TICK_US : next_us;
}
