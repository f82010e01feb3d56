#pragma once

/* Writes a table file from records in key order. All functions may block on disk I/O and must be
 * called by one thread at a time. */

#include "services/shardhost/engine/lsm/table.h"

struct lsm_table_builder;

/* Creates the file for table `number`. After NK_NO_SPACE or NK_IO, no builder is returned, but the
 * file may exist. */
enum nk_err lsm_table_builder_open(const struct lsm_io *io, const char *directory,
                                   struct lsm_fault_box *faults, uint64_t number,
                                   const struct lsm_options *options,
                                   struct lsm_table_builder **out_builder);

/* Adds a record, whose key must be greater than the previous key. After NK_NO_SPACE or NK_IO, the
 * builder must be abandoned. */
enum nk_err lsm_table_builder_add(struct lsm_table_builder *builder, struct nk_bytes key,
                                  const struct lsm_entry *entry, struct nk_bytes value);

/* Returns the approximate size of the file so far. */
uint64_t lsm_table_builder_bytes(const struct lsm_table_builder *builder);

/* Returns whether the filters or the top-level index are approaching the maximum block size. This
 * can happen before the table reaches its target size if it has many small records or long,
 * compressible keys. */
bool lsm_table_builder_full(const struct lsm_table_builder *builder);

/* Finishes and syncs the file, which must contain at least one record. The caller must still sync
 * the directory with lsm_sync_directory. On success, frees the builder and returns the table, whose
 * index and filters are already cached. On failure, the builder must be abandoned. */
enum nk_err lsm_table_builder_finish(struct lsm_table_builder **builder,
                                     struct lsm_table **out_table);

/* Frees the builder and leaves the unfinished file on disk. Does nothing if *builder is NULL. */
void lsm_table_builder_close(struct lsm_table_builder **builder);

/* Frees the builder and deletes the unfinished file. Does nothing if *builder is NULL. */
void lsm_table_builder_abandon(struct lsm_table_builder **builder);

/* Sets the log time against which later ephemeral records are classified as short-lived. */
void lsm_table_builder_set_time(struct lsm_table_builder *builder, uint64_t time_ms);

/* Sets the totals of the job's inputs, from which the table receives its share of
 * `shadowed_bytes`. */
void lsm_table_builder_set_shadowed(struct lsm_table_builder *builder, uint64_t shadowed_bytes,
                                    uint64_t tombstone_count);

/* Allows several records with the same key (see lsm_table_meta.repeats_keys). */
void lsm_table_builder_repeat_keys(struct lsm_table_builder *builder);
