#pragma once

/* Group commit: the records that all shards have staged in the raft log go to the disk with one
 * write and one sync.
 *
 * One group commit runs at a time, on the log worker.  Records that are staged meanwhile go into
 * the next one.  When it has NK_GROUP_COMMIT_BYTES_MAX, further writes are deferred (write.c).
 * Loop thread. */

#include "services/shardhost/store/disk.h"

struct group_commit;

/* `log` and `disk` are borrowed until group_commit_close. */
void group_commit_open(const struct nk_service_context *context, struct raftlog *log,
                       struct disk *disk, struct group_commit **out_commit);
void group_commit_close(struct group_commit **commit); /* none runs */

/* The shard has staged everything up to raft's `persist_id`. */
void group_commit_add(struct group_commit *commit, uint32_t shard, uint64_t persist_id);

/* Begins the next group commit if none runs and there is something to write.  Retries the running
 * one a second after it found no room or no file descriptor. */
void group_commit_begin(struct group_commit *commit);

/* Takes the next shard that has become durable up to *out_persist_id; false: there is none left.
 * Must have returned false before the next group_commit_begin (asserted). */
bool group_commit_take_durable(struct group_commit *commit, uint32_t *out_shard,
                               uint64_t *out_persist_id);

/* The number of the group commit that takes what is staged now, and whether it has been written. */
uint64_t group_commit_next(const struct group_commit *commit);
bool group_commit_written(const struct group_commit *commit, uint64_t number);

/* The next group commit takes no more writes. */
bool group_commit_full(const struct group_commit *commit);

/* Whether something that needs the log may be begun now: NK_OK, or the error and the message to
 * answer.  NK_NO_SPACE: the group commit finds no room on the disk; NK_BUSY: it hangs, or finds no
 * free file descriptor. */
NK_MUST_CHECK enum nk_err group_commit_refusal(const struct group_commit *commit,
                                               const char **out_message);

/* Why the running group commit has not ended: NK_NO_SPACE; NK_BUSY: there is no free file
 * descriptor or kernel memory; NK_TIMEOUT: the disk does not answer. */
enum nk_err group_commit_obstacle(const struct group_commit *commit);

/* Bytes staged and being written. */
size_t group_commit_bytes(const struct group_commit *commit);

/* Everything that was staged is durable. */
bool group_commit_idle(const struct group_commit *commit);

/* NK_OK; or why the process must end: after a failed sync it is unknown what is on the disk. */
enum nk_err group_commit_fault(const struct group_commit *commit);
