/* Tests bootstrap, joins, store replacement and node removal in a cluster of three hosts. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/registry/registry_file.h"
#include "common/service/version.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/control/registry_leader.h"
#include "services/shardhost/control/removal_check.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"
#include "services/shardhost/membership/cluster_version.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_membership, .timeout = 60);

static struct host *host_at(struct test_cluster *cluster, size_t at)
{
    return cluster->hosts[at].role;
}

static uint64_t store_at(struct test_cluster *cluster, size_t at)
{
    return host_at(cluster, at)->identity.store;
}

/* Returns the number of groups, including the system shard, that list the store as a voter. */
static size_t count_votes(struct test_cluster *cluster, size_t at, uint64_t store)
{
    const struct host *host = host_at(cluster, at);
    size_t count = 0;
    for (uint32_t id = 0; id < host->shard_count; id++) {
        const struct raft_configuration *members =
            host->by_shard[id] != NULL ? raft_current_configuration(host->by_shard[id]->raft)
                                       : NULL;
        for (size_t i = 0; members != NULL && i < members->count; i++) {
            count += members->members[i].store == store && members->members[i].after == RAFT_VOTER;
        }
    }
    return count;
}

static size_t group_count(struct test_cluster *cluster)
{
    return host_at(cluster, 0)->shard_count;
}

static void delete_log(struct test_cluster *cluster, size_t at)
{
    const struct fake_env *fake = &cluster->hosts[at].fake;
    struct nk_buf names = {0};
    sim_fs_list(fake->fs, "raft", &names);
    nk_buf_append_u8(&names, '\0');
    for (char *name = strtok((char *)names.data, "\n"); name != NULL; name = strtok(NULL, "\n")) {
        char path[128];
        (void)snprintf(path, sizeof path, "raft/%s", name);
        cr_assert_eq(nk_fs_remove(&fake->env.fs, path), NK_OK);
    }
    nk_buf_deinit(&names);
}

/* Restarts a killed host without its log, so that the host moves its data to lost/ and rejoins as a
 * new store. */
static void start_without_log(struct test_cluster *cluster, size_t at)
{
    const char *reason;
    delete_log(cluster, at);
    cr_assert_eq(test_host_try_start(&cluster->hosts[at], &reason), NK_CORRUPT, "%s", reason);
    test_cluster_start(cluster, at);
}

/* Restarts a killed host as a new store, which gossip then reports to the running hosts. */
static void start_as_new_store(struct test_cluster *cluster, size_t at)
{
    start_without_log(cluster, at);
    test_cluster_gossip(cluster);
}

/* Sends a request to the leader of the system shard, following redirects as a gateway would. */
static enum nk_err change_registry(struct test_cluster *cluster, Norikv__Internal__V1__ShardOp op,
                                   const ProtobufCMessage *request)
{
    size_t at = 0;
    for (size_t attempt = 0; attempt < 30; attempt++) {
        uint64_t id = test_host_send_message(&cluster->hosts[at], op, request);
        test_cluster_run(cluster, 100);
        const Norikv__Internal__V1__ShardReply *reply = test_host_reply(&cluster->hosts[at], id);
        if (reply->err != NK_NOT_LEADER) {
            return (enum nk_err)reply->err;
        }
        at = reply->leader_node[0] != '\0' ? (size_t)(reply->leader_node[1] - '0') : at;
    }
    return NK_TIMEOUT;
}

static enum nk_err remove_node(struct test_cluster *cluster, const char *node_id)
{
    Norikv__V1__RemoveNodeRequest request = NORIKV__V1__REMOVE_NODE_REQUEST__INIT;
    request.node_id = (char *)node_id;
    return change_registry(cluster, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_REMOVE_NODE,
                           &request.base);
}

static enum nk_err decommission_node(struct test_cluster *cluster, const char *node_id)
{
    Norikv__V1__DecommissionNodeRequest request = NORIKV__V1__DECOMMISSION_NODE_REQUEST__INIT;
    request.node_id = (char *)node_id;
    return change_registry(cluster, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DECOMMISSION_NODE,
                           &request.base);
}

Test(shardhost_membership, every_group_forms_at_bootstrap_without_a_request)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    size_t leaders = 0;
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cr_expect_eq(count_votes(&cluster, at, store_at(&cluster, at)), group_count(&cluster));
        cr_expect_eq(membership_store_state(host_at(&cluster, 0), store_at(&cluster, at)),
                     NK_STORE_ACTIVE);
        cr_expect_eq(nk_gossip_client_self(host_at(&cluster, at)->gossip_client)->cluster_version,
                     nk_version_current());
        leaders += host_at(&cluster, at)->totals.leader_count;
    }
    cr_expect_eq(leaders, host_at(&cluster, 0)->total_shards);
    test_cluster_close(&cluster);
}

Test(shardhost_membership, unreachable_initial_member_remains_a_voter)
{
    struct test_cluster cluster;
    test_cluster_start_bootstrap(&cluster);

    /* The bootstrap is delayed until the third host has been silent for longer than any timeout. */
    test_cluster_isolate(&cluster, 1, true);
    test_cluster_isolate(&cluster, 2, true);
    test_cluster_run(&cluster, 2000);
    cluster.cut[0][1] = cluster.cut[1][0] = false;
    test_cluster_run(&cluster, 4000);
    cr_expect_null(membership_registry(host_at(&cluster, 2)));
    cr_expect_eq(count_votes(&cluster, 0, store_at(&cluster, 2)), group_count(&cluster));
    test_cluster_isolate(&cluster, 2, false);
    test_cluster_run(&cluster, 2000);
    cr_expect_eq(count_votes(&cluster, 2, store_at(&cluster, 2)), group_count(&cluster));
    test_cluster_close(&cluster);
}

Test(shardhost_membership, running_store_with_a_placeholder_name_cannot_be_removed)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    const struct host *first = host_at(&cluster, 0);
    size_t leader = (size_t)(replica_leader_node(first->by_shard[first->total_shards])[1] - '0');
    uint64_t store = store_at(&cluster, (leader + 1) % TEST_CLUSTER_HOSTS);

    /* A join request would restore the real name. Let the initial requests expire, and then change
     * only the leader's copy of the registry. */
    test_cluster_run(&cluster, 3000);
    struct nk_store_record *record = (struct nk_store_record *)nk_cluster_registry_find(
        membership_registry(host_at(&cluster, leader)), store);
    char placeholder[NK_NODE_ID_BYTES_MAX + 1];
    nk_store_placeholder_name(store, placeholder);
    nk_store_placeholder_name(store, record->node_id);
    cr_expect_eq(remove_node(&cluster, placeholder), NK_CONFLICT);
    cr_expect_eq(membership_store_state(host_at(&cluster, leader), store), NK_STORE_ACTIVE);
    test_cluster_close(&cluster);
}

/* The leaders still hold leases when the request arrives, and still consider the follower
 * reachable. */
Test(shardhost_membership, removal_is_rejected_if_another_voter_has_just_failed)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 3000);
    test_cluster_gossip(&cluster);
    const struct host *first = host_at(&cluster, 0);
    struct host *leader =
        host_at(&cluster, first->by_shard[first->total_shards]->is_leader ? 0 : 1);
    size_t follower = leader == first ? 1 : 0;
    uint64_t store = nk_cluster_registry_find_node(membership_registry(leader), "n2")->store;
    struct removal_check check = {0};

    test_cluster_kill(&cluster, follower);
    test_cluster_run(&cluster, 10);
    uint32_t shard;
    do {
        cr_assert(
            removal_check_refresh(leader, &check, REMOVAL_CHECK_STORES_NOT_NEEDED, &store, 1));
        cr_assert_eq(removal_check_count_unconfirmed(&check, &shard), leader->shard_count);
        test_cluster_run(&cluster, 50);
    } while (!removal_check_timed_out(leader, &check));
    removal_check_deinit(&check);
    test_cluster_close(&cluster);
}

Test(shardhost_membership, concurrent_removals_do_not_restart_each_others_check)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    const struct host *first = host_at(&cluster, 0);
    size_t leader = (size_t)(replica_leader_node(first->by_shard[first->total_shards])[1] - '0');
    const char *const node_ids[] = {"n0", "n1"};
    enum nk_err results[] = {NK_WOULD_BLOCK, NK_WOULD_BLOCK};
    for (size_t attempt = 0; attempt < 60; attempt++) {
        size_t i = attempt % 2;
        if (results[i] == NK_WOULD_BLOCK) {
            char storage[256];
            struct nk_text reason;
            nk_text_init(&reason, storage, sizeof storage);
            results[i] =
                registry_leader_remove_node(host_at(&cluster, leader), node_ids[i], true, &reason);
        }
        test_cluster_run(&cluster, 50);
    }
    cr_expect_eq(results[0], NK_CONFLICT);
    cr_expect_eq(results[1], NK_CONFLICT);
    test_cluster_close(&cluster);
}

Test(shardhost_membership, restart_needs_neither_gossip_nor_the_system_shard)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_kill(&cluster, at);
    }
    cluster.gossip_is_down = true;
    test_cluster_start(&cluster, 1);
    cr_assert_not_null(membership_registry(host_at(&cluster, 1)));
    cr_expect_eq(membership_registry(host_at(&cluster, 1))->store_count, TEST_CLUSTER_HOSTS);
    test_cluster_close(&cluster);
}

Test(shardhost_membership, replaces_corrupt_registry_copy_from_a_peer)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    test_cluster_kill(&cluster, 1);
    sim_fs_flip_bits(cluster.hosts[1].fake.fs, NK_REGISTRY_FILE, 20, 1);
    test_cluster_start(&cluster, 1);
    cr_expect_null(membership_registry(host_at(&cluster, 1)));
    test_cluster_run(&cluster, 1500);
    struct nk_cluster_registry saved;
    cr_assert_eq(nk_registry_file_read(&cluster.hosts[1].fake.env.fs, &saved), NK_OK);
    cr_expect_eq(saved.version.index, membership_version(host_at(&cluster, 0)).index);
    nk_cluster_registry_deinit(&saved);
    test_cluster_close(&cluster);
}

Test(shardhost_membership, does_not_evict_an_offline_voter_that_gossip_has_forgotten)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    uint64_t absent = store_at(&cluster, 2);
    test_cluster_kill(&cluster, 2);
    for (size_t at = 0; at < 2; at++) {
        const struct nk_meta *meta = &cluster.hosts[at].fake.env.meta;
        test_cluster_kill(&cluster, at);
        cr_assert_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("stores")), NK_OK);
        test_cluster_start(&cluster, at);
        test_cluster_gossip_subset(&cluster.hosts[at], 2, "");
    }
    test_cluster_run(&cluster, 15000);
    cr_expect_eq(count_votes(&cluster, 0, absent), group_count(&cluster));
    test_cluster_close(&cluster);
}

Test(shardhost_membership, replaced_store_is_removed_after_the_new_store_joins)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    uint64_t old = store_at(&cluster, 2);
    test_cluster_kill(&cluster, 2);
    start_as_new_store(&cluster, 2);
    test_cluster_run(&cluster, 6000);
    cr_expect_eq(count_votes(&cluster, 0, store_at(&cluster, 2)), group_count(&cluster));
    cr_expect_eq(membership_store_state(host_at(&cluster, 1), old), NK_STORE_REMOVED);
    test_cluster_close(&cluster);
}

Test(shardhost_membership, keeps_lost_data_until_all_groups_are_replicated)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    uint64_t old = store_at(&cluster, 2);
    test_cluster_kill(&cluster, 2);
    start_as_new_store(&cluster, 2);
    cluster.disk_stalled[2] = true;
    test_cluster_run(&cluster, 15000);
    test_cluster_gossip(&cluster);
    cr_expect_eq(membership_store_state(host_at(&cluster, 2), old), NK_STORE_REPLACED);
    cluster.disk_stalled[2] = false;
    test_cluster_run(&cluster, 1);
    cr_expect(sim_fs_exists(cluster.hosts[2].fake.fs, "lost/1"));
    test_cluster_run(&cluster, 6000);
    test_cluster_gossip(&cluster);

    /* The deletion waits for a comparison of the new copies, and then for a release check. */
    test_cluster_run(&cluster, cluster.hosts[2].fake.config.raft.verify_interval_ms + 6000);
    cr_expect_not(sim_fs_exists(cluster.hosts[2].fake.fs, "lost/1"));
    test_cluster_close(&cluster);
}

/* A power failure has destroyed two of three logs, so the data in lost/ may be the last copy. */
Test(shardhost_membership, joins_wait_and_data_is_kept_while_the_system_shard_has_no_quorum)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    uint64_t old = store_at(&cluster, 1);
    test_cluster_kill(&cluster, 1);
    test_cluster_kill(&cluster, 2);
    start_as_new_store(&cluster, 1);
    start_as_new_store(&cluster, 2);
    test_cluster_run(&cluster, 15000);
    char memory[256];
    struct nk_text explanation;
    nk_text_init(&explanation, memory, sizeof memory);
    cr_expect_str_eq(membership_readiness(host_at(&cluster, 1), &explanation), "joining");
    cr_expect_eq(membership_store_state(host_at(&cluster, 0), old), NK_STORE_ACTIVE);
    cr_expect(sim_fs_exists(cluster.hosts[1].fake.fs, "lost/1"));
    test_cluster_close(&cluster);
}

Test(shardhost_membership, registry_overrides_the_configured_replication_factor)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    test_cluster_kill(&cluster, 1);
    cluster.hosts[1].fake.config.cluster.replication_factor = 1;
    test_cluster_start(&cluster, 1);
    cr_expect_eq(fake_env_metric(&cluster.hosts[1].fake, "shardhost_mismatched_settings"), 1);
    test_cluster_run(&cluster, 3000);
    cr_assert_gt(host_at(&cluster, 1)->totals.leader_count, 0);
    test_cluster_kill(&cluster, 2);
    start_as_new_store(&cluster, 2);
    test_cluster_run(&cluster, 6000);
    cr_expect_eq(count_votes(&cluster, 1, store_at(&cluster, 2)), group_count(&cluster));
    test_cluster_close(&cluster);
}

Test(shardhost_membership, removing_a_node_also_removes_a_store_that_never_joined)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    test_cluster_kill(&cluster, 2);
    test_cluster_isolate(&cluster, 2, true);
    start_as_new_store(&cluster, 2);
    uint64_t store = store_at(&cluster, 2);
    test_cluster_kill(&cluster, 2);
    test_cluster_gossip(&cluster);
    test_cluster_run(&cluster, 3000);
    cr_assert_eq(membership_store_state(host_at(&cluster, 0), store), NK_STORE_UNKNOWN);
    cr_expect_eq(remove_node(&cluster, "n2"), NK_OK);
    test_cluster_run(&cluster, 1000);
    cr_expect_eq(membership_store_state(host_at(&cluster, 1), store), NK_STORE_REMOVED);
    test_cluster_close(&cluster);
}

Test(shardhost_membership, removes_an_unjoined_store_that_the_leader_has_never_seen)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 2000);
    test_cluster_gossip(&cluster);
    test_cluster_isolate(&cluster, 2, true);
    const struct host *first = host_at(&cluster, 0);
    size_t follower = first->by_shard[first->total_shards]->is_leader ? 1 : 0;
    start_without_log(&cluster, 2);
    test_cluster_gossip_about(&cluster, follower, 2);
    test_cluster_run(&cluster, 100);
    test_cluster_gossip_about(&cluster, 2, follower);
    cr_assert_eq(membership_store_state(first, store_at(&cluster, 2)), NK_STORE_UNKNOWN);
    uint64_t store = store_at(&cluster, 2);
    test_cluster_kill(&cluster, 2);
    test_cluster_gossip(&cluster);
    test_cluster_run(&cluster, 600);
    cr_assert_not(host_at(&cluster, follower)->by_shard[first->total_shards]->is_leader);
    cr_expect_eq(remove_node(&cluster, "n2"), NK_OK);
    test_cluster_run(&cluster, 1000);
    cr_expect_eq(membership_store_state(host_at(&cluster, follower), store), NK_STORE_REMOVED);
    test_cluster_close(&cluster);
}

Test(shardhost_membership, node_is_removed_only_when_it_is_down_and_no_quorum_needs_it)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    uint64_t store = store_at(&cluster, 2);
    cr_expect_eq(remove_node(&cluster, "n2"), NK_CONFLICT, "the node is running");
    cr_expect_eq(remove_node(&cluster, "n7"), NK_CONFLICT, "the node does not exist");
    test_cluster_kill(&cluster, 1);
    test_cluster_kill(&cluster, 2);
    test_cluster_gossip(&cluster);
    test_cluster_run(&cluster, 2000);
    cr_expect_eq(remove_node(&cluster, "n2"), NK_CONFLICT, "the quorum needs the node");
    test_cluster_start(&cluster, 1);
    test_cluster_gossip(&cluster);
    test_cluster_run(&cluster, 3000);
    cr_expect_eq(remove_node(&cluster, "n2"), NK_OK);
    test_cluster_run(&cluster, 2000);
    cr_expect_eq(membership_store_state(host_at(&cluster, 1), store), NK_STORE_REMOVED);
    cr_expect_eq(count_votes(&cluster, 0, store), 0);
    cr_expect_eq(remove_node(&cluster, "n2"), NK_OK, "the request can be repeated");
    test_cluster_close(&cluster);
}

Test(shardhost_membership, decommission_must_leave_enough_nodes_for_the_replication_factor)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    cr_expect_eq(decommission_node(&cluster, "n2"), NK_CONFLICT);
    cr_expect_eq(membership_store_state(host_at(&cluster, 0), store_at(&cluster, 2)),
                 NK_STORE_ACTIVE);
    test_cluster_close(&cluster);
}

Test(shardhost_membership, decommissioning_store_remains_until_its_replicas_have_moved)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    uint64_t store = store_at(&cluster, 2);

    /* The API would reject this change, because no node can receive the replicas. */
    size_t leader = 0;
    while (registry_leader_check_current(host_at(&cluster, leader)) != NK_OK) {
        cr_assert_lt(++leader, TEST_CLUSTER_HOSTS);
    }
    struct nk_cluster_registry next;
    nk_cluster_registry_copy(membership_registry(host_at(&cluster, leader)), &next);
    next.stores[nk_cluster_registry_find_node(&next, "n2") - next.stores].state =
        NK_STORE_DECOMMISSIONING;
    registry_leader_propose(host_at(&cluster, leader), &next);
    for (size_t second = 0; second < 5; second++) {
        test_cluster_gossip(&cluster);
        test_cluster_run(&cluster, 1000);
    }
    cr_expect_eq(membership_store_state(host_at(&cluster, 0), store), NK_STORE_DECOMMISSIONING);
    cr_expect_eq(count_votes(&cluster, 0, store), group_count(&cluster));
    test_cluster_close(&cluster);
}

Test(shardhost_membership, leader_transfer_does_not_evict_a_voter_of_an_under_replicated_group)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    test_cluster_kill(&cluster, 2);
    test_cluster_gossip(&cluster);
    test_cluster_run(&cluster, 2000);
    cr_assert_eq(remove_node(&cluster, "n2"), NK_OK);
    test_cluster_run(&cluster, 3000);

    /* The new store joins through the leader of the system shard. The other host cannot reach the
     * new store, so its groups still have two replicas when the request arrives. */
    size_t at = host_at(&cluster, 0)->by_shard[group_count(&cluster) - 1]->is_leader ? 1 : 0;
    cluster.cut[at][2] = cluster.cut[2][at] = true;
    start_as_new_store(&cluster, 2);
    while (membership_store_state(host_at(&cluster, at), store_at(&cluster, 2)) !=
           NK_STORE_ACTIVE) {
        test_cluster_run(&cluster, 1);
    }
    uint32_t id = 0;
    while (!host_at(&cluster, at)->by_shard[id]->is_leader) {
        cr_assert_lt(++id, group_count(&cluster));
    }
    struct raft_configuration before =
        *raft_current_configuration(host_at(&cluster, at)->by_shard[id]->raft);
    cr_assert_eq(before.count, 2);

    Norikv__V1__ShardReplica leader = NORIKV__V1__SHARD_REPLICA__INIT;
    leader.node_id = (char *)"n2";
    leader.leader = true;
    Norikv__V1__ShardInfo request = NORIKV__V1__SHARD_INFO__INIT;
    request.replicas = (Norikv__V1__ShardReplica *[]){&leader};
    request.n_replicas = 1;
    cluster.hosts[at].shard = id;
    (void)test_host_send_message(&cluster.hosts[at],
                                 NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER, &request.base);
    test_cluster_run(&cluster, 100);
    test_cluster_isolate(&cluster, 2, false);
    test_cluster_run(&cluster, 15000);

    const struct raft_configuration *after =
        raft_current_configuration(host_at(&cluster, at)->by_shard[id]->raft);
    cr_assert_eq(after->count, 3);
    for (size_t i = 0; i < before.count; i++) {
        cr_expect_eq(after->members[i].id, before.members[i].id);
    }
    test_cluster_close(&cluster);
}
