/* Checks an idle cluster. Every process must be healthy and ready, the cluster views must be
 * accurate, no request may be pending, and the Raft log must have been truncated. */

#include "common/observe/observe.h"
#include "services/gateway/gateway.h"
#include "services/gossip/gossip.h"
#include "tests/sim/cluster/tier3.h"
#include "tests/sim/cluster/workload/workload.h"

#include <stdlib.h>

/* The maximum number of log segments on an idle node. It allows for the segments that log
 * truncation normally leaves, the segments that a running flush still needs, and the segments
 * retained for offline followers (see cluster/profile.c). */
#define SEGMENTS_MAX        12

/* The largest size of a shard's STATE record in the Raft log, with three members. */
#define STATE_RECORD_BYTES  128

/* The limit on the table reads of a replay, as a multiple of the write buffer. */
#define REPLAY_READ_BUDGETS 4

static bool is_healthy(struct sim_process *process, struct nk_text *reason)
{
    nk_text_add(reason, process->name);
    if (process->role == NULL) {
        nk_text_add(reason, " is not running");
        return false;
    }
    const char *cause = "";
    if (nk_health_ready(process->context.health, &cause) &&
        nk_health_status(process->context.health) == NK_HEALTHY) {
        return true;
    }
    nk_text_printf(reason, " is not healthy: %s ", cause);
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
    bool found = false;
    size_t size = strlen(name);
    for (const char *line = (const char *)text.data; line != NULL; line = strchr(line, '\n')) {
        line += *line == '\n';
        if (strncmp(line, name, size) == 0 && line[size] == ' ') {
            value = strtod(line + size, NULL);
            found = true;
        }
        if (*line == '\0') {
            break;
        }
    }
    nk_buf_deinit(&text);
    if (!found && process->role != NULL) {
        sim_fail(process->world, SIM_CHECK_HEALTH, "%s has no metric %s", process->name, name);
    }
    return value;
}

static bool metric_at_most(struct sim_process *process, const char *name, double limit,
                           struct nk_text *reason)
{
    double value = sim_metric(process, name);
    if (value >= 0 && value <= limit) {
        return true;
    }
    if (value < 0) {
        nk_text_printf(reason, "%s is missing or negative", name);
    } else {
        nk_text_printf(reason, "%s is %" PRIu64, name, (uint64_t)value);
    }
    return false;
}

/* Returns whether `text` mentions the node ID, and frees `text`. */
static bool mentions_node(const struct sim_node *node, struct nk_buf *text, const char *description,
                          struct nk_text *reason)
{
    nk_buf_append_u8(text, '\0');
    bool found = strstr((const char *)text->data, node->node_id) != NULL;
    if (!found) {
        nk_text_printf(reason, "%s does not contain the node ID", description);
    }
    nk_buf_deinit(text);
    return found;
}

static bool status_pages_mention_node(struct sim_node *node, struct nk_text *reason)
{
    struct nk_buf text = {0};
    gateway_view_json(node->processes[SIM_GATEWAY].role, &(struct nk_http_client){0}, &text);
    if (!mentions_node(node, &text, "the gateway's view", reason)) {
        return false;
    }
    gossip_cluster_json(node->processes[SIM_GOSSIP].role, &(struct nk_http_client){0}, &text);
    if (!mentions_node(node, &text, "gossip's view", reason)) {
        return false;
    }
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        nk_health_json(node->processes[role_type].context.health, &text);
        if (!mentions_node(node, &text, "the health report", reason)) {
            return false;
        }
    }
    return true;
}

/* Returns the maximum number of log segments that an idle node may have with this configuration.
 * Every shard has a STATE record, even if the shard was never written. If segments are very small,
 * these records occupy additional segments, because the log rewrites the records only when doing so
 * frees twice their size. */
static uint64_t segments_max(const struct nk_config *config)
{
    uint64_t state_bytes = (uint64_t)config->cluster.total_shards * STATE_RECORD_BYTES;
    return SEGMENTS_MAX + 2 * state_bytes / config->raft.segment_bytes;
}

static bool node_is_quiescent(struct sim_node *node, struct nk_text *reason)
{
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        size_t size = reason->size;
        if (!is_healthy(&node->processes[role_type], reason)) {
            return false;
        }
        reason->size = size;
        reason->data[size] = '\0';
    }
    struct sim_process *shardhost = &node->processes[SIM_SHARDHOST];
    const struct nk_config *config = shardhost->context.config;

    /* A debt that no compaction repays would throttle the writes forever. */
    return status_pages_mention_node(node, reason) &&
           metric_at_most(shardhost, "lsm_compaction_debt_bytes", 0, reason) &&
           metric_at_most(shardhost, "lsm_replay_read_bytes",
                          (double)(REPLAY_READ_BUDGETS * config->lsm.write_buffer_total_bytes),
                          reason) &&
           metric_at_most(&node->processes[SIM_GATEWAY], "gateway_inflight_requests", 1, reason) &&
           metric_at_most(shardhost, "wal_segment_count", segments_max(config), reason);
}

bool sim_is_quiescent(struct sim_world *world, struct nk_text *reason)
{
    for (size_t i = 0; i < world->node_count; i++) {
        if (!node_is_quiescent(&world->nodes[i], reason)) {
            return false;
        }
    }
    return sim_watchers_converged(world, reason);
}
