#pragma once

/* Injected bugs verify the tests themselves. When one is enabled at run time, the test and the
 * simulator check that tests/sim/bugs.txt names must detect it. Without NK_INJECT_BUGS,
 * NK_BUG_INJECTED is the constant false.
 *
 * Every injected bug makes the production code harder to read. A bug is therefore admitted only if
 * it violates one of the central safety properties that bugs.txt lists, no other bug already tests
 * the same check of that property, and it costs little more than one short condition. */

#define NK_BUGS(X)                                                                                 \
    /* The shardhost treats entries as persisted before they are synced. */                        \
    X(responds_before_fsync)                                                                       \
    /* Entries are acknowledged before they are synced. */                                         \
    X(acknowledges_before_sync)                                                                    \
    /* The manifest references a table that has not been synced. */                                \
    X(manifest_before_tables)                                                                      \
    /* A recovery opens a shard although a leader has reported a write that its survivor lacks. */ \
    X(missed_writes_ignored)                                                                       \
    /* A replica forgets its term when it restarts. */                                             \
    X(version_reused)                                                                              \
    /* A replica votes for a candidate with an outdated log. */                                    \
    X(votes_for_outdated_log)                                                                      \
    /* Frames of a closed stream are processed. */                                                 \
    X(closed_stream_accepted)                                                                      \
    /* Log catch-up sends the wrong previous term. */                                              \
    X(catchup_wrong_previous_term)                                                                 \
    /* Entries of earlier terms are committed by counting replicas. */                             \
    X(commits_old_terms)                                                                           \
    /* A joint configuration requires only the new quorum. */                                      \
    X(joint_quorum_ignores_old_voters)                                                             \
    /* A linearizable read does not wait for heartbeat replies. */                                 \
    X(read_index_not_confirmed)                                                                    \
    /* A lease is measured from the arrival of the reply. */                                       \
    X(lease_starts_at_reply)                                                                       \
    /* The gateway resends a write that has no idempotency key. */                                 \
    X(retry_not_idempotent)                                                                        \
    /* A leader accepts an attempt after the end of its retry window. */                           \
    X(late_attempt_accepted)                                                                       \
    /* A restore omits the idempotency records. */                                                 \
    X(idempotency_records_not_restored)                                                            \
    /* The Raft log accepts a batch with an invalid checksum. */                                   \
    X(torn_tail_accepted)                                                                          \
    /* Replicas with equal digests count as equal, whatever data they store. */                    \
    X(stored_data_not_compared)                                                                    \
    /* A Txn writes the keys that precede a failed condition. */                                   \
    X(failed_txn_partly_applied)                                                                   \
    /* The watch history evicts events without raising its floor. */                               \
    X(history_eviction_not_recorded)                                                               \
    /* An etcd watch reports progress without waiting for its events. */                           \
    X(progress_precedes_events)                                                                    \
    /* Restores and recoveries do not raise the revision floor. */                                 \
    X(revision_reused)                                                                             \
    /* A backup checkpoint omits the memtables. */                                                 \
    X(backup_before_flush)                                                                         \
    /* A clone of a store displaces the running original. */                                       \
    X(highest_incarnation_wins)                                                                    \
    /* A store that was rolled back keeps participating. */                                        \
    X(rollback_undetected)                                                                         \
    /* The bus accepts frames from banned stores. */                                               \
    X(ban_not_enforced)                                                                            \
    /* A move removes a voter before its replacement exists. */                                    \
    X(move_removes_replica_first)                                                                  \
    /* A replica is deleted because of an outdated configuration. */                               \
    X(replica_removed_by_stale_configuration)

#define NK_BUG_MEMBER(name) NK_BUG_##name,
enum nk_bug { NK_BUG_none, NK_BUGS(NK_BUG_MEMBER) NK_BUG_COUNT };

#ifdef NK_INJECT_BUGS
extern enum nk_bug nk_injected_bug;
#define NK_BUG_INJECTED(name) (nk_injected_bug == NK_BUG_##name)

/* Enables the named bug and disables all others. Returns false if the name is unknown. Must be
 * called before any other thread starts. */
bool nk_inject_bug(const char *name);
#else
#define NK_BUG_INJECTED(name) false
#endif
