#include "services/shardhost/lifecycle/store_reset.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "services/shardhost/store/bootstrap_record.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/membership/peer_addresses.h"

#include "services/shardhost/lifecycle/lost_data.h"

#define MARKER_FILE            "replaceable"

/* With fewer other stores, this store may be the sole voter of a group. */
#define OTHER_STORES_MIN       ((size_t)2)
#define REPLICATION_FACTOR_MIN ((uint32_t)3)

/* A placeholder that is not the ID of any store. */
#define PLACEHOLDER_STORE      ((uint64_t)1)
#define INCIDENT_MAX           100
#define METADATA_FILE          "data.mdb"
#define COPY_BYTES             ((size_t)(64 * NK_KIB))

struct store_reset {
    /* Whether MARKER_FILE exists, and whether a worker is creating or removing it. */
    bool has_marker;
    bool marker_job_running;
};

/* ---- Other copies ---- */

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

/* ---- Moving data to lost/ ---- */

static enum nk_err create_incident_directory(const struct nk_fs *fs, char out_path[64])
{
    enum nk_err err = nk_fs_mkdir(fs, LOST_DIRECTORY);
    if (err == NK_OK || err == NK_CONFLICT) {
        err = NK_CONFLICT;
        for (int i = 1; i <= INCIDENT_MAX && err == NK_CONFLICT; i++) {
            (void)snprintf(out_path, 64, LOST_DIRECTORY "/%d", i);
            err = nk_fs_mkdir(fs, out_path);
        }
    }
    return err == NK_OK ? nk_fs_sync_dir(fs, LOST_DIRECTORY) : err;
}

static enum nk_err copy_contents(const struct nk_fs *fs, struct nk_file *from, struct nk_file *to)
{
    uint8_t *block = nk_alloc(COPY_BYTES);
    size_t size = COPY_BYTES;
    enum nk_err err = NK_OK;
    for (uint64_t offset = 0; err == NK_OK && size > 0; offset += size) {
        err = nk_fs_pread(fs, from, offset, block, COPY_BYTES, &size);
        if (err == NK_OK && size > 0) {
            err = nk_fs_pwrite(fs, to, offset, nk_bytes_of(block, size));
        }
    }
    nk_free(block);
    return err == NK_OK ? nk_fs_sync(fs, to) : err;
}

/* Copies the store's identity and replica IDs next to the moved data. The decision to reset the
 * store is based only on local information, so the operator must be able to undo the reset. The
 * file can be copied directly, because no metadata transaction runs during startup. */
static enum nk_err copy_metadata(const struct nk_fs *fs, const char *directory)
{
    struct nk_file *from = NULL;
    struct nk_file *to = NULL;
    enum nk_err err = nk_fs_open(fs, "meta/shardhost/" METADATA_FILE, NK_FS_READ, &from);
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? NK_OK : err;
    }
    char path[80];
    (void)snprintf(path, sizeof path, "%s/" METADATA_FILE, directory);
    err = nk_fs_open(fs, path, NK_FS_CREATE, &to);
    if (err == NK_OK) {
        err = copy_contents(fs, from, to);
    }
    nk_fs_close(fs, &to);
    nk_fs_close(fs, &from);
    return err;
}

static enum nk_err move_files(const struct nk_fs *fs, const char *directory)
{
    static const char *const names[] = {"raft", "lsm", "fetched"};
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < NK_COUNT_OF(names) && err == NK_OK; i++) {
        char path[80];
        (void)snprintf(path, sizeof path, "%s/%s", directory, names[i]);
        err = nk_fs_rename(fs, names[i], path);
        err = err == NK_NOT_FOUND ? NK_OK : err;
    }
    if (err == NK_OK) {
        err = nk_fs_sync_dir(fs, directory);
    }
    return err == NK_OK ? nk_fs_sync_dir(fs, "") : err;
}

/* Writes the identity of the new store. If the cluster ID is unknown, promised_to is set to a
 * placeholder, which prevents the store from bootstrapping a new cluster. */
static enum nk_err write_new_identity(struct host *host, struct nk_text *reason)
{
    struct identity next;
    identity_init(&next, &host->prng);
    identity_join_cluster(&next, host->identity.cluster_id);
    identity_promise(&next, identity_has_cluster(&next) ? 0 : PLACEHOLDER_STORE);
    enum nk_err err = replica_ids_remove(host->context);
    if (err == NK_OK) {
        err = bootstrap_record_remove(&host->env->meta);
    }
    return err == NK_OK || err == NK_NOT_FOUND ? identity_write(host->context, &next, reason) : err;
}

/* If the process crashes partway, the next start finds the log missing and repeats the reset. */
bool store_reset_set_aside(struct host *host, struct nk_text *reason)
{
    const struct nk_fs *fs = &host->env->fs;
    char directory[64];
    if (!store_reset_has_copies(host) || create_incident_directory(fs, directory) != NK_OK ||
        copy_metadata(fs, directory) != NK_OK || move_files(fs, directory) != NK_OK ||
        write_new_identity(host, reason) != NK_OK) {
        return false;
    }
    nk_text_printf(reason,
                   "; other nodes have copies, so the data was moved to data_dir/%s and the next "
                   "start will create a new store",
                   directory);
    return true;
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
