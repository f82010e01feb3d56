#include "connection.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/units.h"
#include "common/env_posix/env_posix.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/ctl/client/clock.h"

/* The silence limit doubles each time that every node has been silent, because on a very slow link
 * a large response delays the heartbeats behind it. A handshake has a lower maximum, so that the
 * client finds the first node that returns after an outage. */
#define SILENCE_MS       ((uint64_t)2000)
#define SILENCE_MS_MAX   ((uint64_t)60000)
#define HANDSHAKE_MS_MAX ((uint64_t)8000)

/* The queue is polled for this long at a time. If a poll takes more than twice as long, the process
 * was stalled, and the excess does not count as silence. */
#define POLL_US          (100 * NK_US_PER_MS)

#define HEARTBEAT_US     (CLIENT_HEARTBEAT_MS * NK_US_PER_MS)

enum connection_state {
    /* The gateway has not sent its HTTP/2 settings, so gRPC has not sent any request. */
    CONNECTION_HANDSHAKING,
    CONNECTION_ESTABLISHED,
    /* A response or a status has arrived. */
    CONNECTION_RESPONDING,
};

struct connection {
    /* The address of a struct client_node, which also identifies that node. */
    const char *address;
    grpc_channel *channel;
    grpc_completion_queue *queue;
    size_t references;
    enum connection_state state;

    /* The time that was spent waiting since the last message, and whether it exceeded the limit. */
    uint64_t silent_us;
    bool is_silent;

    /* The Heartbeat stream. While its `call` is NULL, it is reopened at `reopen_us`. */
    struct attempt heartbeat;
    uint64_t reopen_us;

    /* The authorization header of the latest attempt. */
    grpc_slice authorization;

    /* See struct credential_files. */
    const char *cluster;
};

/* The connection for new attempts, or NULL. This pointer does not count as a reference. */
static struct connection *current_connection;

/* The state of client_keep_connection, and the reference that it holds. */
static bool keeps_connection;
static struct connection *kept_connection;

/* ---- Calls ---- */

static void start_batch(struct attempt *attempt, struct attempt_batch *batch, const grpc_op *ops,
                        size_t count)
{
    *batch = (struct attempt_batch){.attempt = attempt, .is_pending = true};
    grpc_call_error error = grpc_call_start_batch(attempt->call, ops, count, batch, NULL);
    NK_ASSERT(error == GRPC_CALL_OK);
}

void attempt_receive_next(struct attempt *attempt)
{
    if (attempt->message != NULL) {
        grpc_byte_buffer_destroy(attempt->message);
        attempt->message = NULL;
    }
    const grpc_op op = {.op = GRPC_OP_RECV_MESSAGE,
                        .data.recv_message.recv_message = &attempt->message};
    start_batch(attempt, &attempt->message_batch, &op, 1);
}

static void start_call(struct attempt *attempt, struct connection *connection, const char *path,
                       grpc_slice request)
{
    attempt->connection = connection;
    attempt->call = grpc_channel_create_call(
        connection->channel, NULL, GRPC_PROPAGATE_DEFAULTS, connection->queue,
        grpc_slice_from_static_string(path), NULL,
        attempt->timeout_ms != 0 ? attempt_deadline_after(attempt->timeout_ms)
                                 : gpr_inf_future(GPR_CLOCK_REALTIME),
        NULL);
    grpc_op ops[ATTEMPT_REQUEST_OPS];
    attempt_prepare_request(attempt, grpc_slice_ref(connection->authorization), connection->cluster,
                            request, ops);

    /* The batch receives the status instead of a response, so it completes when the call ends. */
    ops[ATTEMPT_REQUEST_OPS - 1] = attempt_status_op(attempt);
    start_batch(attempt, &attempt->status_batch, ops, NK_COUNT_OF(ops));
    attempt_receive_next(attempt);
}

/* Processes one event of any call on the connection of `waiter`, or returns after `timeout_us`. */
static void poll_connection(struct attempt *waiter, uint64_t timeout_us)
{
    struct connection *connection = waiter->connection;
    uint64_t start_us = ctl_now_us();
    grpc_event event = grpc_completion_queue_next(
        connection->queue, gpr_time_from_micros((int64_t)timeout_us, GPR_TIMESPAN), NULL);
    uint64_t waited_us = nk_min_u64(ctl_now_us() - start_us, 2 * POLL_US);
    connection->silent_us += waited_us;
    waiter->silent_us += waited_us;
    if (event.type != GRPC_OP_COMPLETE) {
        return;
    }
    struct attempt_batch *batch = event.tag;
    struct attempt *attempt = batch->attempt;
    batch->is_pending = false;

    /* gRPC generates these two statuses locally, so they do not show that the gateway is alive. */
    if (batch == &attempt->message_batch ? attempt->message != NULL
                                         : attempt->status != GRPC_STATUS_CANCELLED &&
                                               attempt->status != GRPC_STATUS_DEADLINE_EXCEEDED) {
        connection->state = CONNECTION_RESPONDING;
        connection->silent_us = 0;
        attempt->silent_us = 0;
    }
}

/* Waits for the batches of a call that has ended or has been canceled, and frees the call. */
static void destroy_call(struct attempt *attempt)
{
    while (attempt->status_batch.is_pending || attempt->message_batch.is_pending) {
        poll_connection(attempt, POLL_US);
    }
    attempt_read_metadata(attempt);
    attempt_destroy_call(attempt);
    attempt->call = NULL;
}

/* ---- Heartbeats ---- */

/* Keeps the Heartbeat stream open. If the gateway rejects the stream, each rejection serves as a
 * heartbeat. */
static void maintain_heartbeat(struct connection *connection)
{
    struct attempt *heartbeat = &connection->heartbeat;
    if (heartbeat->call == NULL && ctl_now_us() >= connection->reopen_us) {
        Norikv__V1__HeartbeatRequest request = NORIKV__V1__HEARTBEAT_REQUEST__INIT;
        request.interval_ms = CLIENT_HEARTBEAT_MS;
        grpc_slice bytes = attempt_pack(&request.base);
        *heartbeat = (struct attempt){0};
        start_call(heartbeat, connection, "/norikv.v1.Kv/Heartbeat", bytes);
        grpc_slice_unref(bytes);
    } else if (heartbeat->call == NULL || heartbeat->message_batch.is_pending) {
        return;
    } else if (heartbeat->message != NULL) {
        attempt_receive_next(heartbeat);
    } else if (!heartbeat->status_batch.is_pending) {
        destroy_call(heartbeat);
        attempt_release(heartbeat);
        connection->reopen_us = ctl_now_us() + HEARTBEAT_US;
    }
}

/* ---- Connections ---- */

/* Returns a connection that has no references yet. */
static struct connection *open_connection(const char *address,
                                          const struct credentials *credentials)
{
    attempt_init_grpc();
    struct connection *connection = nk_alloc(sizeof *connection);
    *connection = (struct connection){
        .address = address,
        .channel = attempt_open_channel(address, credentials),
        .queue = grpc_completion_queue_create_for_next(NULL),
    };
    return connection;
}

static void replace_reference(struct connection **reference, struct connection *connection)
{
    connection->references++;
    connection_release(reference);
    *reference = connection;
}

void client_keep_connection(bool keep)
{
    keeps_connection = keep;
    if (!keep) {
        connection_release(&kept_connection);
    }
}

void connection_acquire(struct connection **connection, const struct client *client,
                        const struct credentials *credentials)
{
    const char *address = client_current_node(client)->address;
    if (current_connection == NULL || current_connection->address != address ||
        current_connection->is_silent) {
        current_connection = open_connection(address, credentials);
        current_connection->cluster = client->files.cluster;
    }
    replace_reference(connection, current_connection);
    if (keeps_connection) {
        replace_reference(&kept_connection, current_connection);
    }
}

void connection_release(struct connection **connection_pointer)
{
    struct connection *connection = *connection_pointer;
    *connection_pointer = NULL;
    if (connection == NULL || --connection->references > 0) {
        return;
    }
    if (connection == current_connection) {
        current_connection = NULL;
    }
    if (connection->heartbeat.call != NULL) {
        (void)grpc_call_cancel(connection->heartbeat.call, NULL);
        destroy_call(&connection->heartbeat);
        attempt_release(&connection->heartbeat);
    }
    grpc_channel_destroy(connection->channel);
    grpc_completion_queue_shutdown(connection->queue);
    grpc_completion_queue_destroy(connection->queue);
    grpc_slice_unref(connection->authorization);
    nk_free(connection);
    grpc_shutdown_blocking();
}

/* ---- Attempts ---- */

void attempt_limit_silence(struct attempt *attempt, const struct client *client)
{
    const struct client_nodes *nodes = client->nodes;
    attempt->silence_ms =
        nk_backoff(SILENCE_MS, SILENCE_MS_MAX, nodes->silent_count / nodes->count);
    attempt->handshake_ms = nk_min_u64(attempt->silence_ms, HANDSHAKE_MS_MAX);
}

void attempt_start(struct attempt *attempt, struct connection *connection,
                   const struct credentials *credentials, const char *path, grpc_slice request)
{
    grpc_slice_unref(connection->authorization);
    connection->authorization = grpc_slice_from_copied_string(credentials->authorization);
    connection->references++;

    /* A gateway that pauses a connection reads no further requests, so the heartbeats come
     * first. */
    if (!attempt->has_heartbeats) {
        maintain_heartbeat(connection);
    }
    start_call(attempt, connection, path, request);
}

/* Records the end of the handshake, which is a sign of life like a message. */
static void check_handshake(struct attempt *attempt)
{
    struct connection *connection = attempt->connection;
    if (connection->state == CONNECTION_HANDSHAKING &&
        grpc_channel_check_connectivity_state(connection->channel, 0) == GRPC_CHANNEL_READY) {
        connection->state = CONNECTION_ESTABLISHED;
        connection->silent_us = 0;
        attempt->silent_us = 0;
    }
}

/* Waits for `batch`, and cancels the call if its connection is silent. Returns false if
 * `deadline_us` passes first. */
static bool wait_for_batch(struct attempt *attempt, const struct attempt_batch *batch,
                           uint64_t deadline_us)
{
    struct connection *connection = attempt->connection;
    while (batch->is_pending) {
        uint64_t limit_ms = connection->state == CONNECTION_HANDSHAKING ? attempt->handshake_ms
                                                                        : attempt->silence_ms;
        uint64_t silent_us = attempt->has_heartbeats ? attempt->silent_us : connection->silent_us;
        connection->is_silent |= silent_us / NK_US_PER_MS >= limit_ms;
        if (connection->is_silent && attempt->silent_ms == 0) {
            attempt->silent_ms = limit_ms;
            (void)grpc_call_cancel(attempt->call, NULL);
        }
        uint64_t start_us = ctl_now_us();
        if (start_us >= deadline_us) {
            return false;
        }
        if (!attempt->has_heartbeats || connection->heartbeat.call != NULL) {
            maintain_heartbeat(connection);
        }
        poll_connection(attempt, nk_min_u64(POLL_US, deadline_us - start_us));
        check_handshake(attempt);
    }
    return true;
}

bool attempt_wait(struct attempt *attempt, uint64_t deadline_us)
{
    return wait_for_batch(attempt, &attempt->message_batch, deadline_us);
}

void attempt_finish(struct attempt *attempt, bool cancel)
{
    if (cancel) {
        (void)grpc_call_cancel(attempt->call, NULL);
    }
    (void)wait_for_batch(attempt, &attempt->status_batch, UINT64_MAX);
    destroy_call(attempt);
    struct connection *connection = attempt->connection;
    attempt->unsent =
        connection->state == CONNECTION_HANDSHAKING &&
        grpc_channel_check_connectivity_state(connection->channel, 0) == GRPC_CHANNEL_CONNECTING;
}

void attempt_close(struct attempt *attempt)
{
    attempt_release(attempt);
    connection_release(&attempt->connection);
}

static bool needs_another_node(const struct attempt *attempt)
{
    const struct connection *connection = attempt->connection;
    if (attempt_classify(attempt) < FAILURE_TRANSIENT) {
        return false;
    }

    /* An attempt may be too short to reach the silence limit. */
    if (attempt->status == GRPC_STATUS_DEADLINE_EXCEEDED) {
        return attempt_has_timed_out(attempt) && (connection->state != CONNECTION_RESPONDING ||
                                                  connection->silent_us >= 2 * HEARTBEAT_US);
    }
    return attempt->status != GRPC_STATUS_RESOURCE_EXHAUSTED;
}

bool attempt_fail_over(const struct attempt *attempt, const struct client *client)
{
    const struct connection *connection = attempt->connection;
    bool fails_over = connection->is_silent || needs_another_node(attempt);
    if (fails_over && connection == current_connection) {
        current_connection = NULL;
        client->nodes->silent_count += connection->is_silent;
        if (client_current_node(client)->address == connection->address) {
            client_select_next_node(client);
        }
    }
    return fails_over;
}

/* ---- Retries ---- */

uint64_t client_backoff_ms(uint64_t retry)
{
    uint64_t delay_ms = nk_backoff(CLIENT_BACKOFF_FIRST_MS, CLIENT_BACKOFF_MAX_MS, retry);
    return delay_ms - env_posix_random_seed() % (delay_ms / 2 + 1);
}

/* Returns whether the node responds to the protocol that the client does not use, which is TLS or
 * plaintext. A node closes a connection with the wrong protocol, but so does a load balancer whose
 * backends are down. The probe sends no credentials. */
static bool detect_tls_mismatch(const struct client *client, const char *address)
{
    const struct credentials credentials = {.tls = !credentials_use_tls(&client->files)};
    struct attempt probe = {.timeout_ms = nk_min_u64(SILENCE_MS, client->timeout_ms),
                            .handshake_ms = UINT64_MAX,
                            .silence_ms = UINT64_MAX,
                            .has_heartbeats = true};
    attempt_start(&probe, open_connection(address, &credentials), &credentials,
                  "/norikv.v1.Kv/GetTime", grpc_empty_slice());
    attempt_finish(&probe, false);
    bool has_responded = probe.message != NULL || probe.status == GRPC_STATUS_UNAUTHENTICATED ||
                         (credentials.tls && attempt_is_tls_failure(&probe));
    attempt_close(&probe);
    return has_responded;
}

uint64_t retries_record(struct retries *retries, const struct client *client,
                        struct attempt *attempt)
{
    bool has_failed_over = attempt_fail_over(attempt, client);
    attempt->has_tls_mismatch = retries->unreached_count < client->nodes->count &&
                                attempt_was_disconnected(attempt) &&
                                detect_tls_mismatch(client, attempt->connection->address);
    bool is_refused = attempt_classify(attempt) == FAILURE_CONNECT;
    bool is_unreached = is_refused || attempt->unsent;
    retries->refused_count = is_refused ? retries->refused_count + 1 : 0;
    retries->unreached_count = is_unreached ? retries->unreached_count + 1 : 0;
    retries->has_tls_failure =
        is_unreached && (retries->has_tls_failure || attempt_is_tls_failure(attempt));
    return has_failed_over && ++retries->failover_count % client->nodes->count != 0
               ? 0
               : client_backoff_ms(retries->pause_count++);
}

bool retries_are_futile(const struct retries *retries, const struct client *client)
{
    size_t count = client->nodes->count;
    return (retries->has_tls_failure && retries->unreached_count >= count) ||
           (retries->refused_count >= count &&
            (ctl_now_us() - retries->start_us) / NK_US_PER_MS >= client->connect_ms);
}
