#include "services/shardhost/lifecycle/lifecycle.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/lifecycle/replica_id_writer.h"
#include "services/shardhost/catchup/snapshot_installer.h"
#include "services/shardhost/replica/clock_anchors.h"
#include "services/shardhost/repair/verification.h"

static struct replica *add_replica(struct host *host, uint32_t id)
{
    struct replica *replica = replica_new(host, id);
    replica_id_writer_attach(replica);
    return replica;
}

/* Stages the first log record of a new replica. */
static void stage_initial_state(const struct replica *replica, const struct raft_restore *state)
{
    struct nk_buf configuration = {0};
    if (state->configuration.count > 0) {
        raft_configuration_encode(&state->configuration, &configuration);
    }
    struct raftlog_record record = {0};
    record.kind = RAFTLOG_STATE;
    record.shard = replica->shard_id;
    record.term = state->term;
    record.index = state->voted_for;
    record.state.replica = replica->replica_id;
    record.state.configuration = nk_buf_bytes(&configuration);
    raftlog_stage(replica->host->log, &record);
    nk_buf_deinit(&configuration);
}

/* Opens a replica's state machine and Raft node. `is_new` must be set if the log has no record of
 * the replica yet. */
static enum nk_err open_replica(struct host *host, uint32_t id, struct lsm_db **db,
                                raft_id replica_id, const struct raft_restore *state, bool is_new)
{
    struct kv_options kv_options = {.shard = id, .replica = replica_id, .arena = &host->commands};
    struct kv *kv;
    enum nk_err err = kv_open(*db, &kv_options, &kv);
    if (err != NK_OK) {
        return err;
    }
    if (!kv_is_written(kv) && state->applied > 0) {
        kv_skip_to(kv, (struct lsm_sequence){state->applied_term, state->applied});
    }
    struct replica *replica = add_replica(host, id);
    replica_attach_tables(replica, *db);
    *db = NULL;
    replica_attach_state_machine(replica, kv);
    replica_open_raft(replica, replica_id, state);
    clock_anchors_restore(replica);
    if (is_new) {
        stage_initial_state(replica, state);
    }
    verification_review(replica);
    replica_tick(replica);
    return NK_OK;
}

enum nk_err lifecycle_create_replica(struct host *host, uint32_t id, raft_id replica,
                                     const struct raft_configuration *first,
                                     struct replica **out_replica)
{
    NK_ASSERT(host->by_shard[id] == NULL && replica > host->replica_ids.highest[id]);
    /* The directory does not exist yet, so this does not read the disk. */
    char directory[64];
    replica_directory(id, directory, sizeof directory);
    struct lsm_db *db;
    lsm_open_new(host->engine, directory, &db);
    struct raft_restore initial = {0};
    if (first != NULL) {
        initial.configuration = *first;
    }
    enum nk_err err = open_replica(host, id, &db, replica, &initial, true);
    lsm_close(&db);
    if (err != NK_OK) {
        nk_log_error(&host->env->log, "shardhost", "failed to open shard",
                     NK_LOG_NUMBER("shard", id), NK_LOG_TEXT("error", nk_err_name(err)));
    }
    *out_replica = host->by_shard[id];
    return err;
}

enum nk_err lifecycle_open_replica(struct host *host, uint32_t id, struct lsm_db **db,
                                   raft_id replica, const struct raft_restore *restore)
{
    enum nk_err err = open_replica(host, id, db, replica, restore, false);

    /* A sole member campaigns without waiting for the election timeout. */
    if (err == NK_OK && host->by_shard[id]->may_lead) {
        replica_campaign(host->by_shard[id]);
    }
    return err;
}

void lifecycle_open_without_tables(struct host *host, uint32_t id, raft_id replica_id,
                                   const struct raft_restore *restore,
                                   const struct lsm_fault *fault)
{
    struct replica *replica = add_replica(host, id);
    replica_open_raft(replica, replica_id, restore);
    clock_anchors_restore(replica);
    replica_quarantine(replica, fault->err, "starting", fault);
    replica_tick(replica);
}

bool lifecycle_has_other_replicas(const struct host *host, uint32_t id)
{
    struct raft_configuration last;
    if (!raft_configuration_decode(raftlog_configuration(host->log, id, UINT64_MAX), &last)) {
        return false;
    }
    bool has_others = false;
    for (size_t i = 0; i < last.count; i++) {
        has_others |= last.members[i].store != host->identity.store;
    }
    return has_others;
}

void lifecycle_open_quarantined(struct host *host, uint32_t id, const struct lsm_fault *fault)
{
    replica_quarantine(add_replica(host, id), fault->err, "starting", fault);
}

void lifecycle_free_replica(struct replica *replica)
{
    replica_id_writer_cancel(replica);
    snapshot_source_close_replica(replica);
    snapshot_installer_close_replica(replica);
    replica_free(replica);
}

void lifecycle_close(struct host *host)
{
    NK_LIST_FOR_EACH_SAFE (struct replica, replica, &host->replicas, link) {
        lifecycle_free_replica(replica);
    }
}
