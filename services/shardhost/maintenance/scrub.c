#include "services/shardhost/maintenance/scrub.h"

#include "services/shardhost/replica/replica.h"
#include "common/base/alloc.h"
#include "services/shardhost/lifecycle/readiness.h"

#define BYTES_PER_S      (8 * NK_MIB)

/* The minimum pause between two tables. */
#define PAUSE_US         (10 * NK_US_PER_MS)
#define PASS_INTERVAL_US (24 * 3600 * NK_US_PER_SEC)

struct scrub {
    struct host *host;
    uint64_t due_us;

    /* The shard being scrubbed, and the number of its last verified table, or 0. */
    uint32_t shard;
    uint64_t table;

    /* The verification job. `tables` is NULL unless the job is running. */
    struct nk_job job;
    struct lsm_checkpoint *tables;
    uint64_t bytes;
    enum nk_err err;
};

static void verify_table_run(struct nk_job *job)
{
    struct scrub *scrub = NK_CONTAINER_OF(job, struct scrub, job);
    scrub->err = lsm_checkpoint_check_next(scrub->tables, &scrub->table, &scrub->bytes);
}

static void verify_table_done(struct nk_job *job)
{
    struct host *host = NK_CONTAINER_OF(job, struct scrub, job)->host;
    struct scrub *scrub = host->scrub;
    struct replica *replica = host->by_shard[scrub->shard];
    job_counter_end(&host->jobs);
    replica_unpin_tables(replica);
    lsm_checkpoint_end(&scrub->tables);
    nk_counter_add(&host->metrics.scrubbed_bytes, scrub->bytes);
    scrub->due_us = host_now_us(host) + PAUSE_US + scrub->bytes * NK_US_PER_SEC / BYTES_PER_S;
    if (scrub->err == NK_CORRUPT || scrub->err == NK_IO) {
        replica_quarantine(replica, scrub->err, "scrubbing", lsm_last_fault(replica->db));
    }
    scrub->shard += scrub->table == 0;
}

static bool has_tables_to_check(const struct replica *replica)
{
    return replica != NULL && replica_has_peers(replica) && !replica->installer.installing &&
           lsm_durable(replica->db).index > 0;
}

uint64_t scrub_tick(struct host *host)
{
    struct scrub *scrub = host->scrub;
    if (scrub->tables != NULL || host->stopping || !readiness_was_ready(host) ||
        host_now_us(host) < scrub->due_us) {
        return UINT64_MAX;
    }
    while (scrub->shard < host->shard_count && !has_tables_to_check(host->by_shard[scrub->shard])) {
        scrub->shard++;
        scrub->table = 0;
    }
    if (scrub->shard == host->shard_count) {
        *scrub = (struct scrub){.host = host, .due_us = host_now_us(host) + PASS_INTERVAL_US};
        return UINT64_MAX;
    }
    struct replica *replica = host->by_shard[scrub->shard];
    scrub->tables = lsm_checkpoint_begin(replica->db);
    scrub->job = (struct nk_job){.run = verify_table_run, .done = verify_table_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &scrub->job) == NK_OK) {
        job_counter_begin(&host->jobs);
        replica_pin_tables(replica);
    } else {
        /* The next tick retries. */
        lsm_checkpoint_end(&scrub->tables);
    }
    return UINT64_MAX;
}

void scrub_open(struct host *host)
{
    host->scrub = nk_alloc_zero(1, sizeof *host->scrub);
    host->scrub->host = host;
}

void scrub_close(struct host *host)
{
    nk_free(host->scrub);
    host->scrub = NULL;
}
