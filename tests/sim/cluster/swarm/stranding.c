/* Cuts the link between a gateway and a shardhost just as the gateway sends a write. The gateway
 * closes the connection and may retry through a relay, and the first attempt arrives after the link
 * has healed. A random partition rarely begins at such a moment. */

#include "proto/binary.h"
#include "proto/norikv/internal/v1/keyspace.pb-c.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "tests/sim/cluster/operator/faults.h"
#include "tests/sim/cluster/swarm/keyspace.h"

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

static bool puts_lock_key(const Norikv__Internal__V1__ShardRequest *request, struct nk_arena *arena)
{
    const Norikv__Internal__V1__KeyspaceWrite *write =
        (const void *)nk_unpack(&norikv__internal__v1__keyspace_write__descriptor,
                                nk_bytes_of_binary(request->request), arena);
    NK_ASSERT(write != NULL);
    if (write->command_case != NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_TXN) {
        return false;
    }
    for (size_t i = 0; i < write->txn->n_ops; i++) {
        const Norikv__Internal__V1__KeyspaceOp *op = write->txn->ops[i];
        if (op->op_case == NORIKV__INTERNAL__V1__KEYSPACE_OP__OP_PUT &&
            nk_bytes_starts_with(nk_bytes_of_binary(op->put->key),
                                 nk_bytes_of_string(LOCK_PREFIX))) {
            return true;
        }
    }
    return false;
}

static bool has_awaited_write(const struct swarm *swarm, struct nk_bytes frame)
{
    struct nk_frame decoded;
    if (nk_frame_decode(frame, &decoded) != NK_OK || decoded.type != NK_FRAME_SHARD_REQUESTS) {
        return false;
    }
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    const Norikv__Internal__V1__ShardRequests *batch = (const void *)nk_unpack(
        &norikv__internal__v1__shard_requests__descriptor, decoded.message, &arena);
    NK_ASSERT(batch != NULL);
    bool found = false;
    for (size_t i = 0; i < batch->n_requests && !found; i++) {
        Norikv__Internal__V1__ShardOp op = batch->requests[i]->op;
        found = swarm->strands == STRANDS_LOCK
                    ? op == OP(KEYSPACE_WRITE) && puts_lock_key(batch->requests[i], &arena)
                    : op == OP(KEYSPACE_WRITE) || op == OP(PUT) || op == OP(DELETE);
    }
    nk_arena_deinit(&arena);
    return found;
}

void swarm_observe_frame(struct swarm *swarm, struct sim_process *from, nk_peer peer,
                         struct nk_bytes frame)
{
    if (swarm->strands == STRANDS_NOTHING || from->role_type != SIM_GATEWAY) {
        return;
    }
    const struct sim_process *to = sim_net_peer(&from->net, peer)->to;
    if (to == NULL || to->node == from->node || !has_awaited_write(swarm, frame)) {
        return;
    }
    struct scenario *scenario = &swarm->scenario;
    const struct machine *sender = &scenario->machines[from->node->number];
    const struct machine *receiver = &scenario->machines[to->node->number];
    uint64_t duration_us = nk_prng_between(scenario->prng, 1000, 4000) * NK_US_PER_MS;
    faults_cut_link(scenario->faults, sender, receiver, duration_us);
    faults_cut_link(scenario->faults, receiver, sender, duration_us);
    swarm->strands = STRANDS_NOTHING;
    swarm->stranded_until_us = scenario->world->now_us + duration_us;
}

static bool has_stranded_write(struct swarm *swarm)
{
    return swarm->strands == STRANDS_NOTHING;
}

static bool has_healed(struct swarm *swarm)
{
    return swarm->scenario.world->now_us > swarm->stranded_until_us + SCENARIO_STEP_US;
}

void stranding_strand_write(struct swarm *swarm)
{
    swarm->strands = swarm_has(swarm, FEATURE_KEYSPACE) && swarm_chance(swarm, 75)
                         ? STRANDS_LOCK
                         : STRANDS_ANY_WRITE;
    (void)swarm_await(swarm, 2000, has_stranded_write);
    swarm->strands = STRANDS_NOTHING;
    (void)swarm_await(swarm, 5000, has_healed);
}
