#pragma once

/* Tracks which replicas have work to do later in the tick.
 *
 * A Raft step cannot start follow-up work directly, because that work could cause another step,
 * which would invalidate the first step's raft_ready. The replica is added to a queue instead, and
 * the module that does the work consumes that queue. A tick therefore does not visit idle replicas.
 * All functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

/* Each queue is in FIFO order and contains a replica at most once. The comments name the code that
 * consumes each queue. */
enum work_queue {
    /* Leaders with writes that are waiting for disk space (write_resume). */
    WORK_SPACE,

    /* Leaders with appends to send in this tick (peer_messages_flush). */
    WORK_SEND,

    /* Leaders with appends that can wait for the next heartbeat (send_commit_indexes). */
    WORK_SEND_WITH_HEARTBEAT,

    /* Leaders that are waiting for heartbeat responses (step_unconfirmed_leaders). */
    WORK_CONFIRM,

    /* Replicas with entries that are committed but not applied (apply_run). */
    WORK_APPLY,

    /* Replicas whose commit index has yet to be recorded in the log (commit_records_stage). */
    WORK_COMMIT_RECORD,

    /* Leaders whose followers need entries that are only in the log on disk (log_sender_run). */
    WORK_CATCHUP,

    /* Replicas that are creating, sending or fetching a snapshot (run_snapshots). */
    WORK_SNAPSHOT,

    /* Replicas that have reserved disk space for a copy (copy_space_release_finished). */
    WORK_RESERVATION,

    /* Replicas that may hold polls of keyspaces (keyspace_api_tick). */
    WORK_POLLS,

    /* Leaders of shards that have keyspaces (keyspace_review_tick). */
    WORK_KEYSPACES,

    /* Replicas that have a table of leases or a handover (lease_tables_tick). */
    WORK_LEASES,

    /* Replicas with a keyspace whose deletion is in progress (keyspace_api_next_step). */
    WORK_DELETIONS,

    /* Leaders with a keyspace whose inline values must change (inline_values_propose_steps). */
    WORK_INLINING,

    WORK_QUEUE_COUNT,
};

/* The per-replica state of this module. */
struct work_links {
    struct nk_heap_node timer;
    struct nk_list nodes[WORK_QUEUE_COUNT];
};

void work_queues_open(struct host *host);

/* Drops the resumable requests and frees the queues. All replicas must have been detached. */
void work_queues_close(struct host *host);

/* Initializes the links of a new replica. */
void work_queues_attach(struct replica *replica);

/* Removes a replica from all queues and cancels its timer. */
void work_queues_detach(struct replica *replica);

/* ---- Queues of replicas ---- */

/* Appends the replica to the queue. A replica that is already in the queue keeps its position. */
void work_queue_add(struct replica *replica, enum work_queue queue);

/* Removes the replica from the queue, if it is in the queue. */
void work_queue_remove(struct replica *replica, enum work_queue queue);

/* Adds the replica if `queued` is set, and removes it otherwise. */
void work_queue_set(struct replica *replica, enum work_queue queue, bool queued);

bool work_queue_contains(const struct replica *replica, enum work_queue queue);
bool work_queue_is_empty(const struct host *host, enum work_queue queue);

/* Returns the replica that follows `after`, or the first replica if `after` is NULL. Returns NULL
 * at the end of the queue. */
struct replica *work_queue_next(const struct host *host, enum work_queue queue,
                                const struct replica *after);

/* Declares `item` and iterates over a queue. The body may remove the current replica, but no other
 * replica. */
#define WORK_QUEUE_FOR_EACH(item, host, queue)                                                     \
    for (struct replica *item = work_queue_next(host, queue, NULL), *item##_next = NULL;           \
         item != NULL && (item##_next = work_queue_next(host, queue, item), true);                 \
         item = item##_next)

/* A list of replicas that were taken from a queue. Use a batch to step each queued replica exactly
 * once, because a Raft step may append its replica to the queue again. */
struct work_batch {
    enum work_queue queue;
    struct nk_list replicas;
    size_t popped_count;
};

/* Moves all replicas from the queue to *out_batch, which the caller must then drain. */
void work_queue_take_all(struct host *host, enum work_queue queue, struct work_batch *out_batch);

/* Works like work_queue_next, but on a batch. */
struct replica *work_batch_next(const struct work_batch *batch, const struct replica *after);

/* Removes and returns the first replica of the batch, or returns NULL if the batch is empty. */
struct replica *work_batch_pop(struct work_batch *batch);

/* ---- Raft timers ---- */

/* Sets the monotonic time of the replica's next Raft tick. UINT64_MAX cancels the timer. */
void work_queues_set_timer(struct replica *replica, uint64_t due_us);

/* Cancels the earliest timer and returns its replica. Returns NULL if no timer is due. */
struct replica *work_queues_pop_due_timer(struct host *host, uint64_t now_us);

/* Returns the time of the earliest timer, or UINT64_MAX. */
uint64_t work_queues_next_timer_us(const struct host *host);

/* ---- Resumable requests ---- */

/* Moves a request from its wait list to the list of resumable requests, which dispatch_resume
 * processes. */
void work_queues_add_resumable(struct host *host, struct pending *pending);

/* Returns the oldest resumable request without removing it, or NULL. */
struct pending *work_queues_first_resumable(const struct host *host);

/* ---- Housekeeping ---- */

/* Makes the next housekeeping run visit all replicas. */
void work_queues_request_housekeeping(struct host *host);

/* Returns whether housekeeping was requested since the last call. */
bool work_queues_take_housekeeping_request(struct host *host);
