/* Nodes without requests: every process is well and ready, the cluster view shows
 * what there is, nothing waits, and on the disks is what must be there and not more. */

#include "common/observe/observe.h"
#include "services/gateway/gateway.h"
#include "services/gossip/gossip.h"
#include "tests/sim/cluster/world.h"
#include "tests/sim/cluster/workload/workload.h"

#include <stdlib.h>

/* SEGMENTS_CALM of services/shardhost/log_space.c, what a flush under way still holds, and what is
 * kept for other nodes (profile.c). */
#define SEGMENTS_MAX       12

/* The largest size of a shard's STATE record in the Raft log, with three members. */
#define STATE_RECORD_BYTES 128

static bool healthy(struct sim_process *process, struct nk_text *reason)
{
    nk_text_add(reason, process->name);
    if (process->role == NULL) {
        nk_text_add(reason, " is not running");
        return false;
    }
    const char *why = "";
    if (nk_health_ready(process->context.health, &why) &&
        nk_health_status(process->context.health) == NK_HEALTHY) {
        return true;
    }
    nk_text_add(reason, " is not healthy: ");
    nk_text_add(reason, why);
    nk_text_add(reason, " ");
    struct nk_buf text = {0};
    nk_health_explanation(process->context.health, &text);
    nk_health_json(process->context.health, &text);
    nk_text_add_bytes(reason, nk_buf_bytes(&text));
    nk_buf_deinit(&text);
    return false;
}

double sim_metric(struct sim_process *process, const char *name)
{
    struct nk_buf text = {0};
    nk_registry_render(process->context.metrics, NK_METRICS_TEXT, &text);
    nk_buf_append_u8(&text, '\0');
    double value = -1;
    size_t size = strlen(name);
    for (const char *line = (const char *)text.data; line != NULL; line = strchr(line, '\n')) {
        line += *line == '\n';
        if (strncmp(line, name, size) == 0 && line[size] == ' ') {
            value = strtod(line + size, NULL);
        }
        if (*line == '\0') {
            break;
        }
    }
    nk_buf_deinit(&text);
    return value;
}

static bool at_most(struct sim_process *process, const char *name, double limit,
                    struct nk_text *reason)
{
    double value = sim_metric(process, name);
    if (value >= 0 && value <= limit) {
        return true;
    }
    nk_text_add(reason, name);
    if (value < 0) {
        nk_text_add(reason, " is missing or negative");
    } else {
        nk_text_add(reason, " is ");
        nk_text_add_u64(reason, (uint64_t)value);
    }
    return false;
}

/* The texts that operators read are there, and of this node. */
static bool names_node(const struct sim_node *node, struct nk_buf *text, const char *what,
                       struct nk_text *reason)
{
    nk_buf_append_u8(text, '\0');
    bool has = strstr((const char *)text->data, node->node_id) != NULL;
    if (!has) {
        nk_text_add(reason, what);
        nk_text_add(reason, " does not name the node");
    }
    nk_buf_deinit(text);
    return has;
}

static bool tells(struct sim_node *node, struct nk_text *reason)
{
    struct nk_buf text = {0};
    gateway_view_json(node->processes[SIM_GATEWAY].role, &(struct nk_http_client){0}, &text);
    if (!names_node(node, &text, "the gateway's view", reason)) {
        return false;
    }
    gossip_cluster_json(node->processes[SIM_GOSSIP].role, &(struct nk_http_client){0}, &text);
    if (!names_node(node, &text, "gossip's view", reason)) {
        return false;
    }
    for (enum sim_role which = 0; which < SIM_ROLE_COUNT; which++) {
        nk_health_json(node->processes[which].context.health, &text);
        if (!names_node(node, &text, "health", reason)) {
            return false;
        }
    }
    return true;
}

/* Every shard has a STATE record, even if it was never written. The log rewrites these records only
 * when that frees twice their size, so with tiny segments they occupy additional segments. */
static uint64_t segments_max(const struct nk_config *config)
{
    uint64_t state_bytes = (uint64_t)config->cluster.total_shards * STATE_RECORD_BYTES;
    return SEGMENTS_MAX + 2 * state_bytes / config->raft.segment_bytes;
}

static bool node_quiet(struct sim_node *node, struct nk_text *reason)
{
    for (enum sim_role which = 0; which < SIM_ROLE_COUNT; which++) {
        size_t size = reason->size;
        if (!healthy(&node->processes[which], reason)) {
            return false;
        }
        reason->size = size;
        reason->data[size] = '\0';
    }
    return tells(node, reason) &&
           at_most(&node->processes[SIM_GATEWAY], "gateway_inflight_requests", 1, reason) &&
           at_most(&node->processes[SIM_SHARDHOST], "wal_segment_count",
                   segments_max(node->processes[SIM_SHARDHOST].context.config), reason);
}

bool sim_quiet(struct sim_world *world, struct nk_text *reason)
{
    for (size_t i = 0; i < world->node_count; i++) {
        if (!node_quiet(&world->nodes[i], reason)) {
            return false;
        }
    }
    return sim_watchers_quiet(world, reason);
}
