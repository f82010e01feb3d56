#include "services/shardhost/replica/shard_condition.h"

#include "services/shardhost/replica/replica.h"

enum nk_shard_condition replica_shard_condition(const struct replica *replica)
{
    if (kv_phase_error(kv_restore(replica->kv).phase) == NK_RESTORING) {
        return NK_SHARD_RESTORING;
    }
    if (replica_check_open(replica, NULL) != NK_OK) {
        return NK_SHARD_AWAITING_RESTORE;
    }
    return replica->verification.diverged ? NK_SHARD_DIVERGED : NK_SHARD_SERVING;
}
