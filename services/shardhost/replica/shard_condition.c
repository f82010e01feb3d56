#include "services/shardhost/replica/shard_condition.h"

#include "services/shardhost/replica/replica.h"

enum nk_shard_condition replica_shard_condition(const struct replica *replica)
{
    if (kv_restore(replica->kv).phase != KV_PHASE_OPEN) {
        return NK_SHARD_RESTORING;
    }
    if (replica_restore_error(replica) != NULL) {
        return NK_SHARD_AWAITING_RESTORE;
    }
    return NK_SHARD_SERVING;
}
