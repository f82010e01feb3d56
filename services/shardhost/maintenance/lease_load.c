/* A new leader *loads* the leases from a snapshot on a worker, and then follows the commands that
 * it applies. The shard continues to apply entries during a load, so their reports are collected
 * and added to the result. A keyspace that an import has replaced is loaded in the same way. */

#include "services/shardhost/maintenance/lease_internal.h"

#include "common/base/alloc.h"

static void add_loaded_report(void *ctx, const struct kv_lease_report *report)
{
    (void)lease_add_report(ctx, true, report, 0);
}

static void load_leases_run(struct nk_job *job)
{
    struct lease_load *load = NK_CONTAINER_OF(job, struct lease_load, job);
    load->err = kv_reader_report_leases(&load->reader, add_loaded_report, &load->keyspaces);
}

/* Moves the loaded leases to the keyspaces that lack them, and starts their TTLs. */
static void adopt_leases(struct lease_table *table, struct lease_load *load, uint64_t now_us)
{
    const struct kv_lease_report *reports =
        (const struct kv_lease_report *)load->later_reports.data;
    for (size_t i = 0; i < load->later_reports.size / sizeof *reports; i++) {
        add_loaded_report(&load->keyspaces, &reports[i]);
    }
    struct lease_keyspace *loaded;
    for (size_t at = 0; (loaded = lease_next_keyspace(&load->keyspaces, &at)) != NULL;) {
        loaded->state.id = 0;
        loaded->state.is_replaced = false;
        (void)lease_add_report(&table->keyspaces, false, &loaded->state, now_us);
    }
    struct lease_keyspace *keyspace;
    for (size_t at = 0; (keyspace = lease_next_keyspace(&table->keyspaces, &at)) != NULL;) {
        loaded = nk_map_get(&load->keyspaces, lease_keyspace_name(&keyspace->state));
        if (!keyspace->is_loaded && loaded != NULL && loaded->is_loaded) {
            keyspace->leases = loaded->leases;
            nk_buf_init(&loaded->leases);
            lease_restart_ttls(keyspace, now_us);
            keyspace->due_us = 0;
            keyspace->barrier_index = keyspace->expiration_index;
        }
        keyspace->is_loaded |= loaded == NULL || loaded->is_loaded;
    }
    table->available_us = table->is_loaded ? table->available_us : now_us;
    table->is_loaded = true;
}

static void end_load(struct lease_load *load)
{
    struct replica *replica = load->replica;
    struct lease_table *table = replica->leases.table;
    if (table != NULL && table->load == load) {
        table->load = NULL;
        if (load->err == NK_OK) {
            adopt_leases(table, load, host_now_us(replica->host));
            lease_handover_apply(replica);
            replica_resume_waiting(replica);
            replica->host->lease_tables->due_us = 0;
        }
    }
    lease_free_keyspaces(&load->keyspaces);
    nk_buf_deinit(&load->later_reports);
    kv_reader_release(&load->reader);
    replica_unpin_tables(replica);
    job_counter_end(&replica->host->jobs);
    nk_free(load);
}

static void load_leases_done(struct nk_job *job)
{
    struct lease_load *load = NK_CONTAINER_OF(job, struct lease_load, job);
    struct replica *replica = load->replica;
    if (load->err == NK_BUSY) {
        disk_report_shortage(&replica->host->disk, "read");
    } else if (load->err != NK_OK) {
        replica_quarantine(replica, load->err, "reading leases", lsm_last_fault(replica->db));
    }
    end_load(load);
}

void lease_load_start(struct replica *replica)
{
    struct lease_load *load = nk_alloc_zero(1, sizeof *load);
    load->job = (struct nk_job){.run = load_leases_run, .done = load_leases_done};
    load->replica = replica;
    nk_map_init(&load->keyspaces);
    kv_reader_acquire(replica->kv, &load->reader);
    replica_pin_tables(replica);
    job_counter_begin(&replica->host->jobs);
    replica->leases.table->load = load;
    if (nk_worker_submit(&replica->host->env->worker, NK_LANE_READ, &load->job) != NK_OK) {
        load->err = NK_BUSY;
        end_load(load);
    }
}
