/* The loop of a worker. Each iteration performs these steps:
 *
 *   1. Let the tenants take turns passing responses to gRPC, which writes them to the socket pairs.
 *   2. Forward the data of all ready sockets, so that the responses of a connection share packets.
 *   3. Poll gRPC without blocking until it has read its input, and handle its completion events.
 *   4. Wake the event loop once for all new requests.
 *
 * The worker sleeps in its own poller and not in the completion queue, so it is not woken when
 * another thread completes an operation. gRPC completes some operations on its own threads, and any
 * thread that polls may read any socket. Such events follow shortly after the worker's own I/O, so
 * the worker polls again with an exponential backoff.
 *
 * The completion queue must not be used after it has been shut down, so it is reference counted
 * (see frontend_queue_ref). Each call holds a reference from its request until its release, and the
 * server holds one until it has stopped. Waiting for the server alone is not enough, because calls
 * can outlive their connections. */

#include "services/gateway/grpc/internal.h"

#include <grpc/grpc_posix.h>
#include <grpc/grpc_security.h>
#include <grpc/support/time.h>

#include "common/base/assert.h"
#include "common/base/units.h"

/* The new streams and the input after which the worker stops reading until gRPC has read them. */
#define ITERATION_STREAMS_MAX    (2 * FRAMES_SLICE_STREAMS)
#define ITERATION_BYTES_MAX      (8 * NK_BRIDGE_READ_BYTES)

/* An iteration ends after this many completion events, even though more events are ready. A unary
 * call has four events. The limit is the same while several tenants are active, because they all
 * wait for a backlog of events, such as the cancellations of a closed connection. */
#define ITERATION_EVENTS_MAX     (4 * ITERATION_STREAMS_MAX)

/* While several tenants are active, the other limits of an iteration are divided by this number. A
 * request needs several iterations, and a stream may send only one message in each. */
#define SHARED_DIVISOR           8

/* The number of responses after which the socket pairs are emptied. Each response is a separate
 * write, and a pair holds only a few hundred writes. */
#define RESPONSES_PER_BRIDGE     64

/* The number of consecutive polls without progress after which the worker assumes that another
 * thread is polling gRPC's sockets. */
#define FRUITLESS_POLLS_MAX      4

/* The first delay of the backoff if an event is expected, the first delay after any other work, and
 * the factor by which the delay grows. */
#define RECHECK_SOON_US          ((uint64_t)50)
#define RECHECK_US               (10 * NK_US_PER_MS)
#define RECHECK_FACTOR           4

/* The interval between checks of the serving status while health watches are open. */
#define HEALTH_POLL_US           (100 * NK_US_PER_MS)

/* The interval between the periodic tasks. A worker that misses several of them is stuck. */
#define HEARTBEAT_US             NK_BRIDGE_CHECK_US
#define STUCK_US                 (4 * HEARTBEAT_US)

/* How long shutdown waits for partially received calls. The message normally follows the metadata
 * immediately, but gRPC reports nothing if the client dies in between. */
#define PARTIAL_CALL_TIMEOUT_US  (250 * NK_US_PER_MS)

/* How long shutdown waits for clients to accept their last responses and resume tokens, and then
 * for all clients to accept their remaining output. */
#define LAST_RESPONSE_TIMEOUT_US NK_US_PER_SEC
#define FLUSH_TIMEOUT_US         (250 * NK_US_PER_MS)

static void attach_connection(void *ctx, int fd)
{
    grpc_server_credentials *credentials = grpc_insecure_server_credentials_create();
    grpc_server_add_channel_from_fd(((struct frontend_worker *)ctx)->server, fd, credentials);
    grpc_server_credentials_release(credentials);
}

static void server_stopped(struct frontend_tag *tag, bool)
{
    frontend_queue_unref(NK_CONTAINER_OF(tag, struct frontend_worker, stopped_tag));
}

void frontend_worker_init(struct frontend_worker *worker, struct gateway_grpc *frontend,
                          grpc_server *server)
{
    const struct nk_bridge_options options = {
        .protocol = &http2_protocol,
        .ctx = &worker->connections,
        .poller = &worker->poller,
        .budget = frontend->options.budget,
        .clock = frontend->options.clock,
        .audit = frontend->options.audit,
        .tls = frontend->options.tls,
        .servers = frontend->options.servers,
    };
    worker->frontend = frontend;
    http2_connections_init(&worker->connections, options.clock, attach_connection, worker);
    worker->bridge = nk_bridge_new(&options);
    nk_reclaim_queue_init(&worker->reclaimed, options.budget, nk_poller_waker(&worker->poller));
    worker->server = server;
    worker->queue = grpc_completion_queue_create_for_next(NULL);
    grpc_server_register_completion_queue(server, worker->queue, NULL);
    worker->stopped_tag.event = server_stopped;
    worker->recheck_us = RECHECK_US;

    /* The server holds the first reference. */
    worker->ref_count = 1;
    nk_mpsc_init(&worker->unary.responses);
    nk_mpsc_init(&worker->streams.events);
    gateway_scheduler_init(&worker->scheduler, SHARED_QUEUE_GRPC_WORKER, options.clock);
    nk_reclaim_queue_init(&worker->pipelines.reclaimed, options.budget,
                          nk_poller_waker(&worker->poller));
    nk_list_init(&worker->pipelines.streams);
    nk_list_init(&worker->health_watches);
    nk_list_init(&worker->calls);
    nk_poller_wake(&worker->poller);
}

void frontend_worker_deinit(struct frontend_worker *worker)
{
    nk_bridge_free(worker->bridge);
    gateway_scheduler_deinit(&worker->scheduler);
    http2_connections_deinit(&worker->connections);
    grpc_server_destroy(worker->server);
    grpc_completion_queue_destroy(worker->queue);
}

/* ---- Periodic tasks ---- */

static bool owns_listener(const struct frontend_worker *worker)
{
    return worker == &worker->frontend->workers[0];
}

static bool are_workers_running(const struct gateway_grpc *frontend, uint64_t now_us)
{
    bool are_running = true;
    for (size_t i = 0; i < frontend->options.worker_count; i++) {
        are_running &= atomic_load(&frontend->workers[i].heartbeat_us) + STUCK_US > now_us;
    }
    return are_running;
}

static void reauthorize_if_due(struct frontend_worker *worker)
{
    uint64_t generation = gateway_permissions_generation(worker->frontend->gateway);
    if (generation != worker->permissions_generation) {
        worker->permissions_generation = generation;

        /* The gateway has closed the affected watches, and their errors must precede the status. */
        frontend_streams_handle_events(worker);
        frontend_reauthorize_calls(worker);
    }
}

/* Runs the periodic tasks if they are due, and returns the time of their next run. */
static uint64_t run_periodic_tasks(struct frontend_worker *worker, uint64_t now_us)
{
    struct gateway_grpc *frontend = worker->frontend;
    if (now_us >= atomic_load(&worker->heartbeat_us) + HEARTBEAT_US) {
        atomic_store(&worker->heartbeat_us, now_us);
        nk_bridge_check_stalls(worker->bridge, now_us);
        frontend_check_calls(worker, now_us);
        reauthorize_if_due(worker);
        frontend_pipelines_check(worker);
        if (owns_listener(worker) && nk_listener_check(&frontend->listener) &&
            are_workers_running(frontend, now_us)) {
            gateway_record_port_heartbeat(frontend->gateway);
        }
    }
    uint64_t next_us = atomic_load(&worker->heartbeat_us) + HEARTBEAT_US;
    if (!nk_list_empty(&worker->health_watches)) {
        frontend_health_poll(worker);
        next_us = nk_min_u64(next_us, now_us + HEALTH_POLL_US);
    }
    return next_us;
}

/* ---- Shutdown ---- */

static void enter_state(struct frontend_worker *worker, enum frontend_worker_state state,
                        uint64_t deadline_us)
{
    worker->state = state;
    worker->state_deadline_us = deadline_us;
    nk_poller_wake(&worker->poller);
}

/* Takes the next step of a shutdown if it is due. Returns the time at which the current step times
 * out. */
static uint64_t advance_shutdown(struct frontend_worker *worker, uint64_t now_us)
{
    struct gateway_grpc *frontend = worker->frontend;
    bool has_timed_out = now_us >= worker->state_deadline_us;
    switch (worker->state) {
    case FRONTEND_WORKER_SERVING:
        if (!atomic_load(&frontend->stopping)) {
            return UINT64_MAX;
        }
        if (owns_listener(worker)) {
            nk_listener_close(&frontend->listener);
        }
        /* New streams are hidden before the server shuts down, because gRPC would then fail them
         * with CANCELLED, which clients do not retry. */
        worker->connections.is_stopping = true;
        nk_bridge_stop(worker->bridge);
        frontend_pipelines_stop(worker);
        enter_state(worker, FRONTEND_WORKER_AWAITING_PARTIAL_CALLS,
                    now_us + PARTIAL_CALL_TIMEOUT_US);
        break;
    case FRONTEND_WORKER_AWAITING_PARTIAL_CALLS:
        if (has_timed_out || worker->arrived_count >= worker->connections.progress.stream_count) {
            grpc_server_shutdown_and_notify(worker->server, worker->queue, &worker->stopped_tag);
            enter_state(worker, FRONTEND_WORKER_DRAINING, UINT64_MAX);
        }
        break;
    case FRONTEND_WORKER_DRAINING:
        if (atomic_load(&frontend->closing)) {
            frontend_stop_etcd_streams(worker);
            enter_state(worker, FRONTEND_WORKER_SENDING_LAST_RESPONSES,
                        now_us + LAST_RESPONSE_TIMEOUT_US);
        }
        break;
    case FRONTEND_WORKER_SENDING_LAST_RESPONSES:
        if (has_timed_out || (worker->unary.open_count == 0 && worker->streams.ending_count == 0)) {
            grpc_server_cancel_all_calls(worker->server);
            enter_state(worker, FRONTEND_WORKER_FLUSHING, now_us + FLUSH_TIMEOUT_US);
        }
        break;
    case FRONTEND_WORKER_FLUSHING:
        if (has_timed_out || nk_bridge_connection_count(worker->bridge) == 0) {
            nk_bridge_disconnect_all(worker->bridge);
            enter_state(worker, FRONTEND_WORKER_DISCONNECTED, UINT64_MAX);
        }
        break;
    case FRONTEND_WORKER_DISCONNECTED:
        break;
    }
    return worker->state_deadline_us;
}

/* ---- Iterations ---- */

static size_t iteration_limit(const struct frontend_worker *worker, size_t limit)
{
    return nk_bridge_is_shared(worker->bridge) ? limit / SHARED_DIVISOR : limit;
}

/* Runs up to `count_max` of the iteration's remaining turns, and returns their number. */
static size_t take_turns(struct frontend_worker *worker, size_t count_max)
{
    size_t count = gateway_scheduler_run(&worker->scheduler,
                                         nk_min_size(count_max, worker->turn_count), UINT64_MAX);
    worker->turn_count -= count;
    return count;
}

/* Polls gRPC and handles its events. Returns the number of events.
 *
 * A poll serves at most one socket, so a timeout does not mean that gRPC has read its input. Each
 * socket pair that the bridge has emptied takes a poll too, because it has become writable. */
static size_t handle_completions(struct frontend_worker *worker)
{
    size_t event_count = 0;
    size_t fruitless_count = 0;
    size_t unread_count = SIZE_MAX;
    while (event_count < ITERATION_EVENTS_MAX && fruitless_count < FRUITLESS_POLLS_MAX &&
           unread_count > 0 && !worker->is_queue_shut_down) {
        grpc_event event =
            grpc_completion_queue_next(worker->queue, gpr_inf_past(GPR_CLOCK_MONOTONIC), NULL);
        if (event.type == GRPC_OP_COMPLETE) {
            struct frontend_tag *tag = event.tag;
            tag->event(tag, event.success != 0);
            (void)take_turns(worker, 1);
            event_count++;
            fruitless_count = 0;
        } else if (event.type == GRPC_QUEUE_SHUTDOWN) {
            worker->is_queue_shut_down = true;
        } else if (worker->polled_output_count < nk_bridge_progress(worker->bridge)->output_count) {
            worker->polled_output_count++;
        } else {
            size_t previous_count = unread_count;
            unread_count = nk_bridge_unread_count(worker->bridge);
            fruitless_count = unread_count < previous_count ? 0 : fruitless_count + 1;
        }
    }
    worker->has_backlog = event_count == ITERATION_EVENTS_MAX;
    return event_count;
}

/* Sends the queued responses, and forwards the data of the ready sockets. Returns the number of
 * sockets. */
static size_t transfer_data(struct frontend_worker *worker)
{
    frontend_pipelines_cancel_reclaimed(worker);
    frontend_streams_handle_events(worker);
    frontend_unary_schedule_responses(worker);

    /* A turn causes at most two completion events, so half of the events remain for new calls. */
    worker->turn_count = iteration_limit(worker, ITERATION_STREAMS_MAX);
    while (take_turns(worker, RESPONSES_PER_BRIDGE) == RESPONSES_PER_BRIDGE &&
           worker->turn_count > 0) {
        (void)nk_poller_dispatch(&worker->poller);
    }
    size_t socket_count = nk_poller_dispatch(&worker->poller);
    worker->connections.slice_streams = iteration_limit(worker, FRAMES_SLICE_STREAMS);

    /* Requests wait in the sockets, where they exert backpressure, rather than inside gRPC or
     * the socket pairs, from which gRPC would create their calls faster than they are charged. */
    const struct http2_progress *input = &worker->connections.progress;
    const struct http2_progress *read = &worker->read_input;
    while (!worker->has_backlog &&
           input->stream_count - read->stream_count <
               iteration_limit(worker, ITERATION_STREAMS_MAX) &&
           input->bytes - read->bytes < iteration_limit(worker, ITERATION_BYTES_MAX) &&
           nk_bridge_read_next(worker->bridge)) {
        socket_count++;
    }
    return socket_count;
}

/* Performs steps 1 to 3, and sets the delay after which to poll gRPC again. */
static void serve_connections(struct frontend_worker *worker)
{
    const struct nk_bridge_progress *progress = nk_bridge_progress(worker->bridge);
    const struct nk_bridge_progress before = *progress;
    const struct http2_progress *input = &worker->connections.progress;
    const struct http2_progress input_before = *input;
    uint64_t arrived_before = worker->arrived_count;
    bool is_woken = nk_poller_take_wakeup(&worker->poller);
    size_t socket_count = transfer_data(worker);
    size_t event_count = handle_completions(worker);
    bool has_unread = nk_bridge_unread_count(worker->bridge) > 0;
    if (!has_unread) {
        worker->read_input = *input;
    }

    /* Another thread is at work if input is still unread, if a message has caused no event, or if
     * output has appeared that this worker has not caused. */
    bool has_output = progress->output_count > before.output_count;
    bool expects_event =
        (has_unread && socket_count > 0) ||
        input->request_count - input_before.request_count >
            worker->arrived_count - arrived_before ||
        input->message_read_count - input_before.message_read_count > event_count ||
        (has_output && !is_woken && !worker->expects_output);
    worker->expects_output = event_count > 0 || progress->input_count > before.input_count;
    bool is_active = is_woken || has_unread || socket_count + event_count > 0;
    worker->recheck_us = expects_event ? RECHECK_SOON_US
                                       : nk_min_u64(RECHECK_FACTOR * worker->recheck_us,
                                                    is_active ? RECHECK_US : HEARTBEAT_US);
}

void frontend_worker_iterate(struct frontend_worker *worker)
{
    serve_connections(worker);
    uint64_t now_us = nk_mono_us(&worker->frontend->options.clock);
    uint64_t next_us = now_us + worker->recheck_us;
    if (worker->has_requests) {
        worker->has_requests = false;
        gateway_wake(worker->frontend->gateway);
    }
    next_us = nk_min_u64(next_us, run_periodic_tasks(worker, now_us));
    frontend_cancel_reclaimed_calls(worker);
    nk_bridge_tick(worker->bridge);
    next_us = nk_min_u64(next_us, advance_shutdown(worker, now_us));
    nk_poller_set_deadline(&worker->poller, next_us, now_us);
}

bool frontend_worker_has_work(struct frontend_worker *worker)
{
    return worker->has_backlog || !gateway_scheduler_is_idle(&worker->scheduler) ||
           nk_poller_is_woken(&worker->poller);
}

void frontend_worker_run(struct frontend_worker *worker)
{
    nk_poller_claim(&worker->poller);
    while (worker->state != FRONTEND_WORKER_DISCONNECTED || !worker->is_queue_shut_down) {
        if (!frontend_worker_has_work(worker)) {
            nk_poller_wait(&worker->poller);
        }
        frontend_worker_iterate(worker);
    }
}
