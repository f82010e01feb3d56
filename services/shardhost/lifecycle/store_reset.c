#include "services/shardhost/lifecycle/store_reset.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "services/shardhost/store/bootstrap_record.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/peer_addresses.h"

#include "services/shardhost/lifecycle/readiness.h"

#define DIRECTORY     "lost"
#define MARK_FILE     "replicated"

/* The deepest directory has the form lost/1/lsm/shard-7. */
#define DEPTH_MAX     ((size_t)4)

/* With fewer other stores, this store may be the sole voter of a group. */
#define OTHERS_MIN    ((size_t)2)
#define FACTOR_MIN    ((uint32_t)3)

/* A placeholder that is not the ID of any store. */
#define NOBODY        ((uint64_t)1)
#define INCIDENT_MAX  100
#define METADATA_FILE "data.mdb"
#define COPY_BYTES    ((size_t)(64 * NK_KIB))

struct store_reset {
    /* Whether MARK_FILE exists, and whether a worker is creating or removing it. */
    bool marked;
    bool marking;

    /* Whether DIRECTORY has yet to be deleted. */
    bool lost_data_present;
};

/* ---- Other copies ---- */

static bool has_mark(const struct nk_fs *fs)
{
    struct nk_file *mark = NULL;
    enum nk_err err = nk_fs_open(fs, MARK_FILE, NK_FS_READ, &mark);
    nk_fs_close(fs, &mark);
    return err == NK_OK;
}

bool store_reset_is_replaceable(const struct nk_config *config, const struct nk_fs *fs)
{
    return config->cluster.replication_factor >= FACTOR_MIN && has_mark(fs);
}

struct marking {
    struct nk_job job;
    struct host *host;
    bool wanted;
    enum nk_err err;
};

static void mark_run(struct nk_job *job)
{
    struct marking *marking = NK_CONTAINER_OF(job, struct marking, job);
    const struct nk_fs *fs = &marking->host->env->fs;
    struct nk_file *mark = NULL;
    enum nk_err err = marking->wanted ? nk_fs_open(fs, MARK_FILE, NK_FS_CREATE, &mark)
                                      : nk_fs_remove(fs, MARK_FILE);
    nk_fs_close(fs, &mark);
    bool done = err == NK_OK || err == NK_CONFLICT || err == NK_NOT_FOUND;
    marking->err = done ? nk_fs_sync_dir(fs, "") : err;
}

static void mark_done(struct nk_job *job)
{
    struct marking *marking = NK_CONTAINER_OF(job, struct marking, job);
    struct host *host = marking->host;
    job_counter_end(&host->jobs);
    host->store_reset->marking = false;
    if (marking->err == NK_OK) {
        host->store_reset->marked = marking->wanted;
    }
    nk_free(marking);
}

/* Returns whether the cluster keeps enough replicas on other stores. During an upgrade from 0.5
 * there is no registry, and the peer list takes its place. */
static bool has_other_copies(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    uint64_t stores[OTHERS_MIN];
    size_t others =
        registry == NULL
            ? peer_addresses_stores(host, stores, OTHERS_MIN)
            : nk_cluster_registry_count(registry, NK_STORE_ACTIVE) -
                  (membership_store_state(host, host->identity.store) == NK_STORE_ACTIVE);
    return others >= OTHERS_MIN && membership_settings(host).replication_factor >= FACTOR_MIN;
}

void store_reset_keep_mark(struct host *host)
{
    bool wanted = has_other_copies(host);
    if (wanted == host->store_reset->marked || host->store_reset->marking || host->stopping ||
        !identity_has_cluster(&host->identity)) {
        return;
    }
    struct marking *marking = nk_alloc_zero(1, sizeof *marking);
    *marking = (struct marking){
        .job = {.run = mark_run, .done = mark_done}, .host = host, .wanted = wanted};
    host->store_reset->marking =
        nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &marking->job) == NK_OK;
    if (host->store_reset->marking) {
        job_counter_begin(&host->jobs);
    } else {
        nk_free(marking);
    }
}

/* A store that has lost its identity knows no peers and relies on the marker file. */
bool store_reset_has_copies(const struct host *host)
{
    return identity_has_cluster(&host->identity)
               ? has_other_copies(host)
               : store_reset_is_replaceable(host->config, &host->env->fs);
}

/* ---- Moving data to lost/ ---- */

static enum nk_err create_incident_directory(const struct nk_fs *fs, char out_path[64])
{
    enum nk_err err = nk_fs_mkdir(fs, DIRECTORY);
    if (err == NK_OK || err == NK_CONFLICT) {
        err = NK_CONFLICT;
        for (int i = 1; i <= INCIDENT_MAX && err == NK_CONFLICT; i++) {
            (void)snprintf(out_path, 64, DIRECTORY "/%d", i);
            err = nk_fs_mkdir(fs, out_path);
        }
    }
    return err == NK_OK ? nk_fs_sync_dir(fs, DIRECTORY) : err;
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

/* Saves the identity and replica IDs that belong to the data. Only local evidence has led here, so
 * the operator must be able to undo the step. No metadata transaction runs during startup. */
static enum nk_err copy_metadata(const struct nk_fs *fs, const char *place)
{
    struct nk_file *from = NULL;
    struct nk_file *to = NULL;
    enum nk_err err = nk_fs_open(fs, "meta/shardhost/" METADATA_FILE, NK_FS_READ, &from);
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? NK_OK : err;
    }
    char path[80];
    (void)snprintf(path, sizeof path, "%s/" METADATA_FILE, place);
    err = nk_fs_open(fs, path, NK_FS_CREATE, &to);
    if (err == NK_OK) {
        err = copy_contents(fs, from, to);
    }
    nk_fs_close(fs, &to);
    nk_fs_close(fs, &from);
    return err;
}

static enum nk_err move_files(const struct nk_fs *fs, const char *place)
{
    static const char *const names[] = {"raft", "lsm", "pulled"};
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < NK_COUNT_OF(names) && err == NK_OK; i++) {
        char path[80];
        (void)snprintf(path, sizeof path, "%s/%s", place, names[i]);
        err = nk_fs_rename(fs, names[i], path);
        err = err == NK_NOT_FOUND ? NK_OK : err;
    }
    if (err == NK_OK) {
        err = nk_fs_sync_dir(fs, place);
    }
    return err == NK_OK ? nk_fs_sync_dir(fs, "") : err;
}

/* Writes the identity of the new store. If the cluster ID is unknown, the store gets a placeholder
 * promise, which prevents it from bootstrapping a new cluster. */
static enum nk_err write_new_identity(struct host *host, struct nk_text *reason)
{
    struct identity next;
    identity_init(&next, &host->prng);
    identity_join_cluster(&next, host->identity.cluster_id);
    identity_promise(&next, identity_has_cluster(&next) ? 0 : NOBODY);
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
    char place[64];
    if (!store_reset_has_copies(host) || create_incident_directory(fs, place) != NK_OK ||
        copy_metadata(fs, place) != NK_OK || move_files(fs, place) != NK_OK ||
        write_new_identity(host, reason) != NK_OK) {
        return false;
    }
    nk_text_add(reason, "; other nodes have copies, so the data was set aside in data_dir/");
    nk_text_add(reason, place);
    nk_text_add(reason, " and the next start is that of a new store");
    return true;
}

/* ---- Deleting old data ---- */

struct removal {
    struct nk_job job;
    struct host *host;
    enum nk_err err;
};

static void collect_name(void *visitor, const char *name)
{
    nk_buf_append(visitor, nk_bytes_of(name, strlen(name) + 1));
}

/* Deletes the first leaf directory under lost/. Each call restarts at the top, so the deletion
 * needs no recursion and can resume after a crash. */
static enum nk_err remove_leaf_directory(const struct nk_fs *fs, bool *out_gone)
{
    char path[256] = DIRECTORY;
    enum nk_err err = NK_CONFLICT;
    for (size_t depth = 0; depth <= DEPTH_MAX && err == NK_CONFLICT; depth++) {
        struct nk_buf names = {0};
        err = nk_fs_list(fs, path, collect_name, &names);
        size_t size = strlen(path);
        for (size_t at = 0; err == NK_OK && at < names.size;) {
            const char *name = (const char *)names.data + at;
            (void)snprintf(path + size, sizeof path - size, "/%s", name);
            err = nk_fs_remove(fs, path);
            at += strlen(name) + 1;
        }
        if (err == NK_OK) {
            path[size] = '\0';
            err = nk_fs_remove(fs, path);
            *out_gone = depth == 0;
        }
        nk_buf_deinit(&names);
    }
    return err;
}

static void remove_run(struct nk_job *job)
{
    struct removal *removal = NK_CONTAINER_OF(job, struct removal, job);
    bool gone = false;
    while (!gone && removal->err == NK_OK) {
        removal->err = remove_leaf_directory(&removal->host->env->fs, &gone);
    }
}

static void remove_done(struct nk_job *job)
{
    struct removal *removal = NK_CONTAINER_OF(job, struct removal, job);
    struct host *host = removal->host;
    job_counter_end(&host->jobs);
    if (removal->err == NK_OK) {
        nk_log_info(&host->env->log, "shardhost",
                    "damaged data that was set aside is removed: all groups have other copies",
                    NK_LOG_TEXT("directory", DIRECTORY));
    }
    nk_free(removal);
}

static void ignore_name(void *visitor, const char *name)
{
    (void)visitor;
    (void)name;
}

void store_reset_load(struct host *host)
{
    host->store_reset->marked = has_mark(&host->env->fs);
    host->store_reset->lost_data_present =
        nk_fs_list(&host->env->fs, DIRECTORY, ignore_name, NULL) == NK_OK;
    if (host->store_reset->lost_data_present) {
        /* This store replaces a lost store, so it must catch up before it is ready. */
        readiness_record_join(host, true);
    }
}

/* Returns whether every shard is fully replicated without the node's earlier stores.
 *
 * The registry provides the evidence, because it marks a replaced store as removed only after all
 * leaders have confirmed this. An operator can remove a store earlier, so gossip must not show an
 * incomplete group either. */
static bool earlier_stores_are_replaced(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    if (membership_store_state(host, host->identity.store) != NK_STORE_ACTIVE) {
        return false;
    }
    bool any_removed = false;
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        if (strcmp(record->node_id, host->config->node_id) == 0) {
            if (record->state == NK_STORE_REPLACED) {
                return false;
            }
            any_removed |= record->state == NK_STORE_REMOVED;
        }
    }
    for (uint32_t id = 0; any_removed && id < host->shard_count; id++) {
        const struct nk_cluster_shard *shard =
            nk_cluster_shard(nk_member_cluster(host->member), id);
        if (shard == NULL || shard->leader_node[0] == '\0' || (shard->lost | shard->copying) != 0 ||
            shard->replica_count < nk_cluster_registry_expected_replicas(registry, id)) {
            return false;
        }
    }
    return any_removed;
}

void store_reset_tick(struct host *host)
{
    store_reset_keep_mark(host);
    if (!host->store_reset->lost_data_present || host->stopping ||
        !earlier_stores_are_replaced(host)) {
        return;
    }
    struct removal *removal = nk_alloc_zero(1, sizeof *removal);
    removal->host = host;
    removal->job = (struct nk_job){.run = remove_run, .done = remove_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &removal->job) == NK_OK) {
        job_counter_begin(&host->jobs);
        /* If the deletion fails, it is retried after the next start. */
        host->store_reset->lost_data_present = false;
    } else {
        nk_free(removal);
    }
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
