#include "services/shardhost/lifecycle/store_reset.h"

#include "common/base/alloc.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/membership/peer_addresses.h"

#define MARKER_FILE            "replaceable"

/* With fewer other stores, this store may be the sole voter of a group. */
#define OTHER_STORES_MIN       ((size_t)2)
#define REPLICATION_FACTOR_MIN ((uint32_t)3)

struct store_reset {
    /* Whether MARKER_FILE exists, and whether a worker is creating or removing it. */
    bool has_marker;
    bool marker_job_running;
};

bool store_reset_is_replaceable(const struct nk_fs *fs)
{
    struct nk_file *marker = NULL;
    enum nk_err err = nk_fs_open(fs, MARKER_FILE, NK_FS_READ, &marker);
    nk_fs_close(fs, &marker);
    return err == NK_OK;
}

struct marker_job {
    struct nk_job job;
    struct host *host;
    bool should_exist;
    enum nk_err err;
};

static void update_marker_run(struct nk_job *job)
{
    struct marker_job *update = NK_CONTAINER_OF(job, struct marker_job, job);
    const struct nk_fs *fs = &update->host->env->fs;
    struct nk_file *marker = NULL;
    enum nk_err err = update->should_exist ? nk_fs_open(fs, MARKER_FILE, NK_FS_CREATE, &marker)
                                           : nk_fs_remove(fs, MARKER_FILE);
    nk_fs_close(fs, &marker);
    bool done = err == NK_OK || err == NK_CONFLICT || err == NK_NOT_FOUND;
    update->err = done ? nk_fs_sync_dir(fs, "") : err;
}

static void update_marker_done(struct nk_job *job)
{
    struct marker_job *update = NK_CONTAINER_OF(job, struct marker_job, job);
    struct host *host = update->host;
    job_counter_end(&host->jobs);
    host->store_reset->marker_job_running = false;
    if (update->err == NK_OK) {
        host->store_reset->has_marker = update->should_exist;
    }
    nk_free(update);
}

/* Returns whether the cluster keeps enough replicas on other stores. A store that has not received
 * the registry yet uses the peer list instead. */
static bool has_other_copies(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    uint64_t stores[OTHER_STORES_MIN];
    size_t others =
        registry == NULL
            ? peer_addresses_stores(host, stores, OTHER_STORES_MIN)
            : nk_cluster_registry_count(registry, NK_STORE_ACTIVE) -
                  (membership_store_state(host, host->identity.store) == NK_STORE_ACTIVE);
    return others >= OTHER_STORES_MIN &&
           membership_settings(host).replication_factor >= REPLICATION_FACTOR_MIN;
}

/* Returns whether a shard depends on this store alone. That remains the case for a while after
 * nodes have been added or the replication factor has been raised. */
static bool is_sole_voter_of_any_shard(const struct host *host)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (replica_is_participating(replica) && replica_is_sole_voter(replica)) {
            return true;
        }
    }
    return false;
}

void store_reset_update_marker(struct host *host)
{
    bool should_exist = has_other_copies(host) && !is_sole_voter_of_any_shard(host);
    if (should_exist == host->store_reset->has_marker || host->store_reset->marker_job_running ||
        host->stopping || !identity_has_cluster(&host->identity)) {
        return;
    }
    struct marker_job *update = nk_alloc_zero(1, sizeof *update);
    *update = (struct marker_job){.job = {.run = update_marker_run, .done = update_marker_done},
                                  .host = host,
                                  .should_exist = should_exist};
    host->store_reset->marker_job_running =
        nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &update->job) == NK_OK;
    if (host->store_reset->marker_job_running) {
        job_counter_begin(&host->jobs);
    } else {
        nk_free(update);
    }
}

/* The marker file is required, because a corrupt log cannot show the actual members of the groups.
 * A store that has lost its identity knows no peers, and relies on the marker file alone. */
bool store_reset_has_copies(const struct host *host)
{
    return (!identity_has_cluster(&host->identity) || has_other_copies(host)) &&
           store_reset_is_replaceable(&host->env->fs);
}

void store_reset_load(struct host *host)
{
    host->store_reset->has_marker = store_reset_is_replaceable(&host->env->fs);
}

void store_reset_open(struct host *host)
{
    host->store_reset = nk_alloc_zero(1, sizeof *host->store_reset);
}

void store_reset_close(struct host *host)
{
    nk_free(host->store_reset);
    host->store_reset = NULL;
}
