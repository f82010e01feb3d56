#include "services/shardhost/replica/copy_space.h"

#include "common/base/assert.h"

uint64_t copy_space_needed_bytes(const struct replica *leader)
{
    return leader->shard_id == leader->host->total_shards
               ? 0
               : nk_max_u64(replica_size_bytes(leader), 1);
}

uint64_t copy_space_announced_bytes(const struct replica *replica,
                                    const struct raft_message *message)
{
    if (message->type != RAFT_MESSAGE_APPEND) {
        return 0;
    }
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (member->id == message->to && member->before != RAFT_VOTER &&
            member->after != RAFT_VOTER && !raft_is_replicating(replica->raft, member->id)) {
            return copy_space_needed_bytes(replica);
        }
    }
    return 0;
}

uint64_t copy_space_available_bytes(const struct host *host)
{
    uint64_t bytes = host->disk.full ? 0 : disk_data_limit_bytes(&host->disk);
    bytes -= nk_min_u64(host->disk.data_bytes, bytes);
    WORK_QUEUE_FOR_EACH (replica, host, WORK_RESERVATION) {
        bytes -= nk_min_u64(replica->reservation.bytes, bytes);
    }
    return bytes;
}

uint64_t copy_space_fetched_bytes(const struct host *host)
{
    uint64_t bytes = 0;
    WORK_QUEUE_FOR_EACH (replica, host, WORK_RESERVATION) {
        bytes += nk_min_u64(replica->installer.fetched_bytes, replica->reservation.bytes);
    }
    return bytes;
}

void copy_space_reserve(struct replica *replica, uint64_t bytes, raft_index index)
{
    NK_ASSERT(!copy_space_is_reserved(replica));
    replica->reservation = (struct replica_reservation){bytes, index};
    work_queue_add(replica, WORK_RESERVATION);
}

bool copy_space_is_reserved(const struct replica *replica)
{
    return work_queue_contains(replica, WORK_RESERVATION);
}

static bool is_copy_finished(const struct replica *replica)
{
    if (!replica_is_participating(replica) || replica->rebuild.stage == REBUILD_WAITING) {
        return true;
    }
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    return replica->state == REPLICA_RUNNING && status.applied >= replica->reservation.index;
}

void copy_space_release_finished(struct host *host)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_RESERVATION) {
        if (is_copy_finished(replica)) {
            work_queue_remove(replica, WORK_RESERVATION);

            /* The last measurement may have counted the snapshot as other files. */
            disk_check_space(&host->disk);
        }
    }
}
