/* Requests leader transfers through a random gateway. Many of the requests are rejected or time
 * out, so only the resulting state of the shards is checked. */

#include "tests/sim/cluster/workload/workload.h"

#include "common/base/alloc.h"
#include "services/gateway/gateway.h"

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

void sim_transfer_leader(struct sim_node *via)
{
    struct sim_world *world = via->world;
    struct nk_prng *prng = &world->prng_faults;
    struct gateway *gateway = via->processes[SIM_GATEWAY].role;
    if (gateway == NULL) {
        return;
    }
    struct move_request request = {.transfers_leader = true};
    request.to = world->nodes[nk_prng_below(prng, world->node_count)].node_id;
    request.shard = (uint32_t)nk_prng_below(prng, world->config.cluster.total_shards);
    struct transfer *transfer = nk_alloc_zero(1, sizeof *transfer);
    transfer->world = world;
    transfer->request.op = GATEWAY_OP_TRANSFER;
    request_pack_move(&request, &transfer->message);
    transfer->request.message = nk_buf_bytes(&transfer->message);
    transfer->request.deadline_us = world->now_us + nk_prng_between(prng, 1, TIMEOUT_US_MAX);
    transfer->request.done = on_transfer_done;
    sim_trace(world, "transfer", request.to, request.shard);
    gateway_submit(gateway, &transfer->request);
}
