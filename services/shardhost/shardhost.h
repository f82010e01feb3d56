#pragma once

/* The shardhost role: the replicas of this node. */

#include "common/service/service.h"

extern const struct nk_role_ops shardhost_role_ops;

/* ---- For tests, which compare the replicas of several processes ---- */

#define SHARDHOST_MEMBERS_MAX 16

struct shardhost_replica {
    uint64_t store; /* of this process */
    bool leads;
    bool lease_valid;
    uint64_t term;
    uint64_t last; /* entry of its log */
    uint64_t applied;
    bool awaits_clock;     /* gets of expired keys wait for a CLOCK command */
    uint64_t move_wait_us; /* so long a leader still keeps the copy of a move for its caller */
    uint64_t digest_first; /* two that have applied as much and began at the same entry ... */
    uint64_t digest;       /* ... have the same digest */
    uint64_t stores[SHARDHOST_MEMBERS_MAX]; /* of all members of the group, as far as it knows */
    size_t store_count;
    size_t voter_count; /* among them */
    uint64_t commit;

    /* The last configuration in the log. It is valid until the role runs again. */
    const struct raft_configuration *configuration;
};

/* False: no replica of the shard runs here. */
bool shardhost_inspect(const void *role, uint32_t shard, struct shardhost_replica *out_replica);

/* The identity of a shardhost. The pointers are valid until the role runs again. */
struct shardhost_store {
    uint64_t store;

    /* 16 bytes, or NULL if the store belongs to no cluster yet. */
    const uint8_t *cluster_id;

    /* NULL if the host has no copy of the cluster registry yet. */
    const struct nk_cluster_registry *registry;
};

void shardhost_inspect_store(const void *role, struct shardhost_store *out_store);

/* Its part in the group, for people; nothing if there is no replica. */
void shardhost_describe(const void *role, uint32_t shard, struct nk_text *out);

/* Whether other nodes have copies of this store's data, judged without its metadata. */
bool shardhost_is_replaceable(const struct nk_config *config, const struct nk_fs *fs);
