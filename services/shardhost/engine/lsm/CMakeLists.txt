nk_library(lsm LAYER 2
  SOURCES block.c block_builder.c cache.c checkpoint.c chunk.c compact.c compactions.c compress.c copy.c
    describe.c directory.c empty_ranges.c engine.c fault.c files.c filter.c flush.c ingest.c iter.c job.c key.c
    manifest.c manifest_state.c memtable.c merge.c names.c open.c pick.c probe.c range_size.c read.c reclaim.c recover.c
    scan_feedback.c table.c table_builder.c table_check.c table_format.c table_reader.c targets.c throttle.c version.c
    version_set.c work.c write.c
  DEPS nk_base nk_env
  SYSTEM lz4 zstd)
