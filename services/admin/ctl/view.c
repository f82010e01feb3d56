#include "services/admin/ctl/view.h"

#include <poll.h>
#include <stdio.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/config/config.h"
#include "services/admin/ctl/health_page/health_page.h"

#include "services/admin/ctl/http.h"
#include "services/admin/ctl/output.h"

#define ARENA_CHUNK_BYTES ((size_t)(256 * NK_KIB))

/* The limit is sufficient for 65,536 shards with seven replicas each. */
#define ARENA_BYTES_MAX   ((size_t)(256 * NK_MIB))
#define TEXT_BYTES_MAX    1024
#define WATCH_MS          1000

/* Fetches and prints the view once. */
static enum ctl_exit fetch_and_print_view(const struct ctl_view_command *command)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Meta/WatchCluster",
        .response = &norikv__v1__cluster_view__descriptor,
        .streams = true,
    };
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    struct nk_arena arena;
    nk_text_init(&reason, line, sizeof line);
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    const struct client client = ctl_client(&command->common, &arena);
    Norikv__V1__ClusterView request = NORIKV__V1__CLUSTER_VIEW__INIT;
    ProtobufCMessage *response = NULL;
    struct ctl_view view = {0};
    enum client_result result =
        client_call(&client, &method, &request.base, &response, &view.http_port, &reason);
    if (command->watch && isatty(STDOUT_FILENO)) {
        /* Move the cursor to the top and clear the screen. */
        (void)fputs("\033[H\033[2J", stdout);
    }
    enum ctl_exit code = CTL_FAILURE;
    if (result == CLIENT_OK) {
        view.cluster = (const Norikv__V1__ClusterView *)response;
        code = command->print(command, &view);
    } else {
        (void)ctl_fail(command->name, line);
    }
    nk_arena_deinit(&arena);
    return code;
}

bool ctl_view_begin(struct ctl_view_command *command, const struct ctl_option *options,
                    size_t option_count, int argc, char **argv, enum ctl_exit *out_exit)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    ctl_common_init(&command->common);
    int count = 0;
    if (!ctl_options_parse(options, option_count, argc, argv, &count, &reason)) {
        *out_exit = ctl_fail(command->name, line);
        return false;
    }
    if (command->common.help) {
        (void)fputs(command->help, stdout);
        *out_exit = CTL_OK;
        return false;
    }
    if (count > 0) {
        *out_exit = ctl_fail(command->name, "unexpected argument; see --help");
        return false;
    }
    return true;
}

enum ctl_exit ctl_view_show(const struct ctl_view_command *command)
{
    enum ctl_exit code = fetch_and_print_view(command);
    while (command->watch && fflush(stdout) == 0) {
        (void)poll(NULL, 0, WATCH_MS);
        code = fetch_and_print_view(command);
    }
    return code;
}

bool ctl_view_fetch_page(const struct ctl_view_command *command, const struct ctl_view *view,
                         const char *http_address, const char *path, struct nk_buf *out)
{
    struct nk_config_address endpoint;
    const char *address = http_address != NULL ? http_address : command->common.address;
    const struct client client = ctl_client(&command->common, NULL);
    bool found = nk_config_address_parse(address, &endpoint) == NK_OK;
    if (http_address == NULL && view->http_port != 0) {
        endpoint.port = view->http_port;
    }
    found = found && http_get(&client, &endpoint, path, out);
    nk_buf_append_u8(out, 0);
    return found;
}

void ctl_view_health(const struct ctl_view_command *command, const struct ctl_view *view,
                     const char *http_address, struct ctl_health *out_health)
{
    struct nk_buf page = {0};
    bool fetched = ctl_view_fetch_page(command, view, http_address, "/health", &page);
    ctl_health_parse(nk_bytes_of(page.data, fetched ? page.size - 1 : 0), out_health);
    nk_buf_deinit(&page);
}

void ctl_view_node_json(struct nk_json *json, const struct ctl_health_node *node)
{
    if (node->described) {
        ctl_json_number(json, "sync_us", node->sync_us);
        ctl_json_text(json, "degraded_reason", node->degraded_reason);
        ctl_json_text(json, "corrupt_shards", node->corrupt_shards);
        nk_json_name(json, "conditions");
        nk_json_open(json, '[');
        for (size_t i = 0; i < node->condition_count; i++) {
            nk_json_text(json, node->conditions[i]);
        }
        nk_json_close(json, ']');
    }
    if (node->registered) {
        nk_json_name(json, "reporting");
        nk_json_bool(json, node->reporting);
        ctl_json_number(json, "replicas_following", node->replicas_following);
        ctl_json_number(json, "replicas_not_following", node->replicas_not_following);
        ctl_json_number(json, "shards_at_risk", node->shards_at_risk);
        ctl_json_number(json, "links_down", node->links_down);
        nk_json_name(json, "previous_store_needed");
        nk_json_bool(json, node->previous_store_needed);
    }
}

void ctl_view_sync(const struct ctl_health_node *state, char out[24])
{
    (void)snprintf(out, 24, state->described && state->sync_us > 0 ? "%.1f ms" : "-",
                   (double)state->sync_us / NK_US_PER_MS);
}

const char *ctl_view_leader(const Norikv__V1__ShardInfo *shard)
{
    for (size_t i = 0; i < shard->n_replicas; i++) {
        if (shard->replicas[i]->leader) {
            return shard->replicas[i]->node_id;
        }
    }
    return "";
}

size_t ctl_view_leaderless(const Norikv__V1__ClusterView *cluster)
{
    size_t count = 0;
    for (size_t i = 0; i < cluster->n_shards; i++) {
        count += ctl_view_leader(cluster->shards[i])[0] == '\0' ? 1 : 0;
    }
    return count;
}

static bool lists_node(const Norikv__V1__ClusterView *cluster, const char *node_id)
{
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        if (strcmp(cluster->nodes[i]->id, node_id) == 0) {
            return true;
        }
    }
    return false;
}

Norikv__V1__ClusterView ctl_view_with_registered_nodes(const Norikv__V1__ClusterView *cluster,
                                                       const struct ctl_health *health,
                                                       struct nk_arena *arena)
{
    Norikv__V1__ClusterView result = *cluster;
    result.nodes =
        nk_arena_alloc(arena, (cluster->n_nodes + health->node_count + 1) * sizeof(void *));
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        result.nodes[i] = cluster->nodes[i];
    }
    for (size_t i = 0; i < health->node_count; i++) {
        if (health->nodes[i].registered && !lists_node(cluster, health->nodes[i].id)) {
            Norikv__V1__ClusterNode *node = nk_arena_alloc(arena, sizeof *node);
            norikv__v1__cluster_node__init(node);
            node->id = (char *)health->nodes[i].id;
            node->role = (char *)"failed";
            result.nodes[result.n_nodes++] = node;
        }
    }
    return result;
}

bool ctl_view_all_nodes_up(const Norikv__V1__ClusterView *cluster)
{
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        const char *role = cluster->nodes[i]->role;
        if (strcmp(role, "leader") != 0 && strcmp(role, "follower") != 0) {
            return false;
        }
    }
    return true;
}

const char *ctl_view_address(const Norikv__V1__ClusterNode *node)
{
    bool silent = strcmp(node->role, "suspect") == 0 || strcmp(node->role, "failed") == 0;
    return silent ? "-" : node->addr;
}
