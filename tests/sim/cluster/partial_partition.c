/* Implements the `routing` check. One gateway of a healthy cluster loses its connections to some
 * shardhosts, in one direction or in both. Within RECOVERY_US, it must write to and read from every
 * shard and find a relay for each of those shardhosts. */

#include "tests/sim/cluster/tier3.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/gateway.h"

#define RECOVERY_US (3 * NK_US_PER_SEC)
#define STEP_US     (10 * NK_US_PER_MS)
#define POLL_US     (200 * NK_US_PER_MS)

/* Frames and jobs that were delayed before the network became reliable arrive within this time. */
#define DRAIN_US    NK_US_PER_SEC

struct routed_request {
    struct gateway_request request;
    struct nk_buf message;
    struct sim_world *world;

    /* The caller's completion flag, or NULL after the caller has stopped waiting. */
    bool *done;
};

static void finish_request(struct gateway_request *request)
{
    struct routed_request *routed = NK_CONTAINER_OF(request, struct routed_request, request);
    if (request->err != NK_OK) {
        sim_fail(routed->world, SIM_CHECK_ROUTING, "a request failed in a partial partition: %s",
                 request->text);
    }
    if (routed->done != NULL) {
        *routed->done = true;
    }
    nk_buf_deinit(&routed->message);
    nk_free(routed);
}

static void run_request(struct sim_process *gateway, enum gateway_op op,
                        const ProtobufCMessage *message, uint64_t deadline_us)
{
    struct sim_world *world = gateway->world;
    bool done = false;
    struct routed_request *routed = nk_alloc_zero(1, sizeof *routed);
    nk_pack(message, &routed->message);
    routed->world = world;
    routed->done = &done;
    routed->request.op = op;
    routed->request.message = nk_buf_bytes(&routed->message);
    routed->request.deadline_us = deadline_us;
    routed->request.done = finish_request;
    gateway_submit(gateway->role, &routed->request);
    while (!done && !world->failed) {
        sim_world_advance(world, STEP_US);
    }
    if (!done) {
        routed->done = NULL;
    }
}

/* Writes and reads one key of the shard. The write has an idempotency key, because the gateway may
 * first send it over a broken link. */
static void write_and_read(struct sim_process *gateway, uint32_t shard, uint64_t deadline_us)
{
    char key[32];
    unsigned suffix = 0;
    do {
        (void)snprintf(key, sizeof key, "routing-%u", suffix++);
    } while (nk_shard_of_key(nk_bytes_of_string(key),
                             gateway->world->config.cluster.total_shards) != shard);
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = (ProtobufCBinaryData){strlen(key), (uint8_t *)key};
    put.idempotency_key = key;
    run_request(gateway, GATEWAY_OP_PUT, &put.base, deadline_us);
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    get.key = put.key;
    run_request(gateway, GATEWAY_OP_GET, &get.base, deadline_us);
}

static void drop_frames(const struct sim_process *from, const struct sim_process *to)
{
    sim_trace(from->world, "partition", from->name, to->number);
    from->world->drops_all[from->number][to->number] = true;
}

/* Disconnects the gateway from all but one or two remote shardhosts. If two remain connected, one
 * of the two is also cut off from a disconnected shardhost, so that the gateway must choose the
 * other as its relay. Returns the number of disconnected shardhosts. */
static size_t start_partition(struct sim_process *gateway, struct nk_prng *prng)
{
    struct sim_world *world = gateway->world;
    struct sim_process *hosts[SIM_NODES_MAX];
    size_t count = 0;
    for (size_t i = 0; i < world->node_count; i++) {
        if (&world->nodes[i] != gateway->node) {
            size_t position = nk_prng_below(prng, count + 1);
            hosts[count++] = &world->nodes[i].processes[SIM_SHARDHOST];
            hosts[count - 1] = hosts[position];
            hosts[position] = &world->nodes[i].processes[SIM_SHARDHOST];
        }
    }
    size_t reachable = count > 2 ? nk_prng_between(prng, 1, 2) : 1;
    for (size_t i = reachable; i < count; i++) {
        uint64_t directions = nk_prng_between(prng, 1, 3);
        if ((directions & 1) != 0) {
            drop_frames(gateway, hosts[i]);
        }
        if ((directions & 2) != 0) {
            drop_frames(hosts[i], gateway);
        }
    }
    if (reachable == 2) {
        drop_frames(hosts[0], hosts[2]);
        drop_frames(hosts[2], hosts[0]);
    }
    return count - reachable;
}

void sim_partial_partition_run(struct sim_world *world)
{
    struct sim_profile *profile = &world->profile;
    profile->frame_loss_chance = 0;
    profile->slow_frame_chance = 0;
    profile->slow_job_chance = 0;
    profile->job_rejection_chance = 0;
    profile->queue_frames_max = NK_PEER_QUEUE_FRAMES_MAX;
    sim_world_advance(world, DRAIN_US);

    struct nk_prng *prng = &world->prng_faults;
    struct sim_process *gateway = &sim_draw_node(world, prng)->processes[SIM_GATEWAY];
    size_t disconnected_count = start_partition(gateway, prng);
    uint64_t deadline_us = world->now_us + RECOVERY_US;
    for (uint32_t shard = 0; shard < world->config.cluster.total_shards && !world->failed;
         shard++) {
        write_and_read(gateway, shard, deadline_us);
    }
    while (!world->failed &&
           sim_metric(gateway, "gateway_shardhosts_relayed") < (double)disconnected_count) {
        if (world->now_us >= deadline_us) {
            sim_fail(world, SIM_CHECK_ROUTING,
                     "%s did not find a relay for a disconnected shardhost", gateway->name);
        }
        sim_world_advance(world, POLL_US);
    }
}
