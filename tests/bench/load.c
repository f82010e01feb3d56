/* A single-threaded, closed-loop gRPC load generator. Each caller sends its next request when the
 * previous request completes. The result is printed as one JSON object.
 *
 *   usage: load --target ADDRESS... [--etcd] [--callers 64] [--connections 4] [--put-percent 100]
 *               [--keys 100000] [--value-bytes 256] [--seconds 5] [--warmup 1] [--seed 1] [--fill]
 *               [--pid N]... [--ca-file FILE] [--token-file FILE]
 *               [--batch N] [--ttl-ms N] [--tagged] [--list | --scan]
 *
 * Requests are sent to the targets round-robin. --etcd uses the etcd API. --fill writes every key
 * once, in order, and exits. --pid adds a server process whose CPU time per request is reported.
 * SIGINT stops a timed run early, and the result is still printed.
 *
 * --batch sends N operations per request, in a Batch or an etcd transaction. --list makes each read
 * list the 100 keys that share a random prefix, and --tagged makes those prefixes hash tags. --scan
 * makes the reads page through all keys, and is meant for one caller. */

#include <grpc/byte_buffer.h>
#include <grpc/byte_buffer_reader.h>
#include <grpc/grpc.h>
#include <grpc/grpc_security.h>
#include <grpc/slice.h>
#include <grpc/support/time.h>
#include <inttypes.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <time.h>
#include <unistd.h>

#include "tests/bench/workload.h"

#define CONNECTIONS_MAX 64
#define CALLERS_MAX     4096
#define PIDS_MAX        16
#define TARGETS_MAX     8

/* The latency histogram has 10 us buckets. The last bucket counts everything from 4 s upward. */
#define BUCKETS         400000
#define BUCKET_NS       UINT64_C(10000)

struct caller {
    grpc_call *call;
    grpc_metadata authorization;
    grpc_metadata_array initial;
    grpc_metadata_array trailing;
    grpc_status_code status;
    grpc_slice details;
    grpc_byte_buffer *request;
    grpc_byte_buffer *response;
    uint64_t started_ns;
    bool is_put;
};

struct latency {
    uint64_t count;
    uint64_t max_ns;
    uint64_t buckets[BUCKETS];
};

struct connection {
    grpc_channel *channel;
    void *put;
    void *get;
};

static struct {
    const char *targets[TARGETS_MAX];
    size_t target_count;

    /* The CA certificate in PEM format, or "" to disable TLS. */
    char ca_pem[8192];

    /* The value of the authorization header, or "" to omit it. */
    char authorization[256];
    size_t callers;
    size_t connections;
    unsigned put_percent;
    double seconds;
    double warmup;
    uint64_t seed;
    long pids[PIDS_MAX];
    size_t pid_count;
} options = {
    .callers = 64, .connections = 4, .put_percent = 100, .seconds = 5, .warmup = 1, .seed = 1};

static struct workload workload = {.keys = 100000, .value_bytes = 256};

static struct connection connections[CONNECTIONS_MAX];
static struct caller callers[CALLERS_MAX];
static grpc_completion_queue *queue;
static uint64_t sent;
static struct latency latency;
static uint64_t errors[32];
static uint64_t hits;

/* The number of keys that the measured requests have read or written. */
static uint64_t key_count;

static uint64_t now_ns(void)
{
    struct timespec now;
    (void)clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * UINT64_C(1000000000) + (uint64_t)now.tv_nsec;
}

static grpc_byte_buffer *make_request(bool is_put)
{
    struct nk_bytes request = workload_next_request(&workload, is_put);
    grpc_slice slice = grpc_slice_from_copied_buffer((const char *)request.data, request.size);
    grpc_byte_buffer *buffer = grpc_raw_byte_buffer_create(&slice, 1);
    grpc_slice_unref(slice);
    return buffer;
}

/* Returns the number of keys that a successful call has read or written. Failed operations of a
 * batch are counted as errors with the status UNKNOWN. */
static uint64_t inspect_response(const struct caller *caller)
{
    grpc_byte_buffer_reader reader;
    if (!workload_needs_responses(&workload)) {
        return 1;
    }
    if (caller->response == NULL || !grpc_byte_buffer_reader_init(&reader, caller->response)) {
        return 0;
    }
    grpc_slice slice = grpc_byte_buffer_reader_readall(&reader);
    uint64_t failed;
    uint64_t keys = workload_inspect_response(
        &workload, caller->is_put,
        nk_bytes_of(GRPC_SLICE_START_PTR(slice), GRPC_SLICE_LENGTH(slice)), &failed);
    errors[GRPC_STATUS_UNKNOWN] += failed;
    grpc_slice_unref(slice);
    grpc_byte_buffer_reader_destroy(&reader);
    return keys;
}

static void start_call(struct caller *caller)
{
    struct connection *connection = &connections[sent % options.connections];
    caller->is_put = workload.fill || nk_prng_below(&workload.prng, 100) < options.put_percent;
    caller->request = make_request(caller->is_put);
    caller->response = NULL;
    caller->started_ns = now_ns();
    gpr_timespec deadline =
        gpr_time_add(gpr_now(GPR_CLOCK_MONOTONIC), gpr_time_from_seconds(10, GPR_TIMESPAN));
    caller->call = grpc_channel_create_registered_call(
        connection->channel, NULL, GRPC_PROPAGATE_DEFAULTS, queue,
        caller->is_put ? connection->put : connection->get, deadline, NULL);
    grpc_metadata_array_init(&caller->initial);
    grpc_metadata_array_init(&caller->trailing);
    grpc_op ops[6];
    memset(ops, 0, sizeof ops);
    caller->authorization.key = grpc_slice_from_static_string("authorization");
    caller->authorization.value = grpc_slice_from_static_string(options.authorization);
    ops[0].op = GRPC_OP_SEND_INITIAL_METADATA;
    ops[0].data.send_initial_metadata.metadata = &caller->authorization;
    ops[0].data.send_initial_metadata.count = options.authorization[0] != '\0';
    ops[1].op = GRPC_OP_SEND_MESSAGE;
    ops[1].data.send_message.send_message = caller->request;
    ops[2].op = GRPC_OP_SEND_CLOSE_FROM_CLIENT;
    ops[3].op = GRPC_OP_RECV_INITIAL_METADATA;
    ops[3].data.recv_initial_metadata.recv_initial_metadata = &caller->initial;
    ops[4].op = GRPC_OP_RECV_MESSAGE;
    ops[4].data.recv_message.recv_message = &caller->response;
    ops[5].op = GRPC_OP_RECV_STATUS_ON_CLIENT;
    ops[5].data.recv_status_on_client.trailing_metadata = &caller->trailing;
    ops[5].data.recv_status_on_client.status = &caller->status;
    ops[5].data.recv_status_on_client.status_details = &caller->details;
    if (grpc_call_start_batch(caller->call, ops, 6, caller, NULL) != GRPC_CALL_OK) {
        abort();
    }
    sent++;
}

static void finish_call(struct caller *caller, bool measured)
{
    uint64_t took_ns = now_ns() - caller->started_ns;
    uint64_t keys = caller->status == GRPC_STATUS_OK ? inspect_response(caller) : 0;
    if (measured) {
        if (caller->status == GRPC_STATUS_OK) {
            uint64_t bucket = took_ns / BUCKET_NS;
            latency.buckets[bucket < BUCKETS ? bucket : BUCKETS - 1]++;
            latency.count++;
            key_count += keys;
            latency.max_ns = took_ns > latency.max_ns ? took_ns : latency.max_ns;
            hits += !caller->is_put && caller->response != NULL &&
                    grpc_byte_buffer_length(caller->response) > workload.value_bytes;
        } else {
            errors[caller->status < 17 ? caller->status : 17]++;
        }
    }
    grpc_metadata_array_destroy(&caller->initial);
    grpc_metadata_array_destroy(&caller->trailing);
    grpc_slice_unref(caller->details);
    grpc_byte_buffer_destroy(caller->request);
    if (caller->response != NULL) {
        grpc_byte_buffer_destroy(caller->response);
    }
    grpc_call_unref(caller->call);
    caller->call = NULL;
}

static double percentile_ms(double share)
{
    uint64_t want = (uint64_t)(share * (double)latency.count);
    uint64_t seen = 0;
    for (size_t i = 0; i + 1 < BUCKETS; i++) {
        seen += latency.buckets[i];
        if (seen > want) {
            return (double)((i + 1) * BUCKET_NS) / 1e6;
        }
    }
    return (double)latency.max_ns / 1e6;
}

static double cpu_seconds(long pid, char *name, size_t name_size)
{
    char path[64];
    char line[1024];
    (void)snprintf(path, sizeof path, "/proc/%ld/stat", pid);
    FILE *file = fopen(path, "r");
    if (file == NULL) {
        return 0;
    }
    size_t size = fread(line, 1, sizeof line - 1, file);
    (void)fclose(file);
    line[size] = '\0';
    char *open = strchr(line, '(');
    char *close = strrchr(line, ')');
    unsigned long user = 0;
    unsigned long system = 0;
    if (open == NULL || close == NULL ||
        sscanf(close + 2, "%*c %*d %*d %*d %*d %*d %*u %*u %*u %*u %*u %lu %lu", &user, &system) !=
            2) {
        return 0;
    }
    (void)snprintf(name, name_size, "%.*s", (int)(close - open - 1), open + 1);
    return (double)(user + system) / (double)sysconf(_SC_CLK_TCK);
}

static double own_cpu_seconds(void)
{
    struct rusage usage;
    (void)getrusage(RUSAGE_SELF, &usage);
    return (double)(usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) +
           (double)(usage.ru_utime.tv_usec + usage.ru_stime.tv_usec) / 1e6;
}

/* Appends the contents of a file to `text`, without the trailing newline. */
static void read_text(const char *path, char *text, size_t capacity)
{
    size_t size = strlen(text);
    FILE *file = fopen(path, "r");
    if (file == NULL) {
        perror(path);
        exit(2);
    }
    size += fread(text + size, 1, capacity - size - 1, file);
    text[size - (size > 0 && text[size - 1] == '\n')] = '\0';
    (void)fclose(file);
}

static void connect_all(void)
{
    for (size_t i = 0; i < options.connections; i++) {
        /* Channels with equal arguments would share one connection. */
        grpc_arg arg = {.type = GRPC_ARG_INTEGER, .key = (char *)(uintptr_t) "load.connection"};
        arg.value.integer = (int)i;
        grpc_channel_args args = {1, &arg};
        grpc_channel_credentials *credentials =
            options.ca_pem[0] != '\0'
                ? grpc_ssl_credentials_create(options.ca_pem, NULL, NULL, NULL)
                : grpc_insecure_credentials_create();
        connections[i].channel =
            grpc_channel_create(options.targets[i % options.target_count], credentials, &args);
        grpc_channel_credentials_release(credentials);
        connections[i].put = grpc_channel_register_call(
            connections[i].channel, workload_method(&workload, true), NULL, NULL);
        connections[i].get = grpc_channel_register_call(
            connections[i].channel, workload_method(&workload, false), NULL, NULL);
    }
}

static void print_report(double elapsed, const double *cpu_before, double own_before)
{
    (void)printf("{\"callers\":%zu,\"put_percent\":%u,\"requests\":%" PRIu64
                 ",\"per_second\":%.0f,\"keys_per_second\":%.0f,\"hits\":%" PRIu64
                 ",\"p50_ms\":%.2f,\"p99_ms\":%.2f,"
                 "\"max_ms\":%.2f,\"generator_cpu_us\":%.2f,\"server_cpu_us\":{",
                 options.callers, options.put_percent, latency.count,
                 (double)latency.count / elapsed, (double)key_count / elapsed, hits,
                 percentile_ms(0.5), percentile_ms(0.99), (double)latency.max_ns / 1e6,
                 (own_cpu_seconds() - own_before) * 1e6 / (double)(latency.count + 1));
    char names[PIDS_MAX][64];
    double cpu[PIDS_MAX];

    /* Processes with the same name are reported together. */
    size_t name_count = 0;
    for (size_t i = 0; i < options.pid_count; i++) {
        char *name = names[name_count];
        (void)snprintf(name, sizeof names[0], "?");
        double used = cpu_seconds(options.pids[i], name, sizeof names[0]) - cpu_before[i];
        size_t at = 0;
        while (at < name_count && strcmp(names[at], name) != 0) {
            at++;
        }
        cpu[at] = at < name_count ? cpu[at] + used : used;
        name_count += at == name_count ? 1 : 0;
    }
    for (size_t i = 0; i < name_count; i++) {
        (void)printf("%s\"%s\":%.2f", i > 0 ? "," : "", names[i],
                     cpu[i] * 1e6 / (double)(latency.count + 1));
    }
    (void)printf("},\"errors\":{");
    bool first = true;
    for (size_t i = 0; i < 18; i++) {
        if (errors[i] > 0) {
            (void)printf("%s\"%zu\":%" PRIu64, first ? "" : ",", i, errors[i]);
            first = false;
        }
    }
    (void)printf("}}\n");
}

static volatile sig_atomic_t interrupted;

static void handle_interrupt(int signal_number)
{
    (void)signal_number;
    interrupted = 1;
}

static void run(void)
{
    uint64_t begun_ns = now_ns();
    uint64_t measure_ns = begun_ns + (uint64_t)(options.warmup * 1e9);
    uint64_t end_ns = measure_ns + (uint64_t)(options.seconds * 1e9);
    bool measuring = false;
    double cpu_before[PIDS_MAX] = {0};
    double own_before = 0;
    uint64_t first_ns = begun_ns;
    char name[64];
    if (workload.fill) {
        measuring = true;
        end_ns = UINT64_MAX;
        own_before = own_cpu_seconds();
    }
    size_t running = 0;
    for (size_t i = 0; i < options.callers; i++) {
        start_call(&callers[i]);
        running++;
    }
    while (running > 0) {
        grpc_event event =
            grpc_completion_queue_next(queue, gpr_inf_future(GPR_CLOCK_MONOTONIC), NULL);
        uint64_t now = now_ns();
        if (!measuring && now >= measure_ns) {
            measuring = true;
            first_ns = now;
            own_before = own_cpu_seconds();
            for (size_t i = 0; i < options.pid_count; i++) {
                cpu_before[i] = cpu_seconds(options.pids[i], name, sizeof name);
            }
        }
        bool over = workload.fill ? workload.next_fill >= workload.keys : now >= end_ns;
        finish_call(event.tag, measuring && now < end_ns);
        if (over || interrupted) {
            running--;
            continue;
        }
        start_call(event.tag);
    }
    uint64_t last_ns = now_ns();
    print_report((double)((workload.fill || last_ns < end_ns ? last_ns : end_ns) - first_ns) / 1e9,
                 cpu_before, own_before);
}

/* Applies an option that takes no value. Returns false if `flag` is not such an option. */
static bool parse_switch(const char *flag)
{
    if (strcmp(flag, "--fill") == 0) {
        workload.fill = true;
    } else if (strcmp(flag, "--etcd") == 0) {
        workload.etcd = true;
    } else if (strcmp(flag, "--tagged") == 0) {
        workload.tagged = true;
    } else if (strcmp(flag, "--list") == 0) {
        workload.read = WORKLOAD_READ_LIST;
    } else if (strcmp(flag, "--scan") == 0) {
        workload.read = WORKLOAD_READ_SCAN;
    } else {
        return false;
    }
    return true;
}

static void parse_options(int argc, char **argv)
{
    for (int i = 1; i < argc; i++) {
        const char *flag = argv[i];
        if (parse_switch(flag)) {
            continue;
        }
        if (i + 1 == argc) {
            (void)fprintf(stderr, "load: unknown option or missing value: %s\n", flag);
            exit(2);
        }
        const char *text = argv[++i];
        double number = strtod(text, NULL);
        if (strcmp(flag, "--target") == 0 && options.target_count < TARGETS_MAX) {
            options.targets[options.target_count++] = text;
        } else if (strcmp(flag, "--callers") == 0 && number >= 1 && number <= CALLERS_MAX) {
            options.callers = (size_t)number;
        } else if (strcmp(flag, "--connections") == 0 && number >= 1 && number <= CONNECTIONS_MAX) {
            options.connections = (size_t)number;
        } else if (strcmp(flag, "--put-percent") == 0 && number >= 0 && number <= 100) {
            options.put_percent = (unsigned)number;
        } else if (strcmp(flag, "--keys") == 0 && number >= 1) {
            workload.keys = (uint64_t)number;
        } else if (strcmp(flag, "--value-bytes") == 0 && number >= 0 && number <= 1 << 20) {
            workload.value_bytes = (size_t)number;
        } else if (strcmp(flag, "--batch") == 0 && number >= 0) {
            workload.batch = (size_t)number;
        } else if (strcmp(flag, "--ttl-ms") == 0 && number >= 0) {
            workload.ttl_ms = (uint64_t)number;
        } else if (strcmp(flag, "--ca-file") == 0) {
            read_text(text, options.ca_pem, sizeof options.ca_pem);
        } else if (strcmp(flag, "--token-file") == 0) {
            strcpy(options.authorization, "Bearer ");
            read_text(text, options.authorization, sizeof options.authorization);
        } else if (strcmp(flag, "--seconds") == 0) {
            options.seconds = number;
        } else if (strcmp(flag, "--warmup") == 0) {
            options.warmup = number;
        } else if (strcmp(flag, "--seed") == 0) {
            options.seed = (uint64_t)number;
        } else if (strcmp(flag, "--pid") == 0 && options.pid_count < PIDS_MAX) {
            options.pids[options.pid_count++] = (long)number;
        } else {
            (void)fprintf(stderr, "load: invalid option: %s %s\n", flag, text);
            exit(2);
        }
    }
    if (options.target_count == 0) {
        (void)fprintf(stderr, "load: --target is required\n");
        exit(2);
    }
    if (workload.batch > workload.keys) {
        (void)fprintf(stderr, "load: --batch must not exceed --keys\n");
        exit(2);
    }
    options.connections =
        options.connections < options.callers ? options.connections : options.callers;
    if (options.connections < options.target_count) {
        options.connections = options.target_count;
    }
}

int main(int argc, char **argv)
{
    parse_options(argc, argv);
    workload_init(&workload, options.seed);
    (void)signal(SIGINT, handle_interrupt);
    grpc_init();
    queue = grpc_completion_queue_create_for_next(NULL);
    connect_all();
    run();
    for (size_t i = 0; i < options.connections; i++) {
        grpc_channel_destroy(connections[i].channel);
    }
    grpc_completion_queue_shutdown(queue);
    while (grpc_completion_queue_next(queue, gpr_inf_future(GPR_CLOCK_MONOTONIC), NULL).type !=
           GRPC_QUEUE_SHUTDOWN) {
    }
    grpc_completion_queue_destroy(queue);
    grpc_shutdown_blocking();
    workload_deinit(&workload);
    for (size_t i = 0; i < 18; i++) {
        if (errors[i] > 0) {
            return 1;
        }
    }
    return 0;
}
