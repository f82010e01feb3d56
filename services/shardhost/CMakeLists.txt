add_subdirectory(formation)
add_subdirectory(lineage)
add_subdirectory(liveness)
add_subdirectory(raft)
add_subdirectory(raftlog)
add_subdirectory(lsm)
add_subdirectory(lsm/inspect)
add_subdirectory(kv)

if(TARGET kv AND TARGET lsm AND TARGET raftlog AND TARGET raft AND TARGET nk_service)
nk_library(shardhost FLOOR 4
  SOURCES shardhost.c recovery.c replay.c identity.c inspect.c readiness.c scrub.c versions.c replica_ids.c requests.c writes.c reads.c
          tree_work.c log_space.c replicas.c table_read.c shard.c group_commit.c pending.c replies.c
          disk.c disk_stall.c metrics.c peers.c apply.c replication.c forming.c founding.c
          growth.c removals.c lost_data.c placements.c checkpoints.c pulls.c
          snapshot_links.c feeds.c transfers.c departures.c
          peer_addresses.c peer_link.c peer_stream.c kept_value.c
          health_report.c leader_events.c
          fencing.c relay.c
          log_clock.c clock_anchors.c clock_offsets.c
          membership.c registry_file.c registry_leader.c registry_seed.c joins.c survey.c first_replicas.c
          backups.c trouble.c disk_quorum.c data_parts.c leaderships.c
  DEPS kv lsm raft lineage liveness formation placement raftlog nk_service nk_proto nk_config nk_observe
       nk_env nk_base)
endif()
