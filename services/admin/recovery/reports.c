#include "services/admin/recovery/reports.h"

#include "common/base/alloc.h"
#include "common/service/copy_string.h"
#include "proto/binary.h"
#include "proto/frame.h"

static void deinit_report(struct recovery_report *report)
{
    nk_arena_deinit(&report->arena);
    nk_cluster_registry_deinit(&report->registry);
}

void recovery_reports_clear(struct recovery_reports *reports)
{
    for (size_t i = 0; i < reports->count; i++) {
        deinit_report(&reports->items[i]);
    }
    nk_free(reports->items);
    *reports = (struct recovery_reports){.total_shards = reports->total_shards};
}

static bool has_valid_replicas(const Norikv__Internal__V1__RecoveryReport *message,
                               uint32_t total_shards)
{
    for (size_t i = 0; i < message->n_replicas; i++) {
        const Norikv__Internal__V1__RecoveryReplica *replica = message->replicas[i];
        if (replica->shard > total_shards ||
            (i > 0 && replica->shard <= message->replicas[i - 1]->shard) ||
            (replica->configuration.len > 0 && shard_plan_configuration(replica).count == 0)) {
            return false;
        }
    }
    for (size_t i = 0; i < message->n_set_aside; i++) {
        if (message->set_aside[i]->shard > total_shards ||
            (i > 0 && message->set_aside[i]->shard <= message->set_aside[i - 1]->shard)) {
            return false;
        }
    }
    return message->n_highest_replica_ids == (size_t)total_shards + 1;
}

static bool decode_report(struct nk_bytes encoded, uint32_t total_shards,
                          struct recovery_report *report)
{
    report->message = (const void *)nk_unpack(&norikv__internal__v1__recovery_report__descriptor,
                                              encoded, &report->arena);
    if (report->message == NULL || report->message->store == 0 ||
        !has_valid_replicas(report->message, total_shards)) {
        return false;
    }
    struct nk_bytes registry = nk_bytes_of_binary(report->message->registry);
    return registry.size == 0 || (nk_cluster_registry_decode(registry, NK_REGISTRY_COMPLETE,
                                                             &report->registry) == NK_OK &&
                                  report->registry.settings.total_shards == total_shards);
}

bool recovery_reports_add(struct recovery_reports *reports, const char *node_id,
                          struct nk_bytes encoded)
{
    struct recovery_report report = {0};
    nk_copy_string(report.node_id, sizeof report.node_id, node_id);
    nk_arena_init(&report.arena, 64 * NK_KIB, 8 * NK_FRAME_BYTES_MAX);
    if (!decode_report(encoded, reports->total_shards, &report) ||
        recovery_reports_find(reports, report.message->store) != NULL) {
        deinit_report(&report);
        return false;
    }
    reports->items = nk_grow(reports->items, reports->count, &reports->capacity, sizeof report);
    reports->items[reports->count++] = report;
    return true;
}

const struct recovery_report *recovery_reports_find(const struct recovery_reports *reports,
                                                    uint64_t store)
{
    for (size_t i = 0; i < reports->count; i++) {
        if (reports->items[i].message->store == store) {
            return &reports->items[i];
        }
    }
    return NULL;
}

const struct nk_cluster_registry *recovery_reports_registry(const struct recovery_reports *reports)
{
    const struct nk_cluster_registry *newest = NULL;
    for (size_t i = 0; i < reports->count; i++) {
        const struct nk_cluster_registry *registry = &reports->items[i].registry;
        if (registry->store_count > 0 &&
            (newest == NULL ||
             nk_registry_version_compare(registry->version, newest->version) > 0)) {
            newest = registry;
        }
    }
    return newest;
}

struct shard_plan *recovery_reports_plan_shards(const struct recovery_reports *reports)
{
    struct shard_plan *plans = nk_alloc_zero(reports->total_shards + 1, sizeof *plans);
    struct shard_survivor *survivors = nk_alloc_zero(reports->count, sizeof *survivors);
    size_t *next = nk_alloc_zero(reports->count, sizeof *next);
    for (uint32_t shard = 0; shard <= reports->total_shards; shard++) {
        for (size_t i = 0; i < reports->count; i++) {
            const Norikv__Internal__V1__RecoveryReport *message = reports->items[i].message;
            bool has_replica =
                next[i] < message->n_replicas && message->replicas[next[i]]->shard == shard;
            survivors[i] = (struct shard_survivor){
                .store = message->store,
                .highest_id = message->highest_replica_ids[shard],
                .replica = has_replica ? message->replicas[next[i]++] : NULL,
            };

            /* A salvaged replica comes from a disk that has corrupted data, so an equal member is
             * preferred. */
            survivors[i].is_last_resort = has_replica && survivors[i].replica->salvaged;
        }
        plans[shard] = shard_plan_make(survivors, reports->count);
    }
    nk_free(next);
    nk_free(survivors);
    return plans;
}
