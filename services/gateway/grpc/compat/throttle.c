#include "services/gateway/grpc/compat/throttle.h"

#include "common/base/bytes.h"

/* The interval between ticks during a turn. Reading canceled calls produces no gRPC event. */
#define TURN_TICK_US NK_US_PER_MS

void throttle_init(struct throttle *throttle, throttle_callback *mode_changed, uint64_t seed)
{
    *throttle = (struct throttle){.mode_changed = mode_changed};
    nk_prng_init(&throttle->prng, seed);
    nk_list_init(&throttle->queue);
}

void throttle_connection_init(struct throttle_connection *connection)
{
    *connection = (struct throttle_connection){.mode = THROTTLE_READING};
    nk_list_init(&connection->link);
}

void throttle_remove(struct throttle *throttle, struct throttle_connection *connection)
{
    nk_list_remove(&connection->link);
    if (throttle->turn == connection) {
        throttle->turn = NULL;
    }
}

/* Returns whether the socket has unread data. */
static bool set_mode(struct throttle *throttle, struct throttle_connection *connection,
                     enum throttle_mode mode)
{
    connection->mode = mode;
    return throttle->mode_changed(connection);
}

/* Ends the connection's turn if it has one, and queues it for the next. */
static void block_connection(struct throttle *throttle, struct throttle_connection *connection)
{
    if (connection->mode != THROTTLE_BLOCKED) {
        throttle_remove(throttle, connection);
        nk_list_append(&throttle->queue, &connection->link);
        (void)set_mode(throttle, connection, THROTTLE_BLOCKED);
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

static void start_next_period(struct throttle_connection *connection, uint64_t now_us)
{
    if (now_us - connection->period_end_us >= THROTTLE_IDLE_US) {
        connection->wasteful_periods = 0;
        connection->backoff_us = 0;
    } else if (is_wasteful(connection, connection->calls.rejected + connection->calls.canceled)) {
        connection->wasteful_periods++;
    } else if (connection->calls.opened > 0) {
        connection->wasteful_periods = 0;
        connection->backoff_us /= 2;
    }
    connection->period_end_us = now_us + THROTTLE_PERIOD_US;
    connection->calls = (struct throttle_calls){0};
}

static void count_calls(struct throttle *throttle, struct throttle_connection *connection,
                        struct throttle_calls calls, uint64_t now_us)
{
    uint64_t period = nk_max_u64(now_us / THROTTLE_PERIOD_US, throttle->period);
    throttle->wasted_count >>= nk_min_u64(period - throttle->period, 31);
    throttle->wasted_count += calls.rejected + calls.canceled;
    throttle->period = period;
    if (now_us >= connection->period_end_us) {
        start_next_period(connection, now_us);
    }
    connection->calls.opened += calls.opened;
    connection->calls.rejected += calls.rejected;
    connection->calls.canceled += calls.canceled;
}

static bool should_pause(const struct throttle *throttle,
                         const struct throttle_connection *connection)
{
    return throttle->wasted_count >= THROTTLE_TOTAL_WASTED_MIN &&
           (connection->wasteful_periods >= THROTTLE_WASTEFUL_PERIODS ||
            is_wasteful(connection, connection->calls.canceled));
}

static void start_pause(struct throttle *throttle, struct throttle_connection *connection,
                        uint64_t now_us)
{
    uint64_t backoff_us = nk_max_u64(2 * connection->backoff_us, THROTTLE_BACKOFF_US_MIN);
    backoff_us = nk_min_u64(backoff_us, THROTTLE_BACKOFF_US_MAX);
    connection->backoff_us = backoff_us;
    connection->pause_end_us =
        now_us + nk_prng_between(&throttle->prng, backoff_us / 2, backoff_us);
    connection->wasteful_periods = 0;
    connection->period_end_us = connection->pause_end_us;
    connection->calls = (struct throttle_calls){0};
    block_connection(throttle, connection);
}

/* Counts calls, and returns true if they start a pause. */
static bool record_calls(struct throttle *throttle, struct throttle_connection *connection,
                         struct throttle_calls calls, uint64_t now_us)
{
    /* The calls that accumulated during a pause do not show whether the client has recovered. */
    if (connection->pause_end_us != 0) {
        return false;
    }
    count_calls(throttle, connection, calls, now_us);
    if (!should_pause(throttle, connection)) {
        return false;
    }
    start_pause(throttle, connection, now_us);
    return true;
}

bool throttle_record_rejection(struct throttle *throttle, struct throttle_connection *connection,
                               uint64_t now_us)
{
    return record_calls(throttle, connection, (struct throttle_calls){.rejected = 1}, now_us);
}

bool throttle_record_read(struct throttle *throttle, struct throttle_connection *connection,
                          struct throttle_read read, uint64_t now_us)
{
    if (throttle->turn == connection) {
        throttle->turn_end_us = now_us;
    }
    if (connection->burst_tick != throttle->tick_count) {
        connection->burst_tick = throttle->tick_count;
        connection->burst_count = 0;
    }
    connection->burst_count += read.complete;

    /* The connection is blocked at once, so that the gateway sends its rejections before gRPC reads
     * the client's cancellations of the same calls. Canceling a finished call costs nothing. */
    if (connection->burst_count >= THROTTLE_BURST_CALLS && connection->pause_end_us == 0) {
        block_connection(throttle, connection);
    }
    return record_calls(throttle, connection,
                        (struct throttle_calls){.opened = read.opened, .canceled = read.canceled},
                        now_us);
}

/* ---- Turns ---- */

static void end_turn(struct throttle *throttle)
{
    struct throttle_connection *connection = throttle->turn;
    throttle->turn = NULL;
    if (connection->mode == THROTTLE_DRAINING) {
        connection->pause_end_us = 0;
        (void)set_mode(throttle, connection, THROTTLE_READING);
    }
}

static void start_turn(struct throttle *throttle, struct throttle_connection *connection,
                       uint64_t now_us)
{
    nk_list_remove(&connection->link);
    throttle->turn = connection;
    throttle->turn_end_us = now_us + THROTTLE_PERIOD_US;
    if (!set_mode(throttle, connection,
                  connection->pause_end_us != 0 ? THROTTLE_DRAINING : THROTTLE_READING)) {
        end_turn(throttle);
    }
}

uint64_t throttle_tick(struct throttle *throttle, uint64_t now_us)
{
    throttle->tick_count++;
    if (throttle->turn != NULL && now_us >= throttle->turn_end_us) {
        end_turn(throttle);
    }
    uint64_t next_us = UINT64_MAX;
    NK_LIST_FOR_EACH_SAFE (struct throttle_connection, connection, &throttle->queue, link) {
        if (connection->pause_end_us > now_us) {
            next_us = nk_min_u64(next_us, connection->pause_end_us);
        } else if (throttle->turn == NULL) {
            start_turn(throttle, connection, now_us);
        }
    }
    return throttle->turn != NULL ? now_us + TURN_TICK_US : next_us;
}
