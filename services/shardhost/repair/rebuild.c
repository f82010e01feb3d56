#include "services/shardhost/repair/rebuild.h"

#include "common/base/alloc.h"
#include "services/shardhost/metrics/log_messages.h"
#include "services/shardhost/replica/apply.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/repair/set_aside.h"

#define REVIEW_INTERVAL_US (100 * NK_US_PER_MS)

/* The minimum time between choosing a host and granting it the permit. Within this time, the
 * previous holder notices that it has lost the permit or its connection to the host that granted
 * it. */
#define GRANT_DELAY_US     (3 * NK_US_PER_SEC)

/* If a rebuild makes no progress for STALL_US, its host finishes the other rebuilds in progress and
 * then gives up the permit for YIELD_US. */
#define STALL_US           (60 * NK_US_PER_SEC)
#define YIELD_US           (10 * NK_US_PER_SEC)

/* Times are on the monotonic clock. */
struct rebuild {
    uint64_t review_us;

    /* Set if a replica may have to be rebuilt. */
    bool pending;

    /* Set if a rebuild is in progress or could start. No rebuild starts before `resume_us`. */
    bool requested;
    uint64_t resume_us;

    /* The result of rebuild_needs_space at the last review. */
    bool is_blocked;

    /* The shard whose rebuild started last. The search for the next shard begins after it. */
    uint32_t last_shard;

    /* On the leader of the system shard, the store that has the permit from `grant_us` on, or 0. */
    uint64_t holder;
    uint64_t grant_us;
};

void rebuild_open(struct host *host)
{
    host->rebuild = nk_alloc_zero(1, sizeof *host->rebuild);
}

void rebuild_close(struct host *host)
{
    nk_free(host->rebuild);
    host->rebuild = NULL;
}

/* ---- Granting the permit ---- */

/* Returns whether this host grants the permit. A new leader does so before it has committed an
 * entry, because its quorum may depend on a replica that must be rebuilt first. Such a leader has
 * no lease, but it resigns after an election timeout if no quorum supports it. */
static bool leads_system_shard(const struct host *host)
{
    const struct replica *system = host->by_shard[host->total_shards];
    if (system == NULL || !system->is_leader) {
        return false;
    }
    struct raft_status status;
    raft_get_status(system->raft, host_now_us(host) / NK_US_PER_MS, &status);
    return status.confirmed || !status.established;
}

static bool requests_permit(const struct host *host, uint64_t store)
{
    struct peers_state state;
    return store == host->identity.store
               ? host->rebuild->requested
               : peers_state_of(host->peers, store, &state) && state.rebuild_requested;
}

/* Returns the requesting store whose ID follows `previous` in cyclic order, or 0. */
static uint64_t next_requester(const struct host *host, uint64_t previous)
{
    uint64_t next = host->rebuild->requested ? host->identity.store : 0;
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        uint64_t store = peers_store_at(host->peers, i);

        /* The differences wrap around. */
        if (requests_permit(host, store) && (next == 0 || store - previous < next - previous)) {
            next = store;
        }
    }
    return next;
}

static void choose_holder(struct host *host)
{
    struct rebuild *rebuild = host->rebuild;
    if (!leads_system_shard(host)) {
        rebuild->holder = 0;
    } else if (rebuild->holder == 0 || !requests_permit(host, rebuild->holder)) {
        rebuild->holder = next_requester(host, rebuild->holder);
        if (rebuild->holder != 0) {
            uint64_t lease_us = host->config->raft.lease_ms * NK_US_PER_MS;
            uint64_t round_trip_us =
                peers_measure_network(host->peers).round_trip_ms * NK_US_PER_MS;
            rebuild->grant_us =
                host->tick_us + nk_max_u64(GRANT_DELAY_US, 2 * lease_us) + 2 * round_trip_us;
        }
    }
}

uint64_t rebuild_granted_store(const struct host *host)
{
    return host->tick_us >= host->rebuild->grant_us ? host->rebuild->holder : 0;
}

static bool has_permit(const struct host *host)
{
    bool granted = rebuild_granted_store(host) == host->identity.store;
    for (size_t i = 0; !granted && i < peers_count(host->peers); i++) {
        struct peers_state state;
        granted = peers_state_of(host->peers, peers_store_at(host->peers, i), &state) &&
                  state.rebuild_store == host->identity.store;
    }
    return granted;
}

/* ---- Disk space ---- */

static bool is_in_stage(const struct replica *replica, enum rebuild_stage stage)
{
    return replica != NULL && replica->state == REPLICA_REPAIRING &&
           replica->rebuild.stage == stage;
}

/* Returns whether the replica needs a snapshot that does not fit beside its own data. No snapshot
 * is offered to a waiting replica, so the size is estimated from the replica's size. */
static bool lacks_space(const struct replica *replica)
{
    if (is_in_stage(replica, REBUILD_WAITING)) {
        return replica_size_bytes(replica) + replica->rebuild.excess_bytes >
               copy_space_repair_bytes(replica->host);
    }
    const struct raft_snapshot *offered = replica->last_step.offered_snapshot;
    return offered != NULL && replica_is_participating(replica) && !replica->is_leader &&
           !copy_space_is_reserved(replica) &&
           offered->size_bytes > copy_space_repair_bytes(replica->host) &&
           set_aside_is_required(replica);
}

bool rebuild_needs_space(const struct host *host)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (lacks_space(replica)) {
            return true;
        }
    }
    return false;
}

/* ---- Replicas ---- */

void rebuild_begin(struct replica *replica)
{
    replica->rebuild = (struct replica_rebuild){.stage = REBUILD_WAITING, .discards_copy = true};
    replica->host->rebuild->pending = true;
    nk_log_error(&replica->host->env->log, "shardhost.shard", SHARDHOST_LOG_REBUILDING,
                 NK_LOG_NUMBER("shard", replica->shard_id));
    replica_stop_for_repair(replica);

    /* The tables are intact, so flushes and compactions continue. */
    lsm_resume_work(replica->db);
}

void rebuild_record_progress(struct replica *replica)
{
    replica->rebuild.progress_us = replica->host->tick_us;
}

void rebuild_end(struct replica *replica)
{
    replica->rebuild.stage = REBUILD_NONE;
}

static void start_rebuild(struct replica *replica)
{
    replica->rebuild.stage = REBUILD_FETCHING;
    rebuild_record_progress(replica);
    replica_request_repair(replica);
}

/* The installer retains the files that it has fetched, so the next attempt can reuse them. */
static void postpone_rebuild(struct replica *replica, const char *reason)
{
    nk_log_warn(&replica->host->env->log, "shardhost.shard", "rebuild postponed",
                NK_LOG_NUMBER("shard", replica->shard_id), NK_LOG_TEXT("reason", reason));
    replica->rebuild.stage = REBUILD_WAITING;
    if (!replica->apply.fetching) {
        apply_unpause(replica);
    }
    lsm_resume_work(replica->db);
    replica_request_repair(replica);
}

/* Postpones a rebuild that cannot continue. Returns whether the rebuild is still in progress. */
static bool review_fetch(struct replica *replica, bool permit)
{
    struct host *host = replica->host;
    if (replica->installer.installing) {
        /* An installation cannot be canceled. */
        return true;
    }
    if (!permit) {
        postpone_rebuild(replica, "the leader of the system shard no longer permits it");
    } else if (lacks_space(replica)) {
        uint64_t size_bytes = replica->last_step.offered_snapshot->size_bytes;
        replica->rebuild.excess_bytes =
            size_bytes - nk_min_u64(replica_size_bytes(replica), size_bytes);
        postpone_rebuild(replica, "the snapshot does not fit beside the diverged data");
    } else if (host->tick_us >= replica->rebuild.progress_us + STALL_US) {
        host->rebuild->resume_us = host->tick_us + YIELD_US;
        postpone_rebuild(replica, "no snapshot data has arrived");
    }
    return replica->rebuild.stage == REBUILD_FETCHING;
}

static bool can_start_rebuild(const struct replica *replica)
{
    return is_in_stage(replica, REBUILD_WAITING) && replica->leader_store != 0 &&
           replica->leader_store != replica->host->identity.store && !lacks_space(replica);
}

/* Starts at most `count_max` rebuilds. Returns whether any replica is ready to be rebuilt. */
static bool start_rebuilds(struct host *host, size_t count_max)
{
    uint32_t first = host->rebuild->last_shard + 1;
    size_t count = 0;
    for (uint32_t i = 0; i < host->shard_count && count <= count_max; i++) {
        struct replica *replica = host->by_shard[(first + i) % host->shard_count];
        if (can_start_rebuild(replica) && ++count <= count_max) {
            host->rebuild->last_shard = replica->shard_id;
            start_rebuild(replica);
        }
    }
    return count > 0;
}

/* Returns whether the host needs the permit. */
static bool review_rebuilds(struct host *host)
{
    struct rebuild *rebuild = host->rebuild;
    bool permit = has_permit(host);
    size_t fetching = 0;
    rebuild->pending = false;
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        rebuild->pending |= replica->rebuild.stage != REBUILD_NONE;
        fetching += is_in_stage(replica, REBUILD_FETCHING) && review_fetch(replica, permit);
    }
    if (host->tick_us < rebuild->resume_us) {
        rebuild->resume_us = fetching > 0 ? host->tick_us + YIELD_US : rebuild->resume_us;
        return fetching > 0;
    }

    /* A replica pins the log once it has requested its snapshot, so it does not request a snapshot
     * that would have to wait for other rebuilds. */
    size_t limit = permit ? host->config->placement.max_concurrent_copies : 0;
    return start_rebuilds(host, limit - nk_min_size(fetching, limit)) || fetching > 0;
}

uint64_t rebuild_tick(struct host *host)
{
    struct rebuild *rebuild = host->rebuild;
    if (host->tick_us >= rebuild->review_us) {
        rebuild->review_us = host->tick_us + REVIEW_INTERVAL_US;
        rebuild->requested = rebuild->pending && review_rebuilds(host);
        rebuild->is_blocked = rebuild->pending && rebuild_needs_space(host);
        choose_holder(host);
    }
    return UINT64_MAX;
}

bool rebuild_is_blocked(const struct host *host)
{
    return host->rebuild->is_blocked;
}

bool rebuild_is_requested(const struct host *host)
{
    return host->rebuild->requested;
}
