/* Moves replicas and leaders at random, including to nodes that are down. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "proto/norikv/v1/meta.pb-c.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/shardhost/hosts.h"

/* A request ID that no client is waiting for. */
#define UNTRACKED_REQUEST_ID (UINT64_MAX << 8)

/* Sends the request to every host. Only the leader executes it. */
static void send_to_all_hosts(struct hosts *hosts, const Norikv__V1__ShardInfo *wanted)
{
    struct nk_buf bytes = {0};
    size_t size = norikv__v1__shard_info__get_packed_size(wanted);
    (void)norikv__v1__shard_info__pack(wanted, nk_buf_extend(&bytes, size));
    Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    request.id = UNTRACKED_REQUEST_ID;
    request.shard = wanted->id;
    request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER;
    request.request = (ProtobufCBinaryData){bytes.size, bytes.data};
    request.timeout_ms = 1000;
    for (size_t i = 1; i <= hosts->count; i++) {
        struct hosts_process *process = &hosts->processes[i];
        if (process->role != NULL) {
            hosts_send_request(process, &request);
        }
    }
    nk_buf_deinit(&bytes);
}

/* Returns a node with or without a replica of the shard, or a random node if there is no such
 * node. */
static char *draw_node(struct hosts *hosts, uint32_t shard, bool with_replica)
{
    struct hosts_process *found = &hosts->processes[nk_prng_between(&hosts->prng, 1, hosts->count)];
    for (size_t i = 0; i < hosts->count; i++) {
        struct shardhost_replica replica;
        struct hosts_process *process =
            &hosts->processes[(found->number + i - 1) % hosts->count + 1];
        if (process->role != NULL &&
            shardhost_inspect(process->role, shard, &replica) == with_replica) {
            return process->node_id;
        }
    }
    return found->node_id;
}

void hosts_move(struct hosts *hosts)
{
    struct nk_prng *prng = &hosts->prng;
    Norikv__V1__ShardReplica to = NORIKV__V1__SHARD_REPLICA__INIT;
    Norikv__V1__ShardReplica from = NORIKV__V1__SHARD_REPLICA__INIT;
    Norikv__V1__ShardReplica *replicas[] = {&to, &from};
    Norikv__V1__ShardInfo wanted = NORIKV__V1__SHARD_INFO__INIT;

    /* This includes the system shard. */
    wanted.id = (uint32_t)nk_prng_below(prng, HOSTS_SHARDS + 1);
    to.node_id = draw_node(hosts, wanted.id, false);
    to.leader = nk_prng_below(prng, 2) == 0;
    from.node_id = draw_node(hosts, wanted.id, true);
    from.leaving = true;
    wanted.replicas = replicas;
    wanted.n_replicas = to.leader && nk_prng_below(prng, 2) == 0 ? 1 : 2;
    if (wanted.n_replicas == 1 || strcmp(to.node_id, from.node_id) != 0) {
        hosts_trace(hosts, 0, "an operator moves shard", wanted.id);
        send_to_all_hosts(hosts, &wanted);
    }
}
