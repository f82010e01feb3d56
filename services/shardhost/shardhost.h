#pragma once

/* The shardhost role, which hosts the replicas of a node. */

#include "common/service/service.h"
#include "common/service/shard_condition.h"
#include "services/shardhost/metrics/log_messages.h"

struct identity;
struct nk_cluster_member;

extern const struct nk_role_ops shardhost_role_ops;

/* The same role, preceded by a check of the peers' releases (release_gate.c). */
extern const struct nk_role_ops shardhost_gated_role_ops;

/* Returns the record with which the shardhost of a store registers with gossip. */
struct nk_cluster_member shardhost_member(const struct nk_service_context *context,
                                          const struct identity *identity);

/* Salvages the data directory of a shardhost that is not running. See salvage/salvage.h. */
enum nk_err shardhost_salvage(const struct nk_service_context *context, struct nk_buf *out,
                              struct nk_text *reason);

/* ---- Inspection, for tests that compare replicas across processes ---- */

#define SHARDHOST_MEMBERS_MAX 16

struct shardhost_replica {
    /* The store ID of this process. */
    uint64_t store;
    uint64_t replica_id;
    bool is_leader;
    bool lease_valid;
    uint64_t term;

    /* The index and the term of the last log entry. */
    uint64_t last;
    uint64_t last_term;
    uint64_t applied;

    /* Whether gets of expired keys are waiting for a CLOCK command. */
    bool awaits_clock;

    /* The time remaining until the leader abandons an incomplete replica move, unless the move
     * request is repeated. */
    uint64_t move_wait_us;

    /* Two replicas with the same `applied` and `digest_first` must have the same `digest`. */
    uint64_t digest_first;
    uint64_t digest;

    /* The stores of all group members known to this replica. */
    uint64_t stores[SHARDHOST_MEMBERS_MAX];
    size_t store_count;

    /* The number of voters among those members. */
    size_t voter_count;

    /* Bit i is set if this replica is the leader and considers the data of member i lost. */
    uint32_t lost;

    /* Bit i is set if this replica is the leader and would not compare the data of member i again
     * before a removal. */
    uint32_t compared;
    uint64_t commit;
    enum nk_shard_condition condition;

    /* The last configuration in the log. It is valid until the role runs again. */
    const struct raft_configuration *configuration;
};

/* Fills in *out_replica. Returns false if this host has no running replica of the shard. */
bool shardhost_inspect(const void *role, uint32_t shard, struct shardhost_replica *out_replica);

/* Checks the invariants of the keyspaces in a running replica, and blocks on disk I/O. Returns
 * false and describes the violation in `problem`. */
bool shardhost_check_keyspaces(const void *role, uint32_t shard, struct nk_text *problem);

/* Returns a lower bound on the space that dead records occupy in the tables of a running
 * replica, or 0. It reads all records instead of using estimates, and blocks on disk I/O. */
uint64_t shardhost_dead_bytes(const void *role, uint32_t shard);

/* The identity of a shardhost. The pointers are valid until the role runs again. */
struct shardhost_store {
    uint64_t store;

    /* 16 bytes, or NULL if the store belongs to no cluster yet. */
    const uint8_t *cluster_id;

    /* NULL if the host has no copy of the cluster registry yet. */
    const struct nk_cluster_registry *registry;

    /* The disk's reserve plus the space that is needed for copies and for flushes. */
    uint64_t reserved_bytes;

    /* The space above the reserve without the obsolete files, at the last measurement. */
    int64_t headroom_bytes;
};

void shardhost_inspect_store(const void *role, struct shardhost_store *out_store);

/* Appends a human-readable description of the replica's Raft state, if the replica exists. */
void shardhost_describe(const void *role, uint32_t shard, struct nk_text *out);

/* Returns whether other nodes have copies of this store's data. It does not read the metadata. */
bool shardhost_is_replaceable(const struct nk_fs *fs);
