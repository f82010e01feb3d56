#include "services/shardhost/replica/copy_space.h"

#include "services/shardhost/membership/membership.h"
#include "services/shardhost/metrics/log_messages.h"

uint64_t copy_space_needed_bytes(const struct replica *leader)
{
    return leader->shard_id == leader->host->total_shards
               ? 0
               : nk_max_u64(replica_size_bytes(leader), 1);
}

bool copy_space_lacks_member(const struct replica *leader, raft_id except)
{
    const struct host *host = leader->host;
    const struct raft_configuration *members = raft_current_configuration(leader->raft);
    size_t count = 0;
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        count += member->id != except && !replica_member_is_lost(leader, member) &&
                 (member->store == host->identity.store ||
                  peers_is_reachable(host->peers, member->store));
    }
    const struct nk_cluster_registry *registry = membership_registry(host);
    return count < replica_replication_factor(leader) &&
           (registry == NULL ||
            count < nk_cluster_registry_expected_replicas(registry, leader->shard_id));
}

void copy_space_announce(const struct replica *replica, struct raft_message *message)
{
    if (message->type != RAFT_MESSAGE_APPEND) {
        return;
    }
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (member->id == message->to && member->before != RAFT_VOTER &&
            member->after != RAFT_VOTER && !raft_is_replicating(replica->raft, member->id)) {
            message->copy_bytes = copy_space_needed_bytes(replica);
            message->copy_for_repair = copy_space_lacks_member(replica, member->id);
        }
    }
}

void copy_space_set_missing(struct host *host, uint64_t largest_bytes, uint64_t total_bytes)
{
    host->missing = (struct host_missing){largest_bytes, total_bytes};
}

void copy_space_describe(const struct host *host, struct peers_state *state)
{
    state->missing_replica_bytes = host->missing.largest_bytes;
    state->unplaced_bytes = host->missing.total_bytes;
    state->copy_space_bytes = copy_space_available_bytes(host);
    state->repair_space_bytes = copy_space_repair_bytes(host);
    state->spare_bytes = copy_space_spare_bytes(host);
    state->capacity_bytes = disk_data_limit_bytes(&host->disk);
    state->used_bytes = copy_space_used_bytes(host);
    state->replica_count = (uint32_t)host->replica_count;
}

/* Sizes come from peers, so their sums must not overflow. */
static uint64_t add_size(uint64_t total_bytes, uint64_t bytes)
{
    return total_bytes + nk_min_u64(bytes, INT64_MAX - total_bytes);
}

/* Returns the space that the deletions in progress still need for their events. A replica whose
 * snapshot is waiting for space cannot continue its deletions, so no snapshot may wait for them. */
static uint64_t deletion_bytes_of(const struct host *host)
{
    uint64_t bytes = 0;
    WORK_QUEUE_FOR_EACH (replica, host, WORK_DELETIONS) {
        if (replica->state == REPLICA_RUNNING &&
            replica->snapshot_space.state < SNAPSHOT_SPACE_QUEUED) {
            bytes = add_size(bytes, kv_deletion_bytes(replica->kv));
        }
    }
    return bytes;
}

uint64_t copy_space_used_bytes(const struct host *host)
{
    uint64_t bytes = add_size(host->disk.usage.data_bytes, deletion_bytes_of(host));
    WORK_QUEUE_FOR_EACH (replica, host, WORK_RESERVATION) {
        bytes = add_size(bytes, replica->reservation.bytes);
    }
    return bytes;
}

static uint64_t space_below(const struct host *host, uint64_t limit_bytes)
{
    return host->disk.full ? 0 : nk_subtract_or_zero(limit_bytes, copy_space_used_bytes(host));
}

uint64_t copy_space_available_bytes(const struct host *host)
{
    return space_below(host, disk_data_limit_bytes(&host->disk));
}

int64_t copy_space_spare_bytes(const struct host *host)
{
    int64_t bytes =
        (int64_t)disk_data_max_bytes(&host->disk) - (int64_t)copy_space_used_bytes(host);
    return bytes < 0 || (bytes > 0 && !host->disk.full) ? bytes : -1;
}

uint64_t copy_space_unplaced_bytes(const struct host *host)
{
    uint64_t bytes = host->missing.total_bytes;
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        struct peers_state state;
        if (peers_state_of(host->peers, peers_store_at(host->peers, i), &state)) {
            bytes = add_size(bytes, state.unplaced_bytes);
        }
    }
    return bytes;
}

/* The margin is worth using only to complete a repair. If some shards stay under-replicated in any
 * case, a few more replicas would merely make the cluster reject writes as well. */
uint64_t copy_space_repair_limit_bytes(const struct host *host)
{
    uint64_t max_bytes = disk_data_max_bytes(&host->disk);
    uint64_t missing_bytes = copy_space_unplaced_bytes(host);
    bool completes = missing_bytes > 0 && missing_bytes <= space_below(host, max_bytes);
    return nk_subtract_or_zero(max_bytes, completes ? 0 : disk_margin_bytes(&host->disk));
}

uint64_t copy_space_repair_bytes(const struct host *host)
{
    return space_below(host, copy_space_repair_limit_bytes(host));
}

bool copy_space_admit(struct host *host, const struct raft_message *message)
{
    uint64_t bytes = message->copy_bytes;
    if (bytes == 0) {
        return true;
    }
    bool fits = bytes <= (message->copy_for_repair ? copy_space_repair_bytes(host)
                                                   : copy_space_available_bytes(host));
    nk_counter_add(&host->metrics.declined_copies, !fits);
    if (fits && bytes + disk_margin_bytes(&host->disk) > (uint64_t)copy_space_spare_bytes(host)) {
        nk_log_warn(
            &host->env->log, "shardhost", SHARDHOST_LOG_REPAIR_USES_MARGIN,
            NK_LOG_NUMBER("remaining_bytes", (uint64_t)copy_space_spare_bytes(host) - bytes));
    }
    return fits;
}

bool copy_space_for_restore(const struct host *host, uint64_t store, int64_t *out_bytes)
{
    struct peers_state state = {0};
    if (store == host->identity.store) {
        copy_space_describe(host, &state);
    } else if (!peers_state_of(host->peers, store, &state) || state.spare_bytes == 0) {
        return false;
    }
    *out_bytes = state.spare_bytes < 0 ? state.spare_bytes
                                       : (int64_t)nk_min_u64(state.repair_space_bytes, INT64_MAX);
    return true;
}

bool copy_space_blocks_repair(const struct host *host)
{
    uint64_t missing_bytes = 0;
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        struct peers_state state;
        if (peers_state_of(host->peers, peers_store_at(host->peers, i), &state)) {
            missing_bytes = nk_max_u64(missing_bytes, state.missing_replica_bytes);
        }
    }
    return missing_bytes > 0 && missing_bytes > copy_space_repair_bytes(host);
}

struct copy_space_shortage copy_space_shortage(const struct host *host)
{
    struct copy_space_shortage shortage = {0};
    WORK_QUEUE_FOR_EACH (replica, host, WORK_SNAPSHOT) {
        const struct replica_snapshot_space *space = &replica->snapshot_space;
        if (space->state >= SNAPSHOT_SPACE_CONFIRMING) {
            shortage.bytes = add_size(shortage.bytes, space->needed_bytes);
        }
        if (space->state == SNAPSHOT_SPACE_INSUFFICIENT) {
            shortage.excess_bytes = add_size(shortage.excess_bytes, space->needed_bytes);
        }
    }
    return shortage;
}

void copy_space_add_usage(const struct host *host, struct disk_usage *usage)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_RESERVATION) {
        uint64_t bytes = nk_min_u64(replica->installer.fetched_bytes, replica->reservation.bytes);
        usage->fetched_bytes += bytes;

        /* A snapshot that is being installed is already on the disk. */
        uint64_t missing_bytes =
            replica->installer.installing ? 0 : replica->reservation.bytes - bytes;
        usage->reserved_bytes = add_size(usage->reserved_bytes, missing_bytes);
        if (replica->state == REPLICA_REPAIRING) {
            usage->repair_bytes = add_size(usage->repair_bytes, missing_bytes);
        }
    }
    usage->reserved_bytes = add_size(usage->reserved_bytes, deletion_bytes_of(host));
    usage->repair_bytes = add_size(usage->repair_bytes, deletion_bytes_of(host));
    usage->copy_is_blocked = copy_space_shortage(host).bytes > 0 || copy_space_blocks_repair(host);
}

void copy_space_reserve(struct replica *replica, uint64_t bytes, raft_index index)
{
    replica->reservation = (struct replica_reservation){bytes, index};
    work_queue_add(replica, WORK_RESERVATION);
}

void copy_space_release(struct replica *replica)
{
    if (copy_space_is_reserved(replica)) {
        work_queue_remove(replica, WORK_RESERVATION);

        /* The last measurement may have counted the snapshot as other files. */
        disk_check_space(&replica->host->disk);
    }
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
            copy_space_release(replica);
        }
    }
}
