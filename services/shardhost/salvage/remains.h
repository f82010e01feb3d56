#pragma once

/* Determines what is left of each replica in a store whose log or tables may be corrupt or missing.
 * The remains of a replica are always a state that the replica once had: its tables, if all of them
 * are intact, and the log entries that follow them without a hole. The functions block on the disk,
 * and change no existing file except for the orphans that lsm_open deletes. */

#include "common/registry/cluster_registry.h"
#include "common/service/service.h"
#include "services/shardhost/engine/kv/kv.h"
#include "services/shardhost/lifecycle/replay.h"

/* How the entries that are being read relate to the last gap in the log. */
enum remains_continuity {
    REMAINS_CONTINUOUS,

    /* The shard has had no entry since the gap, so the gap may hide its last entries. */
    REMAINS_AFTER_GAP,

    /* The entries after a gap could not be joined to the earlier ones, and were left out. */
    REMAINS_BROKEN,
};

struct shard_remains {
    /* The position from which the log is replayed, and the entries after it. */
    struct replay replay;

    /* Whether `replay.applied` is the position of intact tables, and whether the shard's directory
     * is corrupt. */
    bool has_tables;
    bool tables_corrupt;

    /* The timestamp of the last command. */
    struct kv_time time;

    /* The restore phase after the last command, and whether that command is a restore command. The
     * command with which a salvage keeps the backup directory is skipped. */
    struct kv_restore restore;
    bool ends_with_restore;

    /* Set if the store has had a replica of the shard, according to its log or its tables. */
    bool existed;

    /* Set if the remains are proven to include every entry that the replica had persisted. */
    bool complete;

    /* Set if the log lacks records of the shard although its tables are intact and up to date. */
    bool lacks_records;

    /* The remaining fields are used while the log is read. */
    enum remains_continuity continuity;

    /* The latest position up to which the replica is known to have applied no command. */
    struct lsm_sequence empty_position;

    /* Set if any configuration in the log has another member, or cannot be decoded. */
    bool had_peers;

    /* Set if the log has any configuration of the shard. */
    bool has_configuration;

    /* The replica ID in the latest STATE record of the first pass, or 0. */
    raft_id replica;
};

struct remains {
    /* Indexed by shard ID, including the system shard. */
    struct shard_remains *shards;
    uint32_t shard_count;
    struct raftlog_losses losses;
    uint64_t highest_term;

    /* Set if the log shows that a group has had a member that `registry` does not list, which means
     * that the registry is outdated. */
    bool has_unlisted_peers;

    /* Set if the log proves that it contains the latest configuration of the system shard. */
    bool has_current_members;
    const struct nk_cluster_registry *registry;
};

/* Verifies all tables and reads the log. Fails after any I/O error, because an unreadable file may
 * be intact, and explains the error in `reason`. The caller must call remains_deinit in either
 * case. `registry` is borrowed. */
NK_MUST_CHECK enum nk_err remains_read(const struct nk_service_context *context,
                                       const struct nk_cluster_registry *registry,
                                       struct remains *out_remains, struct nk_text *reason);
void remains_deinit(struct remains *remains);

/* Durably saves each intact tree as `directory`/lsm/shard-N. The tables are hard links. */
NK_MUST_CHECK enum nk_err remains_link_tables(const struct nk_service_context *context,
                                              const struct remains *remains, const char *directory);

/* Returns the position of the last entry of the remains, which is zero if nothing is left. */
struct lsm_sequence remains_last_position(const struct shard_remains *shard);
