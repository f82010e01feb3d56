#pragma once

/* Determines the problems of the cluster from what a gateway knows. This module finds the facts of
 * each problem, and advice.h adds its severity, text and remedies. It is pure: it performs no I/O,
 * reads no clock and keeps no state. ../README.md explains how to add a problem. */

#include "common/registry/problem_list.h"
#include "common/service/health.h"
#include "services/gateway/health/cluster_health.h"

/* A certificate of a gateway that has expired or is about to expire. */
struct expiring_certificate {
    char node_id[NK_NODE_ID_BYTES_MAX + 1];

    /* A static string with the name of the setting that specifies the file. */
    const char *setting;

    /* The Unix time of the expiration, in seconds. */
    uint64_t expires_s;
};

/* All pointers are borrowed for the duration of a call. */
struct problem_facts {
    const struct nk_health_reports *reports;
    const struct cluster_health *health;

    /* For each data shard and the system shard, whether it is unavailable. */
    bool *unavailable;

    /* The nodes of /health, and for each of them whether it is suspected. */
    const struct nk_health_node *nodes;
    const bool *suspected;
    size_t node_count;

    /* A static string with the check other than `isolated` that fails /readyz, or "". */
    const char *not_ready_reason;
    bool isolated;
    bool has_gossip;

    /* See common/service/cluster_id.h. */
    uint64_t short_cluster_id;

    /* Set once gossip has listed a shardhost that belongs to a cluster. */
    bool bootstrapped;

    /* Set if the cluster has data shards, but the gateway has no route to any of their leaders. */
    bool leaderless;

    /* The certificates that the running gateways report, and the current Unix time in seconds. */
    struct expiring_certificate *certificates;
    size_t certificate_count;
    uint64_t now_s;

    /* The numbers of users for which an administrator must name an issuer or confirm a keyspace. */
    size_t unbound_user_count;
    size_t unconfirmed_user_count;

    /* The responses of the active admin process. Each is NULL if it did not arrive in time. */
    const Norikv__V1__Placement *placement;
    const Norikv__V1__BackupStatus *backup;
};

/* Adds the cluster's problems to an empty list, with their advice, the most urgent first. */
void problems_find(const struct problem_facts *facts, struct nk_problem_list *list);
