/* Acts as a hostile tenant of a test's cluster. README.md describes the plans, the input and the
 * output. The program fills the disks, so use it only on disposable clusters.
 *
 *   usage: hostile_tenant --ca-file FILE --token TOKEN --grpc IPV4:PORT... --http IPV4:PORT...
 *                         [--native] [--seed 0] [--plan TEXT]... [--no-search] */

#include <arpa/inet.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "services/ctl/client/clock.h"
#include "services/ctl/options.h"
#include "tests/hostile/flow.h"
#include "tests/hostile/search.h"

/* The time of a plan. A plan continues, for at most the second time, while the victims have a high
 * delay, because a backlog may need longer to violate a guarantee. */
constexpr uint64_t PLAN_US = 5 * NK_US_PER_SEC;
constexpr uint64_t PLAN_US_MAX = 3 * PLAN_US;
constexpr uint64_t HIGH_DELAY_MS = 700;

/* The time that the loop waits if it has nothing to do. */
constexpr int IDLE_MS = 2;

/* The flows that prepare a plan. */
#define GRANT_LEASES                                                                               \
    " | etcdserverpb.Lease/LeaseGrant callers=1 rounds=1"                                          \
    " | etcdserverpb.Lease/LeaseGrant callers=1 rounds=1 ID=2"
#define WRITE_ETCD_DATASET                                                                         \
    " | etcdserverpb.KV/Txn callers=3 success=32 success.case=request_txn success.success=64"      \
    " success.success.case=request_put success.success.key=unwritten"
#define WRITE_NATIVE_DATASET                                                                       \
    " | norikv.v1.Kv/Batch callers=3 ops=1000 ops.case=put ops.key=unwritten"

/* This flow accompanies every plan of a keyspace, so that its revision is known. */
#define READ_REVISION " | etcdserverpb.KV/Range callers=1 pause_ms=20 count_only=1"

/* The flows that free disk space. A full disk accepts only small deletions. */
#define SHRINK_KEYSPACE                                                                            \
    " | etcdserverpb.KV/Compact callers=1 pause_ms=500"                                            \
    " | etcdserverpb.KV/DeleteRange callers=1 pause_ms=500 key=lowest range_end=all"               \
    " | etcdserverpb.KV/DeleteRange callers=1 pause_ms=20 key=random range_end=100"
#define SHRINK_NATIVE_DATASET                                                                      \
    " | norikv.v1.Kv/Batch callers=3 ops=1000 ops.case=delete"                                     \
    " | norikv.v1.Kv/Batch callers=3 ops=1000 ops.case=delete ops.key=new"

static struct {
    const char *ca_file;
    const char *token;
    struct ctl_texts addresses[PROTOCOL_COUNT];
    struct ctl_texts plans;
    bool is_native;
    bool skips_search;
    uint32_t seed;
} options;

static struct tenant tenant;
static struct nodes nodes;
static struct search search = {.tenant = &tenant};

/* What the test has reported on the standard input. */
static struct {
    uint64_t last_high_delay_us;

    /* The delays since the start of the current plan. */
    uint64_t longest_delay_ms;
    uint64_t total_delay_ms;
    uint64_t delay_count;

    uint64_t incomplete_number;
    bool has_ended;
} feedback;

enum stage {
    /* Ends when the flows have finished, or after the time of a plan. */
    STAGE_FINITE,
    /* Drains the flows when the dataset is complete, or after the time of a plan. */
    STAGE_DATASET,
    /* Lasts for the time of a plan, because the servers may still be busy after the last call. */
    STAGE_PLAN,
};

static void exit_unless(bool condition, const char *message, const char *subject)
{
    if (!condition) {
        (void)fprintf(stderr, "hostile_tenant: %s%s\n", message, subject);
        exit(2);
    }
}

static void read_feedback(void)
{
    if (poll(&(struct pollfd){.fd = STDIN_FILENO, .events = POLLIN}, 1, 0) <= 0) {
        return;
    }
    char input[4096];
    ssize_t size = read(STDIN_FILENO, input, sizeof input);
    feedback.has_ended = size <= 0;
    for (ssize_t i = 0; i < size; i++) {
        if (input[i] != '\n') {
            feedback.incomplete_number =
                feedback.incomplete_number * 10 + (uint64_t)(input[i] - '0');
            continue;
        }
        uint64_t delay_ms = feedback.incomplete_number;
        if (delay_ms >= HIGH_DELAY_MS) {
            feedback.last_high_delay_us = ctl_now_us();
        }
        feedback.longest_delay_ms = nk_max_u64(feedback.longest_delay_ms, delay_ms);
        feedback.total_delay_ms += delay_ms;
        feedback.delay_count++;
        feedback.incomplete_number = 0;
    }
}

static void run_flows(struct flow **flows, size_t count, enum stage stage)
{
    uint64_t opened_us = ctl_now_us();
    uint64_t start_us = opened_us;
    for (bool is_finished = false; !is_finished && !feedback.has_ended;) {
        uint64_t now_us = ctl_now_us();
        bool has_transferred = false;
        is_finished = stage != STAGE_PLAN;
        for (size_t i = 0; i < count; i++) {
            if (stage == STAGE_DATASET &&
                (now_us - start_us > PLAN_US || tenant.lacks_space ||
                 tenant.dataset->written_count == tenant.dataset->key_count)) {
                flow_drain(flows[i]);
            }
            has_transferred |= flow_step(flows[i], now_us);

            /* A thousand handshakes can take longer than a plan. */
            if (flow_is_connecting(flows[i]) && now_us - opened_us < PLAN_US_MAX) {
                start_us = now_us;
            }
            is_finished &= flow_is_finished(flows[i]);
        }
        bool is_extended =
            stage == STAGE_DATASET || now_us < feedback.last_high_delay_us + NK_US_PER_SEC;
        is_finished |= now_us - start_us > (is_extended ? PLAN_US_MAX : PLAN_US);
        tls_network_wait(&nodes.network, has_transferred ? 0 : IDLE_MS);
        read_feedback();
    }
}

/* Runs the first `size` bytes of a plan, together with further flows. */
static void run_stage(const char *plan, size_t size, const char *further_flows, enum stage stage)
{
    struct nk_buf text = {};
    nk_buf_printf(&text, "%.*s%s%c", (int)size, plan, further_flows, '\0');
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 0);
    struct flow_shape *shapes;
    size_t count = search_parse_plan(&search, (const char *)text.data, &arena, &shapes);
    exit_unless(count > 0, "the plan has an unknown or default choice: ", (const char *)text.data);

    struct flow **flows = nk_arena_alloc(&arena, count * sizeof *flows);
    for (size_t i = 0; i < count; i++) {
        flows[i] = flow_new(&shapes[i], &tenant, &nodes, ctl_now_us());
    }
    run_flows(flows, count, stage);
    for (size_t i = 0; i < count; i++) {
        flow_free(flows[i]);
    }
    nk_arena_deinit(&arena);
    nk_buf_deinit(&text);
}

static void forget_datasets(void)
{
    for (size_t i = 0; i < tenant.dataset_count; i++) {
        tenant.datasets[i].written_count = 0;
    }
}

/* Frees disk space after most plans that have run out of it. The others then start on a full
 * disk. */
static void shrink_data(const char *plan, size_t dataset_bytes)
{
    if (tenant.lacks_space && nk_prng_below(&tenant.prng, 4) > 0) {
        (void)printf("shrink\n");
        run_stage(plan, dataset_bytes, options.is_native ? SHRINK_NATIVE_DATASET : SHRINK_KEYSPACE,
                  STAGE_PLAN);
        forget_datasets();
    }
    tenant.lacks_space = false;
}

static void run_plan(const char *plan)
{
    size_t dataset_bytes = nk_subtract_or_zero(strcspn(plan, "|"), 1);
    (void)printf("prepare %s\n", plan);
    if (!options.is_native) {
        run_stage(plan, dataset_bytes, GRANT_LEASES, STAGE_FINITE);
    }
    run_stage(plan, dataset_bytes, options.is_native ? WRITE_NATIVE_DATASET : WRITE_ETCD_DATASET,
              STAGE_DATASET);
    if (feedback.has_ended) {
        return;
    }

    (void)printf("plan %s\n", plan);
    feedback.longest_delay_ms = feedback.total_delay_ms = feedback.delay_count = 0;
    run_stage(plan, strlen(plan), options.is_native ? "" : READ_REVISION, STAGE_PLAN);

    /* The longest delay alone would often be that of another tenant's plan. */
    uint64_t mean_ms = feedback.total_delay_ms / nk_max_u64(feedback.delay_count, 1);
    (void)printf("delay %" PRIu64 " %" PRIu64 " %s\n", mean_ms, feedback.longest_delay_ms, plan);
    search_record(&search, plan, mean_ms + feedback.longest_delay_ms / 4);

    if (strcasestr(plan, "delete") != nullptr || strstr(plan, "Revoke") != nullptr ||
        tenant.lacks_space) {
        forget_datasets();
    }
    shrink_data(plan, dataset_bytes);
}

/* Sometimes sends nothing for the time of a plan. The other tenants then have the servers to
 * themselves, which some plans need in order to build a backlog. */
static void pause_sometimes(void)
{
    if (nk_prng_below(&search.prng, 4) == 0) {
        (void)printf("pause\n");
        run_flows(nullptr, 0, STAGE_PLAN);
    }
}

/* Calls every method once with each protocol, so that a run omits none. */
static void call_all_methods(void)
{
    struct nk_buf flows = {};
    for (size_t i = 0; i < tenant.methods.count; i++) {
        const struct method *method = &tenant.methods.items[i];
        for (int protocol = 0; protocol <= (method->http_format != HTTP_NONE); protocol++) {
            nk_buf_printf(&flows, " | %s%s callers=1 rounds=1 deadline_ms=2000", method->path + 1,
                          protocol == PROTOCOL_HTTP ? " via=http" : "");
        }
    }
    nk_buf_append_u8(&flows, 0);
    (void)printf("survey\n");
    run_stage("data", strlen("data"), (const char *)flows.data, STAGE_FINITE);
    nk_buf_deinit(&flows);
}

static void parse_addresses(enum protocol protocol)
{
    const struct ctl_texts *texts = &options.addresses[protocol];
    exit_unless(texts->count > 0 && texts->count == nodes.count,
                "specify --grpc and --http once for each node", "");
    for (size_t i = 0; i < texts->count; i++) {
        struct nk_bytes port = nk_bytes_of_string(texts->items[i]);
        struct nk_bytes host = take_item(&port, ':');
        char host_text[INET_ADDRSTRLEN];
        (void)snprintf(host_text, sizeof host_text, "%.*s", (int)host.size, host.data);
        struct sockaddr_in *address = &nodes.addresses[protocol][i];
        address->sin_family = AF_INET;
        address->sin_port = htons((uint16_t)number_of_word(port));
        exit_unless(address->sin_port != 0 &&
                        inet_pton(AF_INET, host_text, &address->sin_addr) == 1,
                    "invalid address: ", texts->items[i]);
    }
}

static void parse_options(int argc, char **argv)
{
    const struct ctl_option table[] = {
        {"--ca-file", CTL_OPTION_TEXT, &options.ca_file},
        {"--token", CTL_OPTION_TEXT, &options.token},
        {"--grpc", CTL_OPTION_TEXTS, &options.addresses[PROTOCOL_GRPC]},
        {"--http", CTL_OPTION_TEXTS, &options.addresses[PROTOCOL_HTTP]},
        {"--native", CTL_OPTION_FLAG, &options.is_native},
        {"--seed", CTL_OPTION_COUNT, &options.seed},
        {"--plan", CTL_OPTION_TEXTS, &options.plans},
        {"--no-search", CTL_OPTION_FLAG, &options.skips_search},
    };
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    int count;
    bool parsed = ctl_options_parse(table, NK_COUNT_OF(table), argc - 1, argv + 1, &count, &reason);
    exit_unless(parsed, error, "");
    exit_unless(count == 0, "unexpected argument", "");
    exit_unless(options.ca_file != nullptr && options.token != nullptr,
                "--ca-file and --token are required", "");
    exit_unless(!options.skips_search || options.plans.count > 0, "--no-search requires --plan",
                "");
    nodes.count = options.addresses[PROTOCOL_GRPC].count;
    parse_addresses(PROTOCOL_GRPC);
    parse_addresses(PROTOCOL_HTTP);
}

int main(int argc, char **argv)
{
    parse_options(argc, argv);
    exit_unless(tls_network_init(&nodes.network, options.ca_file), "failed to load ",
                options.ca_file);
    (void)signal(SIGPIPE, SIG_IGN);
    (void)setvbuf(stdout, nullptr, _IOLBF, 0);
    struct rlimit files;
    if (getrlimit(RLIMIT_NOFILE, &files) == 0) {
        files.rlim_cur = files.rlim_max;
        (void)setrlimit(RLIMIT_NOFILE, &files);
    }
    tenant_init(&tenant, options.is_native ? API_NATIVE : API_ETCD, options.token, options.seed);
    nk_prng_init(&search.prng, options.seed);

    for (size_t i = 0; !feedback.has_ended; i++) {
        size_t count = options.plans.count;
        if (i < count || (options.skips_search && count > 0)) {
            run_plan(options.plans.items[i % count]);
            continue;
        }
        if (i == count) {
            call_all_methods();
        }
        char *plan = search_next_plan(&search);
        run_plan(plan);
        nk_free(plan);
        pause_sometimes();
    }
    return 0;
}
