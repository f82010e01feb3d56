#include "services/shardhost/lifecycle/readiness.h"

#include "common/base/limits.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/replica/replica.h"
#include "common/base/alloc.h"

#define STARTUP_CHECK_INTERVAL_US (100 * NK_US_PER_MS)
#define READY_CHECK_INTERVAL_US   (1 * NK_US_PER_SEC)

/* The smallest group size that tolerates stopping one replica. */
#define SAFE_GROUP_SIZE           ((size_t)3)

/* How long a new store waits for gossip to report which groups still expect a replica on this
 * node. */
#define JOIN_WAIT_US              (2 * NK_US_PER_SEC)

/* How long a host may be isolated and still be ready. Gossip detects failed nodes sooner. */
#define ISOLATION_TIMEOUT_US      (5 * NK_US_PER_SEC)

struct readiness {
    /* Whether the host has been ready at any time since it started. */
    bool was_ready;

    /* Whether the host has had disk space for log entries ever since it was last ready. */
    bool in_sync;

    /* The last time at which the host had no disk space for log entries, or 0. */
    uint64_t full_ms;

    /* The time at which this store joined an existing cluster as a new store, or 0. */
    uint64_t joined_us;

    /* The time of the next check, and the cluster generation and result of the last one. */
    uint64_t check_due_us;
    uint64_t generation;
    const char *failed_check;

    /* The time at which the host lost its last link to a running host, or 0, and the time of the
     * next link check. */
    uint64_t isolated_us;
    uint64_t links_due_us;
};

/* Returns whether a member of a replicated group is corrupt, which leaves the group
 * under-replicated. If the Raft node could not be opened, the configuration is read from the
 * log. */
static bool is_corrupt_member(const struct replica *replica)
{
    struct raft_configuration logged;
    return (replica->state == REPLICA_REPAIRING && replica->rebuild.stage == REBUILD_NONE) ||
           (replica->raft == NULL &&
            raft_configuration_decode(
                raftlog_configuration(replica->host->log, replica->shard_id, UINT64_MAX),
                &logged) &&
            logged.count > 1);
}

/* Returns whether the replica has been fully promoted. In a group of two, the second replica is a
 * permanent learner and needs no promotion. In a larger group, a new replica adds fault tolerance
 * only after it has become a voter and the joint configuration has ended. */
static bool is_fully_promoted(const struct replica *replica)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (member->id == replica->replica_id) {
            return members->count == 2 ||
                   (member->before == RAFT_VOTER && member->after == RAFT_VOTER);
        }
    }
    return false;
}

/* Returns whether the shard is fully replicated without this node. A replica that is being moved to
 * or from this node then does not affect readiness, because rebalancing can continue for hours. */
static bool is_complete_elsewhere(const struct host *host, uint32_t id)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    const struct nk_cluster_shard *shard =
        nk_cluster_shard(nk_gossip_client_cluster(host->gossip_client), id);
    if (registry == NULL || shard == NULL || shard->leader_node[0] == '\0' || shard->lost != 0) {
        return false;
    }
    size_t others = 0;
    for (size_t i = 0; i < shard->replica_count; i++) {
        others += (shard->copying >> i & 1) == 0 &&
                  strcmp(shard->replica_nodes[i], host->config->node_id) != 0;
    }
    return others >= nk_cluster_registry_replication_factor(registry, id);
}

/* Returns whether the replica has replayed its log and has caught up. For a follower, raft_fresh_ms
 * is nonzero only after the follower has applied the entries up to a commit index received from the
 * leader. */
static bool is_caught_up(const struct replica *replica)
{
    struct raft_status status;
    if (replica->state != REPLICA_RUNNING) {
        /* A removed replica may be replaced by a new replica on this host. */
        return replica->state != REPLICA_REMOVED;
    }
    raft_get_status(replica->raft, host_now_us(replica->host) / NK_US_PER_MS, &status);

    /* A leader may have replaced the end of the recovered log with fewer entries. */
    if (status.applied < nk_min_u64(status.recovered, status.last)) {
        return false;
    }
    if (!replica_has_peers(replica)) {
        /* A new replica may not have received the group's configuration yet, or may know only the
         * first member. */
        return is_fully_promoted(replica);
    }
    uint64_t fresh_ms = raft_fresh_ms(replica->raft);
    return (status.established || fresh_ms > replica->host->readiness->full_ms) &&
           is_fully_promoted(replica);
}

/* Returns whether a group has a member on this node whose replica does not exist. Normally, this
 * requires the leader to report the replica as lost. A host that has just started or has fallen
 * behind checks only the member list, because the leader may not have detected the loss yet. */
static bool is_replica_missing(const struct host *host, const struct nk_cluster_shard *shard)
{
    bool missing = !host->readiness->in_sync && shard->shard < host->shard_count &&
                   host->by_shard[shard->shard] == NULL &&
                   !is_complete_elsewhere(host, shard->shard);
    if (!missing && shard->lost == 0) {
        return false;
    }
    for (size_t i = 0; i < shard->replica_count; i++) {
        if ((missing || (shard->lost >> i & 1) != 0) &&
            strcmp(shard->replica_nodes[i], host->config->node_id) == 0) {
            return true;
        }
    }
    return false;
}

/* Returns whether the group is under-replicated and is about to add a replica on this host. */
static bool expects_new_replica(const struct host *host, const struct nk_cluster_shard *shard)
{
    return shard->shard < host->shard_count && host->by_shard[shard->shard] == NULL &&
           shard->leader_node[0] != '\0' &&
           shard->replica_count <
               nk_min_size(membership_settings(host).replication_factor, SAFE_GROUP_SIZE);
}

/* Returns whether the disk is full, or a leader reports a missing replica that does not fit. */
static bool lacks_space_for_replica(const struct host *host)
{
    return host->disk.full || copy_space_blocks_repair(host);
}

/* Returns whether the store is empty and the system shard has no known leader. Only leaders publish
 * their group's members, so the store cannot yet determine which groups it belongs to. */
static bool knows_no_leader(const struct host *host)
{
    const struct nk_cluster_shard *system =
        nk_cluster_shard(nk_gossip_client_cluster(host->gossip_client), host->total_shards);
    return !host->readiness->was_ready && nk_list_empty(&host->replicas) &&
           (system == NULL || system->leader_node[0] == '\0');
}

/* Returns whether leaders have stopped sending entries to this host because half of its reserved
 * disk space has been used (disk_pressure.h). */
static bool entries_are_withheld(const struct host *host)
{
    uint64_t others[2];
    return host->disk.full && disk_state(&host->disk) >= DISK_CRITICAL &&
           peer_addresses_stores(host, others, NK_COUNT_OF(others)) == NK_COUNT_OF(others);
}

/* Returns whether gossip lists every reachable peer. A gossip process that has just started may not
 * know about the peers and their shards yet. */
static bool gossip_knows_peers(const struct host *host)
{
    uint64_t stores[NK_MEMBERS_MAX];
    size_t count = peer_addresses_stores(host, stores, NK_COUNT_OF(stores));
    for (size_t i = 0; i < count; i++) {
        if (peers_is_reachable(host->peers, stores[i]) &&
            nk_cluster_node_of(nk_gossip_client_cluster(host->gossip_client), stores[i])[0] ==
                '\0') {
            return false;
        }
    }
    return true;
}

static void explain_unusable_replicas(const struct host *host, size_t count, uint32_t first)
{
    char memory[160];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    if (count > 0) {
        nk_text_printf(&text,
                       "corrupt or lost replicas on this node: %zu (first: shard %" PRIu32 ")\n",
                       count, first);
    }
    nk_health_explain(host->context->health, memory);
}

static const char *check_replicas(const struct host *host)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    size_t corrupt = 0;
    size_t lost = 0;
    bool expects_replica = false;
    uint32_t first = UINT32_MAX;
    bool caught_up = host->readiness->joined_us == 0 || host->readiness->was_ready ||
                     host_now_us(host) >= host->readiness->joined_us + JOIN_WAIT_US;
    caught_up = caught_up && (host->readiness->was_ready || gossip_knows_peers(host));
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (host->totals.quarantined_count > 0 && is_corrupt_member(replica)) {
            corrupt++;
            first = replica->shard_id < first ? replica->shard_id : first;
        }
        caught_up = caught_up && (host->readiness->in_sync || is_caught_up(replica) ||
                                  is_complete_elsewhere(host, replica->shard_id));
    }
    for (size_t i = 0; i < nk_cluster_shard_count(cluster); i++) {
        const struct nk_cluster_shard *shard = nk_cluster_shard_at(cluster, i);
        if (is_replica_missing(host, shard)) {
            lost++;
            first = shard->shard < first ? shard->shard : first;
        }
        expects_replica |= !host->readiness->in_sync && expects_new_replica(host, shard);
    }

    /* A new store is not ready without its replicas. A store that has only restarted does not wait
     * for a repair that is blocked, because no node of such a cluster could become ready again. */
    bool is_blocked = expects_replica && lacks_space_for_replica(host);
    bool awaits_space = is_blocked && (host->disk.full || host->readiness->joined_us != 0);
    caught_up = caught_up && (!expects_replica || is_blocked);
    explain_unusable_replicas(host, corrupt + lost, first);
    bool needs_space =
        awaits_space || entries_are_withheld(host) || (host->disk.full && (lost > 0 || !caught_up));
    return corrupt > 0             ? "replicas-corrupt"
           : needs_space           ? "disk-full"
           : lost > 0              ? "replicas-lost"
           : knows_no_leader(host) ? "no-leaders"
           : caught_up             ? ""
                                   : "catching-up";
}

/* Returns whether the full check can be skipped because nothing has changed. The check takes a
 * millisecond with thousands of shards. */
static bool stays_ready(const struct host *host)
{
    const struct readiness *readiness = host->readiness;
    return readiness->was_ready && readiness->failed_check[0] == '\0' &&
           host->totals.quarantined_count == 0 &&
           readiness->generation == nk_gossip_client_generation(host->gossip_client) &&
           !entries_are_withheld(host);
}

static bool leads_any_shard(const struct host *host)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (replica->is_leader) {
            return true;
        }
    }
    return false;
}

/* Returns whether other hosts are running but this host has no working link to any of them. Gossip
 * is used only to distinguish isolation from the failure of the other hosts. A host that still
 * leads a shard is not considered isolated, because it is serving requests. The check is skipped
 * until there is a registry, because a joining host is still setting up its links. */
static bool is_isolated(const struct host *host)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    struct peers_link link;
    size_t position = 0;
    if (peers_next_working_link(host->peers, &position, &link) ||
        !nk_gossip_client_registered(host->gossip_client) || membership_registry(host) == NULL) {
        return false;
    }
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->store != host->identity.store &&
            member->state == NK_MEMBER_ALIVE &&
            memcmp(member->cluster_id, host->identity.cluster_id, sizeof member->cluster_id) == 0) {
            return !leads_any_shard(host);
        }
    }
    return false;
}

/* Returns the name of the check that fails because this host cannot replicate, or "". */
static const char *check_replication(struct host *host, uint64_t now_us)
{
    struct readiness *readiness = host->readiness;
    if (now_us >= readiness->links_due_us) {
        readiness->links_due_us = now_us + STARTUP_CHECK_INTERVAL_US;
        if (!is_isolated(host)) {
            readiness->isolated_us = 0;
        } else if (readiness->isolated_us == 0) {
            readiness->isolated_us = now_us;
        }
    }
    if (disk_stalled(&host->disk)) {
        return "disk-stalled";
    }
    bool isolated =
        readiness->isolated_us != 0 && now_us - readiness->isolated_us >= ISOLATION_TIMEOUT_US;
    return isolated ? "cannot-replicate" : "";
}

void readiness_record_fell_behind(struct host *host)
{
    host->readiness->in_sync = false;
    host->readiness->failed_check = "disk-full";
    host->readiness->check_due_us = host_now_us(host) + READY_CHECK_INTERVAL_US;
}

const char *readiness_failed_check(struct host *host)
{
    struct readiness *readiness = host->readiness;
    uint64_t now_us = host_now_us(host);
    if (host->stopping) {
        return "stopping";
    }
    if (fencing_is_fenced(host)) {
        nk_health_explain(host->context->health, fencing_explanation(host));
        return "store-fenced";
    }
    if (!readiness->was_ready && !nk_gossip_client_registered(host->gossip_client)) {
        return "not-registered";
    }
    if (!identity_has_cluster(&host->identity)) {
        /* bootstrap.c supplies the explanation. */
        return "no-cluster";
    }
    char memory[256];
    struct nk_text explanation;
    nk_text_init(&explanation, memory, sizeof memory);
    const char *membership_check = membership_readiness(host, &explanation);
    if (membership_check[0] != '\0') {
        nk_health_explain(host->context->health, memory);
        readiness->in_sync = false;
        readiness->failed_check = membership_check;
        readiness->check_due_us = 0;
        return membership_check;
    }
    if (now_us >= readiness->check_due_us && !stays_ready(host)) {
        readiness->generation = nk_gossip_client_generation(host->gossip_client);
        if (host->readiness->joined_us != 0 && knows_no_leader(host)) {
            /* Restart the wait, because the other groups elect their leaders at about the same
             * time. */
            host->readiness->joined_us = now_us;
        }
        if (entries_are_withheld(host)) {
            readiness->full_ms = now_us / NK_US_PER_MS;
        }
        readiness->failed_check = check_replicas(host);
        readiness->was_ready |= readiness->failed_check[0] == '\0';
        readiness->in_sync = readiness->failed_check[0] == '\0' ||
                             (readiness->in_sync && !entries_are_withheld(host));
        readiness->check_due_us =
            now_us + (readiness->was_ready ? READY_CHECK_INTERVAL_US : STARTUP_CHECK_INTERVAL_US);
    }
    const char *replication_check = check_replication(host, now_us);
    return replication_check[0] != '\0' ? replication_check : readiness->failed_check;
}

void readiness_open(struct host *host)
{
    host->readiness = nk_alloc_zero(1, sizeof *host->readiness);
}

void readiness_close(struct host *host)
{
    nk_free(host->readiness);
    host->readiness = NULL;
}

bool readiness_was_ready(const struct host *host)
{
    return host->readiness->was_ready;
}

void readiness_record_join(struct host *host, bool late)
{
    if (late || host->readiness->joined_us != 0) {
        host->readiness->joined_us = host_now_us(host);
    }
}
