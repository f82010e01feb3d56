#pragma once

/* Reads the leases and the live keys of all keyspaces of a snapshot as chunks, for a restore. Every
 * keyspace yields at least one chunk. The functions block on disk I/O. */

#include "services/shardhost/engine/kv/kv.h"

struct keyspace_export;
struct keyspace_head;
struct keyspace_view;

/* Replaces a head with its previous state if an unfinished deletion has written it. */
enum nk_err keyspace_undo_deletion(struct keyspace_view *view, struct keyspace_head *head);

/* Exports only the keyspace `name`, unless that is empty. `state` is that of the snapshot.
 * The snapshot and the name must outlive the export. */
struct keyspace_export *keyspace_export_open(struct lsm_snapshot *snapshot,
                                             struct kv_keyspaces state, struct nk_bytes name);

/* Does nothing if *export is NULL. */
void keyspace_export_close(struct keyspace_export **export);

/* Returns the next chunk like kv_export_next. */
enum nk_err keyspace_export_next(struct keyspace_export *export, struct kv_exported *out_record);
