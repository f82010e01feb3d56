#include "services/shardhost/catchup/snapshot_space.h"

#include "common/base/assert.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/repair/release_check.h"
#include "services/shardhost/repair/set_aside.h"

/* The space for a snapshot, now and after the other copies have finished. */
struct free_space {
    uint64_t now_bytes;
    uint64_t later_bytes;
};

static bool is_learner(const struct replica *replica)
{
    return replica_is_participating(replica) &&
           !raft_is_voter(raft_current_configuration(replica->raft), replica->replica_id);
}

/* A single snapshot may use all space above the reserve, whereas concurrent snapshots leave the
 * margin unless they belong to learners, which have already been admitted. A learner that has
 * had to wait leaves the margin too, unless the rest of the repair fits into it. A disk that is
 * already full receives snapshots for as long as it receives entries (disk_pressure.h), because the
 * quorum for a delete may depend on them. */
static struct free_space measure_free_space(const struct replica *replica)
{
    const struct disk *disk = &replica->host->disk;
    uint64_t own_bytes = copy_space_is_reserved(replica) ? replica->reservation.bytes : 0;
    uint64_t others_bytes = nk_subtract_or_zero(
        copy_space_used_bytes(replica->host) - disk->usage.data_bytes, own_bytes);

    /* Obsolete files can be used only once they are gone. A stopped replica may use the whole
     * reserve, because it holds the log until its snapshot has been installed. */
    uint64_t untouched_bytes = replica_applies_entries(replica) ? disk->reserve_bytes / 2 : 0;
    uint64_t free_bytes =
        nk_subtract_or_zero(disk->total_bytes > 0 ? disk->free_bytes : UINT64_MAX, untouched_bytes);
    uint64_t excess_log_bytes =
        nk_subtract_or_zero(disk->usage.held_log_bytes, disk->reserve_bytes - untouched_bytes);
    uint64_t bytes = disk->full ? free_bytes
                                : nk_subtract_or_zero(disk_data_max_bytes(disk),
                                                      disk->usage.data_bytes + excess_log_bytes);
    uint64_t unplaced_bytes = is_learner(replica) ? copy_space_unplaced_bytes(replica->host) : 0;
    uint64_t lone_margin_bytes = nk_min_u64(disk_margin_bytes(disk), unplaced_bytes);
    uint64_t margin_bytes = others_bytes == 0 ? lone_margin_bytes : disk_margin_bytes(disk);
    uint64_t kept_bytes = others_bytes + (own_bytes == 0 ? margin_bytes : 0);
    return (struct free_space){nk_subtract_or_zero(nk_min_u64(bytes, free_bytes), kept_bytes),
                               nk_subtract_or_zero(bytes, lone_margin_bytes)};
}

/* Returns the space that the release of the tables would free. The tables that the snapshot reuses
 * are hard links, and remain on the disk. The size of tables that could not be opened is unknown,
 * so they are assumed to be as large as the snapshot. */
static uint64_t releasable_bytes(const struct replica *replica,
                                 const struct raft_snapshot *snapshot, uint64_t needed_bytes)
{
    if (set_aside_is_required(replica)) {
        return 0;
    }
    if (replica->db == NULL) {
        return needed_bytes;
    }
    return nk_subtract_or_zero(replica_size_bytes(replica),
                               nk_subtract_or_zero(snapshot->size_bytes, needed_bytes));
}

static enum release_verdict check_release(struct replica *replica)
{
    if (replica->snapshot_space.release_forced) {
        return RELEASE_CONFIRMED;
    }
    struct lsm_sequence position = {0};
    if (replica->db != NULL) {
        position = replica_applied(replica);
    }
    return release_check_poll(replica->host, replica->shard_id, position);
}

/* Stops the replica and closes its tables. Returns false while they are in use. */
static bool close_tables(struct replica *replica)
{
    struct host *host = replica->host;
    replica_stop_for_release(replica);
    if (replica->state != REPLICA_REPAIRING || replica_tables_in_use(replica)) {
        return false;
    }
    nk_log_warn(&host->env->log, "shardhost.snapshot",
                "releasing obsolete tables to make space for a snapshot",
                NK_LOG_NUMBER("shard", replica->shard_id),
                NK_LOG_NUMBER("bytes", replica_size_bytes(replica)),
                NK_LOG_TEXT("confirmed_by",
                            replica->snapshot_space.release_forced ? "operator" : "voters"));
    nk_counter_add(&host->metrics.released_copies, 1);
    host->hooks->stopped_serving(replica);
    replica_close_tables(replica);
    return true;
}

static void reserve_space(struct replica *replica, const struct raft_snapshot *snapshot)
{
    copy_space_reserve(replica, replica->snapshot_space.needed_bytes, snapshot->index);
    replica->snapshot_space.state = SNAPSHOT_SPACE_RESERVED;
}

enum snapshot_space_action snapshot_space_acquire(struct replica *replica,
                                                  const struct raft_snapshot *snapshot,
                                                  uint64_t needed_bytes)
{
    struct replica_snapshot_space *space = &replica->snapshot_space;
    struct free_space available = measure_free_space(replica);
    space->needed_bytes = needed_bytes;
    if (needed_bytes <= available.now_bytes || replica->shard_id == replica->host->total_shards) {
        reserve_space(replica, snapshot);
        return SNAPSHOT_SPACE_FETCH;
    }

    /* Waiting fetches hold no space, so they cannot block each other. */
    copy_space_release(replica);
    if (needed_bytes <= available.later_bytes) {
        space->state = SNAPSHOT_SPACE_QUEUED;
        return SNAPSHOT_SPACE_WAIT;
    }
    uint64_t freed_bytes = releasable_bytes(replica, snapshot, needed_bytes);
    if (needed_bytes > available.later_bytes + freed_bytes) {
        space->state = SNAPSHOT_SPACE_INSUFFICIENT;
        return SNAPSHOT_SPACE_WAIT;
    }
    enum release_verdict verdict = check_release(replica);
    space->state = verdict == RELEASE_PENDING || verdict == RELEASE_CONFIRMED
                       ? SNAPSHOT_SPACE_CONFIRMING
                       : SNAPSHOT_SPACE_UNCONFIRMED;
    bool size_is_known = replica->db != NULL;
    if (verdict != RELEASE_CONFIRMED || needed_bytes > available.now_bytes + freed_bytes ||
        !close_tables(replica)) {
        return SNAPSHOT_SPACE_WAIT;
    }

    /* The snapshot takes over the space of the tables, even if the disk is full. If their size is
     * unknown, the check is repeated after the deletion. */
    if (size_is_known) {
        reserve_space(replica, snapshot);
    }
    return SNAPSHOT_SPACE_DELETE_TABLES;
}

void snapshot_space_end(struct replica *replica)
{
    /* A learner keeps its reservation until it has the data. Otherwise, another learner would be
     * admitted into that space between two attempts. */
    if (replica->snapshot_space.state == SNAPSHOT_SPACE_RESERVED && !is_learner(replica)) {
        copy_space_release(replica);
    }
    replica->snapshot_space = (struct replica_snapshot_space){0};
}

bool snapshot_space_awaits_operator(const struct replica *replica)
{
    return replica->snapshot_space.state == SNAPSHOT_SPACE_UNCONFIRMED;
}

void snapshot_space_force_release(struct replica *replica)
{
    NK_ASSERT(snapshot_space_awaits_operator(replica));
    replica->snapshot_space.release_forced = true;
}
