/* The first use of a shard: which stores get its replicas, and what late answers do. */

#include <criterion/criterion.h>

#include "services/shardhost/replicas.h"
#include "services/shardhost/shardhost.h"

#include "trio.h"

TestSuite(shardhost_assignments, .timeout = 60);

#define UNUSED_SHARD ((uint32_t)5)

static const struct shard *unused_shard(const struct trio *trio)
{
    const struct host *host = trio->hosts[0].role;
    return host->by_id[UNUSED_SHARD];
}

/* The `nth` question of host 0 to the leader of the system shard, from 0. */
static const Norikv__Internal__V1__ShardRequest *question(struct trio *trio, size_t nth,
                                                          nk_peer *out_leader)
{
    struct fake_env *fake = &trio->hosts[0].fake;
    for (size_t i = 0; i < fake->frame_count; i++) {
        if (fake->frames[i].type == NK_FRAME_SHARD_REQUESTS && nth-- == 0) {
            const Norikv__Internal__V1__ShardRequests *batch =
                (const Norikv__Internal__V1__ShardRequests *)fake_env_message(fake,
                                                                              &fake->frames[i]);
            *out_leader = fake->frames[i].to;
            return batch->requests[0];
        }
    }
    cr_assert_fail("it has not asked so often");
    return NULL;
}

Test(shardhost_assignments, a_store_that_gossip_does_not_name_yet_gets_a_replica)
{
    struct trio trio;
    trio_open(&trio);
    trio_tell(&trio.hosts[0], 2, "n1");
    trio.hosts[0].shard = UNUSED_SHARD;
    (void)hosting_send_put(&trio.hosts[0], "a", "1");
    trio_run(&trio, 5);
    nk_peer leader;
    const Norikv__Internal__V1__ShardRequest *asked = question(&trio, 0, &leader);
    const Norikv__V1__PutRequest *put = (const Norikv__V1__PutRequest *)nk_unpack(
        &norikv__v1__put_request__descriptor, nk_bytes_of(asked->request.data, asked->request.len),
        &trio.hosts[0].fake.unpacked);
    cr_assert_not_null(put);
    struct raft_configuration first;
    cr_assert(raft_configuration_decode(nk_bytes_of(put->value.data, put->value.len), &first));
    cr_expect_eq(first.count, 3);
    for (size_t i = 0; i < first.count; i++) {
        cr_expect_eq(first.members[i].after, RAFT_VOTER);
    }
    trio_close(&trio);
}

static void lead_the_system_shard(struct trio *trio)
{
    struct host *host = trio->hosts[0].role;
    struct raft_configuration first = *raft_current_configuration(host->by_id[HOSTING_SHARD]->raft);
    struct shard *system;
    cr_assert_eq(replicas_create(host, host->total_shards, 1, &first, &system), NK_OK);
    shard_campaign(system);
    trio_run(trio, 50);
    cr_assert(system->leads);
    trio->hosts[0].shard = UNUSED_SHARD;
}

Test(shardhost_assignments, a_shard_begins_without_gossip)
{
    struct trio trio;
    trio_open(&trio);
    lead_the_system_shard(&trio);
    trio_tell(&trio.hosts[0], 1, "");
    cr_expect_eq(trio_put(&trio, 0, "a", "1"), NK_OK);
    cr_expect_eq(raft_current_configuration(unused_shard(&trio)->raft)->count, 3);
    trio_close(&trio);
}

/* Else the put would be acknowledged by one disk. */
Test(shardhost_assignments, a_shard_does_not_begin_on_a_node_that_is_cut_off)
{
    struct trio trio;
    trio_open(&trio);
    lead_the_system_shard(&trio);
    trio_tell(&trio.hosts[0], 1, "");
    trio_cut_off(&trio, 0, true);
    uint64_t put = hosting_send_put(&trio.hosts[0], "a", "1");
    trio_run(&trio, 2000);
    cr_expect(hosting_reply(&trio.hosts[0], put) == NULL ||
              hosting_err(&trio.hosts[0], put) != NK_OK);
    cr_expect_null(unused_shard(&trio));
    trio_close(&trio);
}

Test(shardhost_assignments, a_late_answer_counts)
{
    struct trio trio;
    trio_open(&trio);
    trio_tell(&trio.hosts[0], 3, "n1");
    trio.hosts[0].shard = UNUSED_SHARD;
    (void)hosting_send_put(&trio.hosts[0], "a", "1");
    trio_run(&trio, 600);
    nk_peer leader;
    (void)question(&trio, 1, &leader); /* it has asked again */
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    Norikv__Internal__V1__ShardReply *list[] = {&reply};
    Norikv__Internal__V1__ShardReplies batch = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    reply.id = question(&trio, 0, &leader)->id;
    batch.replies = list;
    batch.n_replies = 1;
    cr_expect_null(unused_shard(&trio));
    fake_env_deliver(&shardhost_role_ops, trio.hosts[0].role, leader, NK_FRAME_SHARD_REPLIES,
                     &batch.base);
    trio_run(&trio, 5);
    cr_expect_not_null(unused_shard(&trio));
    size_t links = fake_env_link_count(&trio.hosts[0].fake);
    trio_run(&trio, 12000);
    cr_expect_eq(fake_env_link_count(&trio.hosts[0].fake), links - 1, "the idle link is closed");
    trio_close(&trio);
}

/* The first question opens the link, which is not connected at once. */
Test(shardhost_assignments, a_question_that_could_not_leave_is_repeated_soon)
{
    struct trio trio;
    trio_open(&trio);
    trio_tell(&trio.hosts[0], 3, "n1");
    trio.hosts[0].shard = UNUSED_SHARD;
    (void)hosting_send_put(&trio.hosts[0], "a", "1");
    fake_env_fail_from(&trio.hosts[0].fake, FAKE_ENV_NET_SEND, 1, NK_UNAVAILABLE);
    trio_run(&trio, 3);
    fake_env_mend(&trio.hosts[0].fake, FAKE_ENV_NET_SEND);
    trio_run(&trio, 10);
    nk_peer leader;
    (void)question(&trio, 0, &leader);
    trio_close(&trio);
}

Test(shardhost_assignments, a_new_leader_of_the_system_shard_is_asked_at_once)
{
    struct trio trio;
    trio_open(&trio);
    trio_tell(&trio.hosts[0], 3, "n1");
    trio.hosts[0].shard = UNUSED_SHARD;
    (void)hosting_send_put(&trio.hosts[0], "a", "1");
    trio_run(&trio, 5);
    trio_tell(&trio.hosts[0], 3, "n2");
    trio_run(&trio, 5);
    nk_peer leader;
    (void)question(&trio, 1, &leader);
    cr_expect_str_eq(fake_env_address(&trio.hosts[0].fake, leader), "fake://host2");
    trio_close(&trio);
}
