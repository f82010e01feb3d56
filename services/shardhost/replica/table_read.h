#pragma once

/* Reads from a snapshot of the tables on a read worker, on behalf of one request. A copy of the
 * request waits in replica->requests.awaiting_tables, where it can expire or be canceled. The time
 * on the worker and for the response is charged to the request's tenant. */

#include "services/shardhost/replica/scheduler.h"

struct table_read {
    struct nk_job job;
    struct replica *replica;

    /* The waiting request, or NULL if it has expired or was canceled. */
    struct pending *pending;
    struct kv_reader reader;

    /* The key of a get, or the keys that kv_prefetch returned. */
    struct nk_buf keys;
    struct nk_buf value;

    /* The caller's limit on the response, or 0. The worker discards a larger value and records its
     * size, because the completed reads could otherwise hold any amount of memory. */
    size_t response_bytes_max;
    size_t discarded_bytes;
    struct kv_value found;
    enum nk_err err;

    /* The query of a keyspace, or NULL. */
    struct kv_query *query;

    /* The remaining fields are private. `key_count` is 0 if the read holds a slot. */
    void (*run)(struct nk_job *job);
    struct tenant *tenant;
    size_t key_count;
    const struct nk_clock *clock;
    uint64_t duration_us;

    /* The time at which the event loop took the request back to respond to it, or 0. */
    uint64_t resumed_us;
};

/* Submits a read that looks up `key_count` keys. `run` is called on the worker. `done` is then
 * called on the event loop thread and must call table_read_end. If the request's tenant has to wait
 * for a worker, the request is queued instead (scheduler_enqueue). Returns NK_BUSY, with no effect,
 * if the workers' queue is full. */
enum nk_err table_read_begin(const struct request *request, struct nk_bytes keys, size_t key_count,
                             void (*run)(struct nk_job *job), void (*done)(struct nk_job *job));

/* Works like table_read_begin, but a query that is not a lookup needs a slot. Sets *query to NULL
 * if it takes ownership of the query. Unless `retained` is NULL, the first slice reads a copy of
 * that snapshot instead of the current state. */
enum nk_err table_read_begin_query(const struct request *request, struct kv_query **query,
                                   const struct lsm_snapshot *retained,
                                   void (*run)(struct nk_job *job),
                                   void (*done)(struct nk_job *job));

/* Submits the next slice of a query from `done`, with a new snapshot. The replica must be running.
 * Returns NK_BUSY if the workers' queue is full, or NK_WOULD_BLOCK if the query must give its slot
 * to another tenant, and wait for a slot again. */
enum nk_err table_read_continue(struct table_read *read);

/* Removes the request from replica->requests.awaiting_tables and returns it, or returns NULL if it
 * has expired or was canceled. The request is valid until table_read_end. Must be called on the
 * event loop thread. */
const struct request *table_read_request(struct table_read *read);

void table_read_end(struct table_read *read);
