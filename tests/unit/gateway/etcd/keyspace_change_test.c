/* Tests that the deletion and the replacement of a keyspace depend on the cluster version. */

#include <criterion/criterion.h>

#include "common/service/version.h"
#include "services/gateway/etcd/keyspace_change.h"
#include "tests/unit/gateway/etcd/rig.h"

static struct etcd_rig rig;
static enum nk_err result;

static void open_rig(uint32_t cluster_version)
{
    etcd_rig_open(&rig);
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    cr_assert_eq(nk_bus_open(&rig.fake.context, "gateway", &rig.bus, &reason), NK_OK);
    const struct nk_cluster_member self = {.node_id = "n1", .role = "gateway", .incarnation = 1};
    nk_gossip_client_open(nk_bus_context(rig.bus), &self, &rig.calls.gossip_client);
    fake_env_clear_sent(&rig.fake);
    const struct nk_cluster_member member = {
        .node_id = "n1", .role = "shardhost", .incarnation = 7, .cluster_version = cluster_version};
    union {
        const struct nk_cluster *borrowed;
        struct nk_cluster *writable;
    } cluster = {nk_gossip_client_cluster(rig.calls.gossip_client)};
    if (cluster_version != NK_VERSION_UNKNOWN) {
        cr_assert_eq(nk_cluster_put_member(cluster.writable, &member), NK_OK);
    }
}

static void record_result(struct keyspace_change *, struct etcd_error error)
{
    result = error.err;
}

/* Starts a change, and returns its result or the kind of its first request to the shard. */
static const char *first_step_of(enum keyspace_change_kind kind, uint32_t cluster_version)
{
    open_rig(cluster_version);
    struct gateway_request request = {.deadline_us = UINT64_MAX};
    struct keyspace_change change = {.calls = &rig.calls,
                                     .request = &request,
                                     .arena = &rig.arena,
                                     .kind = kind,
                                     .settings = NORIKV__V1__KEYSPACE_SETTINGS__INIT,
                                     .copy_id = 1,
                                     .copy = KEYSPACE_PB(COPY_OPTIONS__INIT),
                                     .done = record_result};
    change.settings.name = (char *)"shop";
    result = NK_OK;
    keyspace_change_start(&change);
    etcd_rig_settle(&rig);
    const char *step = rig.request_count == 0          ? nk_err_name(result)
                       : rig.requests[0].write != NULL ? "write"
                                                       : "read";
    keyspace_change_cancel(&change);
    etcd_rig_close(&rig);
    return step;
}

/* A write without the record would bypass the check for users, and lose the instance. */
Test(gateway_keyspace_change, nothing_is_written_while_the_cluster_version_is_unknown)
{
    static const enum keyspace_change_kind kinds[] = {KEYSPACE_CHANGE_DELETE,
                                                      KEYSPACE_CHANGE_PUBLISH};
    for (size_t i = 0; i < NK_COUNT_OF(kinds); i++) {
        cr_expect_str_eq(first_step_of(kinds[i], NK_VERSION_UNKNOWN), nk_err_name(NK_UNAVAILABLE));
        cr_expect_str_eq(first_step_of(kinds[i], 0x000c00), "write");
        cr_expect_str_eq(first_step_of(kinds[i], NK_VERSION_0_13), "read");
    }
}
