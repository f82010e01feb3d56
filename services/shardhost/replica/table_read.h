#pragma once

/* Reads from a snapshot of the tables on a read worker, on behalf of one request. A copy of the
 * request waits in replica->requests.awaiting_tables, where it can expire or be canceled. */

#include "services/shardhost/replica/replica.h"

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
};

/* Submits the read. `run` is called on the worker. `done` is then called on the event loop thread
 * and must call table_read_end. Returns NK_BUSY, with no effect, if the workers' queue is full. */
NK_MUST_CHECK enum nk_err table_read_begin(const struct request *request, struct nk_bytes keys,
                                           void (*run)(struct nk_job *job),
                                           void (*done)(struct nk_job *job));

/* Works like table_read_begin, but takes ownership of *query and sets it to NULL. */
NK_MUST_CHECK enum nk_err table_read_begin_query(const struct request *request,
                                                 struct kv_query **query,
                                                 void (*run)(struct nk_job *job),
                                                 void (*done)(struct nk_job *job));

/* Removes the request from replica->requests.awaiting_tables and returns it, or returns NULL if it
 * has expired or was canceled. The request is valid until table_read_end. Must be called on the
 * event loop thread. */
const struct request *table_read_request(struct table_read *read);

void table_read_end(struct table_read *read);
