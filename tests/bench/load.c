/* Runs the load generator of "norikvctl bench" against NoriKV or etcd, and prints the result as one
 * JSON object. Unlike that command, this program uses fixed keys and does not delete them, so that
 * a script can interleave runs on several clusters. Use it only on disposable clusters.
 *
 *   usage: load --target ADDRESS... [--etcd] [--callers 64] [--connections 4] [--rate N]
 *               [--put-percent 100 | --workload NAME | --fill] [--keys 100000] [--value-bytes 256]
 *               [--seconds 5] [--warmup 1] [--interval TIME] [--timeout 10s] [--seed 1]
 *               [--pid N]... [--ca-file FILE] [--token-file FILE]
 *               [--batch N] [--ttl-ms N] [--tagged | --scattered] [--list | --scan]
 *               [--first-key 0] [--retry-until-ms TIME] [--list-digits 2] [--list-offset 0]
 *
 * Requests are sent over the connections round-robin. The number of connections is rounded down so
 * that each target has the same number, but at least one. --fill writes every key once, in order,
 * and exits. --pid adds a server process whose CPU time per request is reported. SIGINT stops a run
 * early, and the result is still printed. The exit status is 1 if a request failed.
 *
 * --first-key makes --fill skip the keys that an earlier run has written. --scattered hashes the
 * key numbers, so that --fill inserts keys in random order.
 *
 * --retry-until-ms gives every put an idempotency key and that retry window.
 *
 * --batch sends N operations per request, in a Batch or an etcd transaction. --list makes each read
 * list the 100 keys that share a random prefix, and --tagged makes those prefixes hash tags. With
 * --list-digits 1, a prefix has 10 keys. --list-offset is added to the number of the key that
 * selects the prefix. --scan makes the reads page through all keys, and is meant for one caller. */

#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "common/base/hash.h"
#include "common/base/units.h"
#include "services/ctl/client/clock.h"
#include "services/ctl/client/interrupt.h"
#include "services/ctl/load_driver.h"
#include "services/ctl/options.h"
#include "services/ctl/output.h"
#include "tests/bench/protocols.h"

static struct {
    struct ctl_texts targets;
    struct ctl_texts pids;
    struct credential_files files;
    const char *workload;
    const char *seconds;
    const char *warmup;
    const char *retry_until_ms;
    uint32_t connections;
    uint32_t put_percent;
    uint32_t keys;
    uint32_t first_key;
    uint32_t ttl_ms;
    uint32_t seed;
    bool etcd;
    bool fill;
    bool tagged;
    bool scattered;
    bool list;
    bool scan;
} options = {
    .seconds = "5", .warmup = "1", .connections = 4, .put_percent = 100, .keys = 100000, .seed = 1};

static struct loadgen_config config = {.callers = 64, .batch = 1, .timeout_ms = 10000};
static struct loadgen_dataset dataset = {.prefix = "k", .value_bytes = 256};

/* The CPU time that this process and each process of --pid have used. */
struct cpu_sample {
    uint64_t own_us;
    double seconds[NK_COUNT_OF(options.pids.items)];
    char names[NK_COUNT_OF(options.pids.items)][64];
};

static double cpu_seconds(const char *pid, char *name, size_t name_size)
{
    char path[64];
    char line[1024];
    (void)snprintf(path, sizeof path, "/proc/%s/stat", pid);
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

static struct cpu_sample sample_cpu(void)
{
    struct cpu_sample sample = {.own_us = ctl_cpu_time_us()};
    for (size_t i = 0; i < options.pids.count; i++) {
        sample.seconds[i] =
            cpu_seconds(options.pids.items[i], sample.names[i], sizeof sample.names[i]);
    }
    return sample;
}

/* Writes the CPU time per request. Processes with the same name are reported together. */
static void write_cpu_time(struct nk_json *json, const struct cpu_sample *before, double requests)
{
    struct cpu_sample after = sample_cpu();
    loadgen_json_decimal(json, "generator_cpu_us",
                         (double)(after.own_us - before->own_us) / requests);
    nk_json_name(json, "server_cpu_us");
    nk_json_open(json, '{');
    for (size_t i = 0; i < options.pids.count; i++) {
        double seconds = 0;
        size_t last = i;
        for (size_t j = 0; j < options.pids.count; j++) {
            if (strcmp(after.names[i], after.names[j]) == 0) {
                seconds += after.seconds[j] - before->seconds[j];
                last = j;
            }
        }
        if (last == i) {
            loadgen_json_decimal(json, after.names[i], seconds * NK_US_PER_SEC / requests);
        }
    }
    nk_json_close(json, '}');
}

static void print_report(const struct loadgen_results *results, const struct cpu_sample *before)
{
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_number(&json, "callers", config.callers);
    ctl_json_number(&json, "final_keys", dataset.key_count);
    write_cpu_time(&json, before, (double)nk_max_u64(results->total.latency.count, 1));
    loadgen_results_write_json(results, &json);
    ctl_json_end(&json);
}

static void exit_unless(bool condition, const char *message)
{
    if (!condition) {
        (void)fprintf(stderr, "load: %s\n", message);
        exit(2);
    }
}

static uint64_t parse_seconds_as_ms(const char *text)
{
    char *end;
    double seconds = strtod(text, &end);
    exit_unless(*end == '\0' && seconds >= 0 && seconds < 1e6, "invalid number of seconds");
    return (uint64_t)(seconds * NK_MS_PER_SEC);
}

static void parse_options(int argc, char **argv, struct nk_text *reason)
{
    const struct ctl_option table[] = {
        {"--target", CTL_OPTION_TEXTS, &options.targets},
        {"--pid", CTL_OPTION_TEXTS, &options.pids},
        {"--ca-file", CTL_OPTION_TEXT, &options.files.ca},
        {"--token-file", CTL_OPTION_TEXT, &options.files.token},
        {"--workload", CTL_OPTION_TEXT, &options.workload},
        {"--seconds", CTL_OPTION_TEXT, &options.seconds},
        {"--warmup", CTL_OPTION_TEXT, &options.warmup},
        {"--interval", CTL_OPTION_DURATION, &config.interval_ms},
        {"--timeout", CTL_OPTION_DURATION, &config.timeout_ms},
        {"--callers", CTL_OPTION_COUNT, &config.callers},
        {"--rate", CTL_OPTION_COUNT, &config.rate},
        {"--batch", CTL_OPTION_COUNT, &config.batch},
        {"--value-bytes", CTL_OPTION_COUNT, &dataset.value_bytes},
        {"--connections", CTL_OPTION_COUNT, &options.connections},
        {"--put-percent", CTL_OPTION_COUNT, &options.put_percent},
        {"--keys", CTL_OPTION_COUNT, &options.keys},
        {"--first-key", CTL_OPTION_COUNT, &options.first_key},
        {"--ttl-ms", CTL_OPTION_COUNT, &options.ttl_ms},
        {"--retry-until-ms", CTL_OPTION_TEXT, &options.retry_until_ms},
        {"--list-digits", CTL_OPTION_COUNT, &list_digits},
        {"--list-offset", CTL_OPTION_COUNT, &list_offset},
        {"--seed", CTL_OPTION_COUNT, &options.seed},
        {"--etcd", CTL_OPTION_FLAG, &options.etcd},
        {"--fill", CTL_OPTION_FLAG, &options.fill},
        {"--tagged", CTL_OPTION_FLAG, &options.tagged},
        {"--scattered", CTL_OPTION_FLAG, &options.scattered},
        {"--list", CTL_OPTION_FLAG, &options.list},
        {"--scan", CTL_OPTION_FLAG, &options.scan},
    };
    int argument_count;
    bool parsed =
        ctl_options_parse(table, NK_COUNT_OF(table), argc - 1, argv + 1, &argument_count, reason);
    exit_unless(parsed, reason->data);
    exit_unless(argument_count == 0, "unexpected argument");
    exit_unless(options.targets.count > 0, "--target is required");
    exit_unless(config.callers > 0 && config.callers <= LOADGEN_CALLERS_MAX, "invalid --callers");
    exit_unless(config.rate <= LOADGEN_RATE_MAX, "invalid --rate");
    exit_unless(config.batch > 0 && config.batch <= options.keys,
                "--batch must be from 1 to --keys");
    exit_unless(options.first_key < options.keys, "--first-key must be less than --keys");
    exit_unless(list_digits == 1 || list_digits == 2, "--list-digits must be 1 or 2");
    exit_unless(options.put_percent <= 100, "invalid --put-percent");
    exit_unless(!options.etcd ||
                    (!options.scan && options.ttl_ms == 0 && options.retry_until_ms == NULL),
                "--etcd does not support --scan, --ttl-ms or --retry-until-ms");
}

static void format_tagged_key(uint64_t number, struct nk_buf *out)
{
    nk_buf_printf(out, "{%012" PRIu64 "}%02" PRIu64, number / 100, number % 100);
}

static void format_scattered_key(uint64_t number, struct nk_buf *out)
{
    nk_buf_printf(out, "k%016" PRIx64, nk_xxh64(nk_bytes_of(&number, sizeof number), 0));
}

static void configure_workload(void)
{
    if (options.tagged) {
        dataset.prefix = "{";
        dataset.format_key = format_tagged_key;
    } else if (options.scattered) {
        dataset.format_key = format_scattered_key;
    }
    if (options.fill) {
        config.workload.percent[LOADGEN_INSERT] = 100;
        dataset.key_count = options.first_key;
        config.key_count_max = options.keys;
        config.duration_ms = UINT32_MAX;
        return;
    }
    dataset.key_count = options.keys;
    config.warmup_ms = parse_seconds_as_ms(options.warmup);
    config.duration_ms = parse_seconds_as_ms(options.seconds);
    if (options.workload != NULL) {
        const struct loadgen_workload *workload = loadgen_find_workload(options.workload);
        exit_unless(workload != NULL, "unknown workload");
        config.workload = *workload;
    } else {
        config.workload.percent[LOADGEN_PUT] = options.put_percent;
        config.workload.percent[options.list || options.scan ? LOADGEN_SCAN : LOADGEN_GET] =
            100 - options.put_percent;
    }
}

static const struct loadgen_protocol *select_protocol(void)
{
    if (options.etcd) {
        return options.list ? &etcd_list_protocol : &etcd_protocol;
    }
    if (options.scan) {
        return &norikv_full_scan_protocol;
    }
    return options.list ? &norikv_list_protocol : &loadgen_norikv_protocol;
}

/* Runs the workload and prints the result. Returns whether every measured request succeeded. */
static bool run_load(struct client_pool *pool)
{
    struct loadgen_codec codec = {.dataset = &dataset,
                                  .ttl_ms = options.ttl_ms,
                                  .new_idempotency_key = ctl_new_idempotency_key};
    exit_unless(
        options.retry_until_ms == NULL ||
            nk_text_parse_u64(nk_bytes_of_string(options.retry_until_ms), &codec.retry_until_ms),
        "invalid --retry-until-ms");
    struct ctl_load_driver driver = {
        .generator = loadgen_new(&config, &dataset, ctl_now_us()),
        .pool = pool,
        .protocol = select_protocol(),
        .codec = &codec,
    };
    bool running = true;
    while (loadgen_phase(driver.generator) == LOADGEN_WARMING_UP) {
        running = ctl_load_driver_step(&driver);
    }
    struct cpu_sample before = sample_cpu();
    while (running) {
        running = ctl_load_driver_step(&driver);
    }
    const struct loadgen_results *results = loadgen_results(driver.generator);
    print_report(results, &before);
    bool succeeded = results->total.failed == 0;
    loadgen_free(&driver.generator);
    loadgen_codec_deinit(&codec);
    return succeeded;
}

int main(int argc, char **argv)
{
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    parse_options(argc, argv, &reason);
    configure_workload();
    ctl_handle_interrupts();

    struct client_node targets[NK_COUNT_OF(options.targets.items)];
    struct client_nodes nodes = {.items = targets, .count = options.targets.count};
    for (size_t i = 0; i < nodes.count; i++) {
        targets[i] = (struct client_node){.address = options.targets.items[i]};
    }
    struct client client = {
        .nodes = &nodes, .timeout_ms = config.timeout_ms, .files = options.files};
    size_t per_target = nk_min_size(options.connections, config.callers) / nodes.count;
    size_t connections = nk_max_size(per_target, 1) * nodes.count;
    struct client_pool *pool = client_pool_open(&client, connections, &reason);
    exit_unless(pool != NULL, error);

    loadgen_dataset_init(&dataset, options.seed);
    bool succeeded = run_load(pool);
    loadgen_dataset_deinit(&dataset);
    client_pool_close(&pool);
    return succeeded ? 0 : 1;
}
