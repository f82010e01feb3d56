/* Moves replicas and leaders through a random gateway. Many of the requests are rejected or time
 * out, so only the resulting state of the shards is checked. */

#include "tests/sim/cluster/cluster.h"

#include "common/base/alloc.h"
#include "proto/norikv/v1/meta.pb-c.h"
#include "services/gateway/gateway.h"

#define TIMEOUT_US_MAX (3 * NK_US_PER_SEC)

struct move {
    struct gateway_request request;
    struct sim_world *world;
    uint8_t message[64];
};

static void move_done(struct gateway_request *request)
{
    struct move *move = NK_CONTAINER_OF(request, struct move, request);
    sim_trace(move->world, "moved", nk_err_name(request->err), 0);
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
    Norikv__V1__ShardReplica to = NORIKV__V1__SHARD_REPLICA__INIT;
    to.node_id = world->nodes[nk_prng_below(prng, world->node_count)].node_id;

    /* If the node has no replica, it receives one first. */
    to.leader = true;
    Norikv__V1__ShardReplica *replicas[] = {&to};
    Norikv__V1__ShardInfo wanted = NORIKV__V1__SHARD_INFO__INIT;
    wanted.id = (uint32_t)nk_prng_below(prng, world->config.cluster.total_shards);
    wanted.replicas = replicas;
    wanted.n_replicas = 1;
    struct move *move = nk_alloc_zero(1, sizeof *move);
    move->world = world;
    move->request.op = GATEWAY_OP_TRANSFER;
    move->request.message =
        nk_bytes_of(move->message, norikv__v1__shard_info__pack(&wanted, move->message));
    move->request.deadline_us = world->now_us + nk_prng_between(prng, 1, TIMEOUT_US_MAX);
    move->request.done = move_done;
    sim_trace(world, "move", to.node_id, wanted.id);
    gateway_submit(gateway, &move->request);
}
