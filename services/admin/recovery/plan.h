#pragma once

/* Plans the next stage of a recovery from the survivors' reports. README.md explains the stages.
 * The module performs no I/O and reads no clock. */

#include "services/admin/recovery/lost_stores.h"
#include "services/admin/backup/newest_backups.h"

/* The pointers are borrowed for the lifetime of the plan. */
struct recovery_input {
    const Norikv__V1__RecoverRequest *request;

    /* Two sets of reports. Every report in `current` must have been requested after all reports in
     * `previous` had arrived. */
    const struct recovery_reports *previous;
    const struct recovery_reports *current;
    const struct nk_cluster *gossip;
    const struct newest_backups *backups;

    /* The time in milliseconds since the Unix epoch. */
    uint64_t wall_ms;

    /* Whether cluster.secret_file is set, without which a cluster cannot have users. */
    bool has_secret;
};

enum recovery_stage {
    /* No shard needs a step. */
    RECOVERY_IDLE,

    /* The survivors must first save the plan's registry, which bans the lost stores. */
    RECOVERY_BAN,

    /* The groups without a quorum can be restarted. */
    RECOVERY_RESTART,
};

struct recovery_plan {
    struct recovery_input input;
    enum recovery_stage stage;

    /* The registry to send to the survivors. */
    struct nk_cluster_registry registry;

    /* One element for each shard, ending with the system shard. */
    struct shard_plan *shards;

    /* A survivor that has set aside newer data than the plan uses, or NULL. */
    const char *node_to_salvage;

    /* Identifies the plan in hexadecimal digits. It is empty in RECOVERY_IDLE. */
    char id[17];
};

/* Returns NK_CONFLICT and fills in `reason` if the recovery is not allowed, or if the request is
 * not bound to this plan although it must be. On success, the caller must release the plan with
 * recovery_plan_deinit. */
enum nk_err recovery_plan_init(const struct recovery_input *input, struct recovery_plan *out_plan,
                               struct nk_text *reason);
void recovery_plan_deinit(struct recovery_plan *plan);

/* Appends the plan as a packed RecoverResponse. */
void recovery_plan_describe(const struct recovery_plan *plan, struct nk_buf *out);

/* Appends the packed RecoverySteps for the shardhost that sent `report`. */
void recovery_plan_encode_steps(const struct recovery_plan *plan,
                                const struct recovery_report *report, struct nk_buf *out);
