#include "services/shardhost/replicas.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "services/shardhost/checkpoints.h"
#include "services/shardhost/clock_anchors.h"
#include "services/shardhost/pulls.h"

static struct shard *add_shard(struct host *host, uint32_t id)
{
    struct shard *shard = nk_alloc_zero(1, sizeof *shard);
    shard->host = host;
    shard->id = id;
    nk_list_init(&shard->deferring);
    nk_list_init(&shard->deferred);
    nk_list_init(&shard->awaiting_leader);
    nk_list_init(&shard->awaiting_apply);
    nk_list_init(&shard->awaiting_read_point);
    nk_list_init(&shard->awaiting_tables);
    nk_list_init(&shard->link);
    nk_list_init(&shard->unkept);
    nk_list_init(&shard->applying);
    nk_list_init(&shard->sending);
    nk_list_init(&shard->unconfirmed);
    nk_list_init(&shard->snapshots);
    nk_list_init(&shard->lacking);
    host->by_id[id] = shard;
    nk_list_append(&host->shards, &shard->link);
    host->replica_count++;
    return shard;
}

/* Tells the log of a replica that it does not know. */
static void introduce(const struct shard *shard, const struct raft_restore *state)
{
    struct nk_buf configuration = {0};
    if (state->configuration.count > 0) {
        raft_configuration_encode(&state->configuration, &configuration);
    }
    struct raftlog_record record = {0};
    record.kind = RAFTLOG_STATE;
    record.shard = shard->id;
    record.term = state->term;
    record.index = state->voted_for;
    record.state.replica = shard->replica;
    record.state.configuration = nk_buf_bytes(&configuration);
    raftlog_stage(shard->host->log, &record);
    nk_buf_deinit(&configuration);
}

static void open_group(struct shard *shard, raft_id replica, const struct raft_restore *state);

/* `is_new`: the log does not know the replica. */
static enum nk_err open_replica(struct host *host, uint32_t id, struct lsm_db **db, raft_id replica,
                                const struct raft_restore *state, bool is_new)
{
    struct kv_options kv_options = {.shard = id, .arena = &host->commands};
    struct kv *kv;
    enum nk_err err = kv_open(*db, &kv_options, &kv);
    if (err != NK_OK) {
        return err;
    }
    if (!kv_is_written(kv) && state->applied > 0) {
        kv_skip_to(kv, (struct lsm_sequence){state->applied_term, state->applied});
    }
    struct shard *shard = add_shard(host, id);
    shard->db = *db;
    *db = NULL;
    lsm_set_user(shard->db, shard);
    shard->kv = kv;
    open_group(shard, replica, state);
    if (is_new) {
        introduce(shard, state);
    }
    shard_tick(shard);
    return NK_OK;
}

static void open_group(struct shard *shard, raft_id replica, const struct raft_restore *state)
{
    struct host *host = shard->host;
    const struct nk_config *config = host->config;
    shard->replica = replica;
    struct raft_options options = {
        .id = replica,
        .store = host->identity.store,
        .liveness = peers_liveness(host->peers),
        .shard = shard->id,
        .seed = nk_prng_next(&host->prng),
        .heartbeat_ms = config->raft.heartbeat_ms,
        .election_timeout_min_ms = config->raft.election_timeout_min_ms,
        .election_timeout_max_ms = config->raft.election_timeout_max_ms,
        .entries_per_append_max = config->raft.max_entries_per_append,
        .unapplied_bytes_max = SHARD_ENTRY_BYTES_MAX,
        .retained_bytes_max = SIZE_MAX, /* replication.c bounds the sum */
        .retained_entries_max = config->raft.snapshot_entry_count,
        .older_entries = config->raft.retained_log_bytes > 0,
    };
    raft_open(&options, state, host_now_us(host) / NK_US_PER_MS, &shard->raft);
    log_clock_init(&shard->clock, shard->kv != NULL ? kv_time(shard->kv) : (struct kv_time){0},
                   state);
    clock_anchors_restore(shard);
    shard->term_staged = state->term;
    shard->vote_staged = state->voted_for;
}

static struct raft_configuration only_member(const struct host *host, raft_id replica)
{
    return (struct raft_configuration){
        .members = {{replica, host->identity.store, RAFT_VOTER, RAFT_VOTER}},
        .count = 1,
    };
}

enum nk_err replicas_create(struct host *host, uint32_t id, raft_id replica,
                            const struct raft_configuration *first, struct shard **out_shard)
{
    NK_ASSERT(host->by_id[id] == NULL && replica > host->replica_ids.highest[id]);
    /* Its directory does not exist, so there is nothing to read. */
    char directory[64];
    shard_directory(id, directory, sizeof directory);
    struct lsm_db *db;
    lsm_open_new(host->engine, directory, &db);
    struct raft_restore nothing = {0};
    if (first != NULL) {
        nothing.configuration = *first;
    }
    enum nk_err err = open_replica(host, id, &db, replica, &nothing, true);
    lsm_close(&db);
    if (err != NK_OK) {
        nk_log_error(&host->env->log, "shardhost", "a shard could not be opened",
                     NK_LOG_NUMBER("shard", id), NK_LOG_TEXT("error", nk_err_name(err)));
    }
    *out_shard = host->by_id[id];
    return err;
}

enum nk_err replicas_open(struct host *host, uint32_t id, struct lsm_db **db, raft_id replica,
                          const struct raft_restore *restore)
{
    struct raft_restore state = *restore;
    bool is_new = replica == 0;
    if (is_new) { /* it voted for no other: it had none */
        replica = host->replica_ids.highest[id] + 1;
        state.configuration = only_member(host, replica);
        state.voted_for = state.voted_for != 0 ? replica : 0;
    }
    enum nk_err err = open_replica(host, id, db, replica, &state, is_new);
    if (err == NK_OK && host->by_id[id]->may_lead) { /* the only member does not wait */
        shard_campaign(host->by_id[id]);
    }
    return err;
}

void replicas_open_lost(struct host *host, uint32_t id, raft_id replica,
                        const struct raft_restore *restore, const struct lsm_fault *fault)
{
    struct shard *shard = add_shard(host, id);
    open_group(shard, replica, restore);
    shard_quarantine(shard, fault->err, "starting", fault);
    shard_tick(shard);
}

bool replicas_elsewhere(const struct host *host, uint32_t id)
{
    struct raft_configuration last;
    if (!raft_configuration_decode(raftlog_configuration(host->log, id, UINT64_MAX), &last)) {
        return false;
    }
    bool others = false;
    for (size_t i = 0; i < last.count; i++) {
        others |= last.members[i].store != host->identity.store;
    }
    return others;
}

void replicas_open_damaged(struct host *host, uint32_t id, const struct lsm_fault *fault)
{
    shard_quarantine(add_shard(host, id), fault->err, "starting", fault);
}

bool replicas_persisted(struct shard *shard, uint64_t persist_id)
{
    struct host *host = shard->host;
    if (shard->replica <= host->replica_ids.highest[shard->id] && !nk_list_linked(&shard->unkept)) {
        shard_persisted(shard, persist_id);
        return true;
    }
    shard->unkept_persist_id = persist_id;
    if (!nk_list_linked(&shard->unkept)) {
        nk_list_append(&host->unkept, &shard->unkept);
    }
    return false;
}

static void keep_run(struct nk_job *job)
{
    struct host *host = NK_CONTAINER_OF(job, struct host, unkept_job);
    host->unkept_err = replica_ids_write(&host->replica_ids);
}

/* Those that came after the job had begun are above the highest id, and wait for the next one. */
static void tell_kept(struct host *host)
{
    for (struct nk_list *at = host->unkept.next; at != &host->unkept;) {
        struct shard *shard = NK_CONTAINER_OF(at, struct shard, unkept);
        at = at->next;
        if (shard->replica <= host->replica_ids.highest[shard->id]) {
            nk_list_remove(&shard->unkept);
            shard_persisted(shard, shard->unkept_persist_id);
        }
    }
}

static void keep_done(struct nk_job *job)
{
    struct host *host = NK_CONTAINER_OF(job, struct host, unkept_job);
    host->jobs_running--;
    host->unkept_job_runs = false;
    if (host->unkept_err != NK_NO_SPACE) {
        host->unkept_retry_us = 0;
        host->unkept_fault = host->unkept_err;
        if (host->unkept_err == NK_OK) {
            tell_kept(host);
        }
        return;
    }
    if (host->unkept_retry_us == 0) {
        nk_log_warn(&host->env->log, "shardhost",
                    "new shards wait until the ids of their replicas can be written",
                    NK_LOG_TEXT("error", nk_err_name(host->unkept_err)));
    }
    host->unkept_retry_us = host_now_us(host) + NK_US_PER_SEC;
    for (struct nk_list *at = host->unkept.next; at != &host->unkept; at = at->next) {
        shard_serve_waiting(NK_CONTAINER_OF(at, struct shard, unkept)); /* they are refused */
    }
}

void replicas_keep_ids(struct host *host)
{
    if (nk_list_empty(&host->unkept) || host->unkept_job_runs || host->unkept_fault != NK_OK ||
        host_now_us(host) < host->unkept_retry_us) {
        return;
    }
    for (struct nk_list *at = host->unkept.next; at != &host->unkept; at = at->next) {
        struct shard *shard = NK_CONTAINER_OF(at, struct shard, unkept);
        replica_ids_raise(&host->replica_ids, shard->id, shard->replica);
    }
    host->unkept_job = (struct nk_job){.run = keep_run, .done = keep_done};
    /* NK_BUSY: the next tick tries again.  Not the log's lane: group commits go on meanwhile. */
    if (nk_worker_submit(&host->env->worker, NK_LANE_READ, &host->unkept_job) == NK_OK) {
        host->unkept_job_runs = true;
        host->jobs_running++;
    }
}

bool replicas_lacks_space(const struct shard *shard)
{
    return shard->host->unkept_retry_us != 0 && nk_list_linked(&shard->unkept);
}

void replicas_close_tables(struct shard *shard)
{
    kv_close(&shard->kv);
    lsm_close(&shard->db);
}

void replicas_free(struct shard *shard)
{
    struct host *host = shard->host;
    NK_ASSERT(shard->works == 0 && shard->reads == 0);
    shard_expire(shard, UINT64_MAX);
    nk_heap_remove(&host->timers, &shard->timer);
    nk_list_remove(&shard->deferring);
    nk_list_remove(&shard->link);
    nk_list_remove(&shard->unkept);
    nk_list_remove(&shard->applying);
    nk_list_remove(&shard->sending);
    nk_list_remove(&shard->unconfirmed);
    nk_list_remove(&shard->snapshots);
    nk_list_remove(&shard->lacking);
    checkpoints_close(shard);
    pulls_close(shard);
    metrics_shard_close(&shard->metrics);
    raft_close(&shard->raft);
    log_clock_deinit(&shard->clock);
    replicas_close_tables(shard);
    host->by_id[shard->id] = NULL;
    host->replica_count--;
    nk_free(shard);
}

void replicas_close(struct host *host)
{
    while (!nk_list_empty(&host->shards)) {
        replicas_free(NK_CONTAINER_OF(host->shards.next, struct shard, link));
    }
}
