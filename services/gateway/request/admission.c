#include "services/gateway/request/admission.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "proto/wire.h"
#include "services/gateway/request/scan_query.h"

/* A connection with at least the average request rate needs this multiple of the
 * average latency before its deadline. The margin covers the variance of the latency, and the time
 * that the request and the response spend in socket buffers, which the gateway cannot measure. */
#define DEADLINE_FACTOR 6

/* Each sample contributes the reciprocal of this value to the average latency. */
#define LATENCY_SAMPLES 64

/* The arrival counts are halved whenever their total reaches this value, so that they reflect the
 * current request rates. The value also bounds the number of idle connections in the table. */
#define ARRIVALS_MAX    4096

struct admission_connection {
    struct nk_endpoint peer;

    /* The number of recent requests, including rejected requests. */
    size_t arrival_count;

    /* The waiting tickets, in order of arrival. */
    struct nk_list waiting;
    size_t running_units;
    size_t running_cost;

    /* The number of tickets that have not been released, and the total size of the running and
     * waiting requests. */
    size_t call_count;
    size_t bytes;
};

static_assert(NK_BATCH_OPS_MAX <= ADMISSION_WINDOW, "every batch must fit into an empty window");

void gateway_admission_init(struct gateway_admission *admission,
                            struct gateway_admission_limits limits,
                            gateway_admission_callback *decided)
{
    *admission = (struct gateway_admission){.decided = decided, .limits = limits};
    nk_list_init(&admission->progressing);
    nk_map_init(&admission->connections);
    nk_shares_init(&admission->shares, NK_SHARE_ITEMS);
}

void gateway_admission_deinit(struct gateway_admission *admission)
{
    NK_ASSERT(admission->running_count == 0);
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&admission->connections, &position)) != NULL) {
        nk_free(entry->value);
    }
    nk_map_deinit(&admission->connections);
    nk_shares_deinit(&admission->shares);
}

static struct admission_connection *find_or_add_connection(struct gateway_admission *admission,
                                                           const struct nk_endpoint *peer)
{
    struct nk_bytes key = nk_bytes_of(peer, sizeof *peer);
    struct admission_connection *connection = nk_map_get(&admission->connections, key);
    if (connection == NULL) {
        connection = nk_alloc_zero(1, sizeof *connection);
        connection->peer = *peer;
        nk_list_init(&connection->waiting);
        (void)nk_map_put(&admission->connections, key, connection);
    }
    return connection;
}

/* Halves the arrival counts and removes the connections that have become idle. */
static void decay_arrivals(struct gateway_admission *admission)
{
    admission->arrival_count = 0;
    admission->arrival_squares = 0;
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&admission->connections, &position)) != NULL) {
        struct admission_connection *connection = entry->value;
        connection->arrival_count /= 2;
        admission->arrival_count += connection->arrival_count;
        admission->arrival_squares += connection->arrival_count * connection->arrival_count;
        if (connection->arrival_count == 0 && connection->call_count == 0) {
            NK_ASSERT(nk_list_empty(&connection->waiting));
            (void)nk_map_remove(&admission->connections,
                                nk_bytes_of(&connection->peer, sizeof connection->peer));
            nk_free(connection);
        }
    }
}

static bool scans_one_shard(const struct gateway_request *request)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct scan_query query;
    struct nk_bytes routing_key;
    return scan_query_parse(request->message, &query, &ignored) == NK_OK &&
           nk_routing_key_of_range(query.range, &routing_key);
}

/* Returns the part of the window that a request occupies. Requests for a single shard cost nothing,
 * because the frontend's stream limit already bounds them, and because they must not wait behind
 * requests for an unavailable shard. */
static size_t request_cost(const struct gateway_request *request)
{
    if (request->op != GATEWAY_OP_BATCH) {
        return request->op == GATEWAY_OP_SCAN && !scans_one_shard(request) ? ADMISSION_SCAN_COST
                                                                           : 0;
    }
    size_t count = 0;
    size_t position = 0;
    struct wire_field field;
    while (count < NK_BATCH_OPS_MAX && wire_next(request->message, &position, &field) == NK_OK) {
        count++;
    }
    return count;
}

/* Returns whether enough time remains to start a request. The required time grows with the
 * connection's request rate, up to the average rate, so the connections that cause an overload are
 * the first to be rejected. The average is weighted by the number of requests, because idle and
 * paused connections would otherwise make a light connection look heavy. */
static bool has_enough_time(const struct gateway_admission *admission,
                            const struct gateway_admission_ticket *ticket, uint64_t now_us)
{
    uint64_t share = nk_min_u64(ticket->connection->arrival_count * admission->arrival_count,
                                admission->arrival_squares);
    uint64_t latency_us = admission->latency_us[ticket->op];
    uint64_t margin_us = (DEADLINE_FACTOR - 1) * latency_us * share / admission->arrival_squares;
    return ticket->deadline_us > now_us + latency_us + margin_us;
}

static size_t units_of(const struct gateway_admission_ticket *ticket)
{
    return nk_max_size(ticket->cost, 1);
}

/* Returns whether the ticket would use the capacity that is reserved for light connections. An idle
 * gateway accepts any batch, because the batch may be larger than the unreserved capacity. */
static bool needs_reserve(const struct gateway_admission *admission,
                          const struct gateway_admission_ticket *ticket)
{
    return admission->running_units > 0 &&
           admission->running_units + units_of(ticket) >
               admission->limits.units_max - admission->limits.units_max / 8 &&
           ticket->connection->running_units + units_of(ticket) > ADMISSION_LIGHT_UNITS &&
           !nk_shares_is_light(&admission->shares, ticket->user, units_of(ticket),
                               admission->limits.units_max);
}

/* Returns whether a new ticket would use a call that is reserved for light connections. */
static bool needs_reserved_call(const struct gateway_admission *admission,
                                const struct gateway_admission_ticket *ticket)
{
    return admission->running_count + admission->waiting_count + admission->sending_count >=
               admission->limits.calls_max - admission->limits.calls_max / 8 &&
           ticket->connection->call_count >= ADMISSION_LIGHT_UNITS &&
           !nk_shares_is_light(&admission->shares, ticket->user, 1, admission->limits.calls_max);
}

/* Decides on a ticket that fits into the window. The deadline of a ticket that has waited is always
 * checked, because a long queue would otherwise start every request just before it expires. */
static void start_or_reject(struct gateway_admission *admission,
                            struct gateway_admission_ticket *ticket, bool has_waited,
                            uint64_t now_us)
{
    if (needs_reserve(admission, ticket)) {
        admission->decided(ticket, ADMISSION_REJECT_CAPACITY);
        return;
    }
    bool is_busy = has_waited || admission->running_by_op[ticket->op] >= ADMISSION_BUSY_COUNT;
    if (is_busy && !gateway_op_is_admin(ticket->op) &&
        !has_enough_time(admission, ticket, now_us)) {
        admission->decided(ticket, ADMISSION_REJECT_DEADLINE);
        return;
    }
    ticket->state = ADMISSION_RUNNING;
    ticket->started_us = now_us;
    ticket->connection->running_units += units_of(ticket);
    ticket->connection->running_cost += ticket->cost;
    if (ticket->cost > 0) {
        nk_list_append(&admission->progressing, &ticket->link);
    }
    ticket->connection->call_count++;
    ticket->connection->bytes += ticket->bytes;
    admission->bytes += ticket->bytes;
    admission->running_units += units_of(ticket);
    nk_shares_add(&admission->shares, ticket->user, units_of(ticket));
    admission->running_count++;
    admission->running_by_op[ticket->op]++;
    admission->decided(ticket, ADMISSION_START);
}

static bool fits_into_window(const struct gateway_admission_ticket *ticket)
{
    return ticket->connection->running_cost + ticket->cost <= ADMISSION_WINDOW;
}

void gateway_admission_request(struct gateway_admission *admission,
                               struct gateway_admission_ticket *ticket,
                               const struct gateway_request *request, uint64_t now_us)
{
    gateway_admission_refresh(admission, now_us);
    if (admission->arrival_count == ARRIVALS_MAX) {
        decay_arrivals(admission);
    }
    struct admission_connection *connection =
        find_or_add_connection(admission, &request->caller.address);
    admission->arrival_squares += 2 * connection->arrival_count + 1;
    connection->arrival_count++;
    admission->arrival_count++;
    size_t cost = request_cost(request);
    *ticket = (struct gateway_admission_ticket){.connection = connection,
                                                .op = request->op,
                                                .user = request->caller.user,
                                                .request = request,
                                                .total_cost = cost,
                                                .cost = cost,
                                                .bytes = request->message.size,
                                                .deadline_us = request->deadline_us};
    nk_list_init(&ticket->link);
    bool must_wait =
        ticket->cost > 0 && (!nk_list_empty(&connection->waiting) || !fits_into_window(ticket));
    if (connection->bytes + ticket->bytes > admission->limits.bytes_max / 2) {
        admission->decided(ticket, ADMISSION_REJECT_BYTES);
    } else if (needs_reserved_call(admission, ticket) ||
               (must_wait && admission->bytes + ticket->bytes > admission->limits.bytes_max)) {
        admission->decided(ticket, ADMISSION_REJECT_CAPACITY);
    } else if (!must_wait) {
        start_or_reject(admission, ticket, false, now_us);
    } else {
        ticket->state = ADMISSION_WAITING;
        nk_list_append(&connection->waiting, &ticket->link);
        connection->call_count++;
        connection->bytes += ticket->bytes;
        admission->bytes += ticket->bytes;
        admission->waiting_count++;
        nk_shares_add(&admission->shares, ticket->user, 1);
    }
}

/* Removes a ticket from all totals. */
static void remove_ticket(struct gateway_admission *admission,
                          struct gateway_admission_ticket *ticket)
{
    nk_list_remove(&ticket->link);
    nk_shares_remove(&admission->shares, ticket->user,
                     ticket->state == ADMISSION_RUNNING ? units_of(ticket) : 1);
    if (ticket->state == ADMISSION_WAITING) {
        admission->waiting_count--;
    } else if (ticket->state == ADMISSION_SENDING) {
        admission->sending_count--;
    } else {
        ticket->connection->running_units -= units_of(ticket);
        ticket->connection->running_cost -= ticket->cost;
        admission->running_units -= units_of(ticket);
        admission->running_count--;
        admission->running_by_op[ticket->op]--;
    }
    ticket->connection->call_count--;
    ticket->connection->bytes -= ticket->bytes;
    admission->bytes -= ticket->bytes;
    ticket->state = ADMISSION_RELEASED;
}

static void start_waiting_tickets(struct gateway_admission *admission,
                                  struct admission_connection *connection, uint64_t now_us)
{
    NK_LIST_FOR_EACH_SAFE (struct gateway_admission_ticket, next, &connection->waiting, link) {
        if (!fits_into_window(next)) {
            break;
        }
        remove_ticket(admission, next);
        start_or_reject(admission, next, true, now_us);
    }
}

void gateway_admission_release(struct gateway_admission *admission,
                               struct gateway_admission_ticket *ticket, enum nk_err err,
                               uint64_t now_us)
{
    if (ticket->state == ADMISSION_RELEASED) {
        return;
    }

    /* Failed requests are not sampled, because the timeouts of one unavailable shard would
     * otherwise cause the rejection of requests for all other shards. For a similar reason, reads
     * that have waited for memory are not sampled. */
    if (ticket->state == ADMISSION_RUNNING && err == NK_OK && !ticket->request->waited_for_memory) {
        uint64_t *average_us = &admission->latency_us[ticket->op];
        *average_us =
            (*average_us * (LATENCY_SAMPLES - 1) + now_us - ticket->started_us) / LATENCY_SAMPLES;
    }
    remove_ticket(admission, ticket);
    start_waiting_tickets(admission, ticket->connection, now_us);
}

void gateway_admission_begin_send(struct gateway_admission *admission,
                                  struct gateway_admission_ticket *ticket, enum nk_err err,
                                  uint64_t now_us)
{
    NK_ASSERT(ticket->state == ADMISSION_RUNNING);
    gateway_admission_release(admission, ticket, err, now_us);
    ticket->state = ADMISSION_SENDING;
    ticket->bytes = 0;
    ticket->connection->call_count++;
    admission->sending_count++;
    nk_shares_add(&admission->shares, ticket->user, 1);
}

void gateway_admission_refresh(struct gateway_admission *admission, uint64_t now_us)
{
    if (now_us - admission->refreshed_us < ADMISSION_REFRESH_US) {
        return;
    }
    admission->refreshed_us = now_us;

    /* All costs are updated first, so that a waiting ticket is not rejected for lack of capacity
     * that has already become free. */
    NK_LIST_FOR_EACH (struct gateway_admission_ticket, ticket, &admission->progressing, link) {
        size_t completed =
            atomic_load_explicit(&ticket->request->completed_cost, memory_order_relaxed);
        size_t cost = completed < ticket->total_cost ? ticket->total_cost - completed : 1;
        size_t released = ticket->cost - cost;
        ticket->cost = cost;
        ticket->connection->running_cost -= released;
        ticket->connection->running_units -= released;
        admission->running_units -= released;
        nk_shares_remove(&admission->shares, ticket->user, released);
    }
    NK_LIST_FOR_EACH (struct gateway_admission_ticket, ticket, &admission->progressing, link) {
        start_waiting_tickets(admission, ticket->connection, now_us);
    }
}
