/* The end of a replica:
 *
 *     drain    jobs of workers that use it end, and so does the group commit that has its records
 *     delete   a worker removes its tables
 *     forget   the log voids its records; the host has no replica of the shard now
 *
 * In this order, because a start on tables that the log does not know would take them for the rest
 * of a lost log.  After a crash between the last two steps the log has a replica without tables.
 * That one asks its leader for a checkpoint, learns that it is no member, and is deleted again. */

#include "services/shardhost/lifecycle/destroy.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/store/bootstrap_record.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/lifecycle/replica_id_writer.h"

#define RETRY_US NK_US_PER_SEC

struct destroy {
    struct nk_list removals;

    /* The number of deletions that have started since the last summary in the log. */
    size_t unlogged_count;
};

struct removal {
    struct nk_job job;
    struct replica *replica;
    struct nk_list link; /* host->removals */
    uint64_t commit;     /* the group commit that has the last records of the replica */
    uint64_t retry_us;   /* after an error */
    bool deletes;        /* the job runs */
    bool deleted;        /* there are no tables any more */
    enum nk_err err;     /* of the job */
};

void destroy_begin(struct replica *replica)
{
    struct host *host = replica->host;
    if (replica->state == REPLICA_REMOVED) {
        return;
    }
    nk_log_debug(&host->env->log, "shardhost", "deleting a replica",
                 NK_LOG_NUMBER("shard", replica->shard_id),
                 NK_LOG_NUMBER("replica", replica->replica_id));
    host->destroy->unlogged_count++;
    replica_end(replica);
    if (host->disk.full) {
        readiness_fall_behind(host);
    }
    if (replica->installing) {
        lsm_resume_work(replica->db); /* the installation has to end */
    }
    replica_id_writer_cancel(replica); /* its id is not needed for a vote any more */
    struct removal *removal = nk_alloc_zero(1, sizeof *removal);
    removal->replica = replica;
    removal->commit = group_commit_next(host->commit);
    nk_list_append(&host->destroy->removals, &removal->link);
}

static bool is_used(const struct removal *removal)
{
    const struct replica *replica = removal->replica;
    const struct group_commit *commit = replica->host->commit;
    return replica->works > 0 || replica->reads > 0 || replica->apply_fetching ||
           replica->pull != NULL || replica->checkpoint != NULL || replica->held != NULL ||
           (!group_commit_written(commit, removal->commit) && !group_commit_idle(commit));
}

static void delete_run(struct nk_job *job)
{
    struct removal *removal = NK_CONTAINER_OF(job, struct removal, job);
    const struct host *host = removal->replica->host;
    char directory[64];
    replica_directory(removal->replica->shard_id, directory, sizeof directory);
    removal->err = lsm_remove(host->engine, directory);
    if (removal->err == NK_OK && removal->replica->shard_id == host->total_shards) {
        removal->err =
            bootstrap_record_remove(&host->env->meta); /* else a founder opens it again */
        removal->err = removal->err == NK_NOT_FOUND ? NK_OK : removal->err;
    }
}

static void delete_done(struct nk_job *job)
{
    struct removal *removal = NK_CONTAINER_OF(job, struct removal, job);
    struct host *host = removal->replica->host;
    host->jobs_running--;
    removal->deletes = false;
    removal->deleted = removal->err == NK_OK;
    removal->retry_us = host_now_us(host) + RETRY_US;
}

static void begin_delete(struct removal *removal)
{
    struct host *host = removal->replica->host;
    replica_close_tables(removal->replica);
    removal->job = (struct nk_job){.run = delete_run, .done = delete_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &removal->job) == NK_OK) {
        removal->deletes = true;
        host->jobs_running++;
    }
}

static void free_removal(struct removal *removal)
{
    nk_list_remove(&removal->link);
    nk_free(removal);
}

void destroy_tick(struct host *host)
{
    for (struct nk_list *at = host->destroy->removals.next; at != &host->destroy->removals;) {
        struct removal *removal = NK_CONTAINER_OF(at, struct removal, link);
        at = at->next;
        if (removal->deleted) {
            raftlog_forget(host->log, removal->replica->shard_id);
            lifecycle_free_replica(removal->replica);
            free_removal(removal);
        } else if (!removal->deletes && !host->stopping && !is_used(removal) &&
                   host_now_us(host) >= removal->retry_us) {
            begin_delete(removal);
        }
    }
}

void destroy_log_summary(struct host *host)
{
    if (host->destroy->unlogged_count > 0) {
        nk_log_info(&host->env->log, "shardhost",
                    "deleting replicas that their groups no longer list",
                    NK_LOG_NUMBER("shards", host->destroy->unlogged_count));
        host->destroy->unlogged_count = 0;
    }
}

void destroy_close(struct host *host)
{
    destroy_log_summary(host);
    while (!nk_list_empty(&host->destroy->removals)) { /* the next start finds the replicas again */
        free_removal(NK_CONTAINER_OF(host->destroy->removals.next, struct removal, link));
    }
    nk_free(host->destroy);
    host->destroy = NULL;
}

/* ---- Replicas that find no leader ---- */

/* The store that leads the shard, as gossip says; 0: not known, or this one. */
static uint64_t told_leader(const struct host *host, uint32_t shard)
{
    const struct nk_cluster *cluster = nk_member_cluster(host->member);
    const struct nk_cluster_shard *told = nk_cluster_shard(cluster, shard);
    const struct nk_cluster_member *leader =
        told != NULL ? nk_cluster_member(cluster, told->leader_node, "shardhost") : NULL;
    return leader != NULL && leader->store != host->identity.store ? leader->store : 0;
}

void destroy_probe_leaders(struct host *host)
{
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        const struct replica *replica = NK_CONTAINER_OF(at, struct replica, link);
        if (!replica_takes_part(replica) || replica->leads || replica->leader_store != 0) {
            continue;
        }
        host->queues.housekeeping_due = true; /* it asks again in a second */
        /* G9: a leader answers with an append.  The id of its replica is not known here. */
        const struct raft_message question = {
            .type = RAFT_MESSAGE_PRE_VOTE,
            .from = replica->replica_id,
            .from_store = host->identity.store,
            .to_store = told_leader(host, replica->shard_id),
            .term = replica->term + 1,
        };
        if (question.to_store != 0) {
            peers_send(host->peers, replica->shard_id, &question, (struct peers_time){0});
        }
    }
}

void destroy_open(struct host *host)
{
    host->destroy = nk_alloc_zero(1, sizeof *host->destroy);
    nk_list_init(&host->destroy->removals);
}

bool destroy_in_progress(const struct host *host)
{
    return !nk_list_empty(&host->destroy->removals);
}
