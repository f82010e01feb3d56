nk_unit_test(raft
  SOURCES snapshot_test.c describe_test.c election_test.c follower_test.c invalid_message_test.c leader_test.c
    lease_test.c log_test.c configuration_test.c persists_test.c progress_test.c solo.c step_test.c
  DEPS raft)
