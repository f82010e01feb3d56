#include "common/registry/cluster_settings.h"

#include "common/base/limits.h"

struct nk_cluster_settings nk_cluster_settings_of(const struct nk_config *config)
{
    return (struct nk_cluster_settings){
        .total_shards = config->cluster.total_shards,
        .replication_factor = config->cluster.replication_factor,
        .idempotency_ttl_ms = config->limits.idempotency_ttl_ms,
    };
}

bool nk_cluster_settings_next_difference(const struct nk_cluster_settings *ours,
                                         const struct nk_cluster_settings *theirs, size_t *position,
                                         struct nk_setting_difference *out_difference)
{
    const struct nk_setting_difference pairs[] = {
        {"cluster.total_shards", ours->total_shards, theirs->total_shards},
        {"cluster.replication_factor", ours->replication_factor, theirs->replication_factor},
        {"limits.idempotency_ttl_ms", ours->idempotency_ttl_ms, theirs->idempotency_ttl_ms},
    };
    while (*position < NK_COUNT_OF(pairs)) {
        const struct nk_setting_difference *pair = &pairs[(*position)++];
        if (pair->ours != pair->theirs) {
            *out_difference = *pair;
            return true;
        }
    }
    return false;
}

bool nk_cluster_settings_read(const Norikv__Internal__V1__ClusterSettings *message,
                              struct nk_cluster_settings *out_settings)
{
    if (message == NULL || message->total_shards == 0 || message->total_shards > NK_SHARDS_MAX ||
        message->replication_factor == 0 || message->replication_factor > NK_REPLICAS_MAX ||
        message->idempotency_ttl_ms > NK_IDEMPOTENCY_TTL_MS_MAX) {
        return false;
    }
    *out_settings = (struct nk_cluster_settings){
        .total_shards = message->total_shards,
        .replication_factor = message->replication_factor,
        .idempotency_ttl_ms = message->idempotency_ttl_ms,
    };
    return true;
}

void nk_cluster_settings_write(const struct nk_cluster_settings *settings,
                               Norikv__Internal__V1__ClusterSettings *out_message)
{
    norikv__internal__v1__cluster_settings__init(out_message);
    out_message->total_shards = (uint32_t)settings->total_shards;
    out_message->replication_factor = (uint32_t)settings->replication_factor;
    out_message->idempotency_ttl_ms = settings->idempotency_ttl_ms;
}
