#pragma once

/* The context that all modules of the admin process share. */

#include "common/rpc/calls.h"
#include "services/admin/state/identity.h"

/* Abbreviations for the enum values that protobuf-c generates. */
#define KIND(name)      NORIKV__V1__OPERATION__KIND__##name
#define STATE(name)     NORIKV__V1__OPERATION__STATE__##name
#define SHARD_OP(name)  NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

/* The buffer size for error messages and operation results, in bytes. Two paths must fit. */
#define ADMIN_TEXT_SIZE ((size_t)2048)

/* Holds the shared services and one pointer per module. Only admin.c writes these fields. */
struct admin {
    const struct nk_service_context *context;
    const struct nk_env *env;
    const struct nk_config *config;
    struct nk_gossip_client *gossip_client;
    struct nk_calls *calls;

    /* The identity is constant once it is known, so worker threads may read it. */
    struct admin_identity identity;

    /* Whether this is the one admin process that serves requests and runs operations. */
    bool active;

    /* The cluster version as of the latest tick. */
    uint32_t cluster_version;
    uint64_t active_since_us;

    struct system_record *state;
    struct system_record *users;
    struct job_queue *queue;
    struct backup_manager *backups;
    struct ownership *ownership;
    struct placement_loop *placement;
    struct api *api;
};

static inline uint64_t admin_now_us(const struct admin *admin)
{
    return nk_mono_us(&admin->env->clock);
}
