#include "services/ctl/view.h"

#include <poll.h>
#include <stdio.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/units.h"

#include "services/ctl/client/clock.h"
#include "services/ctl/client/http.h"
#include "services/ctl/json/json.h"
#include "services/ctl/output.h"

#define ARENA_CHUNK_BYTES    ((size_t)(256 * NK_KIB))

/* The limit is sufficient for 65,536 shards with seven replicas each. */
#define ARENA_BYTES_MAX      ((size_t)(256 * NK_MIB))
#define TEXT_BYTES_MAX       1024
#define WATCH_MS             1000

/* The timeout for fetching /health after a failed call. */
#define DIAGNOSIS_TIMEOUT_MS ((uint64_t)1000)

#define ADMIN_TIMEOUT_MS     ((uint64_t)2000)

/* ---- Fetching ---- */

const void *ctl_view_query_admin(const struct ctl_common *common, const char *path,
                                 const ProtobufCMessage *request,
                                 const ProtobufCMessageDescriptor *response_type,
                                 struct nk_arena *arena)
{
    const struct client_method method = {.path = path, .response = response_type};
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct client client = ctl_client(common, arena);
    client.timeout_ms = nk_min_u64(client.timeout_ms, ADMIN_TIMEOUT_MS);
    ProtobufCMessage *response = NULL;
    return client_call(&client, &method, request, &response, &ignored) == CLIENT_OK ? response
                                                                                    : NULL;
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

static void add_registered_nodes(struct ctl_view *view)
{
    Norikv__V1__ClusterView *cluster = &view->cluster;
    const struct ctl_health *health = view->health;
    Norikv__V1__ClusterNode **nodes =
        nk_arena_alloc(&view->arena, (cluster->n_nodes + health->node_count + 1) * sizeof(void *));
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        nodes[i] = cluster->nodes[i];
    }
    cluster->nodes = nodes;
    for (size_t i = 0; i < health->node_count; i++) {
        if (health->nodes[i].registered && !lists_node(cluster, health->nodes[i].id)) {
            Norikv__V1__ClusterNode *node = nk_arena_alloc(&view->arena, sizeof *node);
            norikv__v1__cluster_node__init(node);
            node->id = (char *)health->nodes[i].id;
            node->role = (char *)"failed";
            nodes[cluster->n_nodes++] = node;
        }
    }
}

bool ctl_view_http_address(const struct client *client, struct nk_config_address *out_address)
{
    const struct client_node *node = client_current_node(client);
    if (node->http_port == 0 || nk_config_address_parse(node->address, out_address) != NK_OK) {
        return false;
    }
    out_address->port = node->http_port;
    return true;
}

static void fetch_health(const struct client *client, const char *http_address, uint64_t timeout_ms,
                         struct ctl_view *view)
{
    struct nk_text reason;
    nk_text_init(&reason, view->http_error, sizeof view->http_error);
    struct nk_config_address address;
    struct nk_buf page = {0};
    bool has_address = http_address != NULL
                           ? nk_config_address_parse(http_address, &address) == NK_OK
                           : ctl_view_http_address(client, &address);
    if (!has_address ||
        http_get(&address, "/health", &client->files, timeout_ms, &page, &reason) == 0) {
        nk_buf_clear(&page);
    }
    ctl_health_parse(nk_buf_bytes(&page), view->health);
    nk_buf_deinit(&page);
}

/* Fetches the view and the health from the first node that responds. */
static bool fetch_from_one_node(struct client client, const char *http_address,
                                uint64_t deadline_us, struct ctl_view *view, struct nk_text *reason)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Meta/WatchCluster",
        .response = &norikv__v1__cluster_view__descriptor,
        .streams = true,
    };
    *view = (struct ctl_view){.cluster = NORIKV__V1__CLUSTER_VIEW__INIT};
    view->health = nk_alloc_zero(1, sizeof *view->health);
    nk_arena_init(&view->arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    client.arena = &view->arena;
    Norikv__V1__ClusterView request = NORIKV__V1__CLUSTER_VIEW__INIT;
    ProtobufCMessage *response = NULL;
    if (client_call(&client, &method, &request.base, &response, reason) == CLIENT_OK) {
        view->cluster = *(const Norikv__V1__ClusterView *)response;
        fetch_health(&client, http_address,
                     client_attempt_timeout_ms(&client, ctl_remaining_ms(deadline_us)), view);
        add_registered_nodes(view);
        return true;
    }

    /* Before bootstrap, a secured gateway has no users and rejects the call, but its /health is
     * public and explains the situation. */
    for (size_t i = 0; i < client.nodes->count; i++, client_select_next_node(&client)) {
        if (client_current_node(&client)->http_port != 0) {
            fetch_health(&client, http_address, DIAGNOSIS_TIMEOUT_MS, view);
            return strcmp(view->health->reason, "not-bootstrapped") == 0;
        }
    }
    return false;
}

/* Ranks health reports by how likely they are to reflect the whole cluster. */
enum report_quality { REPORT_MISSING, REPORT_UNHEALTHY, REPORT_USABLE };

static enum report_quality rate_report(const struct ctl_health *health)
{
    return strcmp(health->status, "unknown") == 0 ? REPORT_MISSING
           : strcmp(health->status, "unhealthy") == 0 ||
                   strcmp(health->reason, "not-bootstrapped") == 0
               ? REPORT_UNHEALTHY
               : REPORT_USABLE;
}

bool ctl_view_fetch(const struct client *client, const char *http_address,
                    struct ctl_view *out_view, struct nk_text *reason)
{
    uint64_t deadline_us = ctl_now_us() + nk_min_u64(client->timeout_ms, UINT32_MAX) * NK_US_PER_MS;
    if (!fetch_from_one_node(*client, http_address, deadline_us, out_view, reason)) {
        return false;
    }
    struct client_nodes *nodes = client->nodes;
    size_t first = nodes->current;
    size_t best = first;
    for (size_t i = 1; i < nodes->count && http_address == NULL &&
                       rate_report(out_view->health) != REPORT_USABLE && ctl_now_us() < deadline_us;
         i++) {
        size_t index = (first + i) % nodes->count;
        struct client_nodes one_node = {.items = &nodes->items[index], .count = 1};
        struct client single = *client;
        single.nodes = &one_node;
        single.timeout_ms = client_attempt_timeout_ms(client, ctl_remaining_ms(deadline_us));
        single.connect_ms = 0;
        struct ctl_view view;
        if (fetch_from_one_node(single, NULL, ctl_now_us() + single.timeout_ms * NK_US_PER_MS,
                                &view, reason) &&
            rate_report(view.health) > rate_report(out_view->health)) {
            ctl_view_deinit(out_view);
            *out_view = view;
            best = index;
        } else {
            ctl_view_deinit(&view);
        }
    }
    nodes->current = best;
    return true;
}

void ctl_view_deinit(struct ctl_view *view)
{
    ctl_health_deinit(view->health);
    nk_free(view->health);
    nk_arena_deinit(&view->arena);
}

bool ctl_view_explain_unknown_node(const struct ctl_common *common, const char *const *node_ids,
                                   size_t count, struct nk_text *reason)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    const struct client client = ctl_client(common, NULL);
    struct ctl_view view;

    /* Without /health, the view may lack nodes that have been down for a long time. */
    bool complete = ctl_view_fetch(&client, NULL, &view, &ignored) && view.health->node_count > 0;
    bool unknown = false;
    for (size_t i = 0; complete && !unknown && i < count; i++) {
        unknown = node_ids[i] != NULL && !lists_node(&view.cluster, node_ids[i]);
        if (unknown) {
            nk_text_init(reason, reason->data, reason->capacity);
            nk_text_printf(reason, "unknown node: %s; the cluster's nodes are", node_ids[i]);
            for (size_t k = 0; k < view.cluster.n_nodes; k++) {
                nk_text_printf(reason, "%s %s", k > 0 ? "," : "", view.cluster.nodes[k]->id);
            }
        }
    }
    ctl_view_deinit(&view);
    return unknown;
}

/* ---- Commands ---- */

static enum ctl_exit fetch_and_print_view(const struct ctl_view_command *command)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    const struct client client = ctl_client(&command->common, NULL);
    struct ctl_view view;
    bool fetched = ctl_view_fetch(&client, command->http_address, &view, &reason);
    if (command->watch && isatty(STDOUT_FILENO)) {
        /* Move the cursor to the top and clear the screen. */
        (void)fputs("\033[H\033[2J", stdout);
    }
    enum ctl_exit code = fetched ? command->print(command, &view) : ctl_fail(command->name, line);
    ctl_view_deinit(&view);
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
    struct nk_config_address address;
    if (command->http_address != NULL &&
        nk_config_address_parse(command->http_address, &address) != NK_OK) {
        *out_exit = ctl_fail(command->name, "invalid address for --http; expected HOST:PORT");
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

void ctl_view_node_json(struct nk_json *json, const struct ctl_view *view,
                        const Norikv__V1__ClusterNode *node)
{
    ctl_json_text(json, "id", node->id);
    ctl_json_text(json, "addr", node->addr);
    ctl_json_text(json, "state", ctl_view_node_state(node));
    ctl_json_text(json, "role", node->role);
    ctl_health_node_write(ctl_health_node(view->health, node->id), json);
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

const char *ctl_view_node_state(const Norikv__V1__ClusterNode *node)
{
    bool is_up = strcmp(node->role, "leader") == 0 || strcmp(node->role, "follower") == 0;
    return is_up ? "up" : strcmp(node->role, "suspect") == 0 ? "suspect" : "down";
}

static bool is_node_up(const Norikv__V1__ClusterNode *node)
{
    return strcmp(ctl_view_node_state(node), "up") == 0;
}

bool ctl_view_all_nodes_up(const Norikv__V1__ClusterView *cluster)
{
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        if (!is_node_up(cluster->nodes[i])) {
            return false;
        }
    }
    return true;
}

const char *ctl_view_address(const struct ctl_health *health, const Norikv__V1__ClusterNode *node)
{
    const char *own_address = ctl_health_node(health, node->id)->own_address;
    return own_address != NULL ? own_address : is_node_up(node) ? node->addr : "-";
}

uint32_t ctl_view_total_shards(const struct ctl_view *view)
{
    /* The view may omit shards without a leader, and /health may be unreachable. */
    size_t count = view->cluster.n_shards;
    return view->health->total_shards == 0 && count > 0 ? view->cluster.shards[count - 1]->id + 1
                                                        : view->health->total_shards;
}
