#include "services/shardhost/maintenance/tenant_space.h"

#include "common/service/schema.h"
#include "proto/frame.h"
#include "services/shardhost/maintenance/tenant_margin.h"
#include "services/shardhost/maintenance/tenant_sizes.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/replica/disk_pressure.h"

/* A step of deletions may use the spare space divided by this value. Several steps can follow each
 * other before compactions have reclaimed the space of the first. */
#define STEP_DIVISOR     16

/* A put or a deletion occupies at most about this multiple of the size that counts toward a quota,
 * because its key is stored in an event, a head, an attachment and the tables' indexes. */
#define FOOTPRINT_FACTOR 4

/* A lease whose deletions need at most this much space is treated as a lock. It can have one key of
 * 640 bytes, or seven keys of 50 bytes. */
#define LOCK_BYTES_MAX   ((uint64_t)(2 * NK_KIB))

/* The space that the deletion of the longest key needs. */
#define ONE_KEY_BYTES    (KV_DELETED_KEY_BYTES + 3 * NK_KEYSPACE_KEY_BYTES_MAX)

#define LOG_INTERVAL_US  (60 * NK_US_PER_SEC)

/* Sizes come from peers, so they are limited to a value whose sums cannot overflow. */
#define BYTES_MAX        (INT64_MAX / 8)

static const char no_space_text[] =
    "DISK_FULL: the disks are nearly full, and their remaining space is kept for smaller tenants";

/* The situation of one tenant on the disk of one member. */
struct tenant_disk {
    uint64_t store;
    struct peers_margin margin;
    uint64_t size_bytes;
    uint64_t required_bytes;

    /* The space that the tenant may still use, which is negative if it lacks space. It is INT64_MAX
     * if the disk has no margin, and INT64_MIN if the member cannot be part of a quorum. */
    int64_t available_bytes;
};

/* Gets the margin of a member. Returns false if the member is unreachable, or if it has no margin
 * and accepts no puts. A member that is merely behind counts, because it will catch up. */
static bool find_margin(const struct host *host, uint64_t store, struct peers_margin *out_margin)
{
    struct peers_state state = {.disk_state = disk_state(&host->disk),
                                .margin = tenant_margin_of(host)};
    if (store != host->identity.store && !peers_state_of(host->peers, store, &state)) {
        return false;
    }
    state.margin.bytes = nk_min_u64(state.margin.bytes, BYTES_MAX);
    int64_t spare_bytes = state.margin.spare_bytes;
    state.margin.spare_bytes = spare_bytes > BYTES_MAX    ? BYTES_MAX
                               : spare_bytes < -BYTES_MAX ? -BYTES_MAX
                                                          : spare_bytes;
    *out_margin = state.margin;
    return state.margin.bytes > 0 || state.disk_state == DISK_AVAILABLE ||
           state.disk_state == DISK_UNRESPONSIVE;
}

/* A keyspace is assumed to have the same size on all members. The native tenant is not, because
 * the members may have replicas of different shards. */
static struct tenant_disk inspect_member(struct host *host, uint64_t store, struct nk_bytes name,
                                         uint64_t pending_bytes)
{
    struct tenant_disk disk = {.store = store, .available_bytes = INT64_MIN};
    if (!find_margin(host, store, &disk.margin)) {
        return disk;
    }
    disk.size_bytes = name.size > 0 ? tenant_sizes_get(host, name)->bytes
                                    : nk_min_u64(disk.margin.native_bytes, BYTES_MAX);
    disk.required_bytes =
        tenant_margin_required_bytes(&disk.margin, disk.size_bytes + pending_bytes);
    disk.available_bytes =
        disk.margin.bytes > 0
            ? disk.margin.spare_bytes - (int64_t)(disk.required_bytes + pending_bytes)
            : INT64_MAX;
    return disk;
}

/* Returns the disk that limits a tenant once it has grown by `pending_bytes`. That is the fullest
 * disk of the quorum that has the most space. If there is no quorum, the tenant is not limited, and
 * disk_pressure.c decides. */
static struct tenant_disk find_limiting_disk(const struct replica *replica, struct nk_bytes name,
                                             uint64_t pending_bytes)
{
    struct host *host = replica->host;
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    struct tenant_disk disks[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < members->count; i++) {
        disks[i] = inspect_member(host, members->members[i].store, name, pending_bytes);
    }
    struct tenant_disk limiting = {.available_bytes = INT64_MIN};
    for (size_t i = 0; i < members->count; i++) {
        bool has_space[RAFT_MEMBERS_MAX];
        for (size_t k = 0; k < members->count; k++) {
            has_space[k] = disks[k].available_bytes >= disks[i].available_bytes;
        }
        if (disks[i].available_bytes > limiting.available_bytes &&
            raft_has_quorum(members, has_space)) {
            limiting = disks[i];
        }
    }
    if (limiting.available_bytes == INT64_MIN) {
        return (struct tenant_disk){.available_bytes = INT64_MAX};
    }

    /* This host's disk counts if the quorum is close to its limit too, because the reports of the
     * peers are older. */
    struct tenant_disk local = inspect_member(host, host->identity.store, name, pending_bytes);
    bool is_close = limiting.available_bytes < (int64_t)limiting.required_bytes;
    return is_close && local.margin.bytes > 0 && local.available_bytes < limiting.available_bytes
               ? local
               : limiting;
}

static void log_rejection(struct host *host, struct nk_bytes name, const struct tenant_disk *disk,
                          const char *rejected)
{
    struct tenant_size *size = tenant_sizes_get(host, name);
    if (host->tick_us < size->quiet_until_us) {
        return;
    }
    size->quiet_until_us = host->tick_us + LOG_INTERVAL_US;
    char keyspace[NK_KEYSPACE_NAME_BYTES_MAX + 1] = {0};
    if (name.size > 0) {
        memcpy(keyspace, name.data, nk_min_size(name.size, NK_KEYSPACE_NAME_BYTES_MAX));
    }
    int64_t spare_bytes = disk->margin.spare_bytes;
    nk_log_warn(&host->env->log, "shardhost",
                "disk nearly full; rejecting writes of a large tenant",
                NK_LOG_TEXT("api", name.size > 0 ? "etcd" : "native"),
                NK_LOG_TEXT("keyspace", keyspace), NK_LOG_TEXT("rejected", rejected),
                NK_LOG_TEXT("disk_of", peer_addresses_resolve_node(host, disk->store)),
                NK_LOG_NUMBER("tenant_bytes", disk->size_bytes),
                NK_LOG_NUMBER("spare_bytes", spare_bytes > 0 ? (uint64_t)spare_bytes : 0),
                NK_LOG_NUMBER("required_bytes", disk->required_bytes));
}

/* ---- Puts ---- */

static bool is_import(const struct request *write)
{
    return write->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE ||
           write->outline.command == KEYSPACE_COMMAND(CHUNK);
}

static bool is_restricted_shard(const struct replica *replica)
{
    return tenant_margin_is_active(replica->host) && replica->is_leader &&
           replica->shard_id != replica->host->total_shards;
}

enum nk_err tenant_space_check_put(const struct request *write, const char **out_message)
{
    struct replica *replica = write->replica;
    enum nk_err err = disk_pressure_check_write(replica, true, out_message);
    if (err != NK_OK || !is_restricted_shard(replica)) {
        return err;
    }
    struct nk_bytes name = request_tenant(write);
    uint64_t proposed_bytes = tenant_sizes_get(replica->host, name)->proposed_bytes;
    if (find_limiting_disk(replica, name, proposed_bytes).available_bytes >= 0 ||
        is_import(write)) {
        return NK_OK;
    }

    /* A put fails only because of data that has been measured. */
    struct tenant_disk disk = find_limiting_disk(replica, name, 0);
    if (disk.available_bytes >= 0 || !disk.margin.is_used) {
        *out_message = DISK_PRESSURE_WAITING_TEXT;
        return NK_BUSY;
    }
    log_rejection(replica->host, name, &disk, "puts");
    *out_message = no_space_text;
    return NK_NO_SPACE;
}

void tenant_space_charge(const struct request *write)
{
    if (is_restricted_shard(write->replica)) {
        tenant_sizes_get(write->replica->host, request_tenant(write))->proposed_bytes +=
            write->bytes.size;
    }
}

/* The entries that have not been applied include the values that their touches will rewrite. */
bool tenant_space_margin_is_below(const struct request *write, uint64_t divisor)
{
    const struct replica *replica = write->replica;
    if (!is_restricted_shard(replica)) {
        return false;
    }
    struct tenant_disk disk = find_limiting_disk(replica, request_tenant(write), 0);
    return disk.available_bytes < 0 && disk.margin.spare_bytes >= 0 &&
           (uint64_t)disk.margin.spare_bytes <
               disk.margin.bytes / divisor + replica->host->totals.entry_bytes;
}

/* ---- Deletions ---- */

static struct nk_bytes name_of(const struct lease_keyspace *keyspace)
{
    return nk_bytes_of(keyspace->state.name, keyspace->state.name_size);
}

/* Steps do not shrink to nothing as the disk fills, because they are the way to free it. */
static uint64_t step_bytes_of(const struct tenant_disk *disk)
{
    int64_t spare_bytes = disk->margin.spare_bytes;
    return nk_max_u64(spare_bytes > 0 ? (uint64_t)spare_bytes : 0, disk->margin.bytes / 2) /
           STEP_DIVISOR;
}

/* A step is measured by the size that counts toward a quota. The footprint is unsuitable, because
 * the engine may never consider the dead records of one step worth a compaction. */
static bool may_delete(struct replica *replica, const struct lease_keyspace *keyspace)
{
    struct tenant_disk disk = find_limiting_disk(replica, name_of(keyspace), 0);
    struct tenant_size *size = tenant_sizes_get(replica->host, name_of(keyspace));
    if (disk.available_bytes >= 0) {
        size->step_start_bytes = 0;
        return true;
    }
    uint64_t bytes = keyspace->state.bytes;
    if (size->step_start_bytes == 0 || bytes < size->step_start_bytes ||
        size->collected_revision >= keyspace->state.revision) {
        size->step_start_bytes = bytes;
    }
    if (bytes <= size->step_start_bytes + step_bytes_of(&disk) / FOOTPRINT_FACTOR) {
        size->step_end_bytes = 0;
        return true;
    }
    size->step_end_bytes = size->step_end_bytes != 0 ? size->step_end_bytes : bytes;
    log_rejection(replica->host, name_of(keyspace), &disk, "puts and deletions");
    return false;
}

static bool can_limit_deletions(const struct replica *replica)
{
    return is_restricted_shard(replica) &&
           nk_schema_has(cluster_version_current(replica->host), NK_SCHEMA_DELETION_LIMITS);
}

/* A deletion may exceed a step, because the client does not know the size of a step. */
uint64_t tenant_space_deletion_limit_bytes(struct replica *replica, struct nk_bytes name)
{
    if (!can_limit_deletions(replica)) {
        return 0;
    }
    struct tenant_disk disk = find_limiting_disk(replica, name, 0);
    uint64_t available_bytes = disk.available_bytes > 0 ? (uint64_t)disk.available_bytes : 0;
    return disk.margin.bytes > 0 && disk.margin.spare_bytes >= 0
               ? nk_max_u64(nk_max_u64(available_bytes, 2 * step_bytes_of(&disk)), ONE_KEY_BYTES)
               : 0;
}

/* Locks have space of their own, which neither deletions nor larger leases can use up. */
enum expiration_scope tenant_space_expiration_scope(struct replica *replica,
                                                    const struct lease_keyspace *keyspace,
                                                    uint64_t *out_limit_bytes)
{
    struct nk_bytes name = name_of(keyspace);
    if (!is_restricted_shard(replica) || may_delete(replica, keyspace)) {
        *out_limit_bytes = tenant_space_deletion_limit_bytes(replica, name);
        return EXPIRE_ALL;
    }
    struct tenant_disk disk = find_limiting_disk(replica, name, 0);
    uint64_t end_bytes = tenant_sizes_get(replica->host, name)->step_end_bytes;
    *out_limit_bytes = LOCK_BYTES_MAX;
    return can_limit_deletions(replica) && keyspace->state.bytes <= end_bytes + step_bytes_of(&disk)
               ? EXPIRE_LOCKS
               : EXPIRE_NONE;
}

static bool has_deletion(const Norikv__Internal__V1__KeyspaceWrite *request)
{
    if (request->command_case != KEYSPACE_COMMAND(TXN)) {
        return request->command_case == KEYSPACE_COMMAND(REVOKE_LEASE);
    }
    for (size_t i = 0; i < request->txn->n_ops; i++) {
        if (request->txn->ops[i]->op_case == NORIKV__INTERNAL__V1__KEYSPACE_OP__OP_DELETE_RANGE) {
            return true;
        }
    }
    return false;
}

bool tenant_space_admit_deletions(const struct request *write, struct nk_buf *out_limited)
{
    struct replica *replica = write->replica;
    if (!is_restricted_shard(replica)) {
        return true;
    }
    nk_arena_reset(&replica->host->decode);
    Norikv__Internal__V1__KeyspaceWrite *request = (void *)nk_unpack(
        &norikv__internal__v1__keyspace_write__descriptor, write->bytes, &replica->host->decode);
    if (request == NULL || !has_deletion(request)) {
        return true;
    }
    struct nk_bytes name = request_tenant(write);
    const struct lease_keyspace *keyspace;
    if (lease_table_find(replica, name, &keyspace) != NK_OK || may_delete(replica, keyspace)) {
        uint64_t limit_bytes = tenant_space_deletion_limit_bytes(replica, name);
        if (request->deletion_bytes_max != limit_bytes) {
            request->deletion_bytes_max = limit_bytes;
            nk_pack(&request->base, out_limited);
        }
        return true;
    }

    /* After a compaction, the next step begins without any action of the client. */
    bool is_compacted = keyspace->state.compacted_revision >= keyspace->state.revision;
    replies_add(replica->host->replies, write->caller, is_compacted ? NK_BUSY : NK_NO_SPACE,
                is_compacted ? DISK_PRESSURE_WAITING_TEXT : no_space_text, NULL);
    return false;
}

uint64_t tenant_space_deletion_bytes(struct replica *replica, const struct lease_keyspace *keyspace)
{
    uint64_t bytes = disk_pressure_deletion_space_bytes(replica);
    if (!is_restricted_shard(replica)) {
        return bytes;
    }

    /* A disk that has reached its reserve has no margin left to protect. */
    struct tenant_disk disk = find_limiting_disk(replica, name_of(keyspace), 0);
    uint64_t available_bytes = disk.available_bytes > 0 ? (uint64_t)disk.available_bytes : 0;
    return disk.margin.spare_bytes < 0
               ? bytes
               : nk_min_u64(bytes, nk_max_u64(available_bytes, step_bytes_of(&disk)));
}

/* The largest tenant stops at the margin, so a quarter of it remains for its steps at full speed.
 * A disk that has reached its reserve needs the space as soon as possible. The tenant only
 * influences which disk of a quorum is examined. */
uint64_t tenant_space_collection_bytes(const struct replica *replica)
{
    if (!is_restricted_shard(replica)) {
        return UINT64_MAX;
    }
    struct tenant_disk disk = find_limiting_disk(replica, (struct nk_bytes){0}, 0);
    int64_t spare_bytes = disk.margin.spare_bytes;
    return spare_bytes > 0 && spare_bytes < (int64_t)(disk.margin.bytes / 4 * 3)
               ? nk_max_u64(step_bytes_of(&disk), 1)
               : UINT64_MAX;
}

/* A tenant lacks space once its footprint exceeds about half of the spare space. */
uint64_t tenant_space_restricted_bytes_min(const struct replica *replica)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    uint64_t bytes = UINT64_MAX;
    for (size_t i = 0; is_restricted_shard(replica) && i < members->count; i++) {
        struct peers_margin margin;
        if (find_margin(replica->host, members->members[i].store, &margin) && margin.bytes > 0 &&
            margin.spare_bytes < (int64_t)margin.bytes) {
            uint64_t spare_bytes = margin.spare_bytes > 0 ? (uint64_t)margin.spare_bytes : 0;
            bytes = nk_min_u64(bytes, spare_bytes / 2 / FOOTPRINT_FACTOR + 1);
        }
    }
    return bytes;
}
