#pragma once

/* The rules that every restart of a Raft group without its quorum follows. The admin process
 * applies them in a recovery, and the shardhost in a salvage. The functions perform no I/O and may
 * be called from any thread. */

#include "common/registry/cluster_registry.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"

/* The key of norikv.internal.v1.AdminState in the system shard. */
#define NK_ADMIN_STATE_KEY "admin"

/* Replaces the cluster ID of a salvaged single node with an ID of the next generation. The second
 * half of the ID, its lineage, does not change. `store` distinguishes the salvages of several
 * copies. */
void nk_cluster_id_advance(uint8_t id[16], uint64_t store);

/* Returns whether `id` is equal to `origin`, or is a later generation of the same lineage. */
bool nk_cluster_id_descends_from(const uint8_t id[16], const uint8_t origin[16]);

/* Returns a term that exceeds every term that a lost replica can have reached, given the highest
 * known term and the Unix time. The caller must reject a result above UINT32_MAX. */
uint64_t nk_recovery_term(uint64_t highest_term, uint64_t wall_ms);

/* The restart of a system shard that may have lost writes. */
struct nk_system_restart {
    /* The registry of the recovery. */
    const struct nk_cluster_registry *registry;
    bool has_secret;
    bool may_have_backups;

    /* The end of the surviving log, or 0 if the shard is re-created. */
    uint64_t last_term;
    uint64_t last_index;
};

/* Returns whether the first command of the shard suspends the deletion of backups. */
bool nk_recovery_suspends_deletion(const struct nk_system_restart *restart);

/* The first command of a restarted system shard. `command` points into the other fields. */
struct nk_recovery_system_command {
    Norikv__Internal__V1__RestoreCommand command;
    Norikv__Internal__V1__SurvivorPosition survivor;
    Norikv__Internal__V1__RestoredRecord records[2];
    Norikv__Internal__V1__RestoredRecord *record_list[2];
    struct nk_buf values[2];
};

/* Builds the first command of the shard and returns it, or NULL if the shard needs no command. The
 * caller must call nk_recovery_system_command_deinit in either case. */
Norikv__Internal__V1__RestoreCommand *
nk_recovery_system_command_init(struct nk_recovery_system_command *first,
                                const struct nk_system_restart *restart);
void nk_recovery_system_command_deinit(struct nk_recovery_system_command *first);
