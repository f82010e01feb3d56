/* Proposes CLOCK commands, which advance the log time of a shard that receives no writes. Each
 * shard has at most one such command in progress. */

#include "services/shardhost/replica/replica_internal.h"

static bool needs_clock_command(const struct replica *replica, uint64_t now_us, uint64_t wall_ms);

enum nk_err replica_await_clock(const struct request *get, const char **out_message)
{
    struct replica *replica = get->replica;
    struct host *host = replica->host;
    enum nk_err err = replica_propose_clock(replica, out_message);
    if (err == NK_OK && replica->log.clock_index == 0) {
        replica_await_leader(get);
    } else if (err == NK_OK) {
        replica_enqueue_by_index(pending_new(&host->pending, get), replica->log.clock_index);
    }
    return err;
}

void replica_maintain_log_time(struct replica *replica, uint64_t now_us, uint64_t wall_ms)
{
    const char *message;
    if (replica->state == REPLICA_RUNNING && replica->is_leader &&
        needs_clock_command(replica, now_us, wall_ms)) {
        /* If the proposal is rejected, the next call retries. */
        (void)replica_propose_clock(replica, &message);
    }
}

static bool needs_clock_command(const struct replica *replica, uint64_t now_us, uint64_t wall_ms)
{
    return log_clock_needs_stamp(&replica->clock, kv_expire_max_ms(replica->kv),
                                 replica_is_sole_voter(replica), wall_ms, now_us) ||
           lsm_reclaim_time_ms(replica->db) <= log_clock_now_ms(&replica->clock, now_us);
}

enum nk_err replica_propose_clock(struct replica *replica, const char **out_message)
{
    /* The group commit's size limit is ignored, because a CLOCK is small and each shard has at most
     * one pending. */
    enum nk_err err = group_commit_check_writable(replica->host->group_commit, out_message);
    if (err == NK_OK && replica->log.clock_index == 0 && !replica->transferring) {
        err = replica_propose_internal(replica, KV_OP_CLOCK, nk_bytes_of(NULL, 0),
                                       &replica->log.clock_index);
        *out_message =
            err == NK_BUSY ? "OVERLOADED: too many pending writes to the shard" : "NOT_LEADER";
    }
    return err;
}

void replica_record_applied(struct replica *replica, raft_index index)
{
    if (index >= replica->log.clock_index) {
        replica->log.clock_index = 0;
    }
}
