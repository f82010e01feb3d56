#include "services/shardhost/replica/rebuild.h"

#include "common/base/alloc.h"
#include "services/shardhost/metrics/log_messages.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/replica/set_aside.h"

/* A host announces that it is waiting for this long, plus two round trips, before it takes its
 * turn. Of two hosts that want a turn, at least one therefore knows of the other. */
#define ANNOUNCE_US (3 * NK_US_PER_SEC)

/* A host that receives no snapshot data for STALL_US gives up its turn for at least YIELD_US, so
 * that a shard without a leader or a full disk cannot block the other hosts. */
#define STALL_US    (60 * NK_US_PER_SEC)
#define YIELD_US    (10 * NK_US_PER_SEC)

/* Times are on the monotonic clock. */
struct rebuild {
    /* The number of replicas for which replica_rebuild.pending is set. */
    size_t pending_count;

    /* The time at which the host may leave the current state. */
    enum rebuild_turn turn;
    uint64_t until_us;

    /* The number of snapshot bytes that the host had received when it last made progress. */
    uint64_t received_bytes;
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

/* ---- Turns ---- */

/* Returns whether a reachable peer has the turn, or is waiting and has a lower store ID. */
static bool peer_has_precedence(const struct host *host)
{
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        uint64_t store = peers_store_at(host->peers, i);
        struct peers_state state;
        if (peers_state_of(host->peers, store, &state) &&
            (state.rebuild_turn == REBUILD_ACTIVE ||
             (state.rebuild_turn == REBUILD_WAITING && store < host->identity.store))) {
            return true;
        }
    }
    return false;
}

/* Returns how long a host that has stalled gives up its turn. Every waiting peer may stall as well.
 * With less time, the two stalled hosts with the lowest store IDs would alternate forever. */
static uint64_t yield_duration_us(const struct host *host)
{
    uint64_t duration_us = YIELD_US;
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        struct peers_state state;
        if (peers_state_of(host->peers, peers_store_at(host->peers, i), &state) &&
            state.rebuild_turn == REBUILD_WAITING) {
            duration_us += STALL_US;
        }
    }
    return duration_us;
}

static void enter_turn_state(struct host *host, enum rebuild_turn turn, uint64_t duration_us)
{
    host->rebuild->turn = turn;
    host->rebuild->until_us = host->tick_us + duration_us;
    host->rebuild->received_bytes = nk_counter_get(&host->metrics.snapshot_received_bytes);
}

uint64_t rebuild_tick(struct host *host)
{
    struct rebuild *rebuild = host->rebuild;
    if (rebuild->pending_count == 0) {
        *rebuild = (struct rebuild){0};
        return UINT64_MAX;
    }
    bool due = host->tick_us >= rebuild->until_us;
    switch (rebuild->turn) {
    case REBUILD_IDLE:
        if (due) {
            uint64_t round_trip_us =
                peers_measure_network(host->peers).round_trip_ms * NK_US_PER_MS;
            uint64_t heartbeat_us = host->config->raft.heartbeat_ms * NK_US_PER_MS;
            enter_turn_state(host, REBUILD_WAITING,
                             nk_max_u64(ANNOUNCE_US, 2 * heartbeat_us) + 2 * round_trip_us);
        }
        break;
    case REBUILD_WAITING:
        if (due && !peer_has_precedence(host)) {
            enter_turn_state(host, REBUILD_ACTIVE, STALL_US);
        }
        break;
    case REBUILD_ACTIVE:
        if (rebuild->received_bytes != nk_counter_get(&host->metrics.snapshot_received_bytes)) {
            enter_turn_state(host, REBUILD_ACTIVE, STALL_US);
        } else if (due) {
            nk_log_warn(&host->env->log, "shardhost",
                        "rebuild needs a leader and disk space below the high watermark",
                        NK_LOG_NUMBER("shards", rebuild->pending_count),
                        NK_LOG_NUMBER("available_bytes", copy_space_available_bytes(host)));
            enter_turn_state(host, REBUILD_IDLE, yield_duration_us(host));
        }
        break;
    }
    return UINT64_MAX;
}

enum rebuild_turn rebuild_turn(const struct host *host)
{
    return host->rebuild->turn;
}

/* ---- Replicas ---- */

void rebuild_begin(struct replica *replica)
{
    struct host *host = replica->host;
    replica->rebuild.pending = true;
    host->rebuild->pending_count++;
    nk_log_error(&host->env->log, "shardhost.shard", SHARDHOST_LOG_REBUILDING,
                 NK_LOG_NUMBER("shard", replica->shard_id));
    replica_stop_for_repair(replica);

    /* The tables are intact, so a requested flush can finish. */
    lsm_resume_work(replica->db);
}

void rebuild_end(struct replica *replica)
{
    replica->host->rebuild->pending_count -= replica->rebuild.pending;
    replica->rebuild.pending = false;
}

bool rebuild_is_waiting(const struct replica *replica)
{
    return replica->rebuild.pending && replica->host->rebuild->turn != REBUILD_ACTIVE;
}

bool rebuild_needs_space(const struct host *host)
{
    uint64_t available_bytes = copy_space_available_bytes(host);
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        const struct raft_snapshot *offered = replica->last_step.offered_snapshot;
        if (replica_is_participating(replica) && !replica->is_leader && offered != NULL &&
            !copy_space_is_reserved(replica) && offered->size_bytes > available_bytes &&
            set_aside_is_required(replica)) {
            return true;
        }
    }
    return false;
}
