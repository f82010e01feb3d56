/* Tests the conversion and validation of member and shard messages. */

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/units.h"

#include "update_builder.h"

TestSuite(cluster_wire, .timeout = 10);

#define LONG_NAME_64 "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"

Test(cluster_wire, validates_node_ids)
{
    static const struct {
        const char *node_id;
        bool valid;
    } cases[] = {
        {"a", true},          {"Node-1_x.Z", true}, {LONG_NAME_64, true}, {LONG_NAME_64 "a", false},
        {"", false},          {"a b", false},       {"a/b", false},       {"a\n", false},
        {"n\xc3\xb6", false}, {"a:1", false},       {"\"", false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(nk_cluster_node_id_valid(cases[i].node_id), cases[i].valid, "case %zu", i);
    }
}

Test(cluster_wire, validates_role_names)
{
    static const struct {
        const char *role;
        bool valid;
    } cases[] = {
        {"a", true},
        {"shardhost", true},
        {"abcdefghijklmno", true},
        {"abcdefghijklmnop", false},
        {"", false},
        {"Gateway", false},
        {"a1", false},
        {"a/b", false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(nk_cluster_role_valid(cases[i].role), cases[i].valid, "case %zu", i);
    }
}

static struct nk_cluster_member valid_member(void)
{
    struct nk_cluster_member member = {
        .node_id = "n1",
        .role = "gateway",
        .incarnation = 77,
        .bus_address = "ipc://run/gateway.bus",
        .rpc_address = "127.0.0.1:7447",
        .http_address = "[::1]:8080",
        .state = NK_MEMBER_SUSPECT,
        .total_shards = NK_SHARDS_MAX,
        .cluster_id = {1, 2, 3},
        .removed_stores = {17, 18},
        .removed_count = 2,
    };
    return member;
}

Test(cluster_wire, round_trips_a_member)
{
    struct nk_cluster_member members[] = {valid_member(), valid_member()};
    members[1].cluster_id[0] = members[1].cluster_id[1] = members[1].cluster_id[2] = 0;
    members[1].rpc_address[0] = '\0';
    memset(members[1].rpc_address, 0, sizeof members[1].rpc_address);
    for (size_t i = 0; i < NK_COUNT_OF(members); i++) {
        Norikv__Internal__V1__Member message;
        nk_cluster_member_write(&members[i], &message);
        cr_expect_eq(message.cluster_id.len, i == 0 ? 16 : 0, "case %zu", i);
        struct nk_cluster_member decoded;
        memset(&decoded, 0xff, sizeof decoded);
        cr_assert_eq(nk_cluster_member_read(&message, &decoded), NK_OK, "case %zu", i);
        cr_expect_eq(memcmp(&decoded, &members[i], sizeof decoded), 0, "case %zu", i);
    }
}

/* Makes one field of a valid member invalid. */
static void corrupt_member(Norikv__Internal__V1__Member *message, size_t how, char *long_text)
{
    static uint8_t id[17];
    switch (how) {
    case 0:
        message->node_id = (char *)"";
        break;
    case 1:
        message->role = (char *)"no role";
        break;
    case 2:
        message->incarnation = 0;
        break;
    case 3:
        message->bus_address = (char *)"tcp://a\nb";
        break;
    case 4:
        message->rpc_address = (char *)"a\x7f";
        break;
    case 5:
        message->http_address = long_text;
        break;
    case 6:
        message->state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_NONE;
        break;
    case 7:
        message->state = (Norikv__Internal__V1__MemberState)4;
        break;
    case 8:
        message->total_shards = NK_SHARDS_MAX + 1;
        break;
    case 9:
        message->cluster_id = (ProtobufCBinaryData){15, id};
        break;
    case 10:
        message->cluster_id = (ProtobufCBinaryData){17, id};
        break;
    case 11:
        message->n_removed_stores = NK_CLUSTER_REMOVED_MAX + 1;
        break;
    default:
        cr_assert_fail();
    }
}

Test(cluster_wire, rejects_a_member_with_an_invalid_field)
{
    char long_text[NK_ADDRESS_BYTES_MAX + 2];
    memset(long_text, 'a', sizeof long_text);
    long_text[NK_ADDRESS_BYTES_MAX + 1] = '\0';
    struct nk_cluster_member member = valid_member();
    for (size_t i = 0; i <= 11; i++) {
        Norikv__Internal__V1__Member message;
        nk_cluster_member_write(&member, &message);
        corrupt_member(&message, i, long_text);
        struct nk_cluster_member out;
        cr_expect_eq(nk_cluster_member_read(&message, &out), NK_INVALID, "case %zu", i);
    }

    /* An address of the maximum length is accepted. */
    long_text[NK_ADDRESS_BYTES_MAX] = '\0';
    Norikv__Internal__V1__Member message;
    nk_cluster_member_write(&member, &message);
    corrupt_member(&message, 5, long_text);
    struct nk_cluster_member out;
    cr_expect_eq(nk_cluster_member_read(&message, &out), NK_OK);
}

Test(cluster_wire, round_trips_a_shard)
{
    struct nk_cluster_shard shard = {
        .shard = NK_SHARDS_MAX - 1,
        .term = UINT64_MAX,
        .leader_node = "n2",
        .replica_nodes = {"n1", "n2", "n3", "n4", "n5", "n6", "n7"},
        .replica_count = NK_CLUSTER_REPLICAS_MAX,
    };
    char *replicas[NK_CLUSTER_REPLICAS_MAX];
    Norikv__Internal__V1__ShardState message;
    nk_cluster_shard_write(&shard, replicas, &message);
    struct nk_cluster_shard decoded;
    memset(&decoded, 0xff, sizeof decoded);
    cr_assert_eq(nk_cluster_shard_read(&message, &decoded), NK_OK);
    cr_expect_eq(memcmp(&decoded, &shard, sizeof decoded), 0);
}

Test(cluster_wire, rejects_a_shard_with_an_invalid_field)
{
    static const char *const replicas[] = {"n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8"};
    static const char *const wrong_replicas[] = {"n1", ""};
    static const struct {
        uint32_t shard;
        const char *leader;
        const char *const *replicas;
        size_t replica_count;
        enum nk_err err;
    } cases[] = {
        {0, "", replicas, 7, NK_OK},
        {0, "n1", NULL, 0, NK_OK},
        {NK_SHARDS_MAX, "n1", replicas, 1, NK_INVALID},
        {UINT32_MAX, "n1", replicas, 1, NK_INVALID},
        {0, "n 1", replicas, 1, NK_INVALID},
        {0, "n1", replicas, 8, NK_INVALID},
        {0, "n1", wrong_replicas, 2, NK_INVALID},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        Norikv__Internal__V1__ShardState message = NORIKV__INTERNAL__V1__SHARD_STATE__INIT;
        message.shard = cases[i].shard;
        message.leader_node = (char *)(uintptr_t)cases[i].leader;
        message.replica_nodes = (char **)(uintptr_t)cases[i].replicas;
        message.n_replica_nodes = cases[i].replica_count;
        struct nk_cluster_shard out;
        cr_expect_eq(nk_cluster_shard_read(&message, &out), cases[i].err, "case %zu", i);
    }
}
