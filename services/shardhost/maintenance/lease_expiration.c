/* Checks the lease tables of a host periodically. A check revokes the expired leases, restarts the
 * TTLs after an outage, and starts the loads that are due. */

#include "services/shardhost/maintenance/lease_internal.h"

#include "common/base/alloc.h"
#include "proto/binary.h"
#include "services/shardhost/maintenance/expiration.h"
#include "services/shardhost/maintenance/tenant_space.h"

/* The tables are checked several times within LEASE_OUTAGE_US, so that one failed or late check
 * is not mistaken for an outage. */
#define INTERVAL_US (LEASE_OUTAGE_US / 4)

/* Returns whether a renewal that arrived now would succeed. On a slow network, the leader's own
 * lease has gaps, in which a renewal waits for a read index. */
static bool accepts_renewals(struct replica *replica, uint64_t now_us)
{
    struct raft_status status;
    raft_get_status(replica->raft, now_us / NK_US_PER_MS, &status);
    return status.lease_valid || (status.confirmed && status.applied >= status.commit);
}

static enum nk_err propose_command(struct replica *replica, const struct lease_keyspace *keyspace,
                                   write_message *command, raft_index *out_index)
{
    command->keyspace = nk_binary_of(lease_keyspace_name(&keyspace->state));
    command->instance = keyspace->state.instance;
    struct nk_buf packed = {0};
    nk_pack(&command->base, &packed);
    enum nk_err err =
        replica_propose_internal(replica, KV_OP_KEYSPACE, nk_buf_bytes(&packed), out_index);
    nk_buf_deinit(&packed);
    return err;
}

/* Compacts the history whose space an expiration is waiting for, unless only clients may compact.
 * The keyspace's next step of deletions begins when that history has been collected. */
static void compact_early(struct replica *replica, const struct lease_keyspace *keyspace)
{
    if (replica->host->config->etcd.history_ms != 0 &&
        keyspace->state.compacted_revision < keyspace->state.revision) {
        write_message command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
        command.command_case = KEYSPACE_COMMAND(COMPACT);
        command.compact = keyspace->state.revision;
        (void)propose_command(replica, keyspace, &command, NULL);
    }
}

/* A failed proposal is repeated after the next check. So is an expiration that has had no effect,
 * because log time has not reached the stored deadlines. */
static void propose_expiration(struct replica *replica, struct lease_keyspace *keyspace,
                               int64_t *ids, size_t count, enum expiration_scope scope,
                               uint64_t limit_bytes)
{
    Norikv__Internal__V1__KeyspaceLeaseIds expired = NORIKV__INTERNAL__V1__KEYSPACE_LEASE_IDS__INIT;
    expired.ids = ids;
    expired.n_ids = count;
    Norikv__Internal__V1__KeyspaceWrite command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    command.command_case = KEYSPACE_COMMAND(EXPIRE_LEASES);
    command.expire_leases = &expired;
    command.step_keys = replica->host->config->limits.step_keys;
    command.deletion_bytes_max = limit_bytes;
    command.disk_full = scope == EXPIRE_LOCKS;
    if (propose_command(replica, keyspace, &command, &keyspace->expiration_index) == NK_OK) {
        keyspace->expiration_ms = replica_time_ms(replica);
    }
}

/* Removes the revoked leases from the array. If `may_revoke` is set, also proposes to revoke the
 * expired leases, which then accept no renewal. While only locks may expire, the leases that have
 * turned out to be larger are omitted, so that they do not delay a lock. */
static void expire_leases(struct replica *replica, struct lease_keyspace *keyspace, bool may_revoke,
                          uint64_t now_us)
{
    uint64_t limit_bytes = 0;
    enum expiration_scope scope =
        may_revoke ? tenant_space_expiration_scope(replica, keyspace, &limit_bytes) : EXPIRE_NONE;
    bool awaits_space = false;
    int64_t ids[KV_EXPIRED_LEASES_MAX];
    size_t expired_count = 0;
    size_t count = 0;
    bool is_repeated = false;
    keyspace->due_us = UINT64_MAX;
    for (size_t i = 0; i < lease_count(keyspace); i++) {
        struct lease lease = lease_array(keyspace)[i];
        if (lease.state == KV_LEASE_REVOKED) {
            continue;
        }
        NK_ASSERT(lease.state == KV_LEASE_ACTIVE || lease.deadline_us == 0);
        bool may_be_lock = lease.state == KV_LEASE_ACTIVE || lease.state == KV_LEASE_EXPIRED;
        bool is_in_scope = scope == EXPIRE_ALL || (scope == EXPIRE_LOCKS && may_be_lock);
        awaits_space |= may_revoke && !is_in_scope && lease.deadline_us <= now_us;
        if (is_in_scope && lease.deadline_us <= now_us && expired_count < NK_COUNT_OF(ids)) {
            is_repeated |= lease.state != KV_LEASE_ACTIVE;
            lease.state = lease.state == KV_LEASE_ACTIVE ? KV_LEASE_EXPIRED : lease.state;
            lease.deadline_us = 0;
            ids[expired_count++] = lease.id;
        }
        keyspace->due_us = nk_min_u64(keyspace->due_us, lease.deadline_us);
        lease_array(keyspace)[count++] = lease;
    }
    keyspace->leases.size = count * sizeof(struct lease);
    if (keyspace->leases.size < keyspace->leases.capacity / 4) {
        struct nk_buf smaller = {0};
        nk_buf_append(&smaller, nk_buf_bytes(&keyspace->leases));
        nk_buf_deinit(&keyspace->leases);
        keyspace->leases = smaller;
    }
    if (expired_count > 0) {
        keyspace->has_backlog = is_repeated || expired_count == NK_COUNT_OF(ids);
        propose_expiration(replica, keyspace, ids, expired_count, scope, limit_bytes);
    }
    if (awaits_space) {
        compact_early(replica, keyspace);
    }
}

/* Proposes the commands that are due. The keyspace's writes continue to wait only while nothing
 * can be proposed, or while an expiration is in progress that another one is to follow. */
static void check_keyspace(struct replica *replica, struct lease_keyspace *keyspace,
                           bool is_available, uint64_t now_us)
{
    if (keyspace->due_us > now_us && !keyspace->holds_writes) {
        keyspace->is_overdue = false;
        return;
    }
    bool is_blocked = !is_available || !expiration_may_propose(replica);
    bool may_propose = !is_blocked && keyspace->state.deletion_phase == KEYSPACE_NOT_DELETING;
    if (may_propose && keyspace->postponed.size > 0) {
        (void)replica_propose_internal(replica, KV_OP_KEYSPACE, nk_buf_bytes(&keyspace->postponed),
                                       NULL);
        nk_buf_deinit(&keyspace->postponed);
    }
    raft_index applied = replica_applied(replica).index;
    expire_leases(replica, keyspace, may_propose && applied >= keyspace->expiration_index, now_us);
    keyspace->is_overdue = keyspace->due_us <= now_us;
    keyspace->holds_writes &=
        is_blocked || (keyspace->has_backlog && applied < keyspace->expiration_index);
}

/* Does the work that is due, and adds the table to the totals. Returns whether the table needs
 * further checks. Each keyspace has one expiration in progress, so it cannot delay the others. */
static bool check_table(struct replica *replica, struct lease_table *table)
{
    struct lease_tables *tables = replica->host->lease_tables;
    uint64_t now_us = host_now_us(replica->host);
    bool is_available = accepts_renewals(replica, now_us);
    bool ends_outage = is_available && now_us - table->available_us > LEASE_OUTAGE_US;
    table->available_us = is_available ? now_us : table->available_us;
    bool is_loaded = table->is_loaded;
    bool has_leases = false;
    struct lease_keyspace *keyspace;
    for (size_t at = 0; (keyspace = lease_next_keyspace(&table->keyspaces, &at)) != NULL;) {
        if (ends_outage) {
            lease_restart_ttls(keyspace, now_us);
        }
        check_keyspace(replica, keyspace, is_available, now_us);
        is_loaded &= keyspace->is_loaded;
        has_leases |= lease_count(keyspace) > 0 || keyspace->holds_writes;
        tables->bytes += sizeof *keyspace + keyspace->leases.capacity;
        tables->keyspace_count++;
    }
    if (!is_loaded && table->load == NULL && !replica->host->stopping) {
        lease_load_start(replica);
    }
    return has_leases || !is_loaded;
}

uint64_t lease_tables_tick(struct host *host)
{
    struct lease_tables *tables = host->lease_tables;
    if (host->tick_us < tables->due_us) {
        return UINT64_MAX;
    }
    *tables = (struct lease_tables){.due_us = UINT64_MAX};
    WORK_QUEUE_FOR_EACH (replica, host, WORK_LEASES) {
        lease_table_schedule(replica);
        lease_handover_apply(replica);
        struct replica_leases *state = &replica->leases;
        if ((state->table != NULL && check_table(replica, state->table)) ||
            state->handover != NULL) {
            tables->due_us = nk_min_u64(tables->due_us, host->tick_us + INTERVAL_US);
        }
        work_queue_set(replica, WORK_LEASES, state->table != NULL || state->handover != NULL);
    }
    tables->fits = lsm_engine_lend_cache(host->engine, tables->bytes);
    nk_gauge_set(&host->metrics.lease_bytes, (int64_t)tables->bytes);
    return UINT64_MAX;
}

uint64_t lease_tables_next_us(const struct host *host)
{
    return host->lease_tables->due_us;
}

void lease_tables_open(struct host *host)
{
    host->lease_tables = nk_alloc(sizeof *host->lease_tables);
    *host->lease_tables = (struct lease_tables){.due_us = UINT64_MAX, .fits = true};
}

void lease_tables_close(struct host *host)
{
    nk_free(host->lease_tables);
    host->lease_tables = NULL;
}

void lease_table_forget(struct replica *replica)
{
    lease_table_discard(replica);
    lease_handover_discard(replica);
}
