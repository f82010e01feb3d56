/* Tests that `norikvctl status` remains readable with 50 nodes in three zones. The gRPC and HTTP
 * clients are replaced with stubs, which use the gateway's code to list the problems. */

#include <criterion/criterion.h>
#include <criterion/redirect.h>
#include <stdio.h>

#include "common/base/units.h"
#include "common/service/node_condition.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/ctl/client/http.h"
#include "services/ctl/view.h"
#include "services/gateway/health/problems.h"

#define NODE_COUNT 50

static struct node {
    char id[8];
    Norikv__V1__ClusterNode view;
    Norikv__V1__PlacementNode placement;

    /* The fields of /health. A node that is not reporting has no details. */
    bool reporting;
    uint32_t links_down;
    uint32_t not_following;
    const char *degraded_reason;
    bool disk_full;

    /* Set if the node is receiving a replica of a shard. */
    bool receiving;
} nodes[NODE_COUNT];

static bool rejects_get_problems;

static const char *health_status = "degraded";

/* Additional members of the /health object, each followed by a comma. */
static const char *health_members = "";
static char output[16 * NK_KIB];

static void init_nodes(void)
{
    static const char *const zones[] = {"a", "b", "c"};
    cr_redirect_stdout();
    for (size_t i = 0; i < NODE_COUNT; i++) {
        struct node *node = &nodes[i];
        *node = (struct node){.reporting = true, .degraded_reason = ""};
        (void)snprintf(node->id, sizeof node->id, "n%zu", i);
        norikv__v1__cluster_node__init(&node->view);
        norikv__v1__placement_node__init(&node->placement);
        node->view.id = node->placement.node_id = node->id;
        node->view.addr = (char *)"host:7000";
        node->view.role = (char *)"follower";
        node->placement.zone = (char *)zones[i % 3];
    }
}

TestSuite(ctl_status, .timeout = 60, .init = init_nodes);

static ProtobufCMessage *build_view(void)
{
    static Norikv__V1__ClusterView view = NORIKV__V1__CLUSTER_VIEW__INIT;
    static Norikv__V1__ClusterNode *node_list[NODE_COUNT];
    static Norikv__V1__ShardInfo shards[NODE_COUNT];
    static Norikv__V1__ShardInfo *shard_list[NODE_COUNT];
    for (size_t i = 0; i < NODE_COUNT; i++) {
        node_list[i] = &nodes[i].view;
        norikv__v1__shard_info__init(&shards[i]);
        shards[i].copying = &nodes[i].view.id;
        shards[i].n_copying = nodes[i].receiving;
        shard_list[i] = &shards[i];
    }
    view.nodes = node_list;
    view.shards = shard_list;
    view.n_nodes = view.n_shards = NODE_COUNT;
    return &view.base;
}

static void find_problems(Norikv__V1__GetProblemsResponse *response)
{
    static struct nk_health_node health_nodes[NODE_COUNT];
    static struct nk_store_record stores[NODE_COUNT];
    static struct store_health store_states[NODE_COUNT];
    static bool none[NODE_COUNT];
    static struct nk_problem_list list;
    for (size_t i = 0; i < NODE_COUNT; i++) {
        struct nk_health_node *node = &health_nodes[i];
        *node = (struct nk_health_node){
            .registered = true,
            .reporting = nodes[i].reporting,
            .links_down = nodes[i].links_down,
            .replicas_not_following = nodes[i].not_following,
            .conditions = nodes[i].disk_full ? NK_CONDITION(DISK_FULL) : 0,
        };
        stores[i] = (struct nk_store_record){.store = i + 1, .state = NK_STORE_ACTIVE};
        store_states[i].reporting = nodes[i].reporting;
        memcpy(node->id, nodes[i].id, sizeof nodes[i].id);
        memcpy(stores[i].node_id, nodes[i].id, sizeof nodes[i].id);
        (void)snprintf(stores[i].zone, sizeof stores[i].zone, "%s", nodes[i].placement.zone);
        (void)snprintf(node->degraded_reason, sizeof node->degraded_reason, "%s",
                       nodes[i].degraded_reason);
    }
    struct shard_health healthy = {.replication = SHARD_REPLICATION_HEALTHY};
    struct nk_reported_shard shard = {0};
    const struct problem_facts facts = {
        .reports = &(struct nk_health_reports){.shards = &shard,
                                               .registry.stores = stores,
                                               .registry.store_count = NODE_COUNT},
        .health = &(struct cluster_health){.shards = &healthy, .stores = store_states},
        .unavailable = none,
        .nodes = health_nodes,
        .suspected = none,
        .node_count = NODE_COUNT,
        .not_ready_reason = "",
        .has_gossip = true,
        .placement = response->placement,
        .backup = response->backup,
    };
    nk_problem_list_init(&list);
    problems_find(&facts, &list);
    response->problems = list.items;
    response->n_problems = list.count;
}

enum client_result client_call(const struct client *client, const struct client_method *method,
                               const ProtobufCMessage *, ProtobufCMessage **out_response,
                               struct nk_text *reason)
{
    static Norikv__V1__GetProblemsResponse response = NORIKV__V1__GET_PROBLEMS_RESPONSE__INIT;
    static Norikv__V1__BackupStatus backup = NORIKV__V1__BACKUP_STATUS__INIT;
    static Norikv__V1__Placement placement = NORIKV__V1__PLACEMENT__INIT;
    static Norikv__V1__PlacementNode *list[NODE_COUNT];
    client_current_node(client)->http_port = 8080;
    if (method->response != response.base.descriptor) {
        *out_response = build_view();
        return CLIENT_OK;
    }
    if (rejects_get_problems) {
        nk_text_add(reason, "permission denied");
        return CLIENT_REJECTED;
    }
    for (size_t i = 0; i < NODE_COUNT; i++) {
        list[i] = &nodes[i].placement;
    }
    placement.nodes = list;
    placement.n_nodes = NODE_COUNT;
    response.placement = &placement;
    response.backup = &backup;
    find_problems(&response);
    *out_response = &response.base;
    return CLIENT_OK;
}

uint64_t client_attempt_timeout_ms(const struct client *, uint64_t remaining_ms)
{
    return remaining_ms;
}

unsigned http_get(const struct nk_config_address *, const char *, const struct credential_files *,
                  uint64_t, struct nk_buf *out, struct nk_text *)
{
    nk_buf_printf(out, "{%s\"status\":\"%s\",\"total_shards\":1024,\"nodes\":[", health_members,
                  health_status);
    for (size_t i = 0; i < NODE_COUNT; i++) {
        const struct node *node = &nodes[i];
        nk_buf_printf(out,
                      "%s{\"id\":\"%s\",\"reporting\":%s,\"links_down\":%u,\"conditions\":[%s],"
                      "\"replicas_not_following\":%u,\"degraded_reason\":\"%s\"}",
                      i > 0 ? "," : "", node->id,
                      node->reporting ? "true,\"sync_us\":900" : "false", node->links_down,
                      node->disk_full ? "\"disk-full\"" : "", node->not_following,
                      node->degraded_reason);
    }
    nk_buf_append_string(out, "]}");
    return 200;
}

enum ctl_exit ctl_fail(const char *command, const char *message)
{
    cr_assert_fail("norikvctl %s failed: %s", command, message);
    return CTL_BAD;
}

/* Runs the command, stores its output, and checks the number of lines. Returns its exit status. */
static enum ctl_exit run_status(size_t lines_max)
{
    char *arguments[] = {(char *)"--addr=host:7000"};
    enum ctl_exit code = ctl_status((int)NK_COUNT_OF(arguments), arguments);
    (void)fclose(stdout);
    size_t size = fread(output, 1, sizeof output - 1, cr_get_redirected_stdout());
    size_t lines = 0;
    for (size_t i = 0; i < size; i++) {
        lines += output[i] == '\n';
    }
    cr_expect_leq(lines, lines_max, "%s", output);
    return code;
}

static void expect_output(const char *fragment)
{
    cr_expect_not_null(strstr(output, fragment), "missing: %s\n%s", fragment, output);
}

Test(ctl_status, summarizes_the_nodes_that_have_no_problem)
{
    nodes[3].degraded_reason = "disk slow";
    run_status(10);
    expect_output("node    n3  host:7000  up  sync 0.9 ms: disk slow\n"
                  "nodes   49 of 50 are up and not degraded");
}

Test(ctl_status, derives_the_verdict_from_a_problem_that_is_newer_than_the_health)
{
    health_status = "healthy";
    nodes[3].disk_full = true;
    cr_expect_eq(run_status(10), CTL_BAD);
    expect_output("health  degraded: disk-full\n");
}

Test(ctl_status, succeeds_despite_warnings)
{
    health_status = "healthy";
    nodes[3].placement.above_watermark = true;
    cr_expect_eq(run_status(10), CTL_OK);
    expect_output("health  healthy\n");
    expect_output("n3 is above its high watermark");
}

Test(ctl_status, names_an_isolated_node_first)
{
    for (size_t i = 0; i < NODE_COUNT; i++) {
        nodes[i].links_down = i == 37 ? 49 : 1;
    }
    run_status(10);
    expect_output("network n37 has no working link to 49 of the other nodes\n"
                  "        Check the firewall and the MTU.\n"
                  "network 49 nodes (n0, n1, n2, n3, n4, ...) have no working link to 1 of");
}

Test(ctl_status, summarizes_a_failed_zone)
{
    for (size_t i = 0; i < NODE_COUNT; i++) {
        nodes[i].receiving = i % 3 != 1;
        if (i % 3 == 1) {
            nodes[i].view.role = (char *)"failed";
            nodes[i].reporting = false;
            nodes[i].not_following = 60;
        }
    }
    run_status(16);
    expect_output("nodes   17 nodes (n1, n4, n7, n10, n13, ...) are down\n");
    expect_output("repair  17 nodes (n1, n4, n7, n10, n13, ...) are not reporting");
    expect_output("repair  33 nodes (n0, n2, n3, n5, n6, ...) are receiving replicas: 33 in");
    expect_output(" run\n          norikvctl remove NODE --addr host:7000\n");
    expect_output("zones   17 of the 17 nodes in zone b are down\n");
}

Test(ctl_status, summarizes_problems_that_affect_all_nodes)
{
    for (uint32_t i = 0; i < NODE_COUNT; i++) {
        nodes[i].links_down = i;
        nodes[i].not_following = 2;
        nodes[i].degraded_reason = "disk full";
        nodes[i].disk_full = true;
        nodes[i].placement.above_watermark = true;
        nodes[i].placement.decommissioning = i < 2;
    }
    run_status(17);
    expect_output("nodes   50 nodes (n0, n1, n2, n3, n4, ...) are degraded");
    expect_output("have replicas that are not following their leaders (100 in total)\n");
    expect_output("network 47 nodes (n1, n2, n3, n4, n5, ...) have no working link to up to 47");
    expect_output("moves   n0 and n1 are being decommissioned\n");
}

Test(ctl_status, uses_the_singular_for_one_shard_at_risk)
{
    health_members = "\"replication\":{\"healthy\":1025,\"under_replicated\":0,\"unavailable\":0,"
                     "\"unknown\":0,\"single_copy\":1,\"at_risk_if_a_node_fails\":1},";
    run_status(10);
    expect_output("if a node fails now, 1 shard may become unavailable; 1 has only one replica\n");
}

Test(ctl_status, explains_why_the_advice_is_unavailable)
{
    rejects_get_problems = true;
    run_status(7);
    expect_output("health  degraded\n");
    expect_output("advice  unavailable: permission denied\n");
}
