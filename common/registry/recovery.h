#pragma once

/* The rules that every restart of a Raft group without its quorum follows. The admin process
 * applies them in a recovery, and the shardhost in a salvage. The functions perform no I/O and may
 * be called from any thread. */

#include "common/registry/cluster_registry.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"

/* The key of norikv.internal.v1.AdminState in the system shard. */
#define NK_ADMIN_STATE_KEY "admin"

/* Returns a term that exceeds every term that a lost replica can have reached, given the highest
 * known term and the Unix time. The caller must reject a result above UINT32_MAX. */
uint64_t nk_recovery_term(uint64_t highest_term, uint64_t wall_ms);

/* The first command of a restarted system shard. `command` points into the other fields. */
struct nk_recovery_system_command {
    Norikv__Internal__V1__RestoreCommand command;
    Norikv__Internal__V1__SurvivorPosition survivor;
    Norikv__Internal__V1__RestoredRecord records[2];
    Norikv__Internal__V1__RestoredRecord *record_list[2];
    struct nk_buf values[2];
};

/* Builds the first command of a system shard that may have lost writes, and returns it, or NULL if
 * the shard needs no command. The surviving log ends at `last_term` and `last_index`, which are 0
 * if the shard is re-created. `registry` must contain the term of the recovery. The caller must
 * call nk_recovery_system_command_deinit in either case. */
Norikv__Internal__V1__RestoreCommand *
nk_recovery_system_command_init(struct nk_recovery_system_command *first,
                                const struct nk_cluster_registry *registry, bool has_secret,
                                uint64_t last_term, uint64_t last_index);
void nk_recovery_system_command_deinit(struct nk_recovery_system_command *first);
