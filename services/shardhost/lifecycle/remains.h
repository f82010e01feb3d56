#pragma once

/* Determines what is left of each replica in a store whose log or tables may be corrupt or missing.
 * The remains of a replica are always a state that the replica once had: its tables, if all of them
 * are intact, and the log entries that follow them without a hole. The functions block on the disk,
 * and change no existing file except for the orphans that lsm_open deletes, and the markers of
 * corrupt trees in earlier stores. */

#include "common/registry/cluster_registry.h"
#include "common/service/service.h"
#include "services/shardhost/engine/kv/kv.h"
#include "services/shardhost/lifecycle/replay.h"

#define REMAINS_PATH_BYTES 48

/* The pointers are borrowed. */
struct remains_options {
    const struct nk_service_context *context;

    /* NULL if the store has no registry. */
    const struct nk_cluster_registry *registry;

    /* Whether every table is read. Otherwise, tables count as intact if they can be opened. */
    bool verify_tables;

    /* Set if only the positions are needed. The commands are then not held in memory, because the
     * remains of a shard without tables can include the whole log. */
    bool omit_commands;
};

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

    /* The directory of an earlier store that holds these remains, such as "lost/1/", or "". */
    char origin[REMAINS_PATH_BYTES];

    /* The highest position for which any intact record exists. It exceeds the last position of the
     * remains if entries follow a hole, or if the tables are corrupt. */
    struct lsm_sequence newest;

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

    /* The store that the configurations name for the replicas themselves, or 0. */
    uint64_t owner;

    /* Whether the groups have had members that the registry lists, and other members that it does
     * not list. In the latter case, the registry is outdated or belongs to another cluster. */
    bool has_listed_members;
    bool has_unlisted_peers;

    /* Set if the log proves that it contains the latest configuration of the system shard. */
    bool has_current_members;
    struct remains_options options;

    /* The prefix of the paths of the log and the tables. */
    char directory[REMAINS_PATH_BYTES];
};

/* Initializes empty remains. The caller must call remains_deinit. */
void remains_init(struct remains *remains, const struct remains_options *options);
void remains_deinit(struct remains *remains);

/* Reads the tables and the log of the current store into empty remains. Fails after any I/O error,
 * because an unreadable file may be intact, and explains the error in `reason`. */
enum nk_err remains_read(struct remains *remains, struct nk_text *reason);

/* Reads the earlier stores in the numbered subdirectories of `parent`, which may be missing. Each
 * shard takes the remains with the highest last position, which never count as complete. Fails like
 * remains_read, but still considers the other subdirectories. */
enum nk_err remains_add_earlier_stores(struct remains *remains, const char *parent,
                                       struct nk_text *reason);

/* Durably saves the intact trees of the current store below `prefix`, such as "lost/1/". If
 * `prefix` is "", saves the trees of earlier stores in the current store instead. The tables are
 * hard links. */
enum nk_err remains_link_tables(const struct remains *remains, const char *prefix);

/* Returns the position of the last entry of the remains, which is zero if nothing is left. */
struct lsm_sequence remains_last_position(const struct shard_remains *shard);

/* These functions compare positions by the rule of Raft. The first returns whether `a` is more up
 * to date than `b`, and the second returns the position that is more up to date. */
bool remains_is_newer(struct lsm_sequence a, struct lsm_sequence b);
struct lsm_sequence remains_newer_position(struct lsm_sequence a, struct lsm_sequence b);
