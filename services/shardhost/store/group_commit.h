#pragma once

/* Persists the Raft log records of all shards with a single write and a single sync.
 *
 * One group commit runs at a time, on the log worker. Records staged in the meantime go into the
 * next group commit. Once that reaches an eighth of memory.pending_bytes, further writes are
 * deferred (write.c). All functions must be called on the event loop thread. */

#include "services/shardhost/store/disk.h"

struct group_commit;

/* `log` and `disk` are borrowed until group_commit_close. */
void group_commit_open(const struct nk_service_context *context, struct raftlog *log,
                       struct disk *disk, struct group_commit **out_commit);

/* Frees the module. No group commit may be running. */
void group_commit_close(struct group_commit **commit);

/* Records that the shard has staged all records up to Raft's `persist_id`. */
void group_commit_add(struct group_commit *commit, uint32_t shard, uint64_t persist_id);

/* Starts the next group commit if records are staged and no group commit is running. A group commit
 * that failed for lack of space or file descriptors is retried after one second. */
void group_commit_begin(struct group_commit *commit);

/* Pops the next shard whose records are now durable up to *out_persist_id. Returns false if there
 * are no more. The caller must drain all shards before calling group_commit_begin again. */
bool group_commit_take_durable(struct group_commit *commit, uint32_t *out_shard,
                               uint64_t *out_persist_id);

/* Returns the sequence number of the group commit that will include the currently staged records.
 * Pass it to group_commit_written to check for completion. */
uint64_t group_commit_next(const struct group_commit *commit);
bool group_commit_written(const struct group_commit *commit, uint64_t number);

/* Returns whether the next group commit has reached its size limit. */
bool group_commit_full(const struct group_commit *commit);

/* Returns NK_OK if the log can accept new requests. Otherwise, sets *out_message for the client and
 * returns NK_NO_SPACE if the disk is full, or NK_BUSY if the group commit is stalled or out of file
 * descriptors. */
enum nk_err group_commit_check_writable(const struct group_commit *commit,
                                        const char **out_message);

/* Returns why the current group commit has not completed: NK_NO_SPACE if the disk is full, NK_BUSY
 * if file descriptors or kernel memory are exhausted, or NK_TIMEOUT if the disk is not
 * responding. */
enum nk_err group_commit_delay_cause(const struct group_commit *commit);

/* Returns the number of bytes that are staged or being written. */
size_t group_commit_bytes(const struct group_commit *commit);

/* Returns whether a group commit is running or waiting for a retry. If it is, sets *out_started_us
 * to the monotonic time of its first attempt. */
bool group_commit_is_running(const struct group_commit *commit, uint64_t *out_started_us);

/* Returns whether all staged records are durable. */
bool group_commit_idle(const struct group_commit *commit);

/* Returns NK_OK, or a fatal error. The process must exit after a failed sync, because the contents
 * of the disk are then unknown. */
enum nk_err group_commit_fault(const struct group_commit *commit);
