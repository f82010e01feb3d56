#pragma once

/* Parses the JSON documents of a node and the input of an import. This is the only part of
 * norikvctl that calls Jansson. */

#include "common/base/units.h"
#include "common/data_json/data_json.h"
#include "common/service/health.h"
#include "common/service/json.h"

/* ---- The /health document of a gateway ---- */

/* The fields of a node that the text output needs. */
struct ctl_health_node {
    const char *id;

    /* The address of the node's own gateway if the node or that gateway is not up, or NULL. */
    const char *own_address;

    /* Whether the gateway has received details from the node's shardhost. If not, the following
     * fields are zero or empty. The string is intended for display only. */
    bool described;
    uint64_t sync_us;
    const char *degraded_reason;

    /* Whether the cluster registry lists the node. */
    bool registered;

    /* Private to health_page.c. */
    void *object;
};

/* No string is NULL. The strings are valid until ctl_health_deinit. */
struct ctl_health {
    /* "healthy", "degraded" or "unhealthy", or "unknown" if there is no valid document. */
    const char *status;
    const char *reason;

    /* An explanation of `reason` for display only, or an empty string. */
    const char *detail;

    /* The node that served the document. */
    const char *node_id;
    const char *cluster_version;
    bool cluster_version_held;

    uint32_t total_shards;
    uint32_t active_shards;

    /* The size is unknown until a shardhost has reported to the gateway. */
    bool has_size;
    uint64_t keys;
    uint64_t data_bytes;

    /* Unset if the page has no valid replication state. */
    bool has_replication;
    struct nk_health_replication replication;

    struct ctl_health_node *nodes;
    size_t node_count;

    /* Private to health_page.c. */
    const char **shard_statuses;
    enum nk_shard_condition *shard_conditions;
    uint64_t *shard_bytes;
    void *document;
};

/* Parses untrusted bytes. Anything that is missing or malformed is treated as unknown. The caller
 * must release the result with ctl_health_deinit. */
void ctl_health_parse(struct nk_bytes page, struct ctl_health *out_health);
void ctl_health_deinit(struct ctl_health *health);

/* Returns the entry of a node, or an entry without any information if there is none. */
const struct ctl_health_node *ctl_health_node(const struct ctl_health *health, const char *node_id);

/* Copies the members of the node's object to `json`, except for "id", "addr" and "role", which the
 * caller takes from the cluster view. */
void ctl_health_node_write(const struct ctl_health_node *node, struct nk_json *json);

/* Returns "healthy", "degraded" or "unavailable", or "-" if the shard is not listed. */
const char *ctl_health_shard_status(const struct ctl_health *health, uint32_t shard);

/* Returns the condition of a shard, or NK_SHARD_SERVING if the document does not report one. */
enum nk_shard_condition ctl_health_shard_condition(const struct ctl_health *health, uint32_t shard);

/* Returns the size of one replica of a shard, or 0 if the shard is empty or its size is unknown. */
uint64_t ctl_health_shard_bytes(const struct ctl_health *health, uint32_t shard);

/* ---- The /meta/targets document, which lists the HTTP addresses of all processes ---- */

struct ctl_target {
    const char *node_id;

    /* A node that runs under norikv-server is a single target with the role "gateway". */
    const char *role;
    const char *address;
};

/* Calls `visit` for each well-formed target in untrusted bytes. The strings are valid only during
 * that call. */
void ctl_targets_visit(struct nk_bytes page,
                       void (*visit)(void *ctx, const struct ctl_target *target), void *ctx);

/* ---- The lines that "norikvctl export" writes and "norikvctl import" reads ---- */

/* The longest line. In the worst case, each byte of a key or value takes six bytes in JSON. */
#define CTL_IMPORT_LINE_BYTES_MAX ((size_t)(8 * NK_MIB))

/* Returns the key, the value and the TTL, allocated from `arena`, which must not have a limit.
 * Returns NULL and appends the cause to `reason` if the line is malformed, lacks the key or the
 * value, or exceeds the size limits of a put. */
const Norikv__V1__KeyValue *ctl_import_line_parse(struct nk_bytes line, struct nk_arena *arena,
                                                  struct nk_text *reason);

/* ---- The entries of "etcdctl get -w json" and "consul kv export" ---- */

enum ctl_import_format { CTL_IMPORT_LINES, CTL_IMPORT_ETCD, CTL_IMPORT_CONSUL };

struct ctl_import_entry {
    struct nk_bytes key;
    struct nk_bytes value;
    uint64_t ttl_ms;

    /* Set for a key with an etcd lease, and for a key of a Consul lock or semaphore. */
    bool is_leased;

    /* Set if the key has nonzero Consul flags. */
    bool has_flags;
};

/* Parses one element of etcd's array "kvs" or of Consul's array, and decodes its base64 fields
 * into `arena`, which must not have a limit. The key is not empty, but the sizes are not limited.
 * Returns false and appends the cause to `reason` if the element is malformed. */
bool ctl_import_entry_parse(enum ctl_import_format format, struct nk_bytes text,
                            struct nk_arena *arena, struct ctl_import_entry *out_entry,
                            struct nk_text *reason);

/* Parses the value of etcd's member "count". Returns false unless it is a non-negative number. */
bool ctl_import_count_parse(struct nk_bytes text, uint64_t *out_count);
