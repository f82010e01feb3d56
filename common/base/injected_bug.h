#pragma once

/* Injected bugs verify the tests themselves. When one is enabled at run time, the test and the
 * simulator check that tests/sim/bugs.txt names must detect it. Without NK_INJECT_BUGS,
 * NK_BUG_INJECTED is the constant false. */

#include <stdbool.h>

#define NK_BUGS(X)                                                                                 \
    /* The shardhost treats entries as persisted before they are synced. */                        \
    X(responds_before_fsync)                                                                       \
    /* The Raft log accepts a batch with an invalid checksum. */                                   \
    X(torn_tail_accepted)                                                                          \
    /* Idempotency records are not recovered after a restart. */                                   \
    X(idempotency_records_not_recovered)                                                           \
    /* Later writes to the shard displace an idempotency record. */                                \
    X(idempotency_records_displaced)                                                               \
    /* A leader accepts an attempt after the end of its retry window. */                           \
    X(late_attempt_accepted)                                                                       \
    /* The manifest references a table that has not been synced. */                                \
    X(manifest_before_tables)                                                                      \
    /* A replica forgets its term when it restarts. */                                             \
    X(version_reused)                                                                              \
    /* Reads evaluate TTLs with the local wall clock. */                                           \
    X(ttl_by_reader_clock)                                                                         \
    /* Log time is the highest wall clock reading so far. */                                       \
    X(log_time_by_wall_clock)                                                                      \
    /* A restart compares the wall clocks of different nodes. */                                   \
    X(wall_clocks_subtracted)                                                                      \
    /* A single wall clock is trusted to measure an outage. */                                     \
    X(one_wall_clock_trusted)                                                                      \
    /* The log clock of an earlier leader is still used. */                                        \
    X(outdated_log_time_used)                                                                      \
    /* A batch for a previous incarnation is executed. */                                          \
    X(stale_batch_executed)                                                                        \
    /* A read that is not confirmed immediately never completes. */                                \
    X(pending_reads_never_complete)                                                                \
    /* Reads wait for a CLOCK entry that has been truncated. */                                    \
    X(read_waits_for_truncated_entry)                                                              \
    /* A write included in a snapshot is reported as not applied. */                               \
    X(write_in_snapshot_reported_as_failed)                                                        \
    /* A node with a full disk does not transfer leadership. */                                    \
    X(no_leader_transfer_on_full_disk)                                                             \
    /* Puts are accepted even if a quorum of replicas has full disks. */                           \
    X(put_accepted_with_full_quorum)                                                               \
    /* A node with a slow disk does not transfer leadership. */                                    \
    X(no_leader_transfer_on_slow_disk)                                                             \
    /* A leader evicts a member that is missing from the gossip state. */                          \
    X(unlisted_store_evicted)                                                                      \
    /* A group starts with only the reachable members. */                                          \
    X(bootstrap_from_known_peers)                                                                  \
    /* A group is created only when a request arrives. */                                          \
    X(group_waits_for_client)                                                                      \
    /* The local settings override the cluster's settings. */                                      \
    X(local_replication_factor)                                                                    \
    /* A move removes a voter before its replacement exists. */                                    \
    X(move_removes_replica_first)                                                                  \
    /* Membership changes disregard a recent ok-to-stop request. */                                \
    X(planned_stops_ignored)                                                                       \
    /* A decommissioning store is removed while it has replicas. */                                \
    X(decommission_removes_early)                                                                  \
    /* A decommission may leave fewer nodes than the replication factor. */                        \
    X(decommission_below_factor)                                                                   \
    /* The placement loop treats every node as its own zone. */                                    \
    X(zones_ignored)                                                                               \
    /* A recovery promotes the survivor with the oldest log. */                                    \
    X(recovery_promotes_oldest_log)                                                                \
    /* A recovery raises the term only slightly above the terms of the survivors. */               \
    X(recovery_term_not_raised)                                                                    \
    /* A recovery restarts a group that can still elect a leader. */                               \
    X(recovery_restarts_electable_group)                                                           \
    /* A repeated recovery omits the shards that it has already re-created. */                     \
    X(recreated_shards_forgotten)                                                                  \
    /* The bus accepts frames from banned stores. */                                               \
    X(ban_not_enforced)                                                                            \
    /* Retention treats an incomplete backup after a recovery like any other backup. */            \
    X(retention_ignores_recovery)                                                                  \
    /* A recovery opens a shard whose survivor was replaced or is behind a backup. */              \
    X(outdated_survivor_opened)                                                                    \
    /* A recovery opens a shard although a leader has reported a write that its survivor lacks. */ \
    X(missed_writes_ignored)                                                                       \
    /* A confirmed recovery bans every unreachable store of the named nodes. */                    \
    X(recovery_not_bound_to_stores)                                                                \
    /* A digest mismatch is only logged, so a diverged replica can be copied. */                   \
    X(divergence_only_logged)                                                                      \
    /* Replicas with equal digests count as equal, whatever data they store. */                    \
    X(stored_data_not_compared)                                                                    \
    /* Copies leave no margin for writes above the disk reserve. */                                \
    X(copies_ignore_watermark)                                                                     \
    /* An installed snapshot is mistaken for corruption at startup. */                             \
    X(snapshot_mistaken_for_corruption)                                                            \
    /* Log catch-up sends entries that were overwritten. */                                        \
    X(overwritten_entries_sent)                                                                    \
    /* Snapshot chunks fill the queue of a slow link. */                                           \
    X(snapshot_window_ignored)                                                                     \
    /* The snapshot request timeout also limits the handshake. */                                  \
    X(snapshot_handshake_timeout_too_short)                                                        \
    /* Log catch-up sends the wrong previous term. */                                              \
    X(catchup_wrong_previous_term)                                                                 \
    /* A store keeps running without its oldest log segment. */                                    \
    X(missing_log_segment_ignored)                                                                 \
    /* A replica does not resume applying after a repair. */                                       \
    X(apply_not_resumed_after_repair)                                                              \
    /* Log entries are released without a flush. */                                                \
    X(log_truncated_before_flush)                                                                  \
    /* A backup checkpoint omits the memtables. */                                                 \
    X(backup_before_flush)                                                                         \
    /* A restored shard reuses versions. */                                                        \
    X(restore_does_not_advance_term)                                                               \
    /* A shard serves reads before its restore has finished. */                                    \
    X(read_served_during_restore)                                                                  \
    /* A backup manifest omits a table that was already uploaded. */                               \
    X(file_not_in_manifest)                                                                        \
    /* A checkpoint omits a table with older writes. */                                            \
    X(checkpoint_lacks_table)                                                                      \
    /* A restore omits the idempotency records. */                                                 \
    X(idempotency_records_not_restored)                                                            \
    /* A restore ignores the time that has passed since the backup. */                             \
    X(restore_ignores_elapsed_time)                                                                \
    /* Deleting a backup deletes objects that other backups share. */                              \
    X(shared_backup_object_deleted)                                                                \
    /* A transient error of the target fails the backup. */                                        \
    X(target_error_not_retried)                                                                    \
    /* A snapshot replaces a newer log. */                                                         \
    X(stale_snapshot_installed)                                                                    \
    /* A voter that appears alive is assumed to be replicating. */                                 \
    X(live_voter_assumed_replicating)                                                              \
    /* The gateway resends a write that has no idempotency key. */                                 \
    X(retry_not_idempotent)                                                                        \
    /* The gateway tries only one relay. */                                                        \
    X(only_first_relay_tried)                                                                      \
    /* The bus accepts frames without checking their identity. */                                  \
    X(foreign_cluster_accepted)                                                                    \
    /* Frames of a closed stream are processed. */                                                 \
    X(closed_stream_accepted)                                                                      \
    /* Gaps in the frame numbers are ignored. */                                                   \
    X(frame_gap_ignored)                                                                           \
    /* Peers keep supporting a node that cannot receive messages. */                               \
    X(support_without_inbound_link)                                                                \
    /* The epoch does not advance when support ends. */                                            \
    X(epoch_not_incremented)                                                                       \
    /* A lease is measured from the arrival of the reply. */                                       \
    X(lease_starts_at_reply)                                                                       \
    /* A leader resigns as soon as its lease expires. */                                           \
    X(resigns_on_lease_expiry)                                                                     \
    /* Timeouts do not adapt to the round-trip time. */                                            \
    X(timeouts_ignore_round_trip)                                                                  \
    /* Followers assume that the leader holds its lease. */                                        \
    X(lease_expiry_not_reported)                                                                   \
    /* A reply that overtakes appends is used to allow follower reads. */                          \
    X(express_reply_counts_as_fresh)                                                               \
    /* Heartbeats are queued behind entries. */                                                    \
    X(no_express_heartbeats)                                                                       \
    /* The send window does not adapt to the link. */                                              \
    X(fixed_send_window)                                                                           \
    /* The heartbeat timeout also limits the handshake. */                                         \
    X(no_handshake_timeout)                                                                        \
    /* A clone of a store displaces the running original. */                                       \
    X(highest_incarnation_wins)                                                                    \
    /* A store that was rolled back keeps participating. */                                        \
    X(rollback_undetected)                                                                         \
    /* A lease ignores the peer's shorter support period. */                                       \
    X(lease_ignores_peer_settings)                                                                 \
    /* Epochs are reused after a restart. */                                                       \
    X(epoch_reused_after_restart)                                                                  \
    /* A restarted node votes before old leases have expired. */                                   \
    X(votes_immediately_after_restart)                                                             \
    /* The lease clock stops while the machine is suspended. */                                    \
    X(clock_stops_in_suspend)                                                                      \
    /* A follower of a live leader votes for another candidate. */                                 \
    X(votes_despite_live_leader)                                                                   \
    /* A stale vote request is granted after a newer heartbeat. */                                 \
    X(stale_vote_request_granted)                                                                  \
    /* Entries are acknowledged before they are synced. */                                         \
    X(acknowledges_before_sync)                                                                    \
    /* A lease relies on support from a different epoch. */                                        \
    X(lease_ignores_epoch)                                                                         \
    /* A term's first commit does not require support. */                                          \
    X(commits_without_support)                                                                     \
    /* A leader does not resign when it loses its support. */                                      \
    X(leads_without_support)                                                                       \
    /* A new leader that cannot commit never resigns. */                                           \
    X(unsupported_leader_never_resigns)                                                            \
    /* A leader resigns without notifying its followers. */                                        \
    X(resignation_not_announced)                                                                   \
    /* A former leader does not respond to append replies. */                                      \
    X(former_leader_ignores_replies)                                                               \
    /* A leader does not respond to pre-votes. */                                                  \
    X(pre_vote_ignored)                                                                            \
    /* A follower acknowledges entries that it had no space to store. */                           \
    X(full_follower_acknowledges)                                                                  \
    /* A follower does not report that it has space again. */                                      \
    X(free_space_not_reported)                                                                     \
    /* The final commit index is not sent to followers. */                                         \
    X(commit_index_not_sent)                                                                       \
    /* A replica campaigns without a pre-vote. */                                                  \
    X(no_pre_vote)                                                                                 \
    /* A candidate becomes leader before its own vote is durable. */                               \
    X(leads_before_own_vote)                                                                       \
    /* A reopened replica forgets its leader and may vote. */                                      \
    X(leader_not_restored_on_reopen)                                                               \
    /* A follower does not report lost frames. */                                                  \
    X(frame_loss_not_reported)                                                                     \
    /* A joint configuration requires only the new quorum. */                                      \
    X(joint_quorum_ignores_old_voters)                                                             \
    /* A nearby voter campaigns before the transfer target. */                                     \
    X(transfer_target_preempted)                                                                   \
    /* A leader does not resign after its removal. */                                              \
    X(removed_leader_never_resigns)                                                                \
    /* A lagging follower is never offered a snapshot. */                                          \
    X(snapshot_not_offered)                                                                        \
    /* A linearizable read does not wait for heartbeat replies. */                                 \
    X(read_index_not_confirmed)                                                                    \
    /* A leader serves reads before its first commit. */                                           \
    X(read_before_first_commit)                                                                    \
    /* A replica votes for a candidate with an outdated log. */                                    \
    X(votes_for_outdated_log)                                                                      \
    /* Entries of earlier terms are committed by counting replicas. */                             \
    X(commits_old_terms)                                                                           \
    /* Election timeouts are not randomized. */                                                    \
    X(election_timeout_not_randomized)                                                             \
    /* Election timeouts do not back off. */                                                       \
    X(no_election_backoff)                                                                         \
    /* A replica ignores a leader outside its configuration. */                                    \
    X(unknown_leader_ignored)                                                                      \
    /* Entries are retransmitted while a follower syncs. */                                        \
    X(slow_sync_mistaken_for_loss)                                                                 \
    /* A replica that lost its log rejoins with the same ID. */                                    \
    X(replica_id_reused_after_log_loss)                                                            \
    /* A replica is deleted because of an outdated configuration. */                               \
    X(replica_removed_by_stale_configuration)                                                      \
    /* A Txn writes the keys that precede a failed condition. */                                   \
    X(failed_txn_partly_applied)                                                                   \
    /* A failed check does not abort a Txn. */                                                     \
    X(txn_check_ignored)                                                                           \
    /* A read-only Txn is served without confirming the leadership. */                             \
    X(txn_read_uses_weakest_consistency)                                                           \
    /* The outcome of a Txn with an idempotency key is not stored. */                              \
    X(txn_outcome_not_stored)                                                                      \
    /* The gateway resends an increment that has no idempotency key. */                            \
    X(increment_resent)                                                                            \
    /* An increment replaces the expiration time of an existing key. */                            \
    X(increment_renews_ttl)                                                                        \
    /* An increment treats a record that is not in memory as missing. */                           \
    X(uncached_counter_missing)                                                                    \
    /* A replica skips a delete if the key's block is not in its cache. */                         \
    X(uncached_key_not_deleted)                                                                    \
    /* Replicas compare digests that end at different indexes. */                                  \
    X(digests_of_different_ranges_compared)                                                        \
    /* A condition treats a key that is about to expire as missing. */                             \
    X(condition_expires_key_early)                                                                 \
    /* A Batch returns its results in the order of completion. */                                  \
    X(batch_results_unordered)                                                                     \
    /* A Batch reports a write with an unknown outcome as having had no effect. */                 \
    X(batch_timeout_reported_as_failure)                                                           \
    /* A range is routed by the hash tag of its first key, even if it has other tags. */           \
    X(range_routed_by_first_tag)                                                                   \
    /* A page starts at the last key of the previous page. */                                      \
    X(page_token_repeats_key)                                                                      \
    /* A page omits the shards that a shardhost could not read. */                                 \
    X(scan_omits_uncovered_shards)                                                                 \
    /* A page continues beyond the key at which a shardhost stopped. */                            \
    X(scan_passes_last_key_of_host)                                                                \
    /* A scan returns expired keys until compaction removes them. */                               \
    X(scan_returns_expired_keys)                                                                   \
    /* A shardhost checks its leadership only for the first shard of a scan. */                    \
    X(scan_checks_only_first_leader)                                                               \
    /* The later pages of a scan ignore its snapshot. */                                           \
    X(later_page_reads_current_state)                                                              \
    /* The watch history evicts events without raising its floor. */                               \
    X(history_eviction_not_recorded)                                                               \
    /* A replica that is not the leader confirms the progress of a watch. */                       \
    X(follower_confirms_watch)                                                                     \
    /* A resume token ignores the events that a slow client has not received. */                   \
    X(resume_token_skips_backlog)                                                                  \
    /* Resume tokens are not replaced while other keys overwrite the history. */                   \
    X(resume_token_ignores_history)                                                                \
    /* The events for a slow client are left in the history, where other keys overwrite them. */   \
    X(watch_backlog_left_in_history)                                                               \
    /* A watch delivers events during its initial scan, whose older values then follow. */         \
    X(initial_state_overwrites_events)                                                             \
    /* A watch that is catching up receives entries that the live feed will repeat. */             \
    X(backfill_overtakes_live_feed)                                                                \
    /* The events of a Txn are sent in separate responses. */                                      \
    X(txn_events_split)                                                                            \
    /* The gateway keeps polling a shard after its last watch has been closed. */                  \
    X(unwatched_shards_polled)                                                                     \
    /* A sweep reports a key that was written again after the sweep was planned. */                \
    X(sweep_ignores_later_write)                                                                   \
    /* A new leader sweeps only after it has applied a write with a TTL. */                        \
    X(new_leader_does_not_sweep)                                                                   \
    /* An etcd watch reports progress without waiting for its events. */                           \
    X(progress_precedes_events)                                                                    \
    /* Restores and recoveries do not raise the revision floor. */                                 \
    X(revision_reused)                                                                             \
    /* The history of a keyspace is collected as soon as it has been compacted. */                 \
    X(history_collected_early)                                                                     \
    /* A lease is revoked although it has been renewed. */                                         \
    X(lease_revoked_early)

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
