/* Establishes the read index of a linearizable get, as in section 6.4 of the Raft thesis. The get
 * first waits until a quorum has confirmed that this replica still leads, and then until the read
 * index has been applied. */

#include "services/shardhost/replica/read_index.h"

#include "services/shardhost/replica/replica_internal.h"

static void request_heartbeats(struct replica *replica);
static void finish_read_index(struct replica *replica, struct pending *get, enum nk_err err);

enum nk_err replica_await_read_index(const struct request *get)
{
    struct replica *replica = get->replica;
    struct host *host = replica->host;

    /* Health probes and backups are exempt, so that client load cannot starve them. */
    size_t count_max = host->config->raft.max_pending_read_index;
    if (get->caller.is_client && count_max != 0 &&
        replica->requests.awaiting_read_index.count >= count_max) {
        return NK_BUSY;
    }
    struct raft_read read;
    enum nk_err err = raft_read_begin(replica->raft, &read);
    if (err != NK_OK) {
        return err;
    }
    struct pending *pending = pending_new(&host->pending, get);
    pending->read = read;
    pending->read_started_us = host_now_us(host);
    pending_queue_append(&host->pending, &replica->requests.awaiting_read_index, pending);
    replica_confirm_reads(replica);
    if (replica->requests.awaiting_read_index.count > 0) {
        request_heartbeats(replica);
        work_queue_add(replica, WORK_CONFIRM);
    }
    return NK_OK;
}

enum nk_err replica_begin_read_index(struct replica *replica, struct raft_read *out_read)
{
    enum nk_err err = raft_read_begin(replica->raft, out_read);
    if (err == NK_OK) {
        request_heartbeats(replica);
    }
    return err;
}

/* Returns the number of the last heartbeat before the round, which begins now if it is new. */
static uint64_t join_round(struct host *host, uint64_t id, uint64_t last_heartbeat)
{
    for (size_t i = 0; i < NK_COUNT_OF(host->quorum_rounds); i++) {
        if (host->quorum_rounds[i].id == id) {
            return host->quorum_rounds[i].heartbeat;
        }
    }
    size_t oldest = host->quorum_round_count++ % NK_COUNT_OF(host->quorum_rounds);
    host->quorum_rounds[oldest] = (struct quorum_round){id, last_heartbeat};
    peers_request_all_heartbeats(host->peers);
    return last_heartbeat;
}

bool replica_confirm_leadership(const struct replica *replica, uint64_t round_id,
                                struct raft_read *out_read)
{
    struct raft_read read;
    if (raft_read_begin(replica->raft, &read) != NK_OK) {
        return false;
    }
    read.heartbeat = join_round(replica->host, round_id, read.heartbeat);
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    if (!status.established || raft_read_check(replica->raft, &read) != NK_OK) {
        return false;
    }
    if (out_read != NULL) {
        *out_read = read;
    }
    return true;
}

/* Requests heartbeats to a quorum. A read index is confirmed when a quorum has responded to a
 * heartbeat that was sent after the read arrived. A heartbeat serves the reads of all shards. */
static void request_heartbeats(struct replica *replica)
{
    struct host *host = replica->host;
    uint64_t stores[RAFT_MEMBERS_MAX];
    size_t count = raft_read_quorum(replica->raft, host_now_us(host) / NK_US_PER_MS, stores);
    for (size_t i = 0; i < count; i++) {
        peers_request_heartbeat(host->peers, stores[i]);
    }
}

void replica_confirm_reads(struct replica *replica)
{
    struct pending *pending;
    while ((pending = pending_first(&replica->requests.awaiting_read_index.list)) != NULL) {
        enum nk_err err = raft_read_check(replica->raft, &pending->read);
        if (err == NK_WOULD_BLOCK) {
            return;
        }
        finish_read_index(replica, pending, err);
    }
}

static void finish_read_index(struct replica *replica, struct pending *get, enum nk_err err)
{
    struct host *host = replica->host;
    if (err != NK_OK) {
        replica_redirect_pending(replica, get);
        return;
    }
    nk_histogram_observe(&host->metrics.read_index, host_now_us(host) - get->read_started_us);

    /* A renewal needs only the proof of leadership (api/leases.c). */
    if (get->request.is_memory_renewal || replica_applied(replica).index >= get->read.index) {
        replica_resume_read(replica, get);
    } else {
        pending_resume(get);
        replica_enqueue_by_index(get, get->read.index);
    }
}
