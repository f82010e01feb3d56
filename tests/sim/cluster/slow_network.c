#include "tests/sim/cluster/slow_network.h"

#include <inttypes.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/limits.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/env/corruption.h"
#include "tests/sim/cluster/workload/workload.h"

#define SHARDS_MAX           ((uint32_t)24)
#define STEP_US              (10 * NK_US_PER_MS)
#define BYTES_PER_MBIT       ((uint64_t)125000)

/* This timeout only detects a hang. */
#define HANG_TIMEOUT_US      (120 * NK_US_PER_SEC)

/* The leaders are considered stable when no term has changed for this long. */
#define STABLE_US            (8 * NK_US_PER_SEC)

/* The first load phase continues until it has reached both this duration and this number of
 * bytes. */
#define LOAD_US              (8 * NK_US_PER_SEC)
#define LOAD_BYTES           (2 * NK_MIB)

#define SMALL_VALUE_BYTES    ((size_t)64)
#define SMALL_INTERVAL_US    (100 * NK_US_PER_MS)

/* The number of values in a burst, and the time needed to transmit one value over a low-bandwidth
 * link. */
#define BURST_VALUES         8
#define BURST_VALUE_MS       420

/* The value of shardhost_leader_penalty for a node whose links are saturated. */
#define SATURATED_PENALTY    500

/* A gateway recovers from a partial partition within RECOVERY_US plus this many round trips. It
 * needs three and a half to detect the failure, and three for a write through a relay. */
#define RECOVERY_US          (750 * NK_US_PER_MS)
#define RECOVERY_ROUND_TRIPS 7

/* A key that was written once and acknowledged. The value consists of the key's number,
 * repeated. */
struct written_key {
    uint64_t number;
    size_t value_bytes;
};

/* The source from which the leaders send missing data to the restarted node. */
enum catch_up_source {
    SOURCE_SNAPSHOT,
    SOURCE_LOG,
    SOURCE_MEMORY,
};

struct slow_network {
    struct sim_world *world;
    struct nk_prng *prng;
    struct links_shape shape;
    enum catch_up_source source;
    uint32_t shard_count;

    /* The node that is killed and wiped, or NULL before the kill. Clients send no requests to this
     * node. */
    struct sim_node *victim;

    /* The node that receives all requests, or NULL if they go to random nodes. */
    struct sim_node *entry_node;

    /* If set, the run fails when a gateway reports that the cluster is not healthy. */
    bool must_stay_healthy;

    /* Set while the load may saturate a node's links for long enough that the node transfers the
     * leadership of its shards. */
    bool may_saturate;

    /* The load consists of small puts and gets, and of large puts at a fixed rate. */
    bool load_enabled;
    size_t large_value_bytes;
    uint64_t large_interval_us;
    uint64_t next_large_us;
    uint64_t next_small_us;
    uint64_t last_key_number;
    size_t pending_calls;
    uint64_t written_bytes;
    struct written_key *keys;
    size_t key_count;
    size_t key_capacity;

    /* The last term in which each shard's leader held a lease. */
    uint64_t leased_terms[SHARDS_MAX + 1];

    /* The highest term of each shard, including the system shard, and the time of the last change.
     * A change fails the run while `phase_without_elections` is not NULL. */
    uint64_t terms[SHARDS_MAX + 1];
    uint64_t term_changed_us;
    const char *phase_without_elections;

    /* The set of snapshot chunks that were sent, keyed by their positions. */
    struct nk_map sent_chunks;
};

struct call {
    struct gateway_request gateway_request;
    struct slow_network *run;
    struct request request;
    struct nk_buf message;
};

/* ---- Clients ---- */

static struct key key_of(const struct slow_network *run, uint64_t number)
{
    struct key key = {0};
    key.name_size = (size_t)snprintf((char *)key.name, sizeof key.name, "key%" PRIu64, number);
    key.shard = nk_shard_of_key(nk_bytes_of(key.name, key.name_size), run->shard_count);
    return key;
}

static void complete_call(struct gateway_request *response)
{
    struct call *call = NK_CONTAINER_OF(response, struct call, gateway_request);
    struct slow_network *run = call->run;
    const struct request *request = &call->request;
    struct history_op op = {0};
    if (response->err != NK_OK) {
        sim_fail(run->world, SIM_CHECK_AVAILABILITY,
                 "a %s of %zu bytes in shard %u failed after %" PRIu64 " ms: %s",
                 request->kind == HISTORY_GET ? "get" : "put", request->value_bytes,
                 key_of(run, request->value).shard,
                 (run->world->now_us - response->submitted_us) / NK_US_PER_MS, response->text);
    } else if (!request_decode_response(request, response, &op) ||
               (request->kind == HISTORY_GET && op.value != request->value)) {
        sim_fail(run->world, SIM_CHECK_HISTORY, "unexpected response for key%" PRIu64,
                 request->value);
    } else if (request->kind == HISTORY_PUT) {
        run->keys = nk_grow(run->keys, run->key_count, &run->key_capacity, sizeof *run->keys);
        run->keys[run->key_count++] = (struct written_key){request->value, request->value_bytes};
        run->written_bytes += request->value_bytes;
    }
    sim_trace(run->world, "response-ms", request->kind == HISTORY_GET ? "get" : "put",
              (run->world->now_us - response->submitted_us) / NK_US_PER_MS);
    run->pending_calls--;
    nk_buf_deinit(&call->message);
    nk_free(call);
}

/* Sends a request to a gateway. `request.value` is the number of the key. */
static void submit_call(struct slow_network *run, struct request request, uint64_t deadline_us)
{
    struct sim_node *node = run->entry_node;
    while (node == NULL || node == run->victim) {
        node = sim_draw_node(run->world, run->prng);
    }
    struct call *call = nk_alloc_zero(1, sizeof *call);
    struct key key = key_of(run, request.value);
    call->run = run;
    call->request = request;
    request_pack(&request, &key, &call->message);
    call->gateway_request.op = request_operation(&request);
    call->gateway_request.message = nk_buf_bytes(&call->message);
    call->gateway_request.deadline_us = deadline_us;
    call->gateway_request.done = complete_call;
    run->pending_calls++;
    gateway_submit(node->processes[SIM_GATEWAY].role, &call->gateway_request);
}

static void put_new_key(struct slow_network *run, size_t value_bytes, uint64_t deadline_us)
{
    struct request request = {
        .kind = HISTORY_PUT, .value = ++run->last_key_number, .value_bytes = value_bytes};
    (void)snprintf(request.idempotency_key, sizeof request.idempotency_key, "put%" PRIu64,
                   request.value);
    submit_call(run, request, deadline_us);
}

static void put_small_value_in_every_shard(struct slow_network *run)
{
    for (uint32_t shard = 0; shard < run->shard_count; shard++) {
        while (key_of(run, run->last_key_number + 1).shard != shard) {
            run->last_key_number++;
        }
        put_new_key(run, SMALL_VALUE_BYTES, run->world->now_us + HANG_TIMEOUT_US);
    }
}

static void send_small_request(struct slow_network *run)
{
    static const char *const levels[] = {"lease", "linearizable"};
    const struct written_key *key =
        run->key_count > 0 ? &run->keys[nk_prng_below(run->prng, run->key_count)] : NULL;
    if (key == NULL || key->value_bytes > SMALL_VALUE_BYTES || nk_prng_chance(run->prng, 500000)) {
        put_new_key(run, SMALL_VALUE_BYTES, UINT64_MAX);
        return;
    }
    struct request request = {
        .kind = HISTORY_GET,
        .value = key->number,
        .value_bytes = key->value_bytes,
        .consistency = levels[nk_prng_below(run->prng, NK_COUNT_OF(levels))],
    };
    submit_call(run, request, UINT64_MAX);
}

/* Sends the requests that are due. They have the default timeout of the gateway. */
static void generate_load(struct slow_network *run)
{
    uint64_t now_us = run->world->now_us;
    if (now_us >= run->next_small_us) {
        run->next_small_us = now_us + SMALL_INTERVAL_US;
        send_small_request(run);
    }
    if (now_us >= run->next_large_us) {
        run->next_large_us = now_us + run->large_interval_us;
        put_new_key(run, run->large_value_bytes, UINT64_MAX);
    }
}

/* ---- Observing the cluster ---- */

static bool inspect_replica(const struct sim_node *node, uint32_t shard,
                            struct shardhost_replica *out)
{
    const void *role = node->processes[SIM_SHARDHOST].role;
    return role != NULL && shardhost_inspect(role, shard, out);
}

/* Returns true if no node's links have been saturated within the last 30 seconds. */
static bool is_unsaturated(const struct slow_network *run)
{
    for (size_t i = 0; i < run->world->node_count; i++) {
        if (sim_metric(&run->world->nodes[i].processes[SIM_SHARDHOST],
                       "shardhost_leader_penalty") >= SATURATED_PENALTY) {
            return false;
        }
    }
    return true;
}

static uint32_t count_led_shards(const struct slow_network *run, const struct sim_node *node)
{
    uint32_t count = 0;
    for (uint32_t shard = 0; shard < run->shard_count; shard++) {
        struct shardhost_replica replica;
        count += inspect_replica(node, shard, &replica) && replica.is_leader;
    }
    return count;
}

/* Returns whether leader balancing may transfer a shard to a survivor, because that survivor has
 * transferred more than its surplus to the restarted node. */
static bool is_below_leader_share(const struct slow_network *run, const struct sim_node *node)
{
    return run->victim != NULL && count_led_shards(run, run->victim) > 0 &&
           count_led_shards(run, node) < run->shard_count / run->world->node_count;
}

/* Returns whether a replica still leads the shard in a term below `term`. That rules out a leader
 * transfer, in which the leader resigns before its successor campaigns. */
static bool has_earlier_leader(const struct sim_world *world, uint32_t shard, uint64_t term)
{
    for (size_t i = 0; i < world->node_count; i++) {
        struct shardhost_replica replica;
        if (inspect_replica(&world->nodes[i], shard, &replica) && replica.is_leader &&
            replica.term < term) {
            return true;
        }
    }
    return false;
}

/* Returns whether the new `term` on `node` is a consequence of leader balancing. A transfer needs
 * another election if the successor's first append is delayed, so that it never obtains a lease. */
static bool is_caused_by_balancing(const struct slow_network *run, const struct sim_node *node,
                                   uint32_t shard, uint64_t term)
{
    return (run->victim != NULL && run->leased_terms[shard] + 1 == run->terms[shard]) ||
           (is_below_leader_share(run, node) && !has_earlier_leader(run->world, shard, term));
}

/* Detects elections by comparing the terms of all replicas. Terms that first appear on the
 * restarted node are ignored if the leader has resigned, because leader balancing may transfer a
 * shard to that node. A replica increases its term only for a transfer or after a successful
 * pre-vote, and the candidate is always the first replica to have the new term. */
static void check_terms(struct slow_network *run)
{
    struct sim_world *world = run->world;
    for (uint32_t shard = 0; shard <= run->shard_count; shard++) {
        struct shardhost_replica replica;
        if (run->victim != NULL && inspect_replica(run->victim, shard, &replica) &&
            !has_earlier_leader(world, shard, replica.term)) {
            run->terms[shard] = nk_max_u64(run->terms[shard], replica.term);
        }
        for (size_t i = 0; i < world->node_count; i++) {
            if (!inspect_replica(&world->nodes[i], shard, &replica)) {
                continue;
            }
            if (replica.lease_valid) {
                run->leased_terms[shard] = replica.term;
            }
            if (replica.term <= run->terms[shard]) {
                continue;
            }
            if (run->may_saturate && !is_unsaturated(run)) {
                /* A saturated node is expected to transfer leadership. The shard is then reported
                 * as under-replicated until the new leader has reached every follower over the
                 * saturated links. */
                run->must_stay_healthy = false;
            } else if (run->phase_without_elections != NULL &&
                       !is_caused_by_balancing(run, &world->nodes[i], shard, replica.term)) {
                sim_fail(world, SIM_CHECK_ELECTION, "shard %u had an election %s", shard,
                         run->phase_without_elections);
            }
            run->terms[shard] = replica.term;
            run->term_changed_us = world->now_us;
        }
    }
}

/* Checks that no snapshot chunk is sent twice. The network drops no frames, so a duplicate means
 * that the receiver timed out too early. */
void slow_network_observe_frame(struct sim_world *world, struct nk_bytes frame)
{
    struct nk_frame decoded;
    if (nk_frame_decode(frame, &decoded) != NK_OK || decoded.type != NK_FRAME_CHECKPOINT_CHUNK) {
        return;
    }
    Norikv__Internal__V1__CheckpointChunk *chunk = norikv__internal__v1__checkpoint_chunk__unpack(
        NULL, decoded.message.size, decoded.message.data);
    NK_ASSERT(chunk != NULL);
    uint64_t position[] = {chunk->checkpoint, nk_xxh64(nk_bytes_of_string(chunk->file), 0),
                           chunk->offset};
    sim_trace(world, "chunk", chunk->file, chunk->data.len);
    if (chunk->data.len > 0 && nk_map_put(&world->slow_network->sent_chunks,
                                          nk_bytes_of(position, sizeof position), world) != NULL) {
        sim_fail(world, SIM_CHECK_SNAPSHOT,
                 "the chunk at offset %" PRIu64 " of %s in shard %u was sent twice", chunk->offset,
                 chunk->file, chunk->shard);
    }
    norikv__internal__v1__checkpoint_chunk__free_unpacked(chunk, NULL);
}

static bool is_healthy(const struct slow_network *run)
{
    for (size_t i = 0; i < sim_process_count(run->world); i++) {
        const struct sim_process *process = sim_process_at(run->world, i);
        const char *reason = "its health is degraded";
        if (process->role == NULL || !nk_health_ready(process->context.health, &reason) ||
            nk_health_status(process->context.health) != NK_HEALTHY) {
            sim_trace(run->world, process->name, process->role != NULL ? reason : "not running", 0);
            return false;
        }
    }
    return true;
}

static void check_health(const struct slow_network *run)
{
    for (size_t i = 0; i < run->world->node_count && run->must_stay_healthy; i++) {
        struct sim_process *gateway = &run->world->nodes[i].processes[SIM_GATEWAY];
        if (nk_health_status(gateway->context.health) != NK_HEALTHY) {
            struct nk_buf page = {0};
            nk_health_json(gateway->context.health, &page);
            sim_fail(run->world, SIM_CHECK_HEALTH, "%s reports an unhealthy cluster: %.*s",
                     gateway->name, (int)nk_min_size(page.size, 60), (const char *)page.data);
            nk_buf_deinit(&page);
        }
    }
}

static double count_link_failures(const struct slow_network *run)
{
    double count = 0;
    for (size_t i = 0; i < run->world->node_count; i++) {
        count += sim_metric(&run->world->nodes[i].processes[SIM_GATEWAY],
                            "gateway_shardhosts_lost_total");
    }
    return count;
}

static bool leaders_are_stable(const struct slow_network *run)
{
    return run->world->now_us - run->term_changed_us >= STABLE_US;
}

static bool is_idle(const struct slow_network *run)
{
    return run->pending_calls == 0;
}

static bool has_enough_data(const struct slow_network *run)
{
    return run->written_bytes >= LOAD_BYTES;
}

static bool victim_has_all_shards(const struct slow_network *run)
{
    bool all = true;
    for (uint32_t shard = 0; shard <= run->shard_count && all; shard++) {
        struct shardhost_replica replica;
        all = inspect_replica(run->victim, shard, &replica) && replica.applied > 0 &&
              replica.store_count == run->world->node_count &&
              replica.voter_count == replica.store_count;
    }
    return all;
}

/* ---- Phases ---- */

static void step_scenario(struct slow_network *run)
{
    if (run->load_enabled) {
        generate_load(run);
    }
    sim_world_advance(run->world, STEP_US);
    check_terms(run);
    check_health(run);
}

static void run_for(struct slow_network *run, uint64_t duration_us)
{
    uint64_t end_us = run->world->now_us + duration_us;
    while (!run->world->failed && run->world->now_us < end_us) {
        step_scenario(run);
    }
}

/* Runs until the condition holds. Fails `check` if that takes longer than `timeout_us`. */
static void wait_for(struct slow_network *run, bool (*condition)(const struct slow_network *run),
                     uint64_t timeout_us, enum sim_check check, const char *description)
{
    struct sim_world *world = run->world;
    uint64_t start_us = world->now_us;
    while (!world->failed && !condition(run)) {
        if (world->now_us - start_us >= timeout_us) {
            sim_fail(world, check, "timed out after %" PRIu64 " ms while waiting for %s",
                     timeout_us / NK_US_PER_MS, description);
        } else {
            step_scenario(run);
        }
    }
    sim_trace(world, "waited-ms", description, (world->now_us - start_us) / NK_US_PER_MS);
}

static void stop_load(struct slow_network *run)
{
    run->load_enabled = false;
    wait_for(run, is_idle, HANG_TIMEOUT_US, SIM_CHECK_AVAILABILITY, "the last responses");
    run->phase_without_elections = NULL;
}

static void bootstrap_cluster(struct slow_network *run)
{
    for (size_t i = 0; i < sim_process_count(run->world); i++) {
        sim_process_start(sim_process_at(run->world, i));
    }
    wait_for(run, is_healthy, HANG_TIMEOUT_US / 2, SIM_CHECK_CLUSTER, "a healthy cluster");
    wait_for(run, leaders_are_stable, HANG_TIMEOUT_US, SIM_CHECK_ELECTION, "stable leaders");
}

static void run_steady_load(struct slow_network *run)
{
    run->phase_without_elections = "under load";
    run->must_stay_healthy = true;
    run->load_enabled = true;
    run_for(run, LOAD_US);
    wait_for(run, has_enough_data, HANG_TIMEOUT_US, SIM_CHECK_AVAILABILITY, "the writes");
    stop_load(run);
    run->must_stay_healthy = false;
}

/* Writes several large values concurrently through one gateway, and then reads them concurrently.
 * The requests are queued for seconds, and the cluster must not mistake this delay for a
 * failure. */
static void run_bursts(struct slow_network *run)
{
    struct sim_world *world = run->world;

    /* Skip the burst on 2 Mbit/s links with long queues. At this rate, a node's minimum send
     * windows add up to 350 ms of traffic, of which replication accounts for 280 ms. Queuing this
     * much data delays heartbeats enough to cause elections. */
    if (run->shape.bytes_per_s == 2 * BYTES_PER_MBIT && run->shape.queue_us >= NK_US_PER_SEC) {
        return;
    }
    uint64_t bytes = run->shape.bytes_per_s * BURST_VALUE_MS / 1000 / 8 * 8;
    size_t value_bytes = bytes != 0 ? nk_min_size(bytes, NK_VALUE_BYTES_MAX) : NK_VALUE_BYTES_MAX;
    double link_failures = count_link_failures(run);
    run->entry_node = sim_draw_node(world, run->prng);
    run->phase_without_elections = "during a burst";
    run->may_saturate = true;
    run->must_stay_healthy = true;
    for (size_t i = 0; i < BURST_VALUES; i++) {
        put_new_key(run, value_bytes, world->now_us + HANG_TIMEOUT_US);
    }
    wait_for(run, is_idle, HANG_TIMEOUT_US, SIM_CHECK_AVAILABILITY, "a burst of puts");
    for (size_t i = 0; i < BURST_VALUES && !world->failed; i++) {
        struct request request = {.kind = HISTORY_GET,
                                  .value = run->last_key_number - i,
                                  .value_bytes = value_bytes,
                                  .consistency = "lease"};
        submit_call(run, request, world->now_us + HANG_TIMEOUT_US);
    }
    wait_for(run, is_idle, HANG_TIMEOUT_US, SIM_CHECK_AVAILABILITY, "a burst of gets");
    if (!world->failed && count_link_failures(run) > link_failures) {
        sim_fail(world, SIM_CHECK_ROUTING, "a gateway mistook a burst for a link failure");
    }
    run->must_stay_healthy = false;
    run->phase_without_elections = NULL;
    run->may_saturate = false;
    run->entry_node = NULL;

    /* Wait until the saturation penalty expires, because leadership is then rebalanced back to the
     * node. The metrics are scraped only once per second, because scraping is slow. */
    for (uint64_t end_us = world->now_us + HANG_TIMEOUT_US;
         !world->failed && !is_unsaturated(run);) {
        run_for(run, NK_US_PER_SEC);
        if (world->now_us >= end_us) {
            sim_fail(world, SIM_CHECK_ELECTION, "a node stayed saturated after a burst");
        }
    }
    run->term_changed_us = world->now_us;
    wait_for(run, leaders_are_stable, HANG_TIMEOUT_US, SIM_CHECK_ELECTION, "stable leaders");
}

static void drop_frames_between(struct sim_process *a, struct sim_process *b, bool drop)
{
    a->world->drops_all[a->number][b->number] = drop;
    a->world->drops_all[b->number][a->number] = drop;
}

/* Disconnects one gateway from the shardhost of another node, and writes to every shard through
 * that gateway. */
static void disconnect_gateway(struct slow_network *run)
{
    struct sim_world *world = run->world;
    run->term_changed_us = world->now_us;
    wait_for(run, leaders_are_stable, HANG_TIMEOUT_US, SIM_CHECK_ELECTION, "stable leaders");
    run->entry_node = sim_draw_node(world, run->prng);
    struct sim_node *other = run->entry_node;
    while (other == run->entry_node) {
        other = sim_draw_node(world, run->prng);
    }
    struct sim_process *gateway = &run->entry_node->processes[SIM_GATEWAY];
    drop_frames_between(gateway, &other->processes[SIM_SHARDHOST], true);
    put_small_value_in_every_shard(run);
    wait_for(run, is_idle, RECOVERY_US + RECOVERY_ROUND_TRIPS * run->shape.round_trip_us,
             SIM_CHECK_ROUTING, "writes in a partial partition");
    drop_frames_between(gateway, &other->processes[SIM_SHARDHOST], false);
    run->entry_node = NULL;
    run_for(run, STABLE_US + 10 * run->shape.round_trip_us);
}

/* Kills the leader of a random shard. Failover is complete when a write to every shard, sent at the
 * moment of the kill, has succeeded. */
static void fail_over(struct slow_network *run)
{
    struct sim_world *world = run->world;
    uint32_t chosen = (uint32_t)nk_prng_below(run->prng, run->shard_count);
    run->victim = &world->nodes[0];
    for (size_t i = 0; i < world->node_count; i++) {
        struct shardhost_replica replica;
        if (inspect_replica(&world->nodes[i], chosen, &replica) && replica.is_leader) {
            run->victim = &world->nodes[i];
        }
    }
    sim_node_kill(run->victim, SIM_NEVER_US);
    put_small_value_in_every_shard(run);

    /* The timeouts have adapted to the round-trip time under load, which includes the queues. */
    uint64_t round_trip_us = run->shape.round_trip_us + run->shape.queue_us;
    wait_for(run, is_idle, NK_US_PER_SEC + 10 * round_trip_us, SIM_CHECK_FAILOVER, "the failover");
}

/* Waits until the leaders on the two surviving nodes are stable. Unless the seed tests catch-up
 * from memory, the in-memory entry limit is set to 0 during this time, so that the survivors
 * discard their entries. */
static void stabilize_survivors(struct slow_network *run)
{
    struct sim_world *world = run->world;
    for (size_t i = 0; i < world->node_count && run->source != SOURCE_MEMORY; i++) {
        world->nodes[i].config.raft.entry_cache_bytes = 0;
    }
    run->term_changed_us = world->now_us;
    wait_for(run, leaders_are_stable, HANG_TIMEOUT_US, SIM_CHECK_ELECTION,
             "stable leaders of two nodes");
    for (size_t i = 0; i < world->node_count; i++) {
        world->nodes[i].config.raft.entry_cache_bytes = world->config.raft.entry_cache_bytes;
    }
}

/* Restarts the victim with an empty disk, so that it has to receive all data. */
static void restart_and_catch_up(struct slow_network *run)
{
    sim_wipe_disk(run->victim->fs, &run->victim->processes[SIM_SHARDHOST].meta);
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_schedule(run->world, run->world->now_us, &run->victim->processes[role_type].restart);
    }
    run->phase_without_elections = "while a node caught up";
    run->load_enabled = true;
    wait_for(run, victim_has_all_shards, HANG_TIMEOUT_US, SIM_CHECK_REPAIR, "the node to catch up");
    stop_load(run);
    wait_for(run, is_healthy, HANG_TIMEOUT_US, SIM_CHECK_REPAIR, "the cluster to recover");
    if (run->source == SOURCE_SNAPSHOT && run->sent_chunks.count == 0) {
        sim_fail(run->world, SIM_CHECK_SNAPSHOT, "the node caught up without a snapshot");
    }
}

/* ---- Seeds ---- */

enum network_kind {
    NETWORK_HIGH_LATENCY,
    NETWORK_LOW_BANDWIDTH,
    NETWORK_HIGH_LATENCY_LOW_BANDWIDTH,

    /* The bandwidth is low, and the queues hold more than an election timeout of traffic. */
    NETWORK_BUFFERBLOAT,
    NETWORK_KIND_COUNT,
};

/* Draws the delay and bandwidth of the network. The kind of network is derived directly from the
 * seed, so that four consecutive seeds cover all kinds. */
static void draw_network(struct slow_network *run)
{
    static const uint64_t round_trips_ms[] = {50, 150, 300, 500};
    static const uint64_t rates_mbit[] = {2, 5, 20};
    enum network_kind kind = (enum network_kind)(run->world->seed % NETWORK_KIND_COUNT);
    struct links_shape *shape = &run->shape;
    uint64_t bytes_per_s =
        rates_mbit[nk_prng_below(run->prng, NK_COUNT_OF(rates_mbit))] * BYTES_PER_MBIT;
    if (kind == NETWORK_HIGH_LATENCY || kind == NETWORK_HIGH_LATENCY_LOW_BANDWIDTH) {
        shape->round_trip_us =
            round_trips_ms[nk_prng_below(run->prng, NK_COUNT_OF(round_trips_ms))] * NK_US_PER_MS;
        shape->one_distant = nk_prng_chance(run->prng, 300000);
        shape->distant_node = (size_t)nk_prng_below(run->prng, run->world->node_count);
    }
    if (kind != NETWORK_HIGH_LATENCY) {
        shape->bytes_per_s = bytes_per_s;
        shape->queue_us =
            (kind == NETWORK_BUFFERBLOAT ? 2000 : nk_prng_between(run->prng, 10, 50)) *
            NK_US_PER_MS;
    }

    /* A large value takes 420 ms to send, as 1 MiB does at 20 Mbit/s. Values are smaller under
     * bufferbloat, because a gateway forwards a value in a single frame, which would be queued
     * ahead of the heartbeats. The two copies that a leader sends use half of one link. */
    uint64_t send_ms = kind == NETWORK_BUFFERBLOAT ? 40 : 420;
    run->large_value_bytes = nk_min_size(bytes_per_s * send_ms / 1000 / 8 * 8, NK_VALUE_BYTES_MAX);
    run->large_interval_us = 4 * send_ms * NK_US_PER_MS;
}

static void draw_catch_up_source(struct slow_network *run)
{
    static const enum catch_up_source sources[] = {SOURCE_SNAPSHOT, SOURCE_LOG, SOURCE_SNAPSHOT,
                                                   SOURCE_MEMORY};
    struct sim_world *world = run->world;
    run->source = sources[world->seed / NETWORK_KIND_COUNT % NK_COUNT_OF(sources)];
    for (size_t i = 0; i < world->node_count && run->source == SOURCE_SNAPSHOT; i++) {
        world->nodes[i].config.raft.retained_log_bytes = 0;
    }
}

void slow_network_run_seed(uint64_t seed, const struct sim_options *options,
                           struct sim_result *out_result)
{
    struct sim_world *world = tier3_open(seed, options);
    struct slow_network run = {
        .world = world,
        .prng = &world->prng_clients,
        .shard_count = world->config.cluster.total_shards,
    };
    NK_ASSERT(run.shard_count <= SHARDS_MAX);
    nk_map_init(&run.sent_chunks);
    draw_network(&run);
    draw_catch_up_source(&run);
    world->slow_network = &run;
    sim_net_set_shape(world, run.shape);

    static void (*const phases[])(struct slow_network *run) = {
        bootstrap_cluster, disconnect_gateway,  run_steady_load,     run_bursts,
        fail_over,         stabilize_survivors, restart_and_catch_up};
    for (size_t i = 0; i < NK_COUNT_OF(phases) && !world->failed; i++) {
        phases[i](&run);
    }
    if (world->failed) {
        sim_world_trace_replicas(world);
        size_t size = strlen(world->failure);
        (void)snprintf(world->failure + size, sizeof world->failure - size,
                       " (at %" PRIu64 " ms; %u shards, %" PRIu64 " ms round trip%s, %" PRIu64
                       " Mbit/s, %" PRIu64 " ms queue)",
                       world->now_us / NK_US_PER_MS, run.shard_count,
                       run.shape.round_trip_us / NK_US_PER_MS,
                       run.shape.one_distant ? " to one node" : "",
                       run.shape.bytes_per_s / BYTES_PER_MBIT, run.shape.queue_us / NK_US_PER_MS);
    }
    sim_world_close(&world, out_result);
    nk_map_deinit(&run.sent_chunks);
    nk_free(run.keys);
}
