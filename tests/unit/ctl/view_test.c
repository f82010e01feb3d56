/* Tests how norikvctl selects and displays a cluster view. The gRPC and HTTP clients are replaced
 * with stubs that return fixed responses. */

#include <criterion/criterion.h>
#include <criterion/redirect.h>
#include <stdio.h>

#include "common/base/units.h"
#include "services/ctl/client/http.h"
#include "services/ctl/json/json.h"
#include "services/ctl/view.h"

TestSuite(ctl_view, .timeout = 60);

#define NODE_COUNT       3
#define HTTP_PORT_FIRST  8000

#define HEALTHY          "{\"status\":\"healthy\"}"
#define DEGRADED         "{\"status\":\"degraded\"}"
#define UNHEALTHY        "{\"status\":\"unhealthy\"}"
#define NOT_BOOTSTRAPPED "{\"status\":\"degraded\",\"reason\":\"not-bootstrapped\"}"

static const char *const addresses[NODE_COUNT] = {"n0:7000", "n1:7000", "n2:7000"};
static const char *const node_ids[NODE_COUNT] = {"n0", "n1", "n2"};

static struct {
    /* The body of each node's /health, or NULL if its HTTP port is unreachable. */
    const char *health[NODE_COUNT];

    /* The role of the last node in every view. */
    const char *last_role;
    size_t call_count;
} cluster = {.last_role = "follower"};

/* Returns a view whose epoch is the index of the node that served it. Rejects all other calls. */
enum client_result client_call(const struct client *client, const struct client_method *method,
                               const ProtobufCMessage *, ProtobufCMessage **out_response,
                               struct nk_text *)
{
    if (method->response != &norikv__v1__cluster_view__descriptor) {
        return CLIENT_CONDITION;
    }
    static Norikv__V1__ClusterNode nodes[NODE_COUNT];
    static Norikv__V1__ClusterNode *list[NODE_COUNT];
    static Norikv__V1__ClusterView view = NORIKV__V1__CLUSTER_VIEW__INIT;
    for (size_t i = 0; i < NODE_COUNT; i++) {
        norikv__v1__cluster_node__init(&nodes[i]);
        nodes[i].id = (char *)node_ids[i];
        nodes[i].addr = (char *)addresses[i];
        nodes[i].role = (char *)(i + 1 < NODE_COUNT ? "follower" : cluster.last_role);
        list[i] = &nodes[i];
    }
    struct client_node *node = client_current_node(client);
    view.nodes = list;
    view.n_nodes = NODE_COUNT;
    view.epoch = (uint64_t)(node->address[1] - '0');
    node->http_port = (uint16_t)(HTTP_PORT_FIRST + view.epoch);
    cluster.call_count++;
    *out_response = &view.base;
    return CLIENT_OK;
}

uint64_t client_attempt_timeout_ms(const struct client *, uint64_t remaining_ms)
{
    return remaining_ms;
}

unsigned http_get(const struct nk_config_address *address, const char *path,
                  const struct credential_files *, uint64_t, struct nk_buf *out, struct nk_text *)
{
    cr_assert_str_eq(path, "/health");
    const char *page = cluster.health[address->port - HTTP_PORT_FIRST];
    if (page == NULL) {
        return 0;
    }
    nk_buf_append(out, nk_bytes_of_string(page));
    return 200;
}

enum ctl_exit ctl_fail(const char *command, const char *message)
{
    cr_assert_fail("norikvctl %s failed: %s", command, message);
    return CTL_BAD;
}

/* ---- Selecting a report ---- */

/* Fetches a view from nodes with the given health reports. Checks that the view, the report and the
 * client's current node all belong to the node `expected`. */
static void expect_selected(const char *first, const char *second, const char *third,
                            size_t expected, const char *status)
{
    cluster.health[0] = first;
    cluster.health[1] = second;
    cluster.health[2] = third;
    struct client_node items[] = {
        {.address = addresses[0]}, {.address = addresses[1]}, {.address = addresses[2]}};
    struct client_nodes nodes = {.items = items, .count = NODE_COUNT};
    const struct client client = {.nodes = &nodes, .timeout_ms = UINT32_MAX};
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct ctl_view view;
    cr_assert(ctl_view_fetch(&client, NULL, &view, &reason));
    cr_expect_eq(view.cluster.epoch, expected);
    cr_expect_eq(nodes.current, expected);
    cr_expect_str_eq(view.health->status, status);
    ctl_view_deinit(&view);
}

Test(ctl_view, prefers_another_report_to_that_of_an_isolated_node)
{
    expect_selected(UNHEALTHY, DEGRADED, HEALTHY, 1, "degraded");
    expect_selected(UNHEALTHY, UNHEALTHY, DEGRADED, 2, "degraded");
    expect_selected(NOT_BOOTSTRAPPED, HEALTHY, HEALTHY, 1, "healthy");
}

Test(ctl_view, does_not_query_other_nodes_after_a_usable_report)
{
    expect_selected(DEGRADED, HEALTHY, HEALTHY, 0, "degraded");
    cr_expect_eq(cluster.call_count, 1);
}

Test(ctl_view, uses_an_unhealthy_report_if_no_node_has_a_better_one)
{
    expect_selected(UNHEALTHY, UNHEALTHY, NULL, 0, "unhealthy");
    expect_selected(NULL, UNHEALTHY, NULL, 1, "unhealthy");
}

/* ---- Node states ---- */

/* Runs `norikvctl nodes` with one option. Checks its exit status and a fragment of its output. */
static void expect_nodes_output(const char *option, enum ctl_exit code, const char *fragment)
{
    char *arguments[] = {(char *)"--addr=n0:7000", (char *)option};
    cluster.health[0] = cluster.health[0] != NULL ? cluster.health[0] : HEALTHY;
    cr_expect_eq(ctl_nodes((int)NK_COUNT_OF(arguments), arguments), code);
    (void)fclose(stdout);
    char output[1024] = "";
    (void)!fread(output, 1, sizeof output - 1, cr_get_redirected_stdout());
    cr_expect_not_null(strstr(output, fragment), "%s", output);
}

Test(ctl_view, nodes_succeeds_if_all_nodes_are_up, .init = cr_redirect_stdout)
{
    expect_nodes_output("--timeout=1h", CTL_OK, "n2    n2:7000  up");
}

Test(ctl_view, nodes_omits_the_unknown_address_of_a_suspect_node, .init = cr_redirect_stdout)
{
    cluster.last_role = "suspect";
    expect_nodes_output("--timeout=1h", CTL_BAD, "n2    -        suspect");
}

Test(ctl_view, nodes_reports_a_suspect_node_in_json, .init = cr_redirect_stdout)
{
    cluster.last_role = "suspect";
    expect_nodes_output("--json", CTL_BAD, "\"state\":\"suspect\"");
}

Test(ctl_view, nodes_lists_a_stopping_node_under_its_own_address, .init = cr_redirect_stdout)
{
    cluster.health[0] =
        "{\"status\":\"healthy\",\"nodes\":[{\"id\":\"n2\",\"own_addr\":\"n2:7002\"}]}";
    expect_nodes_output("--timeout=1h", CTL_OK, "n2    n2:7002  up");
}

Test(ctl_view, nodes_lists_a_failed_node_under_its_own_address, .init = cr_redirect_stdout)
{
    cluster.last_role = "failed";
    cluster.health[0] =
        "{\"status\":\"degraded\",\"nodes\":[{\"id\":\"n2\",\"own_addr\":\"n2:7002\"}]}";
    expect_nodes_output("--timeout=1h", CTL_BAD, "n2    n2:7002  down");
}
