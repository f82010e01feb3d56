#include "services/shardhost/membership/membership.h"
#include "services/shardhost/repair/verification.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/replica/shard_condition.h"
#include "services/shardhost/shardhost.h"

/* Upper bounds on the metadata of a record and of a table. */
#define RECORD_OVERHEAD_BYTES 64
#define TABLE_OVERHEAD_BYTES  512

static_assert(SHARDHOST_MEMBERS_MAX == RAFT_MEMBERS_MAX, "the member limits must match");

bool shardhost_inspect(const void *role, uint32_t id, struct shardhost_replica *out_replica)
{
    /* The host is the first member of the role's struct. */
    const struct host *host = role;
    const struct replica *replica = id < host->shard_count ? host->by_shard[id] : NULL;
    if (replica == NULL || replica->state != REPLICA_RUNNING) {
        return false;
    }
    struct raft_status status;
    raft_get_status(replica->raft, host_now_us(host) / NK_US_PER_MS, &status);
    struct kv_digest digest = kv_digest(replica->kv);
    *out_replica = (struct shardhost_replica){
        .store = host->identity.store,
        .replica_id = replica->replica_id,
        .is_leader = status.role == RAFT_ROLE_LEADER,
        .lease_valid = status.lease_valid,
        .term = status.term,
        .last = status.last,
        .last_term = status.last_term,
        .applied = status.applied,
        .awaits_clock = replica->log.clock_index != 0,
        .digest_first = digest.first,
        .digest = digest.hash,
        .commit = status.commit,
        .condition = replica_shard_condition(replica),
        .configuration = raft_current_configuration(replica->raft),
    };
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        out_replica->stores[out_replica->store_count++] = members->members[i].store;
        out_replica->voter_count += members->members[i].after == RAFT_VOTER;
        bool lost = replica->is_leader && replica_member_is_lost(replica, &members->members[i]);
        out_replica->lost |= (uint32_t)lost << i;
        bool compared =
            replica->is_leader && verification_has_recent_sample(replica, members->members[i].id);
        out_replica->compared |= (uint32_t)compared << i;
    }
    uint64_t now_us = host_now_us(host);
    if (replica->is_leader && members->count > replica_replication_factor(replica)) {
        uint64_t until_us =
            nk_max_u64(replica->move.learner_until_us, replica->move.manual_until_us);
        out_replica->move_wait_us = nk_max_u64(until_us, now_us) - now_us;
    }
    return true;
}

bool shardhost_check_keyspaces(const void *role, uint32_t id, struct nk_text *problem)
{
    const struct replica *replica = ((const struct host *)role)->by_shard[id];
    if (replica == NULL || replica->state != REPLICA_RUNNING) {
        return true;
    }
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(replica->db);
    enum nk_err err = kv_check_keyspaces(snapshot, problem);
    lsm_snapshot_release(&snapshot);
    return err != NK_CORRUPT;
}

static uint64_t count_dead_bytes(const struct replica *replica)
{
    struct lsm_shape shape;
    lsm_get_shape(replica->db, &shape);
    uint64_t live_bytes = shape.table_count * TABLE_OVERHEAD_BYTES;
    struct kv_reader reader;
    struct kv_records records;
    struct kv_record record;
    kv_reader_acquire(replica->kv, &reader);
    kv_records_open(&reader, (struct nk_bytes){0}, &records);
    enum nk_err err;
    while ((err = kv_records_next(&records, &record)) == NK_OK) {
        live_bytes += record.live ? record.key.size + record.value.size + RECORD_OVERHEAD_BYTES : 0;
    }
    kv_records_close(&records);
    kv_reader_release(&reader);
    return err == NK_NOT_FOUND ? shape.table_bytes - nk_min_u64(live_bytes, shape.table_bytes) : 0;
}

uint64_t shardhost_dead_bytes(const void *role, uint32_t id)
{
    const struct host *host = role;
    const struct replica *replica = id < host->shard_count ? host->by_shard[id] : NULL;
    return replica != NULL && replica->state == REPLICA_RUNNING && !replica->installer.installing
               ? count_dead_bytes(replica)
               : 0;
}

void shardhost_inspect_store(const void *role, struct shardhost_store *out_store)
{
    const struct host *host = role;
    *out_store = (struct shardhost_store){
        .store = host->identity.store,
        .cluster_id = identity_has_cluster(&host->identity) ? host->identity.cluster_id : NULL,
        .registry = membership_registry(host),
        .reserved_bytes = host->disk.reserve_bytes + host->disk.usage.reserved_bytes +
                          host->disk.usage.flush_bytes,
        .headroom_bytes = host->disk.headroom_bytes,
    };
}

void shardhost_describe(const void *role, uint32_t id, struct nk_text *out)
{
    const struct host *host = role;
    const struct replica *replica = id < host->shard_count ? host->by_shard[id] : NULL;
    if (replica != NULL && replica->raft != NULL) {
        raft_describe(replica->raft, out);
    }
}
