#pragma once

/* The plain data types of the Raft library: entries and messages. The library's data structures
 * depend only on this header. Code outside the library includes raft.h. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "services/shardhost/engine/raft/configuration/configuration.h"

/* Indexes and terms start at 1, and 0 means "none". */
typedef uint64_t raft_index;
typedef uint64_t raft_term;

enum raft_entry_kind : uint8_t {
    /* The empty entry with which a leader starts its term (dissertation section 6.4). */
    RAFT_ENTRY_NOOP = 1,
    /* A command for the state machine. */
    RAFT_ENTRY_COMMAND = 2,
    /* An encoded configuration. It takes effect as soon as it is appended to the log. */
    RAFT_ENTRY_CONFIGURATION = 3,
};

struct raft_entry {
    raft_index index;
    raft_term term;
    enum raft_entry_kind kind;
    struct nk_bytes payload;
};

/* The `snapshot_min_index` of a corrupt replica that cannot accept a snapshot yet. No snapshot
 * reaches this index. */
#define RAFT_SNAPSHOT_POSTPONED UINT64_MAX

/* The memory overhead of an entry, in addition to its payload. */
#define RAFT_ENTRY_BYTES        (sizeof(struct raft_entry))

/* Describes a snapshot of the state machine. The leader's host keeps the files while the leader
 * offers the snapshot. */
struct raft_snapshot {
    /* A nonzero ID chosen by the leader's host. */
    uint64_t id;

    /* The index and term of the last entry in the snapshot, and the configuration as of that
     * entry. */
    raft_index index;
    raft_term term;
    struct raft_configuration configuration;

    /* `size_bytes` is the total size of the snapshot files, including the manifest. `never_written`
     * is set if the log contains no command up to `index`, and `for_move` if the group is fully
     * replicated without the receiver. Raft passes these fields from the leader's host to the
     * follower's host without interpreting them. */
    uint64_t size_bytes;
    bool never_written;
    bool for_move;
};

enum raft_message_type {
    /* A pre-vote does not change the term of either replica (dissertation section 9.6). */
    RAFT_MESSAGE_PRE_VOTE = 1,
    RAFT_MESSAGE_PRE_VOTE_REPLY = 2,
    RAFT_MESSAGE_VOTE = 3,
    RAFT_MESSAGE_VOTE_REPLY = 4,
    RAFT_MESSAGE_APPEND = 5,
    RAFT_MESSAGE_APPEND_REPLY = 6,
    /* Notifies a follower that the sender is not, or is no longer, the leader of `term`. With a
     * `successor`, it serves as the TimeoutNow message of a leadership transfer (dissertation
     * section 3.10). */
    RAFT_MESSAGE_RESIGN = 7,
};

/* A message between replicas. Fields that do not apply to the type are zero. */
struct raft_message {
    enum raft_message_type type;
    raft_id from;
    raft_id to;

    /* In a received message, the host must take this field from the connection, not from the
     * message body. */
    uint64_t from_store;
    uint64_t to_store;
    raft_term term;

    /* Set in a vote or pre-vote reply if the vote was denied. */
    bool reject;

    /* Set in a vote request if the leader of the previous term transferred leadership to the
     * sender. */
    bool leader_resigned;

    /* In a resignation, the replica that should campaign immediately, or 0. */
    raft_id successor;

    /* In a vote request, the candidate's last entry. In an append, the entry that precedes the new
     * entries. In an append reply, the last entry that matches or, after a rejection, the last
     * entry that could match. */
    raft_index index;
    raft_term index_term;

    /* In an append, the leader's commit index. */
    raft_index commit;

    /* In an append, the last entry that every replica has persisted, or 0 if it is unknown. The
     * follower need not retain the entries up to this index for other replicas. */
    raft_index replicated;

    /* Set in an append whose only purpose is to announce the commit index. The follower replies
     * only if it has something new to report. */
    bool reply_optional;

    /* In an append, the disk space that the recipient needs for its copy of the data, or 0, and
     * whether the group lacks a replica without the recipient. Only the hosts set and read these
     * fields. */
    uint64_t copy_bytes;
    bool copy_for_repair;

    /* In an append with `members` or `snapshot`, the last entry that recorded or resolved a
     * divergence of the state machines, or 0. Only the hosts set and read this field. */
    raft_index divergence_index;

    /* In an append reply, the index of the append's preceding entry if the follower's log does not
     * contain that entry, and otherwise 0. */
    raft_index rejected_index;

    /* In an append reply, the last matching entry that the follower has persisted. durable <=
     * index. */
    raft_index durable;

    /* In an append reply, the first entry that the follower could apply but has not applied yet, or
     * 0 if it has no such backlog. `replaying` is the result of raft_is_replaying. */
    raft_index first_unapplied;
    bool replaying;

    /* In an append reply, the epoch of the follower's support for the leader's store, or 0 if the
     * sender does not follow the recipient. */
    uint64_t epoch;

    /* Set in an append reply if the follower cannot accept more entries. The leader pauses
     * replication until it receives a reply with `send_append` set. */
    bool follower_full;

    /* Set in an append reply if the replica does not exist. */
    bool not_found;

    /* Set in an append reply to request an append, which the leader sends even if it has no new
     * entries. */
    bool send_append;

    /* Nonzero in an append reply if the follower's state machine is corrupt and requires a snapshot
     * that ends at or after this index. It may be RAFT_SNAPSHOT_POSTPONED. */
    raft_index snapshot_min_index;

    /* The initial configuration of the group, which the receiving host may need to create its
     * replica. It is NULL once the sender knows of a committed entry. */
    const struct raft_configuration *first_configuration;

    /* In an append, the committed, non-joint configuration if the recipient may have been removed
     * from the group, and otherwise NULL. See raft_message_removes_replica. */
    const struct raft_configuration *members;

    /* In an append, the snapshot that the follower must fetch, or NULL. */
    const struct raft_snapshot *snapshot;

    /* In an append, the entries starting at index + 1. */
    const struct raft_entry *entries;
    size_t entry_count;
};
