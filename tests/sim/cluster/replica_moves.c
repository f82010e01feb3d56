/* Moves replicas and leaders through a random gateway. Many of the requests are rejected or time
 * out, so only the resulting state of the shards is checked. */

#include "tests/sim/cluster/workload/workload.h"

#include "common/base/alloc.h"
#include "services/gateway/gateway.h"

#define TIMEOUT_US_MAX (3 * NK_US_PER_SEC)

struct move {
    struct gateway_request request;
    struct sim_world *world;
    struct nk_buf message;
};

static void move_done(struct gateway_request *request)
{
    struct move *move = NK_CONTAINER_OF(request, struct move, request);
    sim_trace(move->world, "moved", nk_err_name(request->err), 0);
    nk_buf_deinit(&move->message);
    nk_free(move);
}

void sim_move(struct sim_node *through)
{
    struct sim_world *world = through->world;
    struct nk_prng *prng = &world->prng_faults;
    struct gateway *gateway = through->processes[SIM_GATEWAY].role;
    if (gateway == NULL) {
        return;
    }
    struct move_request request = {.transfers_leader = true};
    request.to = world->nodes[nk_prng_below(prng, world->node_count)].node_id;
    request.shard = (uint32_t)nk_prng_below(prng, world->config.cluster.total_shards);
    struct move *move = nk_alloc_zero(1, sizeof *move);
    move->world = world;
    move->request.op = GATEWAY_OP_TRANSFER;
    request_pack_move(&request, &move->message);
    move->request.message = nk_buf_bytes(&move->message);
    move->request.deadline_us = world->now_us + nk_prng_between(prng, 1, TIMEOUT_US_MAX);
    move->request.done = move_done;
    sim_trace(world, "move", request.to, request.shard);
    gateway_submit(gateway, &move->request);
}
