#include "services/shardhost/replica/warming.h"

#include "common/base/assert.h"

/* The CPU detects the sequential access to the rest of a longer entry by itself. */
#define PAYLOAD_BYTES_MAX ((size_t)512)

static void warm_fields(const struct replica *replica)
{
    nk_warm(replica, offsetof(struct replica, comparison.members));
}

static void warm_parts(const struct replica *replica, unsigned parts, unsigned depth)
{
    if (replica->state != REPLICA_RUNNING) {
        return;
    }
    raft_warm(replica->raft, depth);
    if (replica->metrics != NULL) {
        metrics_shard_warm(replica->metrics, depth);
    }
    if ((parts & WARM_LOG) != 0) {
        raftlog_warm(replica->host->log, replica->shard_id, depth);
    }
    if ((parts & WARM_STATE) != 0) {
        lsm_warm(replica->db, depth);
        if (depth == 0) {
            kv_warm(replica->kv);
            nk_warm(replica->requests.awaiting_apply.next, sizeof(struct pending));
        }
    }
}

static void warm_group(const struct replica *const *replicas, size_t count, unsigned parts)
{
    for (unsigned depth = 0; depth < NK_WARM_DEPTHS; depth++) {
        for (size_t i = 0; i < count; i++) {
            warm_parts(replicas[i], parts, depth);
        }
    }
}

void warming_load_shards(const struct host *host, const uint32_t *shards, size_t count,
                         unsigned parts)
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX);
    const struct replica *replicas[NK_WARM_GROUP_MAX] = {0};
    size_t found = 0;
    for (size_t i = 0; i < count; i++) {
        if (shards[i] < host->shard_count && host->by_shard[shards[i]] != NULL) {
            replicas[found] = host->by_shard[shards[i]];
            warm_fields(replicas[found++]);
        }
    }
    warm_group(replicas, found, parts);
}

void warming_load_keys(const struct host *host, const uint32_t *shards, const struct nk_bytes *keys,
                       size_t count)
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX);
    const struct kv *kvs[NK_WARM_GROUP_MAX] = {0};
    struct nk_bytes found_keys[NK_WARM_GROUP_MAX] = {0};
    size_t found = 0;
    for (size_t i = 0; i < count; i++) {
        const struct replica *replica =
            shards[i] < host->shard_count ? host->by_shard[shards[i]] : NULL;
        if (keys[i].size > 0 && replica != NULL && replica->state == REPLICA_RUNNING) {
            kvs[found] = replica->kv;
            found_keys[found++] = keys[i];
        }
    }

    /* A single search has no other cache misses to overlap with. */
    if (found > 1) {
        kv_warm_keys(kvs, found_keys, found);
    }
}

static void warm_for_scan(const struct host *host, const uint32_t *shards, size_t count,
                          void (*warm)(const struct replica *replica, unsigned depth))
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX);
    const struct replica *replicas[NK_WARM_GROUP_MAX] = {0};
    size_t found = 0;
    for (size_t i = 0; i < count; i++) {
        const struct replica *replica = host->by_shard[shards[i]];
        if (replica != NULL) {
            nk_warm(replica, offsetof(struct replica, clock));
            nk_warm(&replica->state, sizeof replica->state);
            replicas[found++] = replica;
        }
    }
    for (unsigned depth = 0; depth < 2; depth++) {
        for (size_t i = 0; i < found; i++) {
            if (replicas[i]->state == REPLICA_RUNNING) {
                warm(replicas[i], depth);
            }
        }
    }
}

static void warm_lease(const struct replica *replica, unsigned depth)
{
    raft_warm_status(replica->raft, depth);
    if (depth == 0) {
        lsm_warm_probe(replica->db, depth);
    }
}

static void warm_tree(const struct replica *replica, unsigned depth)
{
    lsm_warm_probe(replica->db, depth);
    if (depth == 0) {
        kv_warm_scan(replica->kv);
    }
}

void warming_load_leases(const struct host *host, const uint32_t *shards, size_t count)
{
    warm_for_scan(host, shards, count, warm_lease);
}

void warming_load_trees(const struct host *host, const uint32_t *shards, size_t count)
{
    warm_for_scan(host, shards, count, warm_tree);
}

struct replica *warming_pop(struct work_batch *batch)
{
    if (batch->popped_count % NK_WARM_GROUP_MAX == 0) {
        const struct replica *replicas[NK_WARM_GROUP_MAX] = {0};
        const struct replica *replica = NULL;
        size_t count = 0;
        while (count < NK_WARM_GROUP_MAX && (replica = work_batch_next(batch, replica)) != NULL) {
            warm_fields(replica);
            replicas[count++] = replica;
        }
        warm_group(replicas, count, WARM_RAFT_ONLY);
    }
    return work_batch_pop(batch);
}

/* Warms the entries that the replicas apply next, and their search paths in the memtables. */
static void warm_entries(const struct replica *const *replicas, size_t count)
{
    const struct kv *kvs[NK_WARM_GROUP_MAX] = {0};
    struct nk_bytes commands[NK_WARM_GROUP_MAX] = {0};
    size_t found = 0;
    for (size_t i = 0; i < count; i++) {
        const struct raft_entry *entry;
        if (raft_committed_entries(replicas[i]->raft, 1, &entry) > 0) {
            nk_warm(entry->payload.data, nk_min_size(entry->payload.size, PAYLOAD_BYTES_MAX));
            kvs[found] = replicas[i]->kv;
            commands[found++] = entry->payload;
        }
    }

    /* A single search has no other cache misses to overlap with. */
    if (found > 1) {
        kv_warm_commands(kvs, commands, found);
    }
}

size_t warming_load_apply_queue(const struct host *host)
{
    const struct replica *replicas[NK_WARM_GROUP_MAX] = {0};
    const struct replica *replica = NULL;
    size_t count = 0;
    while (count < NK_WARM_GROUP_MAX &&
           (replica = work_queue_next(host, WORK_APPLY, replica)) != NULL) {
        warm_fields(replica);
        replicas[count++] = replica;
    }
    warm_group(replicas, count, WARM_STATE);
    warm_entries(replicas, count);
    return count;
}

void warming_load_puts(const struct replica *replica, const struct raft_entry *entries,
                       size_t count)
{
    if (count > 1 && kv_has_keyspaces(replica->kv)) {
        struct nk_bytes commands[NK_WARM_GROUP_MAX];
        count = nk_min_size(count, NK_WARM_GROUP_MAX);
        for (size_t i = 0; i < count; i++) {
            commands[i] = entries[i].payload;
        }
        kv_warm_puts(replica->kv, commands, count);
    }
}
