#pragma once

/* The settings that must be the same on every node, because they affect replicated state.
 *
 * The nodes that bootstrap a cluster must agree on them. From then on, the cluster registry holds
 * the effective values, and a node's configuration file no longer matters. The functions keep no
 * state and may be called on any thread. */

#include "common/base/text.h"
#include "common/config/config.h"
#include "proto/norikv/internal/v1/registry.pb-c.h"

/* Each field has the meaning and the unit of the setting with the same name. Gossip transmits the
 * struct as an array, so a new field must be a uint64_t and must be added at the end. */
struct nk_cluster_settings {
    uint64_t total_shards;
    uint64_t replication_factor;
    uint64_t idempotency_ttl_ms;
};

/* A setting that has different values in two sets of settings. */
struct nk_setting_difference {
    /* The full name, such as "cluster.replication_factor". A static string. */
    const char *name;
    uint64_t ours;
    uint64_t theirs;
};

/* Returns the values that this node's configuration specifies. */
struct nk_cluster_settings nk_cluster_settings_of(const struct nk_config *config);

/* Finds the next setting that differs. Set *position to 0 before the first call. Returns false if
 * there are no more differences. */
bool nk_cluster_settings_next_difference(const struct nk_cluster_settings *ours,
                                         const struct nk_cluster_settings *theirs, size_t *position,
                                         struct nk_setting_difference *out_difference);

/* Converts a received message. Returns false if it is NULL or a value is out of range. */
[[nodiscard]] bool nk_cluster_settings_read(const Norikv__Internal__V1__ClusterSettings *message,
                                            struct nk_cluster_settings *out_settings);
void nk_cluster_settings_write(const struct nk_cluster_settings *settings,
                               Norikv__Internal__V1__ClusterSettings *out_message);
