#include "services/shardhost/repair/data_hash.h"

#include "common/base/alloc.h"
#include "services/shardhost/replica/replica.h"

/* The amount of data that one job reads. The worker is shared with the scans of clients. */
#define SLICE_BYTES (256 * NK_KIB)

struct data_hash {
    struct nk_list link;
    struct replica *replica;
    struct data_hash_request request;
    struct kv_reader reader;

    /* The monotonic time of the last report, or of the start. */
    uint64_t reported_us;

    /* The worker owns these fields while the job is running. `err` is NK_NOT_FOUND at the end of
     * the data, and NK_OK before. */
    struct nk_job job;
    size_t checked_table_count;
    struct kv_records records;
    uint64_t hash;
    uint64_t slice_bytes;
    enum nk_err err;
};

struct data_hashes {
    /* The computations that have not been canceled, in the order in which they began. */
    struct nk_list queue;

    /* The computation whose job is running, or NULL. It may have been canceled. */
    struct data_hash *running;

    /* The monotonic times at which the last slice ended, and before which only urgent slices may
     * start. */
    uint64_t progress_us;
    uint64_t due_us;
};

static void free_computation(struct data_hash *computation)
{
    kv_records_close(&computation->records);
    kv_reader_release(&computation->reader);
    replica_unpin_tables(computation->replica);
    nk_free(computation);
}

void data_hash_cancel(struct replica *replica)
{
    struct data_hash *computation = replica->data_hash;
    if (computation == NULL) {
        return;
    }
    replica->data_hash = NULL;
    nk_list_remove(&computation->link);
    if (computation != replica->host->data_hashes->running) {
        free_computation(computation);
    }
}

void data_hash_begin(struct replica *replica, const struct data_hash_request *request)
{
    data_hash_cancel(replica);
    struct data_hash *computation = nk_alloc_zero(1, sizeof *computation);
    computation->replica = replica;
    computation->request = *request;
    computation->reported_us = host_now_us(replica->host);
    kv_reader_acquire(replica->kv, &computation->reader);
    replica_pin_tables(replica);
    lsm_forget_empty_ranges(replica->db);
    nk_list_init(&computation->link);
    nk_list_append(&replica->host->data_hashes->queue, &computation->link);
    replica->data_hash = computation;
}

static void hash_slice_run(struct nk_job *job)
{
    struct data_hash *computation = NK_CONTAINER_OF(job, struct data_hash, job);
    struct kv_records *records = &computation->records;

    /* The hash covers the files, but clients also read the copies in memory. The first slices
     * therefore verify those copies, one table at a time. */
    if (records->iter == NULL) {
        computation->err = lsm_snapshot_check_memory(computation->reader.snapshot,
                                                     computation->checked_table_count++);
        if (computation->err != NK_NOT_FOUND) {
            return;
        }
        kv_records_open(&computation->reader, (struct nk_bytes){0}, records);
    }
    uint64_t start_bytes = records->read_bytes;
    do {
        struct kv_record record;
        computation->err = kv_records_next(records, &record);
        if (computation->err == NK_OK && record.live) {
            computation->hash = kv_record_hash(&record, computation->hash);
        }
        computation->slice_bytes = records->read_bytes - start_bytes;
    } while (computation->err == NK_OK && computation->slice_bytes < SLICE_BYTES);
}

static bool is_hashable(const struct replica *replica)
{
    return replica->state == REPLICA_RUNNING && !replica->installer.installing &&
           !replica->host->stopping;
}

/* Reports the result of a computation that has reached the end of the data or has failed. */
static void finish_computation(struct data_hash *computation)
{
    struct replica *replica = computation->replica;
    struct data_hash_request request = computation->request;
    uint64_t hash = computation->hash;
    enum nk_err err = computation->err;
    data_hash_cancel(replica);
    if (err == NK_NOT_FOUND) {
        request.report(replica, &hash);
    } else if (nk_err_is_fault(err)) {
        replica_quarantine(replica, err, "comparing data", lsm_last_fault(replica->db));
    }
}

static void hash_slice_done(struct nk_job *job)
{
    struct data_hash *computation = NK_CONTAINER_OF(job, struct data_hash, job);
    struct replica *replica = computation->replica;
    struct host *host = replica->host;
    struct data_hashes *hashes = host->data_hashes;
    job_counter_end(&host->jobs);
    nk_counter_add(&host->metrics.hashed_bytes, computation->slice_bytes);
    hashes->running = NULL;
    hashes->progress_us = host_now_us(host);
    hashes->due_us =
        hashes->progress_us + computation->slice_bytes * NK_US_PER_SEC / VERIFICATION_BYTES_PER_S;
    if (replica->data_hash != computation) {
        free_computation(computation);
    } else if (computation->err != NK_OK && is_hashable(replica)) {
        finish_computation(computation);
    }
}

bool data_hash_yield(struct host *host)
{
    NK_LIST_FOR_EACH (struct data_hash, computation, &host->data_hashes->queue, link) {
        if (lsm_snapshot_pins_obsolete_tables(computation->reader.snapshot)) {
            computation->request.report_yield(computation->replica);
            data_hash_cancel(computation->replica);
            return true;
        }
    }
    return false;
}

uint64_t data_hash_tick(struct host *host)
{
    struct data_hashes *hashes = host->data_hashes;
    struct data_hash *next = NULL;
    NK_LIST_FOR_EACH_SAFE (struct data_hash, computation, &hashes->queue, link) {
        if (!is_hashable(computation->replica)) {
            data_hash_cancel(computation->replica);
            continue;
        }
        if (hashes->progress_us > computation->reported_us &&
            host->tick_us >= computation->reported_us + computation->request.progress_interval_us) {
            computation->reported_us = host->tick_us;
            computation->request.report(computation->replica, NULL);
        }
        if (next == NULL || (computation->request.urgent && !next->request.urgent)) {
            next = computation;
        }
    }
    if (next == NULL || hashes->running != NULL) {
        return UINT64_MAX;
    }
    if (!next->request.urgent && host->tick_us < hashes->due_us) {
        return hashes->due_us;
    }

    /* If the lane is full, the completion of another job causes the next tick. */
    next->job = (struct nk_job){.run = hash_slice_run, .done = hash_slice_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_SCAN, &next->job) == NK_OK) {
        job_counter_begin(&host->jobs);
        hashes->running = next;
    }
    return UINT64_MAX;
}

void data_hash_open(struct host *host)
{
    host->data_hashes = nk_alloc_zero(1, sizeof *host->data_hashes);
    nk_list_init(&host->data_hashes->queue);
}

void data_hash_close(struct host *host)
{
    nk_free(host->data_hashes);
    host->data_hashes = NULL;
}
