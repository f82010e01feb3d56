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

static void run_measured(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    uint64_t started_us = nk_mono_us(read->clock);
    read->run(job);
    read->duration_us = nk_mono_us(read->clock) - started_us;
}

/* Returns NULL after queuing the request. */
static struct table_read *new_read(const struct request *request, size_t key_count)
{
    enum scheduler_resource resource = key_count > 0 ? SCHEDULER_WORKER : SCHEDULER_SLOT;
    if (!scheduler_admits(request, resource)) {
        scheduler_enqueue(request, resource);
        return NULL;
    }
    struct table_read *read = nk_alloc_zero(1, sizeof *read);
    read->key_count = key_count;
    return read;
}

/* Takes ownership of `read`. */
static enum nk_err submit_read(struct table_read *read, const struct request *request,
                               const struct lsm_snapshot *retained, void (*run)(struct nk_job *job),
                               void (*done)(struct nk_job *job))
{
    struct replica *replica = request->replica;
    struct host *host = replica->host;
    read->job.run = run_measured;
    read->job.done = done;
    read->run = run;
    read->replica = replica;
    read->tenant = scheduler_tenant_of(request);
    read->clock = &host->env->clock;
    read->response_bytes_max = request->caller.response_bytes_max;
    kv_reader_acquire(replica->kv, &read->reader);
    if (retained != NULL) {
        lsm_snapshot_release(&read->reader.snapshot);
        read->reader.snapshot = lsm_snapshot_copy(retained, lsm_snapshot_index(retained));
    }
    enum nk_err err = nk_worker_submit(&host->env->worker, NK_LANE_READ, &read->job);
    if (err != NK_OK) {
        free_read(read);
        return err;
    }
    if (read->key_count > 0) {
        tenant_begin_job(read->tenant, read->key_count);
    } else {
        scheduler_take_slot(host, read->tenant);
    }
    job_counter_begin(&host->jobs);
    replica_pin_tables(replica);
    read->pending = replica_await_tables(request);
    pending_clear_on_free(read->pending, &read->pending);
    return NK_OK;
}

enum nk_err table_read_begin(const struct request *request, struct nk_bytes keys, size_t key_count,
                             void (*run)(struct nk_job *job), void (*done)(struct nk_job *job))
{
    NK_ASSERT(key_count > 0);
    struct table_read *read = new_read(request, key_count);
    if (read == NULL) {
        return NK_OK;
    }
    nk_buf_append(&read->keys, keys);
    return submit_read(read, request, NULL, run, done);
}

enum nk_err table_read_begin_query(const struct request *request, struct kv_query **query,
                                   const struct lsm_snapshot *retained,
                                   void (*run)(struct nk_job *job),
                                   void (*done)(struct nk_job *job))
{
    struct table_read *read = new_read(request, kv_query_is_lookup(*query) ? 1 : 0);
    if (read == NULL) {
        return NK_OK;
    }
    read->query = *query;
    *query = NULL;
    return submit_read(read, request, retained, run, done);
}

enum nk_err table_read_continue(struct table_read *read)
{
    struct host *host = read->replica->host;
    tenant_charge(read->tenant, read->duration_us);
    read->duration_us = 0;

    /* A tenant's last slot is not taken away, so that the tenant makes progress. A transaction can
     * have thousands of ranges, so the gateway then requests the remaining ones later. */
    if (scheduler_slot_is_wanted(host, read->tenant)) {
        if (tenant_slot_count(read->tenant) > 1 && !scheduler_has_free_slot(host)) {
            return NK_WOULD_BLOCK;
        }
        kv_query_end_early(read->query);
    }
    kv_reader_release(&read->reader);
    kv_reader_acquire(read->replica->kv, &read->reader);
    return nk_worker_submit(&host->env->worker, NK_LANE_READ, &read->job);
}

const struct request *table_read_request(struct table_read *read)
{
    if (read->pending == NULL) {
        return NULL;
    }
    read->resumed_us = nk_mono_us(read->clock);
    pending_resume(read->pending);
    return &read->pending->request;
}

void table_read_end(struct table_read *read)
{
    struct host *host = read->replica->host;
    NK_ASSERT(read->replica->readers.count > 0);
    if (read->resumed_us != 0) {
        tenant_charge(read->tenant, nk_mono_us(read->clock) - read->resumed_us);
    }
    if (read->key_count > 0) {
        tenant_end_job(read->tenant, read->key_count, read->duration_us);
    } else {
        tenant_charge(read->tenant, read->duration_us);
        scheduler_release_slot(host, read->tenant);
    }
    job_counter_end(&host->jobs);
    replica_unpin_tables(read->replica);
    pending_free(&host->pending, &read->pending);
    free_read(read);
}
