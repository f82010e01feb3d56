#include "services/shardhost/api/read.h"

void read_reject(const struct request *read, enum nk_err err, const char *message)
{
    replies_add(read->replica->host->replies, read->caller, err, message, NULL);
}

static void redirect_to_leader(const struct request *read)
{
    replies_not_leader(read->replica->host->replies, read->caller,
                       replica_leader_node(read->replica));
}

void read_fail(const struct request *read, enum nk_err err)
{
    struct replica *replica = read->replica;
    if (err == NK_BUSY) {
        read_reject(read, err, HOST_SHORTAGE_TEXT);
        disk_report_shortage(&replica->host->disk, "read");
        return;
    }
    struct caller caller = read->caller;
    replica_quarantine(replica, err, "reading", lsm_last_fault(replica->db));

    /* Redirect the client if possible, because another replica may have the value. */
    replica_reject_request(replica, caller);
}

/* ---- Consistency ---- */

/* Returns whether this follower's applied state is recent enough for "bounded_staleness". */
static bool is_fresh(const struct replica *replica)
{
    const struct host *host = replica->host;
    uint64_t fresh_ms = raft_fresh_ms(replica->raft);
    return fresh_ms != 0 &&
           host_now_us(host) / NK_US_PER_MS - fresh_ms <= host->config->limits.max_staleness_ms;
}

/* Returns whether the applied state may be served as "stale_ok". A new replica is incomplete until
 * its log reaches the entry that added it to the group, and a restarted replica is back at its last
 * flush until it has replayed the committed entries. Neither condition depends on a quorum. */
static bool may_serve_stale(const struct replica *replica, const struct raft_status *status)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    bool is_new = (status->applied == 0 && status->persisted == 0) ||
                  raft_member_position(members, replica->replica_id) == members->count;
    return !is_new && !raft_is_replaying(replica->raft);
}

static struct raft_status status_of(const struct replica *replica)
{
    struct raft_status status;
    raft_get_status(replica->raft, host_now_us(replica->host) / NK_US_PER_MS, &status);
    return status;
}

enum read_wait read_wait_of(const struct replica *replica, enum nk_consistency mode,
                            uint64_t now_us)
{
    struct raft_status status;
    raft_get_status(replica->raft, now_us / NK_US_PER_MS, &status);
    if ((mode == NK_CONSISTENCY_STALE && may_serve_stale(replica, &status)) ||
        (mode == NK_CONSISTENCY_BOUNDED_STALENESS && !replica->is_leader && is_fresh(replica))) {
        return READ_WAIT_NONE;
    }
    bool trusts_clock = mode == NK_CONSISTENCY_LEASE ? replica->host->config->raft.lease_reads
                                                     : mode != NK_CONSISTENCY_LINEARIZABLE;
    if (!status.lease_is_permanent && !(trusts_clock && status.lease_valid)) {
        return READ_WAIT_READ_INDEX;
    }
    return status.applied < status.commit ? READ_WAIT_APPLY : READ_WAIT_NONE;
}

bool read_ensure_consistent(const struct request *read, enum nk_consistency mode)
{
    struct replica *replica = read->replica;
    enum read_wait wait = read->read_index_applied
                              ? READ_WAIT_NONE
                              : read_wait_of(replica, mode, host_now_us(replica->host));
    if (wait == READ_WAIT_APPLY) {
        replica_await_applied(read, status_of(replica).commit);
    } else if (wait == READ_WAIT_READ_INDEX) {
        enum nk_err err = replica_await_read_index(read);
        if (err == NK_BUSY) {
            read_reject(read, err,
                        "OVERLOADED: too many pending reads of the shard; "
                        "see raft.max_pending_read_index");
        } else if (err != NK_OK) {
            redirect_to_leader(read);
        }
    }
    return wait == READ_WAIT_NONE;
}

bool read_ensure_open(const struct request *read)
{
    const char *message;
    enum nk_err err = replica_check_open(read->replica, &message);
    if (err != NK_OK) {
        read_reject(read, err, message);
        return false;
    }
    return true;
}

/* ---- Expiry ---- */

/* Returns the log time against which expiry is checked. A follower uses the time of its applied
 * state rather than the current time, because an entry that it has not applied yet may have
 * extended the key's TTL. Such an entry has a later timestamp than the last applied entry, so a key
 * whose TTL was extended before it expired never appears to be missing. */
static uint64_t expiry_check_time_ms(const struct replica *replica, bool stale)
{
    uint64_t now_ms = host_now_us(replica->host) / NK_US_PER_MS;
    uint64_t log_ms = replica_time_ms(replica);
    if (!stale) {
        return log_ms;
    }
    struct raft_status status = status_of(replica);
    uint64_t fresh_ms = raft_fresh_ms(replica->raft);
    log_ms -= fresh_ms != 0 ? nk_min_u64(now_ms - fresh_ms, log_ms) : 0;
    return status.last > status.applied ? nk_min_u64(log_ms, kv_time(replica->kv).log_ms) : log_ms;
}

struct read_clock read_clock_now(const struct replica *replica, enum nk_consistency mode)
{
    bool stale =
        !replica->is_leader && (mode == NK_CONSISTENCY_STALE ||
                                (mode == NK_CONSISTENCY_BOUNDED_STALENESS && is_fresh(replica)));
    return (struct read_clock){.now_ms = expiry_check_time_ms(replica, stale), .stale = stale};
}

struct read_clock read_clock_of_snapshot(const struct replica *replica, enum nk_consistency mode,
                                         uint64_t received_us)
{
    struct read_clock clock = read_clock_now(replica, mode);
    if (!clock.stale) {
        uint64_t waited_ms = (host_now_us(replica->host) - received_us) / NK_US_PER_MS;
        clock.now_ms -= nk_min_u64(waited_ms, clock.now_ms);
    }
    clock.now_ms = nk_max_u64(clock.now_ms, kv_time(replica->kv).log_ms);
    return clock;
}

void read_await_expiry(const struct request *read)
{
    if (!read->replica->is_leader) {
        redirect_to_leader(read);
        return;
    }
    const char *message;
    enum nk_err err = replica_await_clock(read, &message);
    if (err != NK_OK) {
        read_reject(read, err, message);
    }
}
