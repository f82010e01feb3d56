/* Requests leader transfers and replica moves through a gateway. Many of the requests are rejected
 * or time out, so only the resulting state of the shards is checked. */

#include "tests/sim/cluster/workload/workload.h"

#include "common/base/alloc.h"
#include "services/gateway/gateway.h"
#include "services/shardhost/shardhost.h"

#define TIMEOUT_US_MAX (3 * NK_US_PER_SEC)

struct transfer {
    struct gateway_request request;
    struct sim_world *world;
    struct nk_buf message;
};

static void on_transfer_done(struct gateway_request *request)
{
    struct transfer *transfer = NK_CONTAINER_OF(request, struct transfer, request);
    sim_trace(transfer->world, "transfer-completed", nk_err_name(request->err), 0);
    nk_buf_deinit(&transfer->message);
    nk_free(transfer);
}

static void submit_transfer(struct sim_node *via, const struct move_request *request)
{
    struct sim_world *world = via->world;
    struct transfer *transfer = nk_alloc_zero(1, sizeof *transfer);
    transfer->world = world;
    transfer->request.op = GATEWAY_OP_TRANSFER;
    request_pack_move(request, &transfer->message);
    transfer->request.message = nk_buf_bytes(&transfer->message);
    transfer->request.deadline_us =
        world->now_us + nk_prng_between(&world->prng_faults, 1, TIMEOUT_US_MAX);
    transfer->request.done = on_transfer_done;
    sim_trace(world, "transfer", request->to, request->shard);
    gateway_submit(via->processes[SIM_GATEWAY].role, &transfer->request);
}

void sim_transfer_leader(struct sim_node *via)
{
    struct sim_world *world = via->world;
    struct nk_prng *prng = &world->prng_faults;
    if (via->processes[SIM_GATEWAY].role == NULL) {
        return;
    }
    struct move_request request = {.transfers_leader = true};
    request.to = world->nodes[nk_prng_below(prng, world->node_count)].node_id;
    request.shard = (uint32_t)nk_prng_below(prng, world->config.cluster.total_shards);
    submit_transfer(via, &request);
}

void sim_move_replica(struct sim_node *via)
{
    struct sim_world *world = via->world;
    struct nk_prng *prng = &world->prng_faults;
    if (via->processes[SIM_GATEWAY].role == NULL) {
        return;
    }
    struct move_request request = {.transfers_leader = nk_prng_chance(prng, 500000)};
    request.shard = (uint32_t)nk_prng_below(prng, world->config.cluster.total_shards);
    size_t first = nk_prng_below(prng, world->node_count);
    for (size_t i = 0; i < world->node_count; i++) {
        struct sim_node *node = &world->nodes[(first + i) % world->node_count];
        const void *host = node->processes[SIM_SHARDHOST].role;
        struct shardhost_replica replica;
        if (host != NULL && !shardhost_inspect(host, request.shard, &replica)) {
            request.to = node->node_id;
            submit_transfer(via, &request);
            return;
        }
    }
}
