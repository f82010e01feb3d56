/* Encodes commands and proposes them to the Raft group. A write arrives here from api/write.c and
 * is passed on to step.c. It then waits in replica->requests.awaiting_apply until apply.c responds
 * to it. See services/shardhost/README.md for the complete write path. */

#include "services/shardhost/replica/replica_internal.h"

#include "common/service/schema.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/membership/membership.h"

static enum nk_err propose_command(struct replica *replica, enum kv_op op,
                                   const struct kv_stamp *stamp, struct nk_bytes request,
                                   raft_index *out_index);

enum nk_err replica_propose(const struct request *write, const struct kv_request *decoded,
                            const struct kv_stamp *stamp, raft_index *out_index)
{
    struct host *host = write->replica->host;
    struct replica_log *log = &write->replica->log;
    size_t rewrite_bytes = decoded->has_touch ? kv_rewrite_bytes(write->replica->kv, decoded) : 0;
    raft_index index;
    enum nk_err err = propose_command(write->replica, decoded->op, stamp, write->bytes, &index);
    if (err == NK_OK && rewrite_bytes > 0) {
        /* A touch is subject to the backpressure that a put of its value would be. */
        log->rewrite_bytes += rewrite_bytes;
        log->rewrite_index = index;
        replica_set_entry_bytes(write->replica, log->entry_bytes + rewrite_bytes,
                                log->retained_bytes);
    }
    if (err == NK_OK) {
        replica_charge_tree(write->replica, write->bytes.size + rewrite_bytes);

        /* The entry cannot have been applied yet, because it must first go through a group
         * commit. */
        struct request proposed = *write;

        /* Raft has its own copy of the payload. */
        proposed.bytes = nk_bytes_of(NULL, 0);
        replica_enqueue_by_index(pending_new(&host->pending, &proposed), index);
        *out_index = index;
    }
    return err;
}

enum nk_err replica_propose_internal(struct replica *replica, enum kv_op op,
                                     struct nk_bytes request, raft_index *out_index)
{
    struct kv_stamp stamp = replica_stamp(replica);
    if (cluster_version_is_read_only(replica->host)) {
        /* Reads of expired keys need CLOCK commands, and a put of the cluster registry ends the
         * read-only state. Every release applies these two commands in the same way. */
        if (op != KV_OP_CLOCK && op != KV_OP_PUT) {
            return NK_BUSY;
        }
        stamp.uses_0_10_format =
            !nk_schema_has(cluster_version_current(replica->host), NK_SCHEMA_COMMAND_VERSION_4);
    }
    return propose_command(replica, op, &stamp, request, out_index);
}

static enum nk_err propose_command(struct replica *replica, enum kv_op op,
                                   const struct kv_stamp *stamp, struct nk_bytes request,
                                   raft_index *out_index)
{
    struct host *host = replica->host;
    nk_buf_recycle(&host->scratch);
    kv_command_encode(op, stamp, request, &host->scratch);
    struct nk_bytes payload = nk_buf_bytes(&host->scratch);
    struct raft_event event = {.type = RAFT_EVENT_PROPOSE};
    event.u.propose.payloads = &payload;
    event.u.propose.count = 1;
    raft_index index;
    enum nk_err err = replica_step(replica, &event, &index);
    if (err != NK_OK) {
        return err;
    }
    if (replica->log.proposed_at_us == 0) {
        replica->log.proposed_at_us = host_now_us(host);
    }
    replica_time_entry(replica, index);
    if (out_index != NULL) {
        *out_index = index;
    }
    return NK_OK;
}

struct kv_stamp replica_stamp(const struct replica *replica)
{
    const struct host *host = replica->host;
    uint64_t wall_ms = nk_wall_ms(&host->env->clock);
    return (struct kv_stamp){
        .time = {replica_time_ms(replica), wall_ms},
        .session_ttl_ms = membership_settings(host).idempotency_ttl_ms,
    };
}

uint64_t replica_time_ms(const struct replica *replica)
{
    return log_clock_now_ms(&replica->clock, host_now_us(replica->host));
}

void replica_record_commit(struct replica *replica, uint64_t now_us)
{
    if (replica->log.proposed_at_us != 0) {
        nk_histogram_observe(&replica->host->metrics.commit, now_us - replica->log.proposed_at_us);
        replica->log.proposed_at_us = 0;
    }
}
