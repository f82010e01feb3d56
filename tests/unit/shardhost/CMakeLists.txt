nk_unit_test(shardhost
  SOURCES membership_test.c catching_up_test.c deferred_test.c disk_test.c forming_test.c group_commit_test.c hosting.c
          metrics_test.c peers_test.c readiness_test.c reads_test.c recovery_test.c replay_test.c replication_test.c
          requests_test.c shard_test.c shardhost_test.c time_test.c upgrade_test.c trio.c versions_test.c writes_test.c
          leaderships_test.c trouble_test.c fencing_test.c disk_quorum_test.c
          log_clock_test.c wrong_clock_test.c
          never_written_test.c
  DEPS shardhost unit_fake_env)
