#pragma once

/* Decides whether a data shard is closed after a recovery, and what the operator should do about
 * it. README.md explains the rules. The module performs no I/O. */

#include "proto/norikv/v1/admin.pb-c.h"
#include "services/admin/backup/newest_backups.h"
#include "services/admin/recovery/reports.h"

/* The evidence from which closures are derived. All pointers are borrowed. */
struct closure_input {
    const struct recovery_reports *reports;

    /* The registry in which the lost stores are banned. */
    const struct nk_cluster_registry *registry;
    const struct newest_backups *backups;
};

struct closure {
    Norikv__V1__ClosedShard description;

    /* The position that the shard records when it is closed. */
    Norikv__Internal__V1__SurvivorPosition survivor;
};

/* Returns whether a shard must be closed when it restarts according to `plan`, which is NULL if the
 * shard is re-created. If so, fills in *out_closure, which borrows from the input. */
bool closure_of_restart(const struct closure_input *input, uint32_t shard,
                        const struct shard_plan *plan, struct closure *out_closure);

/* Returns whether the log of `replica`, which may be NULL, has already closed the shard, and if so,
 * fills in *out_closure. */
bool closure_of_replica(const struct closure_input *input,
                        const Norikv__Internal__V1__RecoveryReplica *replica,
                        struct closure *out_closure);
