#include "services/shardhost/maintenance/scrub.h"

#include "services/shardhost/replica/replica.h"
#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/repair/data_hash.h"
#include "services/shardhost/store/meta_value.h"

/* The minimum pause between two tables. */
#define PAUSE_US         (10 * NK_US_PER_MS)
#define SAVE_INTERVAL_US (10 * NK_US_PER_SEC)

/* The saved position consists of the format version, the shard and the table number. It needs no
 * checksum, because a pass verifies all tables wherever it starts. */
#define POSITION_KEY     "scrub"
#define POSITION_VERSION ((uint32_t)1)
#define POSITION_BYTES   ((size_t)16)

struct scrub {
    struct host *host;
    uint64_t due_us;

    /* Set if the store has started with salvaged replicas. Such a host may not become ready before
     * a recovery, which must know whether those replicas are corrupt. */
    bool starts_at_once;

    /* The shard being scrubbed, and the number of its last verified table, or 0. */
    uint32_t shard;
    uint64_t table;

    /* The number of shards that the current pass has yet to finish. */
    uint32_t remaining_shards;

    /* The saved copy of `shard` and `table`, and the earliest time of its next update. */
    struct meta_value position;
    uint64_t save_due_us;

    /* The verification job. `tables` is NULL unless the job is running. */
    struct nk_job job;
    struct lsm_checkpoint *tables;
    uint64_t bytes;
    enum nk_err err;
};

static void save_position(struct scrub *scrub)
{
    uint8_t image[POSITION_BYTES];
    nk_put_u32(image, POSITION_VERSION);
    nk_put_u32(image + 4, scrub->shard);
    nk_put_u64(image + 8, scrub->table);
    meta_value_put(&scrub->position, nk_bytes_of(image, sizeof image));
    scrub->save_due_us = host_now_us(scrub->host) + SAVE_INTERVAL_US;
}

/* A pass that starts within a shard returns to that shard at the end, to verify the tables that it
 * has skipped. */
static void start_pass(struct scrub *scrub, uint64_t due_us)
{
    scrub->remaining_shards = scrub->host->shard_count + (scrub->table != 0);
    scrub->due_us = due_us;
    scrub->save_due_us = nk_max_u64(due_us, host_now_us(scrub->host)) + SAVE_INTERVAL_US;
}

static void finish_shard(struct scrub *scrub)
{
    scrub->shard = (scrub->shard + 1) % scrub->host->shard_count;
    scrub->table = 0;
    scrub->remaining_shards--;
}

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
    uint64_t pause_us = PAUSE_US + scrub->bytes * NK_US_PER_SEC / VERIFICATION_BYTES_PER_S;
    scrub->due_us = host_now_us(host) + (replica_is_salvaged(replica) ? 0 : pause_us);
    if (scrub->err == NK_CORRUPT || scrub->err == NK_IO) {
        replica_quarantine(replica, scrub->err, "scrubbing", lsm_last_fault(replica->db));
    }
    if (scrub->table == 0) {
        finish_shard(scrub);
    }
    if (host_now_us(host) >= scrub->save_due_us) {
        save_position(scrub);
    }
}

static bool has_tables_to_check(const struct replica *replica)
{
    return replica != NULL && replica->state == REPLICA_RUNNING && !replica->installer.installing &&
           lsm_durable(replica->db).index > 0;
}

uint64_t scrub_tick(struct host *host)
{
    struct scrub *scrub = host->scrub;
    if (scrub->tables != NULL || host->stopping ||
        !(scrub->starts_at_once || readiness_was_ready(host))) {
        return UINT64_MAX;
    }
    if (host_now_us(host) < scrub->due_us) {
        return scrub->due_us;
    }
    while (scrub->remaining_shards > 0 && !has_tables_to_check(host->by_shard[scrub->shard])) {
        finish_shard(scrub);
    }
    if (scrub->remaining_shards == 0) {
        start_pass(scrub, host_now_us(host) + VERIFICATION_PAUSE_US_MAX);
        return scrub->due_us;
    }
    struct replica *replica = host->by_shard[scrub->shard];
    if (scrub->table == 0) {
        lsm_forget_empty_ranges(replica->db);
    }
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
    meta_value_init(&host->scrub->position, host->env, POSITION_KEY, &host->jobs);
}

void scrub_load(struct host *host)
{
    struct scrub *scrub = host->scrub;
    struct nk_bytes saved = meta_value_read(&scrub->position);
    if (saved.size == POSITION_BYTES && nk_get_u32(saved.data) == POSITION_VERSION &&
        nk_get_u32(saved.data + 4) < host->shard_count) {
        scrub->shard = nk_get_u32(saved.data + 4);
        scrub->table = nk_get_u64(saved.data + 8);
    }
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        scrub->starts_at_once |= replica_is_salvaged(replica);
    }
    start_pass(scrub, 0);
}

void scrub_close(struct host *host)
{
    meta_value_deinit(&host->scrub->position);
    nk_free(host->scrub);
    host->scrub = NULL;
}
