/* norikvctl status
 *
 * Nodes and shards come from Meta.WatchCluster.  Its answer names the port of the node's HTTP
 * routes, where /health and /metrics have the rest.  So a user gives the gRPC address only. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "common/base/alloc.h"
#include "common/base/units.h"

#include "output.h"
#include "repair.h"
#include "view.h"

static const char help[] =
    "Usage: " CTL_PROGRAM " status [OPTION...]\n"
    "\n"
    "Tells the nodes, the shards, the health, what is being repaired, what the failure of another\n"
    "node would cost now, how many keys there are, about, and their bytes in tables and memory.\n"
    "\n" CTL_WATCH_HELP //
    "  --http HOST:PORT  where /health and /metrics are, if a proxy or a container moves the "
    "port\n" CTL_COMMON_HELP "\n"
    "Exit codes: 0 healthy; 1 not, or not known; 2 no node answers.\n";

struct status {
    const Norikv__V1__ClusterView *view;
    struct ctl_node_state *nodes; /* as in the view */
    size_t leaderless;            /* shards in use without a leader */
    size_t degraded;              /* with a leader, but a replica is missing */
    char health[32];              /* "healthy", "degraded", "unhealthy"; "unknown": no HTTP */
    char reason[32];              /* why it is not healthy; "": it is, or not known */
    char version[16];             /* the lowest release that all nodes run; "": not known */
    uint64_t shard_count;
    bool has_metrics; /* what follows is known */
    uint64_t keys;
    uint64_t data_bytes;
};

static enum ctl_exit print(const struct ctl_view_command *command, const struct ctl_view *view);
static void ask_http(const struct ctl_view_command *command, const struct ctl_view *view,
                     struct status *status);
static void print_text(const struct status *status);
static void print_json(const struct status *status);

enum ctl_exit ctl_status(int argc, char **argv)
{
    const char *http_address = NULL;
    struct ctl_view_command command = {
        .name = "status", .help = help, .print = print, .own = &http_address};
    const struct ctl_option options[] = {
        {"--http", CTL_OPTION_TEXT, &http_address},
        CTL_VIEW_OPTIONS(&command),
    };
    enum ctl_exit code;
    return ctl_view_begin(&command, options, NK_COUNT_OF(options), argc, argv, &code)
               ? ctl_view_show(&command)
               : code;
}

static enum ctl_exit print(const struct ctl_view_command *command, const struct ctl_view *view)
{
    const struct ctl_common *common = &command->common;
    struct status status = {
        .view = view->cluster,
        .leaderless = ctl_view_leaderless(view->cluster),
        .health = "unknown",
        .nodes = nk_alloc_zero(view->cluster->n_nodes + 1, sizeof *status.nodes),
    };
    ask_http(command, view, &status);
    (common->json ? print_json : print_text)(&status);
    bool healthy = strcmp(status.health, "healthy") == 0 && status.leaderless == 0 &&
                   ctl_view_all_nodes(view->cluster);
    nk_free(status.nodes);
    return healthy ? CTL_OK : CTL_BAD;
}

/* ---- /health and /metrics ---- */

/* The text behind the first `mark`; NULL: there is none. */
static const char *find_after(const char *text, const char *mark)
{
    const char *found = strstr(text, mark);
    return found == NULL ? NULL : found + strlen(mark);
}

/* The sum of a metric's series. */
static bool sum_metric(const char *text, const char *metric, uint64_t *out_sum)
{
    size_t size = strlen(metric);
    bool found = false;
    *out_sum = 0;
    for (const char *line = text; line != NULL; line = find_after(line, "\n")) {
        if (strncmp(line, metric, size) == 0 && (line[size] == ' ' || line[size] == '{')) {
            const char *value = line + size;
            if (*value == '{') {
                value = find_after(value, "} ");
            }
            *out_sum += value == NULL ? 0 : strtoull(value, NULL, 10);
            found = true;
        }
    }
    return found;
}

static void copy_value(const char *page, const char *mark, char *out, size_t capacity)
{
    const char *value = find_after(page, mark);
    if (value != NULL) {
        (void)snprintf(out, capacity, "%.*s", (int)strcspn(value, "\""), value);
    }
}

static void take_health(const char *page, struct status *status)
{
    copy_value(page, "\"status\":\"", status->health, sizeof status->health);
    copy_value(page, "\"reason\":\"", status->reason, sizeof status->reason);
    copy_value(page, "\"cluster_version\":\"", status->version, sizeof status->version);
    const char *total = find_after(page, "\"total_shards\":");
    status->shard_count = total != NULL ? strtoull(total, NULL, 10) : 0;
    for (size_t i = 0; i < status->view->n_shards; i++) {
        char health[16];
        ctl_view_shard_health(page, status->view->shards[i]->id, health);
        status->degraded += strcmp(health, "degraded") == 0;
    }
    for (size_t i = 0; i < status->view->n_nodes; i++) {
        ctl_view_node_state(page, status->view->nodes[i]->id, &status->nodes[i]);
    }
}

static void ask_http(const struct ctl_view_command *command, const struct ctl_view *view,
                     struct status *status)
{
    const char *address = *(const char *const *)command->own;
    struct nk_buf page = {0};
    if (ctl_view_page(command, view, address, "/health", &page)) {
        take_health((const char *)page.data, status);
    }
    nk_buf_clear(&page);
    if (ctl_view_page(command, view, address, "/metrics", &page)) {
        const char *metrics = (const char *)page.data;
        status->has_metrics = sum_metric(metrics, "kv_keys_estimated", &status->keys) &&
                              sum_metric(metrics, "kv_data_bytes", &status->data_bytes);
    }
    nk_buf_deinit(&page);
}

/* ---- Output ---- */

static void print_bytes(uint64_t bytes)
{
    static const char *const units[] = {"bytes", "KiB", "MiB", "GiB", "TiB"};
    size_t unit = 0;
    double number = (double)bytes;
    while (number >= 1024 && unit + 1 < NK_COUNT_OF(units)) {
        number /= 1024;
        unit++;
    }
    (void)printf(unit == 0 ? "%.0f %s" : "%.1f %s", number, units[unit]);
}

/* What is being repaired, how far it is, and what another failure would cost now. */
static void print_repairs(const struct status *status)
{
    const Norikv__V1__ClusterView *view = status->view;
    struct nk_buf lines = {0};
    ctl_repair_add(view, "repair  ", &lines);
    if (lines.size > 0) {
        (void)fwrite(lines.data, 1, lines.size, stdout);
    }
    nk_buf_deinit(&lines);
    struct ctl_risk risk = ctl_repair_risk(view, status->nodes);
    if (status->leaderless == view->n_shards) { /* nothing is left that could stop */
        return;
    }
    if (risk.stop == 0 &&
        (status->degraded > 0 || strcmp(status->reason, "cluster-not-whole") == 0)) {
        (void)puts("risk    not known: the cluster is changing");
        return;
    }
    if (risk.stop == 0) {
        (void)puts("risk    any one node may fail: no shard would stop");
        return;
    }
    (void)printf("risk    if a node fails now, up to %zu shards stop until it is back", risk.stop);
    if (risk.single > 0) {
        (void)printf("; %zu have a single copy", risk.single);
    }
    (void)putchar('\n');
}

/* No other node can repair it. */
static void print_damage(const struct status *status)
{
    for (size_t i = 0; i < status->view->n_nodes; i++) {
        if (status->nodes[i].damaged[0] != '\0') {
            (void)printf(
                "damage  %s has the only copy of these shards, and it is damaged: %s\n"
                "        Their keys cannot be used, all others can.  The log of its "
                "shardhost names the files.\n"
                "        Restore a backup into a new cluster, or put a copy of data_dir back.\n",
                status->view->nodes[i]->id, status->nodes[i].damaged);
        }
    }
}

static void print_text(const struct status *status)
{
    const Norikv__V1__ClusterView *view = status->view;
    (void)printf("health  %s%s%s\n", status->health, status->reason[0] != '\0' ? ": " : "",
                 status->reason);
    if (status->version[0] != '\0') {
        (void)printf("version %s\n", status->version);
    }
    for (size_t i = 0; i < view->n_nodes; i++) {
        const Norikv__V1__ClusterNode *node = view->nodes[i];
        const struct ctl_node_state *state = &status->nodes[i];
        char sync[24];
        ctl_view_sync(state, sync);
        (void)printf("node    %s  %s  %s  sync %s%s%s\n", node->id, ctl_view_address(node),
                     node->role, sync, state->trouble[0] != '\0' ? ": " : "", state->trouble);
        if (state->known && strcmp(node->role, "failed") == 0) {
            (void)puts(
                "        Its shardhost answers, but not its gossip process.  The shards that it\n"
                "        leads work, and count below as shards without a leader.");
        }
    }
    (void)printf("shards  %zu in use", view->n_shards);
    if (status->shard_count > 0) {
        (void)printf(" of %llu", (unsigned long long)status->shard_count);
    }
    if (status->leaderless > 0) {
        (void)printf(", %zu without a leader", status->leaderless);
    }
    if (status->degraded > 0) {
        (void)printf(", %zu without all replicas", status->degraded);
    }
    (void)putchar('\n');
    print_damage(status);
    print_repairs(status);
    if (status->has_metrics) {
        (void)printf("keys    about %llu\nbytes   ", (unsigned long long)status->keys);
        print_bytes(status->data_bytes);
        (void)putchar('\n');
    } else {
        (void)puts("keys    unknown: this gateway has no metrics of a shardhost (see --http)");
    }
}

static void print_json(const struct status *status)
{
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_text(&json, "health", status->health);
    ctl_json_text(&json, "reason", status->reason);
    ctl_json_text(&json, "version", status->version);
    nk_json_name(&json, "nodes");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < status->view->n_nodes; i++) {
        const Norikv__V1__ClusterNode *node = status->view->nodes[i];
        nk_json_open(&json, '{');
        ctl_json_text(&json, "id", node->id);
        ctl_json_text(&json, "addr", node->addr);
        ctl_json_text(&json, "role", node->role);
        if (status->nodes[i].known) {
            ctl_json_number(&json, "sync_us", status->nodes[i].sync_us);
            ctl_json_text(&json, "trouble", status->nodes[i].trouble);
            ctl_json_text(&json, "damaged", status->nodes[i].damaged);
        }
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    nk_json_name(&json, "shards");
    nk_json_open(&json, '{');
    if (status->shard_count > 0) {
        ctl_json_number(&json, "total", status->shard_count);
    }
    ctl_json_number(&json, "in_use", status->view->n_shards);
    ctl_json_number(&json, "without_leader", status->leaderless);
    ctl_json_number(&json, "without_all_replicas", status->degraded);
    nk_json_close(&json, '}');
    struct ctl_risk risk = ctl_repair_risk(status->view, status->nodes);
    ctl_json_number(&json, "stop_if_a_node_fails", risk.stop);
    ctl_json_number(&json, "with_a_single_copy", risk.single);
    if (status->has_metrics) {
        ctl_json_number(&json, "keys_estimated", status->keys);
        ctl_json_number(&json, "data_bytes", status->data_bytes);
    }
    ctl_json_end(&json);
}
