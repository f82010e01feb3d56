#pragma once

/* Injected bugs.  The simulator is itself tested: one of these bugs is switched on at run time, and
 * the check that is meant to find it must find it (tests/sim/README.md).  Only a build with
 * NK_INJECT_BUGS has them; elsewhere NK_BUG_INJECTED is the constant false. */

#include <stdbool.h>

#define NK_BUGS(X)                                                                                 \
    X(answer_before_fsync)     /* shardhost: entries count as persisted before the sync */         \
    X(torn_tail_accepted)      /* raftlog: a batch with a bad checksum is accepted */              \
    X(sessions_not_recovered)  /* kv: idempotency keys are forgotten at open */                    \
    X(manifest_before_tables)  /* lsm: the manifest names a table that is not synced */            \
    X(version_reused)          /* raft: the term is forgotten at a restart */                      \
    X(ttl_by_reader_clock)     /* shardhost: a read judges expiry by its own clock */              \
    X(log_time_by_wall_clock)  /* shardhost: log time is the highest that a wall clock showed */   \
    X(wall_clocks_subtracted)  /* shardhost: a restart uses the wall clock of another node */      \
    X(one_wall_clock_trusted)  /* shardhost: one clock is enough to measure an outage */           \
    X(outdated_log_time_used)  /* shardhost: a clock from before the last stamp's term is used */  \
    X(stale_batch_run)         /* shardhost: a batch for the former incarnation is carried out */  \
    X(waiting_reads_forgotten) /* shardhost: a read that is not confirmed at once never is */      \
    X(cut_off_clock_awaited) /* shardhost: gets wait for a CLOCK that a new leader has cut off */  \
    X(skipped_write_refused) /* shardhost: a write that a checkpoint skips counts as not done */   \
    X(full_disk_leads)       /* shardhost: a host with a full disk keeps its leaderships */        \
    X(full_quorum_ignored)   /* shardhost: puts are taken that only full disks can take */         \
    X(slow_disk_leads)       /* shardhost: a host with a slow disk keeps its leaderships */        \
    X(unknown_store_is_lost) /* shardhost: a leader evicts a member that gossip does not list */   \
    X(bootstrap_from_known_peers)  /* shardhost: a group starts with the reachable members only */ \
    X(group_waits_for_client)      /* shardhost: a group is created only when a request arrives */ \
    X(local_replication_factor)    /* shardhost: the local settings override the cluster's */      \
    X(checkpoint_taken_for_damage) /* shardhost: a start on tables that came from another node */  \
    X(void_entries_fed)            /* shardhost: a follower gets what later leaders overwrote */   \
    X(snapshot_window_ignored)     /* shardhost: snapshot chunks fill the queue of a thin link */  \
    X(snapshot_setup_cut_short)    /* shardhost: the request timeout also bounds a handshake */    \
    X(fed_behind_wrong_term)       /* shardhost: entries from the log do not fit the one before */ \
    X(incomplete_log_kept)         /* shardhost: a store goes on without the oldest segment */     \
    X(repaired_stays_paused)       /* shardhost: no apply after the one that met the damage */     \
    X(written_taken_for_never_written) /* shardhost: commands are released without a flush */      \
    X(backup_before_flush) /* shardhost: a checkpoint for a backup lacks the memtables */          \
    X(restore_keeps_term)  /* shardhost: a restored shard gives versions that were given before */ \
    X(restoring_shard_serves)     /* shardhost: a get finds a key missing that is yet to come */   \
    X(file_not_in_manifest)       /* admin: a table that is there already is left out */           \
    X(checkpoint_lacks_table)     /* lsm: a checkpoint has later writes and lacks earlier ones */  \
    X(sessions_not_restored)      /* admin: a restore leaves idempotency keys out */               \
    X(ttl_stands_still)           /* admin: the time since the backup does not count */            \
    X(shared_object_swept)        /* admin: an object goes with the backup that wrote it */        \
    X(target_error_not_retried)   /* admin: a transient error of the target fails the backup */    \
    X(old_checkpoint_installed)   /* raft S2: a checkpoint replaces a log that is newer */         \
    X(alive_counts_as_following)  /* health: a voter that appears alive counts as following */     \
    X(retry_not_idempotent)       /* gateway: a write without an idempotency key is sent again */  \
    X(only_first_relay_tried)     /* gateway: the search for a relay never advances */             \
    X(foreign_cluster_accepted)   /* bus: frames are accepted without checking identities */       \
    X(ended_stream_accepted)      /* liveness L3: frames of an ended stream are processed */       \
    X(lost_frame_unnoticed)       /* liveness L4: a gap in the frame numbers does not matter */    \
    X(deaf_node_supported)        /* liveness P1: heartbeats of a node that hears nothing count */ \
    X(epoch_kept_at_end)          /* liveness P3: the next support has the same epoch */           \
    X(lease_from_reply)           /* liveness P4: a lease counts from the arrival of the reply */  \
    X(resigns_without_lease)      /* liveness P9: a leader resigns when its lease expires */       \
    X(timeouts_ignore_round_trip) /* liveness P10: timeouts are the same on every network */       \
    X(lapse_not_reported) /* liveness R3: followers assume that the leader holds its lease */      \
    X(express_reply_counts_as_fresh) /* liveness R3: a reply that overtook appends counts */       \
    X(no_express_heartbeats)         /* shardhost L7: heartbeats wait behind entries */            \
    X(fixed_send_window)        /* shardhost: the data in flight does not adapt to the link */     \
    X(no_setup_timeout)         /* shardhost L6: the heartbeat timeout also bounds a handshake */  \
    X(highest_incarnation_wins) /* lineage: a clone displaces the live process of its store */     \
    X(rollback_undetected)      /* lineage: a store that was rolled back keeps participating */    \
    X(lease_ignores_peer_settings) /* liveness P4: support lasts as long as here */                \
    X(epoch_kept_at_restart)       /* liveness P5: epochs begin anew at a restart */               \
    X(votes_right_after_restart)   /* liveness P5: it does not wait for old leases */              \
    X(clock_stops_in_suspend)      /* liveness P6: leases outlast the suspension of a machine */   \
    X(vote_against_leader) /* raft G1: a follower of a live leader helps to elect another one */   \
    X(late_vote_request_counts) /* raft G1: a vote request that a heartbeat overtook counts */     \
    X(acknowledges_before_sync) /* raft G2: entries count that are not durable */                  \
    X(lease_in_any_epoch)       /* raft G3: support that has ended in between counts */            \
    X(commits_without_support)  /* raft G4: the first commit of a term needs only the log */       \
    X(leads_without_support)    /* raft G5: followers trust a leader that was deposed */           \
    X(never_gives_up)           /* raft G6: a leader that cannot commit stays */                   \
    X(resigns_silently)         /* raft G7: followers do not learn that they lost their leader */  \
    X(former_leader_silent)     /* raft G8: a follower keeps a leader that leads no more */        \
    X(pre_vote_unanswered)      /* raft G9: a replica that lost its leader does not find it */     \
    X(full_follower_acknowledges) /* raft G10: entries count that it had no room for */            \
    X(room_not_told)              /* raft G10: a follower that was full gets nothing more */       \
    X(commit_not_told) /* raft G11: followers do not learn that the last entry is committed */     \
    X(no_pre_vote)     /* raft G12: a replica that was cut off raises the term */                  \
    X(leads_before_own_vote)      /* raft G12: a crash may forget the vote that made the leader */ \
    X(leader_forgotten_at_reopen) /* raft G13: a replica that was closed for a moment may vote */  \
    X(loss_not_reported)          /* raft L5: a follower does not say that frames were lost */     \
    X(new_voters_decide_alone)    /* raft C1: a joint configuration needs only its new half */     \
    X(distant_successor_overtaken) /* raft C3: a near voter campaigns before the successor */      \
    X(removed_leader_stays)        /* raft C2: a leader without a vote leads on */                 \
    X(checkpoint_not_offered)      /* raft S1: a follower that missed old entries stays behind */  \
    X(read_unconfirmed)            /* raft R2: a read does not wait for heartbeat replies */       \
    X(read_before_first_commit)    /* raft R2: the leader may not know yet what is committed */    \
    X(vote_for_short_log)       /* raft: a candidate may lack committed entries (thesis 3.6.1) */  \
    X(commits_old_terms)        /* raft: entries of earlier terms are counted (thesis 3.6.2) */    \
    X(campaigns_coincide)       /* raft: candidates wait equally long, and votes split */          \
    X(waits_do_not_grow)        /* raft: no leader while syncs take longer than an election */     \
    X(unknown_leader_ignored)   /* raft: only members that it knows may lead a replica */          \
    X(slow_sync_taken_for_loss) /* raft: entries are sent again while a follower syncs */          \
    X(lost_log_keeps_id)        /* replica ids: a lost log comes back without its vote */          \
    X(removed_by_old_members)   /* raft: a replica is deleted by members of before it was one */

#define NK_BUG_MEMBER(name) NK_BUG_##name,
enum nk_bug { NK_BUG_none, NK_BUGS(NK_BUG_MEMBER) NK_BUG_COUNT };

#ifdef NK_INJECT_BUGS
extern enum nk_bug nk_injected_bug;
#define NK_BUG_INJECTED(name) (nk_injected_bug == NK_BUG_##name)

/* Switches the bug of that name on and all others off; false: there is none.  Before the first
 * thread starts. */
bool nk_inject_bug(const char *name);
#else
#define NK_BUG_INJECTED(name) false
#endif
