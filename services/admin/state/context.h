#pragma once

/* What the parts of this process share.  Loop thread. */

#include "common/service/calls.h"
#include "services/admin/backup/archive/archive.h"
#include "services/admin/state/identity.h"
#include "services/admin/state/system_record.h"
#include "services/admin/backup/target_guard.h"

/* The names of protobuf-c are long. */
#define KIND(name)       NORIKV__V1__OPERATION__KIND__##name
#define STATE(name)      NORIKV__V1__OPERATION__STATE__##name
#define SHARD_OP(name)   NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

#define ADMIN_KIND_COUNT 7
#define ADMIN_TEXT_SIZE  ((size_t)512)

struct admin_metrics {
    struct nk_gauge active;
    struct nk_gauge backup_age; /* seconds */
    struct nk_gauge backup_bytes;
    struct nk_series *age_series; /* shown while there is a good backup */
    struct nk_series *bytes_series;
    struct nk_counter copied_bytes;
    struct nk_gauge deletion_suspended;
    struct nk_gauge pace; /* In bytes per second. */
    struct nk_counter done[ADMIN_KIND_COUNT];
    struct nk_counter failed[ADMIN_KIND_COUNT];
};

struct admin {
    const struct nk_service_context *context;
    const struct nk_env *env;
    const struct nk_config *config;
    struct nk_member *member;
    struct nk_calls *calls;
    struct admin_identity identity;
    struct admin_metrics metrics;

    /* Constant once the identity is known: any thread. */
    struct archive_directory own_directory; /* if no target is set */
    struct target_guard *guard;

    /* The guarded target for operations, and this cluster's part of it. */
    struct nk_target target;
    struct archive archive;

    /* The guarded target for requests, which has a shorter timeout. */
    struct nk_target request_target;

    bool active; /* it takes calls and runs operations */
    uint64_t active_since_us;
    struct journal journal;
    struct job *job;         /* the operation that runs; NULL: none */
    uint64_t next_start_us;  /* none begins before */
    struct nk_list requests; /* that wait (api.c) */
    size_t jobs_running;

    /* The view that `work` has of the cluster's backups (ownership.h). It is renewed for each
     * operation. */
    struct ownership *ownership;

    /* Set once this process has completed a claim. It is not persisted, because a copy of the disks
     * must not inherit it. */
    bool has_claimed_directory;

    /* A flush or compaction that has overtaken `work` while the target is down, or NULL. */
    struct job *overtaking_job;
};

static inline uint64_t admin_now_us(const struct admin *admin)
{
    return nk_mono_us(&admin->env->clock);
}
