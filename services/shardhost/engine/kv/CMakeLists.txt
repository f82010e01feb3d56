nk_library(kv LAYER 3
  SOURCES apply.c change.c command.c divergence.c expiration_index.c expire.c fetch.c footprint.c
    key_ops.c kv.c outcome.c prefetch.c records.c restore.c scan.c session.c sweep.c sweep_request.c
    keyspace/check.c keyspace/counts.c keyspace/deletion.c keyspace/discard.c keyspace/execute.c
    keyspace/export.c keyspace/export_page.c keyspace/history.c keyspace/import.c
    keyspace/inlining.c keyspace/lease.c keyspace/lookahead.c keyspace/maintenance.c
    keyspace/outline.c keyspace/output.c
    keyspace/plan.c keyspace/query.c keyspace/range.c keyspace/records.c keyspace/request.c
    keyspace/rewind.c keyspace/scanner.c keyspace/selection.c keyspace/txn.c keyspace/view.c
  DEPS lsm nk_proto nk_base nk_env)
