nk_library(raft LAYER 3 PURE
  SOURCES node.c step.c election.c leader.c replication.c follower.c lease.c log.c persists.c
          progress.c describe.c
  DEPS raft_configuration liveness nk_base)
