nk_library(raft LAYER 3 PURE
  SOURCES node.c step.c election.c leader.c replication.c follower.c lease.c log.c configuration.c persists.c
          progress.c describe.c
  DEPS liveness nk_base)
