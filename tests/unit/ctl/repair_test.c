/* Tests how norikvctl describes the progress of repairs. */

#include <criterion/criterion.h>

#include "services/ctl/repair.h"

TestSuite(ctl_repair, .timeout = 60);

Test(ctl_repair, the_total_includes_the_shards_that_wait_for_a_replica)
{
    /* The node n1 has a replica of shard 0 and is receiving shard 1. Shard 2 is waiting, whereas
     * shard 3 has its second replica on another node. */
    Norikv__V1__ShardReplica replicas[3];
    char *node_ids[] = {(char *)"n0", (char *)"n1", (char *)"n2"};
    for (size_t i = 0; i < 3; i++) {
        norikv__v1__shard_replica__init(&replicas[i]);
        replicas[i].node_id = node_ids[i];
    }
    Norikv__V1__ShardReplica *with_n1[] = {&replicas[0], &replicas[1]};
    Norikv__V1__ShardReplica *with_n2[] = {&replicas[0], &replicas[2]};
    Norikv__V1__ShardInfo shards[4];
    Norikv__V1__ShardInfo *shard_list[4];
    for (size_t i = 0; i < 4; i++) {
        norikv__v1__shard_info__init(&shards[i]);
        shards[i].replicas = i < 2 ? with_n1 : with_n2;
        shards[i].n_replicas = i == 2 ? 1 : 2;
        shard_list[i] = &shards[i];
    }
    shards[1].copying = &node_ids[1];
    shards[1].n_copying = 1;
    Norikv__V1__ClusterNode node = NORIKV__V1__CLUSTER_NODE__INIT;
    node.id = node_ids[1];
    Norikv__V1__ClusterNode *node_list[] = {&node};
    Norikv__V1__ClusterView view = NORIKV__V1__CLUSTER_VIEW__INIT;
    view.nodes = node_list;
    view.n_nodes = 1;
    view.shards = shard_list;
    view.n_shards = 4;

    struct nk_buf text = {0};
    ctl_format_repairs(&view, "", &text);
    nk_buf_append_u8(&text, '\0');
    cr_expect_str_eq((const char *)text.data, "n1 is receiving replicas: 1 of 3 complete\n");
    nk_buf_deinit(&text);
}
