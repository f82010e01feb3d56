#include "services/gateway/grpc/compat/throttle.h"

#include "common/base/bytes.h"

/* The interval between ticks during a turn. Reading canceled calls produces no gRPC event. */
#define TURN_TICK_US     NK_US_PER_MS

/* Longer remaining times are reduced to this value, so that their sum cannot overflow. */
#define REMAINING_US_MAX (3600 * NK_US_PER_SEC)

void throttle_init(struct throttle *throttle, throttle_callback *update_socket, uint64_t seed)
{
    *throttle = (struct throttle){.update_socket = update_socket};
    nk_prng_init(&throttle->prng, seed);
    nk_list_init(&throttle->queue);
}

void throttle_connection_init(struct throttle_connection *connection)
{
    *connection = (struct throttle_connection){
        .mode = THROTTLE_READING, .periods_until_pause = THROTTLE_WASTEFUL_PERIODS_MAX};
    nk_list_init(&connection->link);
}

void throttle_remove(struct throttle *throttle, struct throttle_connection *connection)
{
    nk_list_remove(&connection->link);
    if (throttle->turn == connection) {
        throttle->turn = NULL;
    }
}

/* Ends the connection's turn if it has one, and queues it for the next. */
static void block_connection(struct throttle *throttle, struct throttle_connection *connection)
{
    if (connection->mode == THROTTLE_READING) {
        throttle_remove(throttle, connection);
        nk_list_append(&throttle->queue, &connection->link);
        connection->mode = THROTTLE_BLOCKED;
    }
}

/* ---- Pauses ---- */

/* Returns whether `wasted` calls make the current period wasteful. The number of opened calls must
 * also be significant, because a client that has stopped sending does not need a pause. */
static bool is_wasteful(const struct throttle_connection *connection, size_t wasted)
{
    return nk_min_size(wasted, connection->calls.opened) >= THROTTLE_WASTED_MIN &&
           wasted > connection->calls.opened / 2;
}

static void reset_periods_until_pause(struct throttle *throttle,
                                      struct throttle_connection *connection)
{
    connection->periods_until_pause = (unsigned)nk_prng_between(
        &throttle->prng, THROTTLE_WASTEFUL_PERIODS_MIN, THROTTLE_WASTEFUL_PERIODS_MAX);
}

static void start_next_period(struct throttle *throttle, struct throttle_connection *connection,
                              uint64_t now_us)
{
    const struct throttle_calls *calls = &connection->calls;
    uint64_t remaining_us = calls->remaining_us / nk_max_size(calls->rejected, 1);
    if (now_us - connection->period_end_us >= THROTTLE_IDLE_US) {
        reset_periods_until_pause(throttle, connection);
        connection->backoff_us = 0;
    } else if (is_wasteful(connection, calls->rejected + calls->canceled)) {
        bool is_catching_up =
            remaining_us >= connection->previous_remaining_us + THROTTLE_PROGRESS_US;

        /* The count stays at 0 while the gateway is not overloaded. Progress raises it to 1. */
        unsigned periods =
            connection->periods_until_pause > 0 ? connection->periods_until_pause : 1;
        connection->periods_until_pause = is_catching_up ? periods : periods - 1;
    } else if (calls->opened > 0) {
        reset_periods_until_pause(throttle, connection);
        connection->backoff_us /= 2;
    }
    connection->previous_remaining_us = remaining_us;
    connection->period_end_us = now_us + THROTTLE_PERIOD_US;
    connection->calls = (struct throttle_calls){0};
}

static void count_wasted_calls(struct throttle *throttle, size_t count, uint64_t now_us)
{
    uint64_t period = nk_max_u64(now_us / THROTTLE_PERIOD_US, throttle->period);
    throttle->wasted_count >>= nk_min_u64(period - throttle->period, 31);
    throttle->period = period;
    throttle->wasted_count += count;
    if (count > 0 && throttle->wasted_count >= THROTTLE_TOTAL_WASTED_MIN) {
        throttle->overloaded_until_us = now_us + THROTTLE_PERIOD_US;
    }
}

static bool is_overloaded(const struct throttle *throttle, uint64_t now_us)
{
    return now_us < throttle->overloaded_until_us;
}

static void schedule_pause_end(struct throttle *throttle, struct throttle_connection *connection,
                               uint64_t now_us)
{
    connection->pause_end_us = now_us + nk_prng_between(&throttle->prng, connection->backoff_us / 2,
                                                        connection->backoff_us);
    connection->period_end_us = connection->pause_end_us;
}

static void start_pause(struct throttle *throttle, struct throttle_connection *connection,
                        uint64_t now_us)
{
    uint64_t backoff_us = nk_max_u64(2 * connection->backoff_us, THROTTLE_BACKOFF_US_MIN);
    connection->backoff_us = nk_min_u64(backoff_us, THROTTLE_BACKOFF_US_MAX);
    connection->extension_count = 0;
    connection->calls = (struct throttle_calls){0};
    schedule_pause_end(throttle, connection, now_us);
    reset_periods_until_pause(throttle, connection);
    block_connection(throttle, connection);
    nk_counter_add(&throttle->pauses, 1);
}

/* Returns the time from which a queued connection may have its turn. */
static uint64_t turn_due_us(const struct throttle *throttle,
                            const struct throttle_connection *connection)
{
    return connection->pause_end_us != 0
               ? nk_max_u64(connection->pause_end_us, throttle->next_resume_us)
               : 0;
}

/* Extends a pause that is due to end while the gateway is overloaded. Resuming the connection would
 * cost CPU time for its expired calls, and would only displace another connection. */
static void extend_pause_if_overloaded(struct throttle *throttle,
                                       struct throttle_connection *connection, uint64_t now_us)
{
    if (connection->pause_end_us != 0 && turn_due_us(throttle, connection) <= now_us &&
        connection->extension_count < THROTTLE_EXTENSIONS_MAX && is_overloaded(throttle, now_us)) {
        connection->extension_count++;
        schedule_pause_end(throttle, connection, now_us);
    }
}

/* Counts calls, and pauses the connection if it wastes too many. */
static void record_calls(struct throttle *throttle, struct throttle_connection *connection,
                         struct throttle_calls calls, uint64_t now_us)
{
    /* The calls that accumulated during a pause do not show whether the client has recovered. */
    if (connection->pause_end_us != 0) {
        return;
    }
    count_wasted_calls(throttle, calls.rejected + calls.canceled, now_us);
    if (now_us >= connection->period_end_us) {
        start_next_period(throttle, connection, now_us);
    }
    connection->calls.opened += calls.opened;
    connection->calls.rejected += calls.rejected;
    connection->calls.remaining_us += calls.remaining_us;
    connection->calls.canceled += calls.canceled;
    if (is_overloaded(throttle, now_us) && (connection->periods_until_pause == 0 ||
                                            is_wasteful(connection, connection->calls.canceled))) {
        start_pause(throttle, connection, now_us);
    }
}

void throttle_record_rejection(struct throttle *throttle, struct throttle_connection *connection,
                               uint64_t deadline_us, uint64_t now_us)
{
    uint64_t remaining_us = nk_min_u64(nk_max_u64(deadline_us, now_us) - now_us, REMAINING_US_MAX);
    record_calls(throttle, connection,
                 (struct throttle_calls){.rejected = 1, .remaining_us = remaining_us}, now_us);
}

size_t throttle_read_limit(const struct throttle *throttle,
                           const struct throttle_connection *connection)
{
    if (connection->mode == THROTTLE_DRAINING && connection->read_tick != throttle->tick_count) {
        return THROTTLE_DRAIN_BYTES;
    }
    return connection->mode == THROTTLE_READING ? SIZE_MAX : 0;
}

void throttle_record_read(struct throttle *throttle, struct throttle_connection *connection,
                          struct throttle_read read, uint64_t now_us)
{
    bool is_first_read = connection->read_tick != throttle->tick_count;
    connection->read_tick = throttle->tick_count;
    if (connection->mode == THROTTLE_DRAINING) {
        connection->calls.opened += read.opened;
        connection->calls.canceled += read.canceled;
        return;
    }
    if (throttle->turn == connection) {
        throttle->turn_end_us = now_us;
    }
    connection->burst_count = read.complete + (is_first_read ? 0 : connection->burst_count);

    /* The connection is blocked at once, so that the gateway sends its rejections before gRPC reads
     * the client's cancellations of the same calls. Canceling a finished call costs nothing. */
    if (connection->burst_count >= THROTTLE_BURST_CALLS) {
        block_connection(throttle, connection);
    }
    record_calls(throttle, connection,
                 (struct throttle_calls){.opened = read.opened, .canceled = read.canceled}, now_us);
}

/* ---- Turns ---- */

/* Ends the pause of the draining connection. */
static void end_drain(struct throttle *throttle, enum throttle_mode mode, uint64_t now_us)
{
    struct throttle_connection *connection = throttle->turn;
    throttle->turn = NULL;
    if (throttle->drain_read_count > 0) {
        throttle->next_resume_us = now_us + THROTTLE_PERIOD_US;
    }
    connection->pause_end_us = 0;
    connection->period_end_us = now_us;
    connection->calls = (struct throttle_calls){0};
    connection->mode = mode;
    (void)throttle->update_socket(connection);
}

/* Allows the next read from the draining connection, or ends the drain. The drain is complete if
 * the socket is empty, or if its backlog fit in one read both before and after the last read. */
static void continue_drain(struct throttle *throttle, uint64_t now_us)
{
    struct throttle_connection *connection = throttle->turn;
    bool was_read = connection->read_tick + 1 == throttle->tick_count;
    if (was_read) {
        throttle->drain_read_count++;
        throttle->turn_end_us = now_us + THROTTLE_PERIOD_US;
    }
    throttle->drain_idle_ticks = was_read ? 0 : throttle->drain_idle_ticks + 1;
    bool is_stalled =
        now_us >= throttle->turn_end_us && throttle->drain_idle_ticks > THROTTLE_DRAIN_IDLE_TICKS;
    size_t unread_bytes = throttle->update_socket(connection);
    bool is_complete =
        was_read && nk_max_size(throttle->drain_unread_bytes, unread_bytes) <= THROTTLE_DRAIN_BYTES;
    throttle->drain_unread_bytes = unread_bytes;
    if (is_complete || unread_bytes == 0 || is_stalled) {
        end_drain(throttle, THROTTLE_READING, now_us);
    } else if (throttle->drain_read_count >= THROTTLE_DRAIN_READS_MAX ||
               connection->calls.canceled >= THROTTLE_DRAIN_CANCELED_MAX) {
        bool must_close = connection->calls.canceled >= THROTTLE_CLOSE_CANCELED_MIN &&
                          is_wasteful(connection, connection->calls.canceled);
        end_drain(throttle, must_close ? THROTTLE_CLOSING : THROTTLE_READING, now_us);
    }
}

static void start_turn(struct throttle *throttle, struct throttle_connection *connection,
                       uint64_t now_us)
{
    nk_list_remove(&connection->link);
    throttle->turn = connection;
    throttle->turn_end_us = now_us + THROTTLE_PERIOD_US;
    nk_counter_add(&throttle->turns, 1);
    if (connection->pause_end_us != 0) {
        connection->mode = THROTTLE_DRAINING;
        throttle->drain_read_count = 0;
        throttle->drain_idle_ticks = 0;
        throttle->drain_unread_bytes = SIZE_MAX;
        continue_drain(throttle, now_us);
        return;
    }
    connection->mode = THROTTLE_READING;
    if (throttle->update_socket(connection) == 0) {
        throttle->turn = NULL;
    }
}

uint64_t throttle_tick(struct throttle *throttle, uint64_t now_us)
{
    throttle->tick_count++;
    if (throttle->turn != NULL && throttle->turn->mode == THROTTLE_DRAINING) {
        continue_drain(throttle, now_us);
    } else if (throttle->turn != NULL && now_us >= throttle->turn_end_us) {
        throttle->turn = NULL;
    }
    uint64_t next_us = UINT64_MAX;
    NK_LIST_FOR_EACH_SAFE (struct throttle_connection, connection, &throttle->queue, link) {
        extend_pause_if_overloaded(throttle, connection, now_us);
        uint64_t due_us = turn_due_us(throttle, connection);
        if (due_us > now_us) {
            next_us = nk_min_u64(next_us, due_us);
        } else if (throttle->turn == NULL) {
            start_turn(throttle, connection, now_us);
        }
    }
    return throttle->turn != NULL ? now_us + TURN_TICK_US : next_us;
}
