/* Sends puts of 256-byte values to NoriKV, and prints the result as one JSON object. The program
 * writes HTTP/2 frames directly, because a gRPC client that shares a machine with the servers
 * saturates before they do. It overwrites fixed keys, so use it only on disposable clusters.
 *
 *   usage: bench_flood --target IPV4:PORT... [--rate N] [--callers N] [--backoff 10ms]
 *                      [--connections 1] [--seconds 5] [--window 1] [--timeout 500ms]
 *                      [--keys 100000] [--authorization 'Bearer TOKEN']
 *
 * --rate starts N calls per second regardless of the responses (an open loop). With --callers, each
 * caller starts a call when its previous call has ended, or after --backoff if that call failed.
 * With both options, a call that is due is skipped if all callers are busy or backing off.
 *
 * Connections are assigned to the targets round-robin, and calls are assigned to the connections
 * round-robin. Each connection sends its oldest call first, with the remaining time as the gRPC
 * timeout. An expired call is dropped if it has not been sent, and canceled otherwise. Calls are
 * not retried. If the server closes a connection, for example after GOAWAY, its open calls count as
 * rejected, and the program reconnects at once.
 *
 * After --seconds, the program waits for the remaining calls, so each call has one outcome:
 *
 *   succeeded  The call succeeded before its deadline.
 *   rejected   The server returned an error during the first 85% of the timeout.
 *   late       The call was sent, and it failed after that point or expired.
 *   unsent     The call expired while it was waiting for its connection.
 *
 * The throughput and the latencies, which are also reported for each --window of seconds, exclude
 * that final wait. `generator_cores` is the program's CPU time divided by the elapsed time. Failed
 * calls do not affect the exit status. */

#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#include "common/base/units.h"
#include "services/ctl/client/clock.h"
#include "services/ctl/loadgen/protocol.h"
#include "services/ctl/loadgen/results.h"
#include "services/ctl/options.h"
#include "services/ctl/output.h"
#include "tests/bench/http2_client.h"

#define CONNECTIONS_MAX  256
#define CALLERS_MAX      4096
#define SECONDS_MAX      600

/* The maximum distance between the oldest unfinished call and the newest call. */
#define CALLS_MAX        (1 << 20)

/* The pause between iterations. It lets each system call transfer many calls. */
#define POLL_INTERVAL_US 500

/* The server reports a timeout shortly before the client's deadline. Status codes are not decoded,
 * so an error after this share of the timeout is assumed to be a timeout. */
#define LATE_PERCENT     85

enum { STATUS_DEADLINE_EXCEEDED = 4, STATUS_RESOURCE_EXHAUSTED = 8 };
enum call_state { CALL_QUEUED, CALL_SENT, CALL_HAS_RESPONSE, CALL_FINISHED };
enum outcome { SUCCEEDED, REJECTED, LATE, UNSENT, OUTCOME_COUNT };

struct call {
    uint64_t started_us;
    enum call_state state;
};

static struct {
    struct ctl_texts targets;
    uint32_t rate;
    uint32_t callers;
    uint32_t connections;
    uint32_t seconds;
    uint32_t window_seconds;
    uint32_t keys;
    uint64_t timeout_ms;
    uint64_t backoff_ms;
    const char *authorization;
} options = {.backoff_ms = 10,
             .connections = 1,
             .seconds = 5,
             .window_seconds = 1,
             .keys = 100000,
             .timeout_ms = 500};

/* Calls are numbered from 0 in the order in which they start. A call's number determines its
 * connection and its stream ID, so no lookup table is needed. */
static struct {
    /* The time since the start of the run. */
    uint64_t now_us;

    /* A ring that holds the calls from `oldest_call` up to `call_count`. Earlier calls have
     * finished. */
    struct call calls[CALLS_MAX];
    uint64_t oldest_call;
    uint64_t call_count;

    /* The number of calls that have been due at the given rate, including the skipped calls. */
    uint64_t due_count;

    /* The connections, and the number of the next call that each of them will send. */
    struct http2_client clients[CONNECTIONS_MAX];
    uint64_t next_call[CONNECTIONS_MAX];
    uint64_t closed_connections;

    /* The callers of a closed loop that can start a call now, and a ring of the times at which the
     * other callers' backoffs end. */
    uint32_t idle_callers;
    uint64_t backoff_ends_us[CALLERS_MAX];
    uint64_t backoffs_started;
    uint64_t backoffs_ended;

    uint64_t outcomes[OUTCOME_COUNT];
    struct loadgen_results results;
} run;

static struct loadgen_dataset dataset = {.prefix = "k", .value_bytes = 256};

/* Holds the next request to send. */
static struct loadgen_codec codec = {.dataset = &dataset};

static void exit_unless(bool condition, const char *message)
{
    if (!condition) {
        (void)fprintf(stderr, "bench_flood: %s\n", message);
        exit(2);
    }
}

static struct call *call_at(uint64_t number)
{
    return &run.calls[number % CALLS_MAX];
}

static struct http2_client *client_of(uint64_t number)
{
    return &run.clients[number % options.connections];
}

static uint32_t stream_id_of(uint64_t number)
{
    return (uint32_t)(number / options.connections * 2 + 1);
}

static uint64_t elapsed_ms(const struct call *call)
{
    return (run.now_us - call->started_us) / NK_US_PER_MS;
}

/* Encodes a put of a random key into codec.request, and returns the method's path. */
static const char *encode_next_request(void)
{
    uint64_t key = nk_prng_below(&dataset.prng, options.keys);
    struct loadgen_call put = {.operation = LOADGEN_PUT, .keys = &key, .key_count = 1};
    nk_buf_clear(&codec.request);
    return loadgen_norikv_protocol.encode(&codec, &put);
}

static void finish_call(uint64_t number, enum outcome outcome)
{
    /* Status codes are not decoded, so each outcome is recorded with its most likely status. */
    static const uint32_t statuses[OUTCOME_COUNT] = {[REJECTED] = STATUS_RESOURCE_EXHAUSTED,
                                                     [LATE] = STATUS_DEADLINE_EXCEEDED,
                                                     [UNSENT] = LOADGEN_STATUS_NOT_SENT};
    call_at(number)->state = CALL_FINISHED;
    if (outcome != UNSENT) {
        http2_client_release_stream(client_of(number));
    }
    run.outcomes[outcome]++;
    if (run.now_us < options.seconds * NK_US_PER_SEC) {
        struct loadgen_response response = {.status = statuses[outcome],
                                            .key_count = outcome == SUCCEEDED};
        loadgen_results_add(&run.results, LOADGEN_PUT, &response,
                            run.now_us - call_at(number)->started_us);
    }
    if (options.callers > 0 && outcome == SUCCEEDED) {
        run.idle_callers++;
    } else if (options.callers > 0) {
        run.backoff_ends_us[run.backoffs_started++ % CALLERS_MAX] =
            run.now_us + options.backoff_ms * NK_US_PER_MS;
    }
}

static void handle_stream_event(struct http2_client *client, uint32_t stream_id,
                                enum http2_event event)
{
    uint64_t number =
        (uint64_t)(stream_id / 2) * options.connections + (uint64_t)(client - run.clients);
    struct call *call = call_at(number);
    if (number < run.oldest_call || call->state == CALL_FINISHED) {
        return;
    }
    exit_unless(call->state != CALL_QUEUED, "received a response to a call that was not sent");
    if (event == HTTP2_MESSAGE) {
        call->state = CALL_HAS_RESPONSE;
    } else if (event == HTTP2_TRAILERS && call->state == CALL_HAS_RESPONSE) {
        finish_call(number, elapsed_ms(call) < options.timeout_ms ? SUCCEEDED : LATE);
    } else {
        bool late = elapsed_ms(call) * 100 >= options.timeout_ms * LATE_PERCENT;
        finish_call(number, late ? LATE : REJECTED);
    }
}

/* Returns the number of calls to start now, and marks their callers as busy. */
static uint64_t take_due_calls(void)
{
    uint64_t end_us = options.seconds * NK_US_PER_SEC;
    uint64_t count = run.now_us < end_us ? options.callers : 0;
    if (options.rate > 0) {
        count = nk_min_u64(run.now_us, end_us) * options.rate / NK_US_PER_SEC - run.due_count;
        run.due_count += count;
    }
    if (options.callers == 0) {
        return count;
    }
    while (run.backoffs_ended < run.backoffs_started &&
           run.backoff_ends_us[run.backoffs_ended % CALLERS_MAX] <= run.now_us) {
        run.backoffs_ended++;
        run.idle_callers++;
    }
    count = nk_min_u64(count, run.idle_callers);
    run.idle_callers -= (uint32_t)count;
    return count;
}

static void start_calls(void)
{
    for (uint64_t count = take_due_calls(); count > 0; count--) {
        exit_unless(run.call_count - run.oldest_call < CALLS_MAX,
                    "too many unfinished calls; reduce --rate or --timeout");
        uint64_t number = run.call_count++;

        /* A call of an open loop starts when it was due, even if this program is running late. */
        uint64_t started_us =
            options.callers == 0 ? run.call_count * NK_US_PER_SEC / options.rate : run.now_us;
        *call_at(number) = (struct call){.started_us = started_us, .state = CALL_QUEUED};
    }
}

/* Finishes the expired calls. All calls have the same timeout, so they expire in order. */
static void expire_calls(void)
{
    for (; run.oldest_call < run.call_count; run.oldest_call++) {
        uint64_t number = run.oldest_call;
        const struct call *call = call_at(number);
        if (call->state == CALL_FINISHED) {
            continue;
        }
        if (elapsed_ms(call) < options.timeout_ms) {
            return;
        }
        if (call->state == CALL_QUEUED) {
            finish_call(number, UNSENT);
        } else {
            http2_client_cancel(client_of(number), stream_id_of(number));
            finish_call(number, LATE);
        }
    }
}

static void send_calls(size_t connection)
{
    struct http2_client *client = &run.clients[connection];
    uint64_t number = run.next_call[connection];
    while (number < run.oldest_call) {
        number += options.connections;
    }
    for (; number < run.call_count && http2_client_can_call(client, codec.request.size);
         number += options.connections) {
        struct call *call = call_at(number);
        call->state = CALL_SENT;
        http2_client_call(client, stream_id_of(number), nk_buf_bytes(&codec.request),
                          options.timeout_ms - elapsed_ms(call));
        (void)encode_next_request();
    }
    run.next_call[connection] = number;
    http2_client_send(client);
}

static void connect_client(size_t connection, const char *path)
{
    const char *target = options.targets.items[connection % options.targets.count];
    run.clients[connection] = (struct http2_client){
        .path = path, .authorization = options.authorization, .on_event = handle_stream_event};
    if (!http2_client_connect(&run.clients[connection], target)) {
        (void)fprintf(stderr, "bench_flood: failed to connect to %s: %s\n", target,
                      strerror(errno));
        exit(2);
    }
}

/* Replaces a closed connection. Its stream IDs continue, because they need not start at 1. */
static void reconnect_client(size_t connection)
{
    struct http2_client *client = &run.clients[connection];
    for (uint64_t number = run.oldest_call; number < run.next_call[connection]; number++) {
        if (client_of(number) == client && call_at(number)->state != CALL_FINISHED) {
            finish_call(number, REJECTED);
        }
    }
    run.closed_connections++;
    http2_client_deinit(client);
    connect_client(connection, client->path);
}

static void receive_responses(void)
{
    struct pollfd sockets[CONNECTIONS_MAX];
    for (size_t i = 0; i < options.connections; i++) {
        sockets[i] = (struct pollfd){.fd = run.clients[i].fd, .events = POLLIN};
    }
    (void)poll(sockets, options.connections, 0);
    for (size_t i = 0; i < options.connections; i++) {
        if (sockets[i].revents != 0) {
            http2_client_receive(&run.clients[i]);
        }
        if (run.clients[i].fd < 0) {
            reconnect_client(i);
        }
    }
}

static void end_due_windows(void)
{
    uint64_t window_us = options.window_seconds * NK_US_PER_SEC;
    run.results.elapsed_us = nk_min_u64(run.now_us, options.seconds * NK_US_PER_SEC);
    while (run.results.window_start_us + window_us <= run.results.elapsed_us) {
        loadgen_results_end_window(&run.results, run.results.window_start_us + window_us);
    }
}

static void run_calls(void)
{
    uint64_t started_us = ctl_now_us();
    run.idle_callers = options.callers;
    do {
        (void)usleep(POLL_INTERVAL_US);
        run.now_us = ctl_now_us() - started_us;
        end_due_windows();
        receive_responses();
        start_calls();
        expire_calls();
        for (size_t i = 0; i < options.connections; i++) {
            send_calls(i);
        }
    } while (run.now_us < options.seconds * NK_US_PER_SEC || run.oldest_call < run.call_count);
}

static void print_report(void)
{
    static const char *const outcome_names[OUTCOME_COUNT] = {
        [SUCCEEDED] = "succeeded", [REJECTED] = "rejected", [LATE] = "late", [UNSENT] = "unsent"};
    double cpu_us = (double)clock() / CLOCKS_PER_SEC * NK_US_PER_SEC;

    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_number(&json, "calls", run.call_count);
    for (size_t i = 0; i < OUTCOME_COUNT; i++) {
        ctl_json_number(&json, outcome_names[i], run.outcomes[i]);
    }
    ctl_json_number(&json, "closed_connections", run.closed_connections);
    loadgen_json_decimal(&json, "generator_cores", cpu_us / (double)run.now_us);
    loadgen_results_write_json(&run.results, &json);
    ctl_json_end(&json);
}

static void parse_options(int argc, char **argv)
{
    const struct ctl_option table[] = {
        {"--target", CTL_OPTION_TEXTS, &options.targets},
        {"--rate", CTL_OPTION_COUNT, &options.rate},
        {"--callers", CTL_OPTION_COUNT, &options.callers},
        {"--connections", CTL_OPTION_COUNT, &options.connections},
        {"--seconds", CTL_OPTION_COUNT, &options.seconds},
        {"--window", CTL_OPTION_COUNT, &options.window_seconds},
        {"--keys", CTL_OPTION_COUNT, &options.keys},
        {"--timeout", CTL_OPTION_DURATION, &options.timeout_ms},
        {"--backoff", CTL_OPTION_DURATION, &options.backoff_ms},
        {"--authorization", CTL_OPTION_TEXT, &options.authorization},
    };
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    int argument_count;
    bool parsed =
        ctl_options_parse(table, NK_COUNT_OF(table), argc - 1, argv + 1, &argument_count, &reason);
    exit_unless(parsed, error);
    exit_unless(argument_count == 0, "unexpected argument");
    exit_unless(options.targets.count > 0, "--target is required");
    exit_unless(options.rate > 0 || options.callers > 0, "specify --rate or --callers");
    exit_unless(options.authorization == NULL || strlen(options.authorization) < 127,
                "--authorization is too long");
    exit_unless(options.callers <= CALLERS_MAX, "--callers must be at most 4096");
    exit_unless(options.connections > 0 && options.connections <= CONNECTIONS_MAX,
                "--connections must be from 1 to 256");
    exit_unless(options.seconds > 0 && options.seconds <= SECONDS_MAX,
                "--seconds must be from 1 to 600");
    exit_unless(options.window_seconds > 0, "--window must be positive");
    exit_unless(options.keys > 0, "--keys must be positive");
}

int main(int argc, char **argv)
{
    parse_options(argc, argv);
    loadgen_dataset_init(&dataset, 1);
    const char *path = encode_next_request();
    for (size_t i = 0; i < options.connections; i++) {
        connect_client(i, path);
        run.next_call[i] = i;
    }

    run_calls();
    print_report();

    for (size_t i = 0; i < options.connections; i++) {
        http2_client_deinit(&run.clients[i]);
    }
    loadgen_results_deinit(&run.results);
    loadgen_codec_deinit(&codec);
    loadgen_dataset_deinit(&dataset);
    return 0;
}
