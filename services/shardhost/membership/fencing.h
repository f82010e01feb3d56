#pragma once

/* Fences a shardhost whose data directory is a clone, was rolled back or is banned. lineage/
 * detects these conditions, and this module persists and reports them.
 *
 * A fenced store does not vote, acknowledge entries or serve requests, but its data is preserved.
 * It stays fenced across restarts. All functions must be called on the event loop thread. */

#include "common/base/text.h"
#include "services/shardhost/engine/lineage/lineage.h"

struct host;

/* Records this run in the store's history and sets host->fencing. Must be called after the Raft log
 * has been recovered and before the event loop starts, because it waits for the disk.
 *
 * Returns NK_CONFLICT if the data directory is a known duplicate or banned, NK_INVALID if the
 * history is corrupt, or an I/O error. `reason` then explains the failure. */
enum nk_err fencing_open(struct host *host, struct nk_text *reason);

/* Releases host->fencing, which may be NULL. No job may be running. */
void fencing_close(struct host *host);

/* Returns the lineage, which is valid until fencing_close. */
struct lineage *fencing_lineage(const struct host *host);

/* Publishes the durable log position, logs any new verdict, and starts the metadata writes that are
 * due. Must be called in each event loop iteration, before replicas are notified of completed log
 * writes. Returns true if the store has just been fenced. */
bool fencing_tick(struct host *host);

/* Starts persisting the latest log positions of the peers, at the start of a graceful shutdown. */
void fencing_stop(struct host *host);

/* Returns whether the store is fenced because it was rolled back, is a duplicate or is banned. */
bool fencing_is_fenced(const struct host *host);

/* Returns a constant text that states why the store is fenced and what the operator should do, or
 * "" if the store is not fenced. */
const char *fencing_explanation(const struct host *host);

/* Returns NK_CONFLICT and fills in `reason` if the process must exit because its store is a
 * duplicate or is banned. */
enum nk_err fencing_fault(const struct host *host, struct nk_text *reason);
