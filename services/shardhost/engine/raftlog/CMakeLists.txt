nk_library(raftlog LAYER 2
  SOURCES inspect.c format.c segment_index.c raftlog.c recover.c buffer.c scan.c spans.c terms.c
    files.c
  DEPS nk_base nk_env)
