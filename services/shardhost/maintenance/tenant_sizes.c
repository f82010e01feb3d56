/* One job measures all replicas, because a job for each replica would need a thousand iterations of
 * a busy event loop, during which a tenant could fill the disk. */

#include "services/shardhost/maintenance/tenant_sizes.h"

#include "common/base/alloc.h"

/* The pause after a measurement is at least this multiple of its duration. */
#define PAUSE_FACTOR 4

struct measured_replica {
    struct replica *replica;
    struct kv_reader reader;
    enum nk_err err;
    uint64_t unowned_bytes;
};

struct tenant_entry {
    struct tenant_size size;

    /* The part of `size.proposed_bytes` that precedes the running measurement. */
    uint64_t measured_bytes;

    /* Whether the measurement that is being adopted has found the tenant. */
    bool is_found;
};

struct tenant_sizes {
    /* Maps the names of keyspaces to struct tenant_entry. */
    struct nk_map keyspaces;
    struct tenant_entry native;
    struct tenant_totals totals;

    /* The monotonic time at which the last measurement started, or 0 if the sizes are unknown, and
     * the size of the data and the bytes written to the log at that time. */
    uint64_t started_us;
    uint64_t data_bytes;
    uint64_t logged_bytes;

    /* No measurement starts before this monotonic time. */
    uint64_t pause_until_us;

    /* The job owns the arrays of struct measured_replica and struct kv_footprint while it runs.
     * `replicas` is empty at other times. */
    struct nk_job job;
    struct host *host;
    struct nk_buf replicas;
    struct nk_buf footprints;
};

static struct tenant_entry *get_entry(struct tenant_sizes *sizes, struct nk_bytes name)
{
    struct tenant_entry *entry =
        name.size == 0 ? &sizes->native : nk_map_get(&sizes->keyspaces, name);
    if (entry == NULL) {
        entry = nk_alloc_zero(1, sizeof *entry);
        (void)nk_map_put(&sizes->keyspaces, name, entry);
    }
    return entry;
}

struct tenant_size *tenant_sizes_get(struct host *host, struct nk_bytes name)
{
    return &get_entry(host->tenant_sizes, name)->size;
}

struct tenant_totals tenant_sizes_totals(const struct host *host)
{
    return host->tenant_sizes->totals;
}

/* Adds a tenant to the totals, and removes the writes that the measurement has covered. Returns
 * whether the entry is still needed. */
static bool settle_entry(struct tenant_entry *entry, struct tenant_totals *totals)
{
    bool is_found = entry->is_found;
    entry->is_found = false;
    entry->size.bytes = is_found ? entry->size.bytes : 0;
    entry->size.proposed_bytes -= entry->measured_bytes;
    entry->measured_bytes = 0;
    totals->count += is_found;
    totals->largest_bytes = nk_max_u64(totals->largest_bytes, entry->size.bytes);
    return is_found || entry->size.proposed_bytes > 0;
}

static void adopt_footprints(struct tenant_sizes *sizes, uint64_t unowned_bytes)
{
    const struct kv_footprint *footprints = (const void *)sizes->footprints.data;
    for (size_t i = 0; i < sizes->footprints.size / sizeof *footprints; i++) {
        struct tenant_entry *entry =
            get_entry(sizes, nk_bytes_of(footprints[i].name, footprints[i].name_size));
        entry->size.bytes = (entry->is_found ? entry->size.bytes : 0) + footprints[i].bytes;
        entry->size.collected_revision = footprints[i].collected_revision;
        entry->is_found = true;
    }
    struct tenant_totals totals = {.largest_bytes = unowned_bytes};
    (void)settle_entry(&sizes->native, &totals);
    totals.native_bytes = sizes->native.size.bytes;
    struct nk_map_entry *item;
    for (size_t at = 0; (item = nk_map_next(&sizes->keyspaces, &at)) != NULL;) {
        if (!settle_entry(item->value, &totals)) {
            nk_free(nk_map_remove(&sizes->keyspaces, nk_bytes_of(item->key, item->key_size)));
        }
    }
    sizes->totals = totals;
}

static void measure_tenants_run(struct nk_job *job)
{
    struct tenant_sizes *sizes = NK_CONTAINER_OF(job, struct tenant_sizes, job);
    struct measured_replica *replicas = (void *)sizes->replicas.data;
    for (size_t i = 0; i < sizes->replicas.size / sizeof *replicas; i++) {
        replicas[i].err = kv_reader_list_footprints(&replicas[i].reader, &sizes->footprints,
                                                    &replicas[i].unowned_bytes);
    }
}

/* The previous sizes remain if the measurement is incomplete, and it is repeated after a second. */
static void measure_tenants_done(struct nk_job *job)
{
    struct tenant_sizes *sizes = NK_CONTAINER_OF(job, struct tenant_sizes, job);
    struct host *host = sizes->host;
    struct measured_replica *replicas = (void *)sizes->replicas.data;
    bool is_complete = true;
    uint64_t unowned_bytes = 0;
    for (size_t i = 0; i < sizes->replicas.size / sizeof *replicas; i++) {
        struct replica *replica = replicas[i].replica;
        if (replicas[i].err != NK_OK && replicas[i].err != NK_BUSY) {
            replica_quarantine(replica, replicas[i].err, "measuring tenants",
                               lsm_last_fault(replica->db));
        }
        is_complete &= replicas[i].err == NK_OK;
        unowned_bytes += replicas[i].unowned_bytes;
        kv_reader_release(&replicas[i].reader);
        replica_unpin_tables(replica);
    }
    uint64_t now_us = host_now_us(host);
    if (is_complete) {
        adopt_footprints(sizes, unowned_bytes);
        sizes->pause_until_us = now_us + PAUSE_FACTOR * (now_us - sizes->started_us);
    } else {
        sizes->pause_until_us = now_us + NK_US_PER_SEC;
        sizes->logged_bytes = 0;
    }
    nk_buf_deinit(&sizes->replicas);
    nk_buf_deinit(&sizes->footprints);
    job_counter_end(&host->jobs);
}

static bool is_measurable(const struct replica *replica)
{
    return replica->state == REPLICA_RUNNING && !replica->installer.installing &&
           replica->shard_id != replica->host->total_shards && replica_is_written(replica);
}

static bool has_keyspaces(const struct host *host)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (is_measurable(replica) && kv_has_keyspaces(replica->kv)) {
            return true;
        }
    }
    return false;
}

static void start_measurement(struct host *host)
{
    struct tenant_sizes *sizes = host->tenant_sizes;
    sizes->native.measured_bytes = sizes->native.size.proposed_bytes;
    struct nk_map_entry *item;
    for (size_t at = 0; (item = nk_map_next(&sizes->keyspaces, &at)) != NULL;) {
        struct tenant_entry *entry = item->value;
        entry->measured_bytes = entry->size.proposed_bytes;
    }

    /* Without keyspaces, there is at most one tenant, whose size does not matter. */
    if (!has_keyspaces(host)) {
        adopt_footprints(sizes, 0);
        return;
    }
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        if (is_measurable(replica)) {
            /* The job replaces the error. */
            struct measured_replica measured = {.replica = replica, .err = NK_BUSY};
            kv_reader_acquire(replica->kv, &measured.reader);
            replica_pin_tables(replica);
            nk_buf_append(&sizes->replicas, nk_bytes_of(&measured, sizeof measured));
        }
    }
    job_counter_begin(&host->jobs);
    if (nk_worker_submit(&host->env->worker, NK_LANE_SCAN, &sizes->job) != NK_OK) {
        measure_tenants_done(&sizes->job);
    }
}

void tenant_sizes_refresh(struct host *host, uint64_t growth_bytes)
{
    struct tenant_sizes *sizes = host->tenant_sizes;
    uint64_t data_bytes = host->disk.usage.data_bytes;
    uint64_t logged_bytes = nk_counter_get(&raftlog_stats(host->log)->bytes);
    bool has_changed = data_bytes != sizes->data_bytes || logged_bytes != sizes->logged_bytes;
    bool is_due = sizes->started_us == 0 || data_bytes > sizes->data_bytes + growth_bytes ||
                  logged_bytes > sizes->logged_bytes + growth_bytes ||
                  (has_changed && host->tick_us >= sizes->started_us + NK_US_PER_SEC);
    if (is_due && sizes->replicas.size == 0 && host->tick_us >= sizes->pause_until_us &&
        !host->stopping) {
        sizes->started_us = host->tick_us;
        sizes->data_bytes = data_bytes;
        sizes->logged_bytes = logged_bytes;
        start_measurement(host);
    }
}

static void free_entries(struct tenant_sizes *sizes)
{
    struct nk_map_entry *item;
    for (size_t at = 0; (item = nk_map_next(&sizes->keyspaces, &at)) != NULL;) {
        nk_free(item->value);
    }
    nk_map_deinit(&sizes->keyspaces);
}

void tenant_sizes_forget(struct host *host)
{
    struct tenant_sizes *sizes = host->tenant_sizes;
    if (sizes->started_us != 0 && sizes->replicas.size == 0) {
        free_entries(sizes);
        nk_map_init(&sizes->keyspaces);
        sizes->native = (struct tenant_entry){0};
        sizes->totals = (struct tenant_totals){0};
        sizes->started_us = 0;
    }
}

void tenant_sizes_open(struct host *host)
{
    struct tenant_sizes *sizes = nk_alloc_zero(1, sizeof *sizes);
    sizes->job = (struct nk_job){.run = measure_tenants_run, .done = measure_tenants_done};
    sizes->host = host;
    nk_map_init(&sizes->keyspaces);
    host->tenant_sizes = sizes;
}

void tenant_sizes_close(struct host *host)
{
    if (host->tenant_sizes != NULL) {
        free_entries(host->tenant_sizes);
    }
    nk_free(host->tenant_sizes);
    host->tenant_sizes = NULL;
}
