#include "json.h"

#include <jansson.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"

static const char *text_field(const json_t *object, const char *name, const char *fallback)
{
    const char *text = json_string_value(json_object_get(object, name));
    return text != NULL ? text : fallback;
}

/* Returns false unless the value is an integer that fits. */
static bool read_count(const json_t *value, uint32_t *out_count)
{
    json_int_t number = json_integer_value(value);
    bool valid = json_is_integer(value) && number >= 0 && number <= UINT32_MAX;
    *out_count = valid ? (uint32_t)number : 0;
    return valid;
}

static uint32_t count_field(const json_t *object, const char *name)
{
    uint32_t count;
    (void)read_count(json_object_get(object, name), &count);
    return count;
}

static struct ctl_health_node parse_node(json_t *object)
{
    return (struct ctl_health_node){
        .id = text_field(object, "id", ""),
        .own_address = text_field(object, "own_addr", NULL),
        .described = json_is_integer(json_object_get(object, "sync_us")),
        .sync_us = count_field(object, "sync_us"),
        .degraded_reason = text_field(object, "degraded_reason", ""),
        .registered = json_is_boolean(json_object_get(object, "reporting")),
        .object = object,
    };
}

/* Requires every count, because a missing count must not be mistaken for the absence of risk. */
static bool parse_replication(const json_t *object, struct nk_health_replication *out)
{
    const json_t *listed = json_object_get(object, "first_unavailable");
    struct nk_health_replication state = {0};
    bool valid = read_count(json_object_get(object, "healthy"), &state.healthy) &&
                 read_count(json_object_get(object, "under_replicated"), &state.under_replicated) &&
                 read_count(json_object_get(object, "unavailable"), &state.unavailable) &&
                 read_count(json_object_get(object, "unknown"), &state.unknown) &&
                 read_count(json_object_get(object, "single_copy"), &state.single_copy) &&
                 read_count(json_object_get(object, "at_risk_if_a_node_fails"),
                            &state.at_risk_if_a_node_fails);
    for (size_t i = 0; valid && i < nk_min_size(state.unavailable, NK_HEALTH_LISTED_SHARDS_MAX);
         i++) {
        valid = read_count(json_array_get(listed, i), &state.first_unavailable[i]);
    }
    state.missing_nodes = count_field(object, "missing_nodes");
    state.nodes_without_zone = count_field(object, "nodes_without_zone");
    if (valid) {
        *out = state;
    }
    return valid;
}

static enum nk_shard_condition parse_condition(const char *code)
{
    for (enum nk_shard_condition condition = 0; condition < NK_SHARD_CONDITION_COUNT; condition++) {
        if (strcmp(code, nk_shard_condition_code(condition)) == 0) {
            return condition;
        }
    }
    return NK_SHARD_SERVING;
}

void ctl_health_parse(struct nk_bytes page, struct ctl_health *out_health)
{
    /* Jansson's accessors accept NULL, so a document that fails to parse has no fields. */
    json_t *document =
        page.size > 0 ? json_loadb((const char *)page.data, page.size, 0, NULL) : NULL;
    const json_t *nodes = json_object_get(document, "nodes");
    const json_t *shards = json_object_get(document, "shards");
    struct ctl_health health = {
        .status = text_field(document, "status", "unknown"),
        .reason = text_field(document, "reason", ""),
        .detail = text_field(document, "detail", ""),
        .node_id = text_field(document, "node_id", ""),
        .has_size = json_is_integer(json_object_get(document, "keys_estimated")),
        .keys = (uint64_t)json_integer_value(json_object_get(document, "keys_estimated")),
        .data_bytes = (uint64_t)json_integer_value(json_object_get(document, "data_bytes")),
        .cluster_version = text_field(document, "cluster_version", ""),
        .cluster_version_held = json_is_true(json_object_get(document, "cluster_version_held")),
        .total_shards = (uint32_t)nk_min_u64(count_field(document, "total_shards"), NK_SHARDS_MAX),
        .active_shards = count_field(document, "active_shards"),
        .node_count = nk_min_size(json_array_size(nodes), NK_HEALTH_NODES_MAX),
        .document = document,
    };
    health.has_replication =
        parse_replication(json_object_get(document, "replication"), &health.replication);
    health.nodes = nk_alloc_zero(health.node_count + 1, sizeof *health.nodes);
    for (size_t i = 0; i < health.node_count; i++) {
        health.nodes[i] = parse_node(json_array_get(nodes, i));
    }
    health.shard_statuses = nk_alloc_zero(health.total_shards + 1, sizeof *health.shard_statuses);
    health.shard_conditions =
        nk_alloc_zero(health.total_shards + 1, sizeof *health.shard_conditions);
    health.shard_bytes = nk_alloc_zero(health.total_shards + 1, sizeof *health.shard_bytes);
    for (size_t i = 0; i < json_array_size(shards); i++) {
        const json_t *shard = json_array_get(shards, i);
        uint32_t id;
        if (read_count(json_object_get(shard, "id"), &id) && id < health.total_shards) {
            health.shard_statuses[id] = text_field(shard, "status", NULL);
            health.shard_conditions[id] = parse_condition(text_field(shard, "condition", ""));
            health.shard_bytes[id] =
                (uint64_t)json_integer_value(json_object_get(shard, "data_bytes"));
        }
    }
    *out_health = health;
}

void ctl_health_deinit(struct ctl_health *health)
{
    json_decref(health->document);
    nk_free(health->nodes);
    nk_free(health->shard_statuses);
    nk_free(health->shard_conditions);
    nk_free(health->shard_bytes);
    *health = (struct ctl_health){0};
}

const struct ctl_health_node *ctl_health_node(const struct ctl_health *health, const char *node_id)
{
    static const struct ctl_health_node unknown = {.id = "", .degraded_reason = ""};
    for (size_t i = 0; i < health->node_count; i++) {
        if (strcmp(health->nodes[i].id, node_id) == 0) {
            return &health->nodes[i];
        }
    }
    return &unknown;
}

void ctl_health_node_write(const struct ctl_health_node *node, struct nk_json *json)
{
    for (void *at = json_object_iter(node->object); at != NULL;
         at = json_object_iter_next(node->object, at)) {
        const char *name = json_object_iter_key(at);

        /* nk_json_name does not escape, and the name is untrusted. */
        bool is_plain = name[strspn(name, "abcdefghijklmnopqrstuvwxyz0123456789_")] == '\0';
        if (is_plain && strcmp(name, "id") != 0 && strcmp(name, "addr") != 0 &&
            strcmp(name, "role") != 0) {
            nk_json_name(json, name);
            char *encoded = json_dumps(json_object_iter_value(at), JSON_ENCODE_ANY | JSON_COMPACT);
            nk_buf_append_string(nk_json_raw(json), encoded);
            free(encoded);
        }
    }
}

const char *ctl_health_shard_status(const struct ctl_health *health, uint32_t shard)
{
    const char *status = shard < health->total_shards ? health->shard_statuses[shard] : NULL;
    return status != NULL ? status : "-";
}

enum nk_shard_condition ctl_health_shard_condition(const struct ctl_health *health, uint32_t shard)
{
    return shard < health->total_shards ? health->shard_conditions[shard] : NK_SHARD_SERVING;
}

uint64_t ctl_health_shard_bytes(const struct ctl_health *health, uint32_t shard)
{
    return shard < health->total_shards ? health->shard_bytes[shard] : 0;
}
