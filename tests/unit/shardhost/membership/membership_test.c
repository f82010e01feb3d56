/* The cluster registry in a cluster of three hosts: bootstrap, joins, replacement and removal. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/registry_file.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"
#include "services/shardhost/membership/cluster_version.h"

#include "tests/unit/shardhost/trio.h"

TestSuite(shardhost_membership, .timeout = 60);

static struct host *host_at(struct trio *trio, size_t at)
{
    return trio->hosts[at].role;
}

static uint64_t store_at(struct trio *trio, size_t at)
{
    return host_at(trio, at)->identity.store;
}

/* Returns the number of groups, including the system shard, that list the store as a voter. */
static size_t count_votes(struct trio *trio, size_t at, uint64_t store)
{
    const struct host *host = host_at(trio, at);
    size_t count = 0;
    for (uint32_t id = 0; id < host->shard_count; id++) {
        const struct raft_configuration *members =
            host->by_id[id] != NULL ? raft_current_configuration(host->by_id[id]->raft) : NULL;
        for (size_t i = 0; members != NULL && i < members->count; i++) {
            count += members->members[i].store == store && members->members[i].after == RAFT_VOTER;
        }
    }
    return count;
}

static size_t group_count(struct trio *trio)
{
    return host_at(trio, 0)->shard_count;
}

static void delete_log(struct trio *trio, size_t at)
{
    const struct fake_env *fake = &trio->hosts[at].fake;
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

/* Restarts a killed host without its log, so that it sets its data aside and becomes a new
 * store. */
static void start_without_log(struct trio *trio, size_t at)
{
    const char *reason;
    delete_log(trio, at);
    cr_assert_eq(hosting_try_start(&trio->hosts[at], &reason), NK_CORRUPT, "%s", reason);
    trio_start(trio, at);
}

/* Restarts a killed host as a new store, which gossip then reports to the running hosts. */
static void start_as_new_store(struct trio *trio, size_t at)
{
    start_without_log(trio, at);
    trio_gossip(trio);
}

/* Repeats the request at the node that the response names, as a gateway does. */
static enum nk_err remove_node(struct trio *trio, const char *node_id)
{
    Norikv__V1__RemoveNodeRequest request = NORIKV__V1__REMOVE_NODE_REQUEST__INIT;
    request.node_id = (char *)node_id;
    size_t at = 0;
    for (size_t attempt = 0; attempt < 30; attempt++) {
        uint64_t id = hosting_send_message(
            &trio->hosts[at], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_REMOVE_NODE, &request.base);
        trio_run(trio, 100);
        const Norikv__Internal__V1__ShardReply *reply = hosting_reply(&trio->hosts[at], id);
        if (reply->err != NK_NOT_LEADER) {
            return (enum nk_err)reply->err;
        }
        at = reply->leader_node[0] != '\0' ? (size_t)(reply->leader_node[1] - '0') : at;
    }
    return NK_TIMEOUT;
}

Test(shardhost_membership, every_group_forms_at_bootstrap_without_a_request)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    size_t leaders = 0;
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        cr_expect_eq(count_votes(&trio, at, store_at(&trio, at)), group_count(&trio));
        cr_expect_eq(membership_store_state(host_at(&trio, 0), store_at(&trio, at)),
                     NK_STORE_ACTIVE);
        cr_expect_eq(nk_member_self(host_at(&trio, at)->member)->cluster_version,
                     cluster_version_of_build());
        leaders += host_at(&trio, at)->totals.leader_count;
    }
    cr_expect_eq(leaders, host_at(&trio, 0)->total_shards);
    trio_close(&trio);
}

Test(shardhost_membership, unreachable_initial_member_remains_a_voter)
{
    struct trio trio;
    trio_found(&trio);
    trio_cut_off(&trio, 2, true);
    trio_run(&trio, 2000);
    cr_expect_null(membership_registry(host_at(&trio, 2)));
    cr_expect_eq(count_votes(&trio, 0, store_at(&trio, 2)), group_count(&trio));
    trio_cut_off(&trio, 2, false);
    trio_run(&trio, 2000);
    cr_expect_eq(count_votes(&trio, 2, store_at(&trio, 2)), group_count(&trio));
    trio_close(&trio);
}

Test(shardhost_membership, a_restart_needs_neither_gossip_nor_the_system_shard)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        trio_kill(&trio, at);
    }
    trio.gossip_is_down = true;
    trio_start(&trio, 1);
    cr_assert_not_null(membership_registry(host_at(&trio, 1)));
    cr_expect_eq(membership_registry(host_at(&trio, 1))->store_count, TRIO_HOSTS);
    trio_close(&trio);
}

Test(shardhost_membership, replaces_corrupt_registry_copy_from_a_peer)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    trio_kill(&trio, 1);
    sim_fs_flip(trio.hosts[1].fake.fs, REGISTRY_FILE, 20, 1);
    trio_start(&trio, 1);
    cr_expect_null(membership_registry(host_at(&trio, 1)));
    trio_run(&trio, 1500);
    struct nk_cluster_registry saved;
    cr_assert_eq(registry_file_read(&trio.hosts[1].fake.env.fs, &saved), NK_OK);
    cr_expect_eq(saved.version.index, membership_version(host_at(&trio, 0)).index);
    nk_cluster_registry_deinit(&saved);
    trio_close(&trio);
}

Test(shardhost_membership, a_voter_that_is_down_and_forgotten_by_gossip_is_not_evicted)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    uint64_t absent = store_at(&trio, 2);
    trio_kill(&trio, 2);
    for (size_t at = 0; at < 2; at++) {
        const struct nk_meta *meta = &trio.hosts[at].fake.env.meta;
        trio_kill(&trio, at);
        cr_assert_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("stores")), NK_OK);
        trio_start(&trio, at);
        trio_tell(&trio.hosts[at], 2, "");
    }
    trio_run(&trio, 15000);
    cr_expect_eq(count_votes(&trio, 0, absent), group_count(&trio));
    trio_close(&trio);
}

Test(shardhost_membership, a_new_store_takes_over_and_the_old_one_is_then_removed)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    uint64_t old = store_at(&trio, 2);
    trio_kill(&trio, 2);
    start_as_new_store(&trio, 2);
    trio_run(&trio, 6000);
    cr_expect_eq(count_votes(&trio, 0, store_at(&trio, 2)), group_count(&trio));
    cr_expect_eq(membership_store_state(host_at(&trio, 1), old), NK_STORE_REMOVED);
    trio_close(&trio);
}

Test(shardhost_membership, keeps_lost_data_until_all_groups_are_replicated)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    uint64_t old = store_at(&trio, 2);
    trio_kill(&trio, 2);
    start_as_new_store(&trio, 2);
    trio.disk_hangs[2] = true;
    trio_run(&trio, 15000);
    trio_gossip(&trio);
    cr_expect_eq(membership_store_state(host_at(&trio, 2), old), NK_STORE_REPLACED);
    trio.disk_hangs[2] = false;
    trio_run(&trio, 1);
    cr_expect(sim_fs_exists(trio.hosts[2].fake.fs, "lost/1"));
    trio_run(&trio, 6000);
    trio_gossip(&trio);
    trio_run(&trio, 2000);
    cr_expect_not(sim_fs_exists(trio.hosts[2].fake.fs, "lost/1"));
    trio_close(&trio);
}

/* A power failure has destroyed two of three logs, so the data in lost/ may be the last copy. */
Test(shardhost_membership, joins_wait_and_data_is_kept_while_the_system_shard_has_no_quorum)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    uint64_t old = store_at(&trio, 1);
    trio_kill(&trio, 1);
    trio_kill(&trio, 2);
    start_as_new_store(&trio, 1);
    start_as_new_store(&trio, 2);
    trio_run(&trio, 15000);
    char memory[256];
    struct nk_text explanation;
    nk_text_init(&explanation, memory, sizeof memory);
    cr_expect_str_eq(membership_readiness(host_at(&trio, 1), &explanation), "joining");
    cr_expect_eq(membership_store_state(host_at(&trio, 0), old), NK_STORE_ACTIVE);
    cr_expect(sim_fs_exists(trio.hosts[1].fake.fs, "lost/1"));
    trio_close(&trio);
}

Test(shardhost_membership, the_clusters_replication_factor_overrides_the_configured_one)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    trio_kill(&trio, 1);
    trio.hosts[1].fake.config.cluster.replication_factor = 1;
    trio_start(&trio, 1);
    cr_expect_eq(fake_env_metric(&trio.hosts[1].fake, "shardhost_mismatched_settings"), 1);
    trio_run(&trio, 3000);
    cr_assert_gt(host_at(&trio, 1)->totals.leader_count, 0);
    trio_kill(&trio, 2);
    start_as_new_store(&trio, 2);
    trio_run(&trio, 6000);
    cr_expect_eq(count_votes(&trio, 1, store_at(&trio, 2)), group_count(&trio));
    trio_close(&trio);
}

Test(shardhost_membership, removing_a_node_also_removes_a_store_that_never_joined)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    trio_kill(&trio, 2);
    trio_cut_off(&trio, 2, true);
    start_as_new_store(&trio, 2);
    uint64_t store = store_at(&trio, 2);
    trio_kill(&trio, 2);
    trio_gossip(&trio);
    trio_run(&trio, 3000);
    cr_assert_eq(membership_store_state(host_at(&trio, 0), store), NK_STORE_UNKNOWN);
    cr_expect_eq(remove_node(&trio, "n2"), NK_OK);
    trio_run(&trio, 1000);
    cr_expect_eq(membership_store_state(host_at(&trio, 1), store), NK_STORE_REMOVED);
    trio_close(&trio);
}

Test(shardhost_membership, removes_an_unjoined_store_that_the_leader_has_never_seen)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    trio_kill(&trio, 2);
    trio_run(&trio, 2000);
    trio_gossip(&trio);
    trio_cut_off(&trio, 2, true);
    const struct host *first = host_at(&trio, 0);
    size_t follower = first->by_id[first->total_shards]->leads ? 1 : 0;
    start_without_log(&trio, 2);
    trio_gossip_about(&trio, follower, 2);
    trio_run(&trio, 100);
    trio_gossip_about(&trio, 2, follower);
    cr_assert_eq(membership_store_state(first, store_at(&trio, 2)), NK_STORE_UNKNOWN);
    uint64_t store = store_at(&trio, 2);
    trio_kill(&trio, 2);
    trio_gossip(&trio);
    trio_run(&trio, 600);
    cr_assert_not(host_at(&trio, follower)->by_id[first->total_shards]->leads);
    cr_expect_eq(remove_node(&trio, "n2"), NK_OK);
    trio_run(&trio, 1000);
    cr_expect_eq(membership_store_state(host_at(&trio, follower), store), NK_STORE_REMOVED);
    trio_close(&trio);
}

Test(shardhost_membership, a_node_is_removed_only_when_it_is_down_and_no_quorum_needs_it)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    uint64_t store = store_at(&trio, 2);
    cr_expect_eq(remove_node(&trio, "n2"), NK_CONFLICT, "it is running");
    cr_expect_eq(remove_node(&trio, "n7"), NK_CONFLICT, "it does not exist");
    trio_kill(&trio, 1);
    trio_kill(&trio, 2);
    trio_gossip(&trio);
    trio_run(&trio, 2000);
    cr_expect_eq(remove_node(&trio, "n2"), NK_CONFLICT, "the quorum needs it");
    trio_start(&trio, 1);
    trio_gossip(&trio);
    trio_run(&trio, 3000);
    cr_expect_eq(remove_node(&trio, "n2"), NK_OK);
    trio_run(&trio, 2000);
    cr_expect_eq(membership_store_state(host_at(&trio, 1), store), NK_STORE_REMOVED);
    cr_expect_eq(count_votes(&trio, 0, store), 0);
    cr_expect_eq(remove_node(&trio, "n2"), NK_OK, "the request can be repeated");
    trio_close(&trio);
}

Test(shardhost_membership, a_leader_transfer_does_not_evict_a_voter_of_an_under_replicated_group)
{
    struct trio trio;
    trio_open_bootstrapped(&trio);
    trio_kill(&trio, 2);
    trio_gossip(&trio);
    trio_run(&trio, 2000);
    cr_assert_eq(remove_node(&trio, "n2"), NK_OK);
    trio_run(&trio, 3000);

    /* The new store joins through the leader of the system shard. The other host cannot reach the
     * new store, so its groups still have two replicas when the request arrives. */
    size_t at = host_at(&trio, 0)->by_id[group_count(&trio) - 1]->leads ? 1 : 0;
    trio.cut[at][2] = trio.cut[2][at] = true;
    start_as_new_store(&trio, 2);
    while (membership_store_state(host_at(&trio, at), store_at(&trio, 2)) != NK_STORE_ACTIVE) {
        trio_run(&trio, 1);
    }
    uint32_t id = 0;
    while (!host_at(&trio, at)->by_id[id]->leads) {
        cr_assert_lt(++id, group_count(&trio));
    }
    struct raft_configuration before =
        *raft_current_configuration(host_at(&trio, at)->by_id[id]->raft);
    cr_assert_eq(before.count, 2);

    Norikv__V1__ShardReplica leader = NORIKV__V1__SHARD_REPLICA__INIT;
    leader.node_id = (char *)"n2";
    leader.leader = true;
    Norikv__V1__ShardInfo request = NORIKV__V1__SHARD_INFO__INIT;
    request.replicas = (Norikv__V1__ShardReplica *[]){&leader};
    request.n_replicas = 1;
    trio.hosts[at].shard = id;
    (void)hosting_send_message(&trio.hosts[at], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER,
                               &request.base);
    trio_run(&trio, 100);
    trio_cut_off(&trio, 2, false);
    trio_run(&trio, 15000);

    const struct raft_configuration *after =
        raft_current_configuration(host_at(&trio, at)->by_id[id]->raft);
    cr_assert_eq(after->count, 3);
    for (size_t i = 0; i < before.count; i++) {
        cr_expect_eq(after->members[i].id, before.members[i].id);
    }
    trio_close(&trio);
}
