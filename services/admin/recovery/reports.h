#pragma once

/* The validated reports of the surviving shardhosts. The module performs no I/O and is not
 * thread-safe. */

#include "common/base/arena.h"
#include "common/registry/cluster_registry.h"
#include "services/admin/recovery/shard_plan.h"

struct recovery_report {
    char node_id[NK_NODE_ID_BYTES_MAX + 1];

    /* The message is allocated from the arena. */
    struct nk_arena arena;
    const Norikv__Internal__V1__RecoveryReport *message;

    /* Empty if the host has no registry. */
    struct nk_cluster_registry registry;
};

/* A set that is zero except for `total_shards` is empty. Callers must not modify the reports. */
struct recovery_reports {
    uint32_t total_shards;
    struct recovery_report *items;
    size_t count;
    size_t capacity;
};

/* Frees the reports and leaves the set empty. */
void recovery_reports_clear(struct recovery_reports *reports);

/* Adds an untrusted RecoveryReport. Returns false if it is malformed, or if the set already has a
 * report from the same store. */
[[nodiscard]] bool recovery_reports_add(struct recovery_reports *reports, const char *node_id,
                                        struct nk_bytes encoded);

/* Returns the report from a store, or NULL. */
const struct recovery_report *recovery_reports_find(const struct recovery_reports *reports,
                                                    uint64_t store);

/* Returns the newest registry in the reports, or NULL if no report has one. */
const struct nk_cluster_registry *recovery_reports_registry(const struct recovery_reports *reports);

/* Returns a plan for each shard, ending with the system shard. The caller must free the array,
 * whose replicas are borrowed from the reports. */
struct shard_plan *recovery_reports_plan_shards(const struct recovery_reports *reports);
