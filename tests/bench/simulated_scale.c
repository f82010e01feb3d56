/* Runs clusters with default settings in the simulator, and measures the traffic between the nodes
 * while they are idle and while every gateway receives requests at a fixed rate. The output is a
 * Markdown table. Traffic excludes the headers of TCP and IP.
 *
 * By default, each size is a new cluster. With --grow, one cluster is enlarged to each size in turn
 * while it receives requests. The run fails if a request fails, if an acknowledged write is lost,
 * or if an idle cluster logs a message, such as a leader change.
 *
 * Usage: bench_simulated_scale [--grow] [--shards N] [--seconds N] NODES...
 * Example: bench_simulated_scale 3 12 50 */

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/gateway.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/check/replication.h"
#include "tests/sim/env/world.h"

#define SEED_NODES         3

/* A cluster has settled when no shard has had an election or a move for this long. */
#define QUIET_SECONDS      6
#define SETTLE_SECONDS_MAX 600

/* The requests per second and node during the measurement. Half of them are puts. */
#define REQUEST_RATE       200
#define LOAD_SECONDS       2
#define VALUE_BYTES        256

static struct {
    bool grow;
    uint32_t shards;
    size_t idle_seconds;
} options = {.idle_seconds = 4};

/* Set while the cluster must be idle, which any log message would contradict. */
static bool measuring;

/* The number of nodes that have been started. */
static size_t running_count;

/* Keys are numbered in the order of their puts, and each is written once. */
static uint64_t key_count;
static size_t pending_count;

struct client_request {
    struct gateway_request request;
    struct sim_world *world;
    struct nk_buf message;
    uint64_t key;
};

static void check_log_message(struct sim_process *process, enum nk_log_level level,
                              const char *message, const struct nk_log_field *, size_t)
{
    if (level >= (measuring ? NK_LOG_INFO : NK_LOG_ERROR)) {
        sim_fail(process->world, SIM_CHECK_LOG, "%s: %s", process->name, message);
    }
}

static bool reject_exit(struct sim_process *, bool, enum nk_err, uint64_t *)
{
    return false;
}

static void close_nothing(struct sim_world *)
{
}

/* ---- Requests ---- */

static void fill_value(uint64_t key, uint8_t value[static VALUE_BYTES])
{
    memset(value, 'v', VALUE_BYTES);
    memcpy(value, &key, sizeof key);
}

static bool has_expected_value(const struct client_request *client)
{
    uint8_t value[VALUE_BYTES];
    fill_value(client->key, value);
    struct nk_bytes packed = client->request.response;
    Norikv__V1__GetResponse *response =
        norikv__v1__get_response__unpack(NULL, packed.size, packed.data);
    bool expected = response != NULL && response->value.len == sizeof value &&
                    memcmp(response->value.data, value, sizeof value) == 0;
    norikv__v1__get_response__free_unpacked(response, NULL);
    return expected;
}

static void complete_request(struct gateway_request *request)
{
    struct client_request *client = NK_CONTAINER_OF(request, struct client_request, request);
    if (request->err != NK_OK) {
        sim_fail(client->world, SIM_CHECK_AVAILABILITY, "a request failed: %s", request->text);
    } else if (request->op == GATEWAY_OP_GET && !has_expected_value(client)) {
        sim_fail(client->world, SIM_CHECK_DURABILITY, "key %llu was lost",
                 (unsigned long long)client->key);
    }
    pending_count--;
    nk_buf_deinit(&client->message);
    nk_free(client);
}

/* Submits a put or a get to a random gateway among the first `node_count` nodes. */
static void submit_request(struct sim_world *world, size_t node_count, enum gateway_op op,
                           uint64_t key)
{
    char name[32];
    size_t size = (size_t)snprintf(name, sizeof name, "key%llu", (unsigned long long)key);
    struct client_request *client = nk_alloc_zero(1, sizeof *client);
    if (op == GATEWAY_OP_PUT) {
        uint8_t value[VALUE_BYTES];
        fill_value(key, value);
        Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
        put.key = (ProtobufCBinaryData){size, (uint8_t *)name};
        put.value = (ProtobufCBinaryData){sizeof value, value};
        put.idempotency_key = name;
        nk_pack(&put.base, &client->message);
    } else {
        Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
        get.key = (ProtobufCBinaryData){size, (uint8_t *)name};
        nk_pack(&get.base, &client->message);
    }
    client->world = world;
    client->key = key;
    client->request.op = op;
    client->request.message = nk_buf_bytes(&client->message);
    client->request.deadline_us = UINT64_MAX;
    client->request.done = complete_request;
    pending_count++;
    struct sim_node *node = &world->nodes[nk_prng_below(&world->prng_clients, node_count)];
    gateway_submit(node->processes[SIM_GATEWAY].role, &client->request);
}

static void advance(struct sim_world *world, uint64_t duration_us)
{
    /* The simulator's limit on the events of a run is meant for short runs. */
    world->event_count = 0;
    sim_world_advance(world, duration_us);
}

static void await_responses(struct sim_world *world)
{
    while (pending_count > 0 && !world->failed) {
        advance(world, NK_US_PER_MS);
    }
}

/* Sends `rate` requests in one second. They alternate between puts of new keys and gets of keys
 * that were written before this call. */
static void run_load(struct sim_world *world, size_t node_count, size_t rate)
{
    uint64_t written = key_count;
    for (size_t i = 0; i < rate && !world->failed; i++) {
        if (i % 2 == 0 || written == 0) {
            submit_request(world, node_count, GATEWAY_OP_PUT, key_count++);
        } else {
            submit_request(world, node_count, GATEWAY_OP_GET,
                           nk_prng_below(&world->prng_clients, written));
        }
        advance(world, NK_US_PER_SEC / rate);
    }
    await_responses(world);
}

static void verify_keys(struct sim_world *world)
{
    for (uint64_t key = 0; key < key_count && !world->failed; key++) {
        submit_request(world, running_count, GATEWAY_OP_GET, key);
        if (pending_count >= 256) {
            await_responses(world);
        }
    }
    await_responses(world);
}

/* ---- The cluster ---- */

/* Returns a hash of the locations of all replicas and leaders. Returns 0 unless the cluster is
 * healthy and every node has a replica. */
static uint64_t placement_fingerprint(struct sim_world *world)
{
    uint64_t fingerprint = 1;
    for (size_t i = 0; i < running_count; i++) {
        const struct sim_process *processes = world->nodes[i].processes;
        if (processes[SIM_SHARDHOST].role == NULL || processes[SIM_GATEWAY].role == NULL ||
            nk_health_status(processes[SIM_GATEWAY].context.health) != NK_HEALTHY) {
            return 0;
        }
        size_t replica_count = 0;
        for (uint32_t shard = 0; shard < world->config.cluster.total_shards; shard++) {
            struct shardhost_replica replica;
            if (shardhost_inspect(processes[SIM_SHARDHOST].role, shard, &replica)) {
                fingerprint = fingerprint * 31 + 2 * (uint64_t)shard + replica.lease_valid;
                replica_count++;
            }
        }
        if (replica_count == 0) {
            return 0;
        }
    }
    return fingerprint;
}

static bool is_fully_replicated(struct sim_world *world, struct nk_text *reason)
{
    void *hosts[SIM_NODES_MAX] = {0};
    for (size_t i = 0; i < running_count; i++) {
        hosts[i] = world->nodes[i].processes[SIM_SHARDHOST].role;
    }
    return sim_groups_fully_replicated(hosts, running_count, &world->config, reason);
}

/* Starts nodes until `node_count` are running, and waits until the cluster has settled. The nodes
 * that were already running receive requests meanwhile. Returns the seconds until the last
 * change. */
static size_t grow_cluster(struct sim_world *world, size_t node_count)
{
    size_t old_count = running_count;
    for (; running_count < node_count; running_count++) {
        for (size_t role = 0; role < SIM_ROLE_COUNT; role++) {
            sim_schedule(world, world->now_us + nk_prng_below(&world->prng, NK_US_PER_SEC),
                         &world->nodes[running_count].processes[role].restart);
        }
    }
    uint64_t previous = 0;
    size_t changed_s = 0;
    for (size_t s = 1; s <= changed_s + QUIET_SECONDS && !world->failed; s++) {
        if (old_count > 0 && s == changed_s + 1) {
            run_load(world, old_count, REQUEST_RATE);
        } else {
            advance(world, NK_US_PER_SEC);
        }
        uint64_t fingerprint = placement_fingerprint(world);
        changed_s = fingerprint == 0 || fingerprint != previous ? s : changed_s;
        previous = fingerprint;
        if (changed_s > SETTLE_SECONDS_MAX) {
            sim_fail(world, SIM_CHECK_REPAIR, "the cluster did not settle");
        }
    }
    sim_world_require(world, world->now_us + 5 * NK_US_PER_SEC, is_fully_replicated,
                      SIM_CHECK_REPAIR, "the start of the nodes");
    return changed_s;
}

/* Opens a world with `node_count` stopped nodes, of which `initial_count` bootstrap the cluster. */
static struct sim_world *open_world(size_t initial_count, size_t node_count)
{
    static const struct sim_hooks hooks = {
        .logged = check_log_message, .accept_exit = reject_exit, .close = close_nothing};
    struct sim_world *world = sim_world_open(1, &(struct sim_options){0}, &hooks);
    world->node_count = node_count;
    world->profile = (struct sim_profile){
        .seed_node_count = SEED_NODES,
        .queue_frames_max = NK_PEER_QUEUE_FRAMES_MAX,
        .frame_delay_us_max = 200,
        .job_delay_us_max = 1000,
        .slow_frame_us_max = NK_US_PER_MS,
    };
    nk_config_defaults(&world->config);
    world->config.cluster.bootstrap_expect = (uint32_t)initial_count;
    if (options.shards != 0) {
        world->config.cluster.total_shards = options.shards;
    }
    sim_nodes_open(world);
    running_count = 0;
    key_count = 0;
    return world;
}

/* ---- Measurements ---- */

/* Returns the traffic since the last call. */
static struct sim_traffic take_traffic(struct sim_world *world)
{
    struct sim_traffic total = {0};
    for (size_t role = 0; role < SIM_ROLE_COUNT; role++) {
        total.bytes += world->traffic[role].bytes;
        total.messages += world->traffic[role].messages;
    }
    memset(world->traffic, 0, sizeof world->traffic);
    return total;
}

static void measure_cluster(struct sim_world *world, size_t settle_seconds)
{
    (void)take_traffic(world);
    measuring = true;
    for (size_t i = 0; i < options.idle_seconds; i++) {
        advance(world, NK_US_PER_SEC);
    }
    measuring = false;
    struct sim_traffic idle = take_traffic(world);

    /* The first second is not measured, because the first write to a shard costs more. */
    size_t rate = REQUEST_RATE * running_count;
    run_load(world, running_count, rate);
    (void)take_traffic(world);
    for (size_t i = 0; i < LOAD_SECONDS; i++) {
        run_load(world, running_count, rate);
    }
    struct sim_traffic loaded = take_traffic(world);
    verify_keys(world);
    if (!world->failed) {
        double node_seconds = (double)(running_count * options.idle_seconds);
        double requests = (double)(rate * LOAD_SECONDS);
        printf("| %zu | %zu | %.0f | %.1f | %.1f | %.0f |\n", running_count, settle_seconds,
               (double)idle.messages / node_seconds, (double)idle.bytes / 1000 / node_seconds,
               (double)loaded.messages / requests, (double)loaded.bytes / requests);
        (void)fflush(stdout);
    }
}

/* Measures one cluster at each of the sizes. Returns false after a failure. */
static bool run_cluster(const size_t *sizes, size_t count)
{
    struct sim_world *world = open_world(sizes[0], sizes[count - 1]);
    for (size_t i = 0; i < count && !world->failed; i++) {
        measure_cluster(world, grow_cluster(world, sizes[i]));
    }
    struct sim_result result;
    sim_world_close(&world, &result);
    if (result.check != NULL) {
        (void)fprintf(stderr, "%zu nodes: %s\n", running_count, result.failure);
    }
    return result.check == NULL;
}

int main(int argc, char **argv)
{
    size_t sizes[SIM_NODES_MAX];
    size_t count = 0;
    for (int i = 1; i < argc; i++) {
        size_t number = strtoul(argv[i], NULL, 10);
        if (strcmp(argv[i], "--grow") == 0) {
            options.grow = true;
        } else if (strcmp(argv[i], "--shards") == 0 && i + 1 < argc) {
            options.shards = (uint32_t)strtoul(argv[++i], NULL, 10);
        } else if (strcmp(argv[i], "--seconds") == 0 && i + 1 < argc) {
            options.idle_seconds = nk_max_size(strtoul(argv[++i], NULL, 10), 1);
        } else if (number >= SEED_NODES && number <= SIM_NODES_MAX &&
                   (count == 0 || number > sizes[count - 1])) {
            sizes[count++] = number;
        } else {
            (void)fprintf(stderr, "expected ascending node counts from %d to %d, but found %s\n",
                          SEED_NODES, SIM_NODES_MAX, argv[i]);
            return 2;
        }
    }
    puts("| Nodes | Seconds to settle | Idle messages/s | Idle kB/s | Messages per request | Bytes "
         "per request |\n|---|---|---|---|---|---|");
    size_t step = options.grow ? count : 1;
    for (size_t i = 0; i < count; i += step) {
        if (!run_cluster(&sizes[i], step)) {
            return 1;
        }
    }
    return 0;
}
