/* The event loop thread writes the health state, and any number of HTTP threads read it.
 *
 * Values are independent relaxed atomics. A reader may therefore see a mix of old and new fields in
 * one row, which is acceptable for a health report. Reasons are static strings, so storing the
 * pointer is sufficient. */
#include "common/service/health.h"

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/service/copy_string.h"
#include "common/service/json.h"
#include "common/service/node_condition.h"
#include "common/service/shared_bytes.h"
#include "common/service/version.h"

/* The event loop is considered stalled after this long without a heartbeat. */
#define STALL_US     (5 * NK_US_PER_SEC)

#define NO_HEARTBEAT UINT64_MAX

struct nk_health {
    /* These fields are constant after nk_health_open. */
    struct nk_clock clock;
    char role[16];
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    uint64_t opened_us;
    uint32_t total_shards;

    /* An array of `total_shards` rows. */
    struct nk_health_row *rows;

    _Atomic uint64_t heartbeat_us;

    /* An enum nk_health_status value. */
    _Atomic int status;
    _Atomic uint32_t cluster_version;
    _Atomic bool cluster_version_held;
    _Atomic(const char *) reason;
    _Atomic bool ready;
    _Atomic(const char *) ready_reason;
    _Atomic bool leaving;
    _Atomic bool loopback_only;
    _Atomic uint64_t certificate_expires_s;
    _Atomic uint64_t client_ca_expires_s;

    /* Always true in roles other than the gateway. */
    _Atomic bool shard0_responsive;

    /* An array of struct nk_health_node. */
    struct nk_shared_bytes nodes;
    struct nk_shared_bytes explanation;
    struct nk_shared_bytes replication;
};

static const char *const status_names[] = {"healthy", "degraded", "unhealthy"};
static const char *const shard_names[] = {"unused", "healthy", "degraded", "unavailable"};

static_assert(NK_COUNT_OF(status_names) == NK_UNHEALTHY + 1, "every status needs a name");
static_assert(NK_COUNT_OF(shard_names) == NK_SHARD_UNAVAILABLE + 1,
              "every shard status needs a name");

void nk_health_open(const struct nk_clock *clock, const char *role, const char *node_id,
                    uint32_t total_shards, struct nk_health **out_health)
{
    struct nk_health *health = nk_alloc_zero(1, sizeof *health);
    health->clock = *clock;
    nk_copy_string(health->role, sizeof health->role, role);
    nk_copy_string(health->node_id, sizeof health->node_id, node_id);
    health->opened_us = nk_mono_us(clock);
    health->total_shards = total_shards;
    health->rows = nk_alloc_zero(total_shards, sizeof *health->rows);
    atomic_init(&health->heartbeat_us, NO_HEARTBEAT);
    atomic_init(&health->status, NK_UNHEALTHY);
    atomic_init(&health->reason, "starting");
    atomic_init(&health->ready, false);
    atomic_init(&health->ready_reason, "starting");
    atomic_init(&health->shard0_responsive, strcmp(role, "gateway") != 0);
    nk_shared_bytes_init(&health->nodes);
    nk_shared_bytes_init(&health->replication);
    nk_shared_bytes_init(&health->explanation);
    *out_health = health;
}

void nk_health_close(struct nk_health **health)
{
    if (health == NULL || *health == NULL) {
        return;
    }
    nk_shared_bytes_deinit(&(*health)->nodes);
    nk_shared_bytes_deinit(&(*health)->replication);
    nk_shared_bytes_deinit(&(*health)->explanation);
    nk_free((*health)->rows);
    nk_free(*health);
    *health = NULL;
}

/* ---- Updates (event loop thread) ---- */

void nk_health_clear_heartbeat(struct nk_health *health)
{
    atomic_store(&health->heartbeat_us, NO_HEARTBEAT);
}

void nk_health_heartbeat(struct nk_health *health)
{
    atomic_store_explicit(&health->heartbeat_us, nk_mono_us(&health->clock), memory_order_relaxed);
}

void nk_health_set(struct nk_health *health, enum nk_health_status status, const char *reason)
{
    atomic_store_explicit(&health->reason, reason, memory_order_relaxed);
    atomic_store_explicit(&health->status, (int)status, memory_order_relaxed);
}

void nk_health_set_ready(struct nk_health *health, bool ready, const char *reason)
{
    atomic_store_explicit(&health->ready_reason, reason, memory_order_relaxed);

    /* A thread that sees the new state must also see its reason. */
    atomic_store_explicit(&health->ready, ready, memory_order_release);
}

void nk_health_set_expirations(struct nk_health *health, uint64_t certificate_s,
                               uint64_t client_ca_s)
{
    atomic_store_explicit(&health->certificate_expires_s, certificate_s, memory_order_relaxed);
    atomic_store_explicit(&health->client_ca_expires_s, client_ca_s, memory_order_relaxed);
}

uint64_t nk_health_certificate_expires_s(const struct nk_health *health)
{
    return atomic_load_explicit(&health->certificate_expires_s, memory_order_relaxed);
}

uint64_t nk_health_client_ca_expires_s(const struct nk_health *health)
{
    return atomic_load_explicit(&health->client_ca_expires_s, memory_order_relaxed);
}

void nk_health_leave(struct nk_health *health)
{
    atomic_store_explicit(&health->leaving, true, memory_order_relaxed);
}

void nk_health_explain(struct nk_health *health, const char *text)
{
    nk_shared_bytes_set(&health->explanation, nk_bytes_of_string(text));
}

void nk_health_set_loopback_only(struct nk_health *health, bool loopback_only)
{
    atomic_store_explicit(&health->loopback_only, loopback_only, memory_order_relaxed);
}

void nk_health_set_shard0(struct nk_health *health, bool responsive)
{
    atomic_store_explicit(&health->shard0_responsive, responsive, memory_order_relaxed);
}

struct nk_health_row *nk_health_row(struct nk_health *health, uint32_t shard)
{
    NK_ASSERT(shard < health->total_shards);
    return &health->rows[shard];
}

void nk_health_set_cluster_version(struct nk_health *health, uint32_t version)
{
    atomic_store(&health->cluster_version, version);
}

void nk_health_set_cluster_version_held(struct nk_health *health, bool held)
{
    atomic_store(&health->cluster_version_held, held);
}

void nk_health_set_nodes(struct nk_health *health, const struct nk_health_node *nodes, size_t count)
{
    NK_ASSERT(count <= NK_HEALTH_NODES_MAX);
    nk_shared_bytes_set(&health->nodes, nk_bytes_of(nodes, count * sizeof *nodes));
}

void nk_health_set_replication(struct nk_health *health,
                               const struct nk_health_replication *replication)
{
    nk_shared_bytes_set(&health->replication, nk_bytes_of(replication, sizeof *replication));
}

/* ---- Queries (any thread) ---- */

/* Returns whether the heartbeat is overdue. A heartbeat recorded on another CPU may be later than
 * this thread's clock reading. */
static bool is_stalled(struct nk_health *health, uint64_t heartbeat_us)
{
    uint64_t now_us = nk_mono_us(&health->clock);
    return now_us > heartbeat_us && now_us - heartbeat_us > STALL_US;
}

bool nk_health_quick(struct nk_health *health)
{
    uint64_t heartbeat_us = atomic_load_explicit(&health->heartbeat_us, memory_order_relaxed);
    return heartbeat_us != NO_HEARTBEAT && !is_stalled(health, heartbeat_us) &&
           atomic_load_explicit(&health->shard0_responsive, memory_order_relaxed);
}

/* A process is reported as live before its first heartbeat, because recovery at startup can take a
 * long time. The supervisor is responsible for monitoring startup. */
bool nk_health_live(struct nk_health *health, const char **out_reason)
{
    uint64_t heartbeat_us = atomic_load_explicit(&health->heartbeat_us, memory_order_relaxed);
    bool live = heartbeat_us == NO_HEARTBEAT || !is_stalled(health, heartbeat_us);
    *out_reason = live ? "" : "loop-stalled";
    return live;
}

bool nk_health_ready(struct nk_health *health, const char **out_reason)
{
    if (!nk_health_live(health, out_reason)) {
        return false;
    }
    if (atomic_load_explicit(&health->leaving, memory_order_relaxed)) {
        *out_reason = "stopping";
        return false;
    }
    bool ready = atomic_load_explicit(&health->ready, memory_order_acquire);
    *out_reason = ready ? "" : atomic_load_explicit(&health->ready_reason, memory_order_relaxed);
    if (!ready && atomic_load_explicit(&health->loopback_only, memory_order_relaxed)) {
        *out_reason = "loopback-only";
    }
    return ready;
}

void nk_health_explanation(struct nk_health *health, struct nk_buf *out)
{
    if (atomic_load_explicit(&health->loopback_only, memory_order_relaxed)) {
        nk_buf_append_string(
            out, "rpc_addr resolves only to a loopback address, so this node cannot "
                 "reach the seeds on other machines; set rpc_addr to 0.0.0.0:PORT or to "
                 "an external address, or correct the host name in /etc/hosts\n");
    }
    nk_shared_bytes_copy(&health->explanation, out);
}

enum nk_health_status nk_health_status(struct nk_health *health)
{
    const char *reason;
    if (!nk_health_live(health, &reason)) {
        return NK_UNHEALTHY;
    }
    return (enum nk_health_status)atomic_load_explicit(&health->status, memory_order_relaxed);
}

const char *nk_health_status_name(enum nk_health_status status)
{
    return status_names[status];
}

const char *nk_health_reason(struct nk_health *health)
{
    const char *reason;
    return nk_health_live(health, &reason)
               ? atomic_load_explicit(&health->reason, memory_order_relaxed)
               : reason;
}

static void write_count(struct nk_json *json, const char *name, uint32_t count)
{
    nk_json_name(json, name);
    nk_json_number(json, count);
}

static void write_conditions(struct nk_json *json, uint32_t conditions)
{
    nk_json_name(json, "conditions");
    nk_json_open(json, '[');
    for (enum nk_node_condition condition = 0; condition < NK_CONDITION_COUNT; condition++) {
        if ((conditions >> condition & 1) != 0) {
            nk_json_text(json, nk_node_condition_code(condition));
        }
    }
    nk_json_close(json, ']');
}

static void write_node_replication(struct nk_json *json, const struct nk_health_node *node)
{
    nk_json_name(json, "reporting");
    nk_json_bool(json, node->reporting);
    write_count(json, "replicas_following", node->replicas_following);
    write_count(json, "replicas_not_following", node->replicas_not_following);
    write_count(json, "shards_at_risk", node->shards_at_risk);
    write_count(json, "links_down", node->links_down);
    nk_json_name(json, "previous_store_needed");
    nk_json_bool(json, node->previous_store_needed);
    nk_json_name(json, "lag_entries");
    nk_json_number(json, node->lag_entries);
}

static void write_replication(struct nk_json *json, struct nk_health *health)
{
    struct nk_shared_bytes_block *block;
    struct nk_bytes bytes = nk_shared_bytes_ref(&health->replication, &block);
    if (bytes.size > 0) {
        const struct nk_health_replication *state = (const void *)bytes.data;
        nk_json_name(json, "replication");
        nk_json_open(json, '{');
        write_count(json, "healthy", state->healthy);
        write_count(json, "under_replicated", state->under_replicated);
        write_count(json, "unavailable", state->unavailable);
        write_count(json, "unknown", state->unknown);
        write_count(json, "single_copy", state->single_copy);
        write_count(json, "at_risk_if_a_node_fails", state->at_risk_if_a_node_fails);
        for (enum nk_shard_condition condition = NK_SHARD_SERVING + 1;
             condition < NK_SHARD_CONDITION_COUNT; condition++) {
            write_count(json, nk_shard_condition_code(condition), state->conditions[condition]);
        }
        write_count(json, "missing_nodes", state->missing_nodes);
        write_count(json, "nodes_without_zone", state->nodes_without_zone);
        nk_json_name(json, "first_unavailable");
        nk_json_open(json, '[');
        for (size_t i = 0; i < nk_min_size(state->unavailable, NK_HEALTH_LISTED_SHARDS_MAX); i++) {
            nk_json_number(json, state->first_unavailable[i]);
        }
        nk_json_close(json, ']');
        nk_json_close(json, '}');
    }
    nk_shared_bytes_release(block);
}

void nk_health_write_nodes(struct nk_json *json, const struct nk_health_node *nodes, size_t count)
{
    nk_json_name(json, "nodes");
    nk_json_open(json, '[');
    for (size_t i = 0; i < count; i++) {
        nk_json_open(json, '{');
        nk_json_name(json, "id");
        nk_json_text(json, nodes[i].id);
        nk_json_name(json, "addr");
        nk_json_text(json, nodes[i].addr);
        if (nodes[i].own_addr[0] != '\0') {
            nk_json_name(json, "own_addr");
            nk_json_text(json, nodes[i].own_addr);
        }
        nk_json_name(json, "role");
        nk_json_text(json, nodes[i].role);
        if (nodes[i].has_details) {
            nk_json_name(json, "sync_us");
            nk_json_number(json, nodes[i].sync_us);

            /* Jansson rejects the whole document if a disk without a limit reports more. */
            nk_json_name(json, "disk_free_bytes");
            nk_json_number(json, nk_min_u64(nodes[i].disk_free_bytes, INT64_MAX));
            nk_json_name(json, "degraded_reason");
            nk_json_text(json, nodes[i].degraded_reason);
            write_conditions(json, nodes[i].conditions);
        }
        if (nodes[i].registered) {
            write_node_replication(json, &nodes[i]);
        }
        nk_json_close(json, '}');
    }
    nk_json_close(json, ']');
}

/* Writes the estimated size of the cluster's data. Nothing is written until a node has reported.
 * Shards without a leader are not counted. */
static void write_data_size(struct nk_json *json, const struct nk_health_node *nodes, size_t count)
{
    bool known = false;
    uint64_t keys = 0;
    uint64_t bytes = 0;
    for (size_t i = 0; i < count; i++) {
        known |= nodes[i].has_details;
        keys += nodes[i].leader_size.keys;
        bytes += nodes[i].leader_size.bytes;
    }
    if (known) {
        nk_json_name(json, "keys_estimated");
        nk_json_number(json, keys);
        nk_json_name(json, "data_bytes");
        nk_json_number(json, bytes);
    }
}

static void write_detail(struct nk_json *json, struct nk_health *health)
{
    struct nk_buf detail = {0};
    nk_health_explanation(health, &detail);
    if (detail.size > 0) {
        detail.size -= detail.data[detail.size - 1] == '\n';
        nk_buf_append_u8(&detail, 0);
        nk_json_name(json, "detail");
        nk_json_text(json, (const char *)detail.data);
    }
    nk_buf_deinit(&detail);
}

static int row_status(struct nk_health_row *row)
{
    return atomic_load_explicit(&row->status, memory_order_relaxed);
}

static void write_row(struct nk_json *json, uint32_t shard, struct nk_health_row *row, int status)
{
    nk_json_open(json, '{');
    nk_json_name(json, "id");
    nk_json_number(json, shard);
    nk_json_name(json, "status");
    nk_json_text(json, shard_names[status]);
    enum nk_shard_condition condition = atomic_load_explicit(&row->condition, memory_order_relaxed);
    if (condition != NK_SHARD_SERVING) {
        nk_json_name(json, "condition");
        nk_json_text(json, nk_shard_condition_code(condition));
    }
    nk_json_name(json, "is_leader");
    nk_json_bool(json, atomic_load_explicit(&row->is_leader, memory_order_relaxed));
    nk_json_name(json, "raft_term");
    nk_json_number(json, atomic_load_explicit(&row->raft_term, memory_order_relaxed));
    nk_json_name(json, "commit_index");
    nk_json_number(json, atomic_load_explicit(&row->commit_index, memory_order_relaxed));
    nk_json_name(json, "last_applied");
    nk_json_number(json, atomic_load_explicit(&row->last_applied, memory_order_relaxed));
    nk_json_name(json, "data_bytes");
    nk_json_number(json, atomic_load_explicit(&row->data_bytes, memory_order_relaxed));
    nk_json_close(json, '}');
}

static uint32_t active_shards(struct nk_health *health)
{
    uint32_t count = 0;
    for (uint32_t shard = 0; shard < health->total_shards; shard++) {
        count += row_status(&health->rows[shard]) != NK_SHARD_UNUSED;
    }
    return count;
}

static void write_shards(struct nk_json *json, struct nk_health *health)
{
    nk_json_name(json, "shards");
    nk_json_open(json, '[');
    for (uint32_t shard = 0; shard < health->total_shards; shard++) {
        int status = row_status(&health->rows[shard]);
        if (status != NK_SHARD_UNUSED) {
            write_row(json, shard, &health->rows[shard], status);
        }
    }
    nk_json_close(json, ']');
}

static void write_version(struct nk_json *json, struct nk_health *health)
{
    uint32_t version = atomic_load(&health->cluster_version);
    char memory[16];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_version_format(&text, version);
    if (version != NK_VERSION_UNKNOWN) {
        nk_json_name(json, "cluster_version");
        nk_json_text(json, memory);
    }
    if (atomic_load(&health->cluster_version_held)) {
        nk_json_name(json, "cluster_version_held");
        nk_json_bool(json, true);
    }
}

void nk_health_json(struct nk_health *health, struct nk_buf *out)
{
    const char *reason = nk_health_reason(health);
    struct nk_shared_bytes_block *block;
    struct nk_bytes nodes = nk_shared_bytes_ref(&health->nodes, &block);
    struct nk_json json;
    nk_json_init(&json, out);
    nk_json_open(&json, '{');
    enum nk_health_status status = nk_health_status(health);

    /* etcd's probes read this field, which is a string. */
    nk_json_name(&json, "health");
    nk_json_text(&json, status != NK_UNHEALTHY ? "true" : "false");
    nk_json_name(&json, "status");
    nk_json_text(&json, nk_health_status_name(status));
    nk_json_name(&json, "reason");
    nk_json_text(&json, reason);
    if (reason[0] != '\0') {
        write_detail(&json, health);
    }
    nk_json_name(&json, "role");
    nk_json_text(&json, health->role);
    nk_json_name(&json, "node_id");
    nk_json_text(&json, health->node_id);
    nk_json_name(&json, "uptime_seconds");
    nk_json_number(&json, (nk_mono_us(&health->clock) - health->opened_us) / NK_US_PER_SEC);
    write_version(&json, health);
    nk_json_name(&json, "total_shards");
    nk_json_number(&json, health->total_shards);
    nk_json_name(&json, "active_shards");
    nk_json_number(&json, active_shards(health));
    write_data_size(&json, (const struct nk_health_node *)nodes.data,
                    nodes.size / sizeof(struct nk_health_node));
    write_replication(&json, health);
    nk_health_write_nodes(&json, (const struct nk_health_node *)nodes.data,
                          nodes.size / sizeof(struct nk_health_node));
    write_shards(&json, health);
    nk_json_close(&json, '}');
    nk_buf_append_u8(out, '\n');
    nk_shared_bytes_release(block);
}
