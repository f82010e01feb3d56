#include "services/shardhost/replica/table_read.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

static void free_read(struct table_read *read)
{
    kv_query_close(&read->query);
    kv_reader_release(&read->reader);
    nk_buf_deinit(&read->keys);
    nk_buf_deinit(&read->value);
    nk_free(read);
}

/* Takes ownership of `read`. */
static enum nk_err submit_read(struct table_read *read, const struct request *request,
                               void (*run)(struct nk_job *job), void (*done)(struct nk_job *job))
{
    struct replica *replica = request->replica;
    struct host *host = replica->host;
    read->job.run = run;
    read->job.done = done;
    read->replica = replica;
    read->response_bytes_max = request->caller.response_bytes_max;
    kv_reader_acquire(replica->kv, &read->reader);
    enum nk_err err = nk_worker_submit(&host->env->worker, NK_LANE_READ, &read->job);
    if (err != NK_OK) {
        free_read(read);
        return err;
    }
    job_counter_begin(&host->jobs);
    replica_pin_tables(replica);
    read->pending = replica_await_tables(request);
    pending_clear_on_free(read->pending, &read->pending);
    return NK_OK;
}

enum nk_err table_read_begin(const struct request *request, struct nk_bytes keys,
                             void (*run)(struct nk_job *job), void (*done)(struct nk_job *job))
{
    struct table_read *read = nk_alloc_zero(1, sizeof *read);
    nk_buf_append(&read->keys, keys);
    return submit_read(read, request, run, done);
}

enum nk_err table_read_begin_query(const struct request *request, struct kv_query **query,
                                   void (*run)(struct nk_job *job),
                                   void (*done)(struct nk_job *job))
{
    struct table_read *read = nk_alloc_zero(1, sizeof *read);
    read->query = *query;
    *query = NULL;
    return submit_read(read, request, run, done);
}

const struct request *table_read_request(struct table_read *read)
{
    if (read->pending == NULL) {
        return NULL;
    }
    pending_resume(read->pending);
    return &read->pending->request;
}

void table_read_end(struct table_read *read)
{
    struct host *host = read->replica->host;
    NK_ASSERT(read->replica->readers.count > 0);
    job_counter_end(&host->jobs);
    replica_unpin_tables(read->replica);
    pending_free(&host->pending, &read->pending);
    free_read(read);
}
