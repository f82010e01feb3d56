/* Creates and frees replicas, manages their engines and provides their properties. */

#include "services/shardhost/replica/replica_internal.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/placement/placement.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/replica/change_history.h"
#include "services/shardhost/replica/scheduler.h"

struct replica *replica_new(struct host *host, uint32_t shard)
{
    struct replica *replica = nk_alloc_zero(1, sizeof *replica);
    replica->host = host;
    replica->shard_id = shard;
    replica_init_requests(replica);
    replica_reset_window(replica);
    nk_list_init(&replica->scan_snapshots.list);
    nk_list_init(&replica->scan_snapshots.unmeasured_link);
    work_queues_attach(replica);
    host->by_shard[shard] = replica;
    nk_list_append(&host->replicas, &replica->link);
    host->replica_count++;
    nk_gauge_set(&host->metrics.replicas, (int64_t)host->replica_count);
    return replica;
}

void replica_open_raft(struct replica *replica, raft_id replica_id,
                       const struct raft_restore *state)
{
    struct host *host = replica->host;
    const struct nk_config *config = host->config;
    replica->replica_id = replica_id;
    struct raft_options options = {
        .id = replica_id,
        .store = host->identity.store,
        .liveness = peers_liveness(host->peers),
        .shard = replica->shard_id,
        .seed = nk_prng_next(&host->prng),
        .heartbeat_ms = config->raft.heartbeat_ms,
        .election_timeout_min_ms = config->raft.election_timeout_min_ms,
        .election_timeout_max_ms = config->raft.election_timeout_max_ms,
        .entries_per_append_max = config->raft.max_entries_per_append,
        .unapplied_bytes_max = REPLICA_ENTRY_BYTES_MAX,
        /* catchup/entry_cache.c enforces a host-wide limit instead. */
        .retained_bytes_max = SIZE_MAX,
        .retained_entries_max = config->raft.entry_cache_entries_per_shard,
        .catchup_from_disk = config->raft.retained_log_bytes > 0,
    };
    raft_open(&options, state, host_now_us(host) / NK_US_PER_MS, &replica->raft);
    log_clock_init(&replica->clock,
                   replica->kv != NULL ? kv_time(replica->kv) : (struct kv_time){0}, state);
    replica->log.term_staged = state->term;
    replica->log.vote_staged = state->voted_for;
    replica->log.commit_staged = state->commit;
}

void replica_free(struct replica *replica)
{
    struct host *host = replica->host;
    host->hooks->replica_closing(replica);
    NK_ASSERT(replica->compaction.running_count == 0 && replica->readers.count == 0);
    scheduler_take_requests(replica, &replica->requests.awaiting_leader);
    replica_expire_requests(replica, UINT64_MAX);
    work_queues_detach(replica);
    metrics_shard_close(&replica->metrics);
    raft_close(&replica->raft);
    log_clock_deinit(&replica->clock);
    replica_close_tables(replica);
    nk_list_remove(&replica->link);
    host->by_shard[replica->shard_id] = NULL;
    host->replica_count--;
    nk_gauge_set(&host->metrics.replicas, (int64_t)host->replica_count);
    nk_free(replica);
}

/* ---- Tables ---- */

void replica_directory(uint32_t shard, char *out, size_t size)
{
    (void)snprintf(out, size, "lsm/shard-%u", shard);
}

uint64_t replica_size_bytes(const struct replica *replica)
{
    struct lsm_shape shape = {0};
    if (replica->db != NULL) {
        lsm_get_shape(replica->db, &shape);
    }
    return shape.table_bytes + shape.memtable_bytes;
}

void replica_attach_tables(struct replica *replica, struct lsm_db *db)
{
    replica->db = db;
    lsm_set_user(db, replica);
}

static void record_change(void *ctx, const struct kv_change *change)
{
    struct replica *replica = ctx;
    struct host *host = replica->host;
    change_history_record(host->change_history, replica->shard_id, change, host->tick_us);
    if (change->type == KV_CHANGE_EXPIRE) {
        nk_counter_add(&host->metrics.expired_keys, 1);
    } else {
        replica->apply.last_write = change->version;
    }
    host->hooks->change_recorded(replica, change);
}

void replica_expect_collection(struct replica *replica)
{
    /* The collection may have to wait for the previous one. */
    replica->host->uncollected_until_us =
        host_now_us(replica->host) + 2 * KV_COLLECTION_DELAY_MS * NK_US_PER_MS;
}

void replica_attach_state_machine(struct replica *replica, struct kv *kv)
{
    kv_close(&replica->kv);
    replica->kv = kv;
    if (replica->shard_id == replica->host->total_shards) {
        /* The keys of the system shard cannot be watched. */
        return;
    }
    kv_set_observer(kv,
                    (struct kv_observer){.changed = record_change,
                                         .keyspace_changed = replica->host->hooks->keyspace_changed,
                                         .ctx = replica});
    if (kv_has_keyspaces(kv)) {
        /* The tables may contain a compaction that this process has not applied. */
        replica_expect_collection(replica);
    }

    /* A shard that has never been written to has had no changes, so its history is complete. */
    struct kv_change reset = {.type = KV_CHANGE_RESET};
    if (kv_is_written(kv)) {
        reset.version = replica_applied(replica);
    }
    record_change(replica, &reset);
}

void replica_close_tables(struct replica *replica)
{
    kv_close(&replica->kv);
    lsm_close(&replica->db);
}

bool replica_tables_in_use(const struct replica *replica)
{
    return replica->compaction.running_count > 0 || replica->readers.count > 0 ||
           replica->apply.fetching || replica->source.checkpoint != NULL ||
           replica->source.backup != NULL;
}

void replica_pin_tables(struct replica *replica)
{
    replica->readers.count++;
}

void replica_unpin_tables(struct replica *replica)
{
    replica->readers.count--;
}

struct lsm_checkpoint *replica_begin_checkpoint(struct replica *replica)
{
    return lsm_has_unflushed_records(replica->db) ? lsm_checkpoint_begin(replica->db)
                                                  : lsm_checkpoint_begin_latest(replica->db);
}

struct lsm_sequence replica_applied(const struct replica *replica)
{
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(replica->db, &applied, &state);
    return applied;
}

bool replica_is_written(const struct replica *replica)
{
    return replica->kv == NULL || kv_is_written(replica->kv) ||
           lsm_durable(replica->db).index > 0 || lsm_flush_pending(replica->db);
}

enum nk_err replica_check_open(const struct replica *replica, const char **out_message)
{
    const struct host *host = replica->host;
    struct kv_restore restore = kv_restore(replica->kv);
    enum nk_err err = kv_phase_error(restore.phase);
    const char *message = err == NK_RESTORING ? SHARD_RESTORING_TEXT : SHARD_AWAITING_RESTORE_TEXT;
    if (err == NK_OK && host->config->backup.await_restore && !restore.restored &&
        replica->shard_id < host->total_shards) {
        err = NK_RESTORING;
        message = "RESTORING: backup.await_restore is set, and no backup has been restored";
    }
    if (err != NK_OK && out_message != NULL) {
        *out_message = message;
    }
    return err;
}

/* ---- Membership ---- */

const struct raft_configuration *replica_members(const struct replica *replica)
{
    return replica->raft != NULL ? raft_current_configuration(replica->raft) : NULL;
}

struct kv_divergence replica_logged_divergence(const struct replica *replica)
{
    struct kv_divergence divergence = kv_divergence(replica->kv);
    const struct raft_entry *entries;
    size_t count = raft_unapplied_entries(replica->raft, &entries);
    for (size_t i = 0; i < count; i++) {
        if (entries[i].kind == RAFT_ENTRY_COMMAND) {
            kv_divergence_follow(replica->kv, entries[i].index, entries[i].payload, &divergence);
        }
    }
    return divergence;
}

bool replica_is_participating(const struct replica *replica)
{
    return replica->state == REPLICA_RUNNING || replica->state == REPLICA_REPAIRING;
}

bool replica_applies_entries(const struct replica *replica)
{
    return replica->state == REPLICA_RUNNING ||
           (replica->state == REPLICA_REPAIRING && replica->rebuild.stage == REBUILD_WAITING);
}

bool replica_has_peers(const struct replica *replica)
{
    return replica->state == REPLICA_RUNNING &&
           raft_current_configuration(replica->raft)->count > 1;
}

bool replica_is_sole_voter(const struct replica *replica)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    bool is_self[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < members->count; i++) {
        is_self[i] = members->members[i].id == replica->replica_id;
    }
    return members->count > 0 && raft_has_quorum(members, is_self);
}

bool replica_member_is_lost(const struct replica *replica, const struct raft_member *member)
{
    const struct host *host = replica->host;
    return raft_is_replica_missing(replica->raft, member->id) ||
           membership_store_state(host, member->store) == NK_STORE_REPLACED ||
           membership_store_state(host, member->store) == NK_STORE_REMOVED;
}

uint32_t replica_replication_factor(const struct replica *replica)
{
    const struct host *host = replica->host;
    const struct nk_cluster_registry *registry = membership_registry(host);
    if (replica->shard_id == host->total_shards) {
        return registry != NULL
                   ? (uint32_t)nk_cluster_registry_replication_factor(registry, replica->shard_id)
                   : PLACEMENT_SYSTEM_REPLICAS;
    }
    uint32_t factor = (uint32_t)membership_settings(host).replication_factor;
    if (registry != NULL) {
        return factor;
    }

    /* Without a registry, the locally configured replication factor may differ from the cluster's,
     * so do not let it shrink the group. */
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    uint32_t voters = 0;
    for (size_t i = 0; i < members->count; i++) {
        voters += members->members[i].after == RAFT_VOTER;
    }
    return (uint32_t)nk_max_u64(factor, voters == 1 && members->count > 1 ? 2 : voters);
}
