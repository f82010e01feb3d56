#include "services/shardhost/replica/disk_pressure.h"

#include "services/shardhost/replica/copy_space.h"

/* The same data may take up to a quarter more space on another host. */
#define SIZE_MARGIN_DIVISOR 4

#define MESSAGE_BYTES_MAX   ((size_t)128)

/* Returns the disk state of a member for the purpose of replication. A member that is unreachable
 * or far behind is treated as DISK_UNRESPONSIVE, because it will not acknowledge entries soon. */
static enum disk_state disk_state_for_entries(const struct replica *replica,
                                              const struct raft_member *member)
{
    const struct host *host = replica->host;
    struct peers_state state;
    if (member->store == host->identity.store) {
        return disk_state(&host->disk);
    }
    bool replicating = peers_state_of(host->peers, member->store, &state) &&
                       raft_replicates_from_memory(replica->raft, member->id);
    return replicating ? (enum disk_state)state.disk_state : DISK_UNRESPONSIVE;
}

/* Returns the disk state of a member for the purpose of elections. An unreachable member is treated
 * as healthy, because another candidate may be able to reach it. */
static enum disk_state disk_state_for_votes(const struct replica *replica,
                                            const struct raft_member *member)
{
    const struct host *host = replica->host;
    struct peers_state state = {0};
    if (member->store == host->identity.store) {
        return disk_reported_state(&host->disk, host_now_us(host));
    }
    (void)peers_state_of(host->peers, member->store, &state);
    return (enum disk_state)state.disk_state;
}

/* Returns the disk state that disk_state_for_entries will return once the member has caught up and
 * has reclaimed its space. */
static enum disk_state disk_state_after_waiting(const struct replica *replica,
                                                const struct raft_member *member)
{
    const struct host *host = replica->host;
    struct peers_state state = {.disk_state = disk_state(&host->disk),
                                .disk_reclaiming = disk_is_reclaiming(&host->disk)};
    if (member->store != host->identity.store &&
        !peers_state_of(host->peers, member->store, &state)) {
        return DISK_UNRESPONSIVE;
    }
    return state.disk_reclaiming && state.disk_state != DISK_UNRESPONSIVE
               ? DISK_AVAILABLE
               : (enum disk_state)state.disk_state;
}

static bool has_quorum_by(const struct replica *replica,
                          enum disk_state (*state_of)(const struct replica *replica,
                                                      const struct raft_member *member),
                          enum disk_state worst)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    bool counts[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < members->count; i++) {
        counts[i] = state_of(replica, &members->members[i]) <= worst;
    }
    return members->count > 0 && raft_has_quorum(members, counts);
}

/* Returns whether the members whose disk state is `worst` or better form a quorum. */
static bool has_quorum(const struct replica *replica, enum disk_state worst)
{
    return has_quorum_by(replica, disk_state_for_entries, worst);
}

bool disk_pressure_is_restricted(const struct host *host)
{
    return disk_state(&host->disk) != DISK_AVAILABLE || peers_any_disk_restricted(host->peers);
}

bool disk_pressure_quorum_has_space(const struct replica *replica)
{
    return has_quorum(replica, DISK_AVAILABLE);
}

bool disk_pressure_restricts_member(const struct replica *replica)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        enum disk_state state = disk_state_for_votes(replica, &members->members[i]);
        if (state != DISK_AVAILABLE && state != DISK_UNRESPONSIVE) {
            return true;
        }
    }
    return false;
}

/* Appends the nodes whose disk states are between `best` and `worst`. `separator` precedes the
 * first node. */
static void append_nodes(const struct replica *replica, enum disk_state best, enum disk_state worst,
                         const char *separator, struct nk_text *text)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        enum disk_state state = disk_state_for_entries(replica, &members->members[i]);
        if (state >= best && state <= worst) {
            nk_text_printf(text, "%s%s", separator,
                           peer_addresses_resolve_node(replica->host, members->members[i].store));
            separator = ", ";
        }
    }
}

static const char *describe_full_disks(const struct replica *replica)
{
    struct nk_buf *scratch = &replica->host->scratch;
    nk_buf_clear(scratch);
    char *message = (char *)nk_buf_extend(scratch, MESSAGE_BYTES_MAX);
    struct nk_text text;
    nk_text_init(&text, message, MESSAGE_BYTES_MAX);
    append_nodes(replica, DISK_FULL, DISK_EXHAUSTED, "DISK_FULL: no free space on ", &text);
    append_nodes(replica, DISK_UNRESPONSIVE, DISK_UNRESPONSIVE,
                 "; unavailable or lagging: ", &text);
    return message;
}

static enum nk_err check_disks(const struct replica *replica, bool is_put, const char **out_message)
{
    struct disk *disk = &replica->host->disk;
    if (!disk_pressure_is_restricted(replica->host)) {
        return NK_OK;
    }

    /* A leader that is reclaiming space needs its reserve to compact. If that takes long, it
     * transfers its leadership (evacuation.c). */
    bool local_accepts = is_put ? disk_state(disk) < DISK_CRITICAL && !disk_is_reclaiming(disk)
                                : disk_state(disk) < DISK_EXHAUSTED;
    if (has_quorum(replica, is_put ? DISK_AVAILABLE : DISK_CRITICAL)) {
        /* If this disk is full, leadership is about to be transferred. */
        *out_message = disk->full ? "NOT_LEADER" : DISK_PRESSURE_WAITING_TEXT;
        return local_accepts ? NK_OK : disk->full ? NK_NOT_LEADER : NK_BUSY;
    }
    /* If the responsive members do not form a quorum regardless of disk space, do not report the
     * disks as full, because that is not why writes fail to commit. */
    if (local_accepts && !has_quorum(replica, DISK_EXHAUSTED)) {
        return NK_OK;
    }
    if ((!disk->full && !has_quorum(replica, DISK_EXHAUSTED)) ||
        has_quorum_by(replica, disk_state_after_waiting, DISK_AVAILABLE)) {
        *out_message = DISK_PRESSURE_WAITING_TEXT;
        return NK_BUSY;
    }
    *out_message = disk->full ? disk_full_message(disk) : describe_full_disks(replica);
    return NK_NO_SPACE;
}

bool disk_pressure_may_delay_puts(const struct replica *replica)
{
    return replica->source.paces_puts || disk_pressure_is_restricted(replica->host);
}

enum nk_err disk_pressure_check_write(const struct replica *replica, bool is_put,
                                      const char **out_message)
{
    enum nk_err err = check_disks(replica, is_put, out_message);
    if (err == NK_OK && is_put && replica->source.paces_puts &&
        replica->source.put_credit_bytes <= 0) {
        *out_message = DISK_PRESSURE_WAITING_TEXT;
        return NK_BUSY;
    }
    return err;
}

/* Returns the state that a disk with `spare_bytes` has after `pending_bytes` have been added. The
 * reserve of a peer is assumed to equal that of this host. */
static enum disk_state state_for_spare_bytes(const struct host *host, int64_t spare_bytes,
                                             uint64_t pending_bytes)
{
    if (spare_bytes < (int64_t)pending_bytes - (int64_t)(host->disk.reserve_bytes / 2)) {
        return DISK_CRITICAL;
    }
    return spare_bytes < (int64_t)pending_bytes ? DISK_FULL : DISK_AVAILABLE;
}

/* Returns the state of a peer's disk once the pending entries have been applied and flushed. */
static enum disk_state disk_state_after_flushes(const struct replica *replica,
                                                const struct raft_member *member)
{
    const struct host *host = replica->host;
    struct peers_state state;
    if (member->store == host->identity.store ||
        !peers_state_of(host->peers, member->store, &state) || state.spare_bytes == 0) {
        return DISK_AVAILABLE;
    }
    return state.disk_state == DISK_CRITICAL
               ? DISK_CRITICAL
               : state_for_spare_bytes(host, state.spare_bytes, host->totals.entry_bytes);
}

enum disk_state disk_pressure_state_after_flushes(const struct replica *replica)
{
    const struct host *host = replica->host;
    const struct disk *disk = &host->disk;
    if (!disk->nearly_full && !disk_pressure_is_restricted(host)) {
        return DISK_AVAILABLE;
    }

    /* This host's disk counts even if a quorum seems to have space, because the reports of the
     * peers are older. Each member may be accepting as much for the shards that it leads. */
    uint64_t pending_bytes =
        host->totals.entry_bytes * raft_current_configuration(replica->raft)->count;
    if (disk_state(disk) != DISK_AVAILABLE &&
        disk->free_bytes < disk->reserve_bytes / 2 + disk->usage.flush_bytes + pending_bytes) {
        return DISK_CRITICAL;
    }
    enum disk_state state =
        state_for_spare_bytes(host, copy_space_spare_bytes(host), pending_bytes);
    while (state < DISK_CRITICAL && !has_quorum_by(replica, disk_state_after_flushes, state)) {
        state++;
    }
    return state;
}

/* An unreachable member does not limit the result, because its last report may be outdated. */
static int64_t spare_bytes_of(const struct host *host, const struct raft_member *member)
{
    struct peers_state state;
    return member->store != host->identity.store &&
                   peers_state_of(host->peers, member->store, &state) && state.spare_bytes != 0
               ? state.spare_bytes
               : INT64_MAX;
}

uint64_t disk_pressure_deletion_space_bytes(const struct replica *replica)
{
    const struct host *host = replica->host;
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    int64_t quorum_bytes = INT64_MIN;
    for (size_t i = 0; i < members->count; i++) {
        int64_t bytes = spare_bytes_of(host, &members->members[i]);
        bool has_space[RAFT_MEMBERS_MAX];
        for (size_t k = 0; k < members->count; k++) {
            has_space[k] =
                disk_state_for_entries(replica, &members->members[k]) != DISK_UNRESPONSIVE &&
                spare_bytes_of(host, &members->members[k]) >= bytes;
        }
        if (bytes > quorum_bytes && raft_has_quorum(members, has_space)) {
            quorum_bytes = bytes;
        }
    }

    /* Without a responsive quorum, nothing is known about the peers. */
    int64_t bytes = copy_space_spare_bytes(host);
    bytes = quorum_bytes != INT64_MIN && quorum_bytes < bytes ? quorum_bytes : bytes;
    uint64_t margin_bytes = disk_margin_bytes(&host->disk);
    return bytes >= -(int64_t)margin_bytes ? (uint64_t)bytes + margin_bytes : 0;
}

bool disk_pressure_withholds_entries(const struct replica *replica, uint64_t store)
{
    struct peers_state state;
    return peers_any_disk_restricted(replica->host->peers) &&
           peers_state_of(replica->host->peers, store, &state) &&
           (state.disk_state == DISK_CRITICAL || state.disk_state == DISK_EXHAUSTED) &&
           has_quorum(replica, DISK_FULL);
}

uint64_t disk_pressure_replica_capacity_bytes(const struct host *host)
{
    const struct disk *disk = &host->disk;
    if (!disk->full || disk_state(disk) < DISK_CRITICAL || host->replica_count == 0) {
        return 0;
    }
    uint64_t usable = disk->free_bytes + lsm_engine_space(host->engine).table_bytes;
    usable -= nk_min_u64(disk->reserve_bytes, usable);

    /* The host would decline replacements that exceed its limit for repairs. The leader adds the
     * margin to the size of the replicas, so it is added to that limit too. */
    uint64_t limit = nk_min_u64(copy_space_repair_limit_bytes(host), usable);
    return nk_min_u64(usable, limit + limit / SIZE_MARGIN_DIVISOR) / host->replica_count;
}

bool disk_pressure_should_replace(const struct replica *replica, uint64_t store)
{
    const struct host *host = replica->host;
    struct peers_state state;
    if (replica->shard_id == host->total_shards || !peers_state_of(host->peers, store, &state) ||
        !disk_pressure_withholds_entries(replica, store)) {
        return false;
    }
    struct lsm_space space = lsm_engine_space(host->engine);
    uint64_t bytes = (space.table_bytes + space.memtable_bytes) / host->replica_count;
    return bytes + bytes / SIZE_MARGIN_DIVISOR < state.replica_capacity_bytes;
}

bool disk_pressure_may_elect(const struct replica *replica)
{
    return has_quorum_by(replica, disk_state_for_votes, DISK_CRITICAL);
}
