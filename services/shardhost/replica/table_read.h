#pragma once

/* A read worker reads tables for one request, with a snapshot.  Meanwhile a copy of the request
 * waits in replica->awaiting_tables, where its deadline or its caller can drop it. */

#include "services/shardhost/replica/replica.h"

struct table_read {
    struct nk_job job;
    struct replica *replica;
    struct pending *pending; /* NULL: it has been dropped */
    struct kv_reader reader;
    struct nk_buf names; /* the key of a get, or what kv_prefetch named */
    struct nk_buf value;
    struct kv_value found;
    enum nk_err err;
};

/* Submits the read: `run` happens on the worker, then `done` on the loop, which ends with
 * table_read_end.  NK_BUSY: all workers are busy and their queue is full; nothing has happened. */
NK_MUST_CHECK enum nk_err table_read_begin(const struct request *request, struct nk_bytes names,
                                           void (*run)(struct nk_job *job),
                                           void (*done)(struct nk_job *job));

/* On the loop: takes the request out of replica->awaiting_tables, so that it can be served; it
 * lives until table_read_end.  NULL: it has been dropped. */
const struct request *table_read_request(struct table_read *read);

void table_read_end(struct table_read *read);
