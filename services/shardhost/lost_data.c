#include "services/shardhost/lost_data.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "services/shardhost/founding.h"
#include "services/shardhost/peer_addresses.h"
#include "services/shardhost/shardhost.h"

#define DIRECTORY    "lost"
#define MARK_FILE    "replicated"
#define DEPTH_MAX    ((size_t)4) /* lost/1/lsm/shard-7 */
#define OTHERS_MIN   ((size_t)2) /* stores: with fewer, this one may have a group's only vote */
#define FACTOR_MIN   ((uint32_t)3)
#define NOBODY       ((uint64_t)1)        /* no store has this id */
#define WAIT_US      (10 * NK_US_PER_SEC) /* gossip that has just started may not know all */
#define INCIDENT_MAX 100

static const char shards_key[] = "lost-shards"; /* struct host has the value */

/* ---- Other copies ---- */

static bool has_mark(const struct nk_fs *fs)
{
    struct nk_file *mark = NULL;
    enum nk_err err = nk_fs_open(fs, MARK_FILE, NK_FS_READ, &mark);
    nk_fs_close(fs, &mark);
    return err == NK_OK;
}

bool shardhost_is_replaceable(const struct nk_config *config, const struct nk_fs *fs)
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
    host->jobs_running--;
    host->marking = false;
    if (marking->err == NK_OK) {
        host->marked = marking->wanted;
    }
    nk_free(marking);
}

void lost_data_keep_mark(struct host *host)
{
    uint64_t stores[OTHERS_MIN];
    bool wanted = peer_addresses_stores(host, stores, OTHERS_MIN) == OTHERS_MIN;
    if (wanted == host->marked || host->marking || host->stopping ||
        !identity_has_cluster(&host->identity)) {
        return;
    }
    struct marking *marking = nk_alloc_zero(1, sizeof *marking);
    *marking = (struct marking){
        .job = {.run = mark_run, .done = mark_done}, .host = host, .wanted = wanted};
    host->marking =
        nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &marking->job) == NK_OK;
    if (host->marking) {
        host->jobs_running++;
    } else {
        nk_free(marking);
    }
}

/* Without its identity the store knows no other one. */
bool lost_data_has_copies(const struct host *host)
{
    uint64_t stores[NK_MEMBERS_MAX];
    size_t others = peer_addresses_stores(host, stores, NK_COUNT_OF(stores));
    bool unknown = others == 0 && !identity_has_cluster(&host->identity);
    return unknown ? shardhost_is_replaceable(host->config, &host->env->fs)
                   : host->config->cluster.replication_factor >= FACTOR_MIN && others >= OTHERS_MIN;
}

/* ---- Setting aside ---- */

static void read_shards(const struct host *host, struct nk_buf *out_shards)
{
    const struct nk_meta *meta = &host->env->meta;
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(shards_key), out_shards);
    if (err != NK_OK || out_shards->size != host->shard_count) {
        nk_buf_clear(out_shards);
        memset(nk_buf_extend(out_shards, host->shard_count), 0, host->shard_count);
    }
}

static void note_tree(void *visitor, const char *name)
{
    const struct nk_buf *shards = visitor;
    uint32_t id;
    char rest;
    if (sscanf(name, "shard-%" SCNu32 "%c", &id, &rest) == 1 && id < shards->size) {
        shards->data[id] = 1;
    }
}

/* Adds them to those of former incidents.  Without the ids of its replicas, which may be lost with
 * the identity, the trees tell most of them. */
static enum nk_err note_shards(const struct host *host)
{
    const struct nk_meta *meta = &host->env->meta;
    struct nk_buf shards = {0};
    struct replica_ids ids;
    char memory[128];
    struct nk_text why;
    nk_text_init(&why, memory, sizeof memory);
    read_shards(host, &shards);
    if (replica_ids_open(host->context, &ids, &why) == NK_OK) {
        for (uint32_t id = 0; id < host->shard_count; id++) {
            shards.data[id] |= ids.highest[id] != 0;
        }
        replica_ids_close(&ids);
    }
    enum nk_err err = nk_fs_list(&host->env->fs, "lsm", note_tree, &shards);
    if (err == NK_OK || err == NK_NOT_FOUND) {
        err = meta->ops->put(meta->ctx, nk_bytes_of_string(shards_key), nk_buf_bytes(&shards));
    }
    nk_buf_deinit(&shards);
    return err;
}

static enum nk_err make_place(const struct nk_fs *fs, char out_path[64])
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

/* A store that does not know its cluster must not found one: it has promised to join another. */
static enum nk_err begin_anew(struct host *host, struct nk_text *reason)
{
    struct identity next;
    identity_begin(&next, &host->prng);
    memcpy(next.cluster_id, host->identity.cluster_id, sizeof next.cluster_id);
    next.promised_to = identity_has_cluster(&next) ? 0 : NOBODY;
    enum nk_err err = replica_ids_remove(host->context);
    if (err == NK_OK) {
        err = founding_remove(&host->env->meta);
    }
    return err == NK_OK || err == NK_NOT_FOUND ? identity_write(host->context, &next, reason) : err;
}

/* If it ends in the middle, the next start finds that the log is missing, and goes on. */
bool lost_data_set_aside(struct host *host, struct nk_text *reason)
{
    const struct nk_fs *fs = &host->env->fs;
    char place[64];
    if (!lost_data_has_copies(host) || make_place(fs, place) != NK_OK ||
        note_shards(host) != NK_OK || move_files(fs, place) != NK_OK ||
        begin_anew(host, reason) != NK_OK) {
        return false;
    }
    nk_text_add(reason, "; other nodes have copies, so the data was set aside in data_dir/");
    nk_text_add(reason, place);
    nk_text_add(reason, " and the next start is that of a new store");
    return true;
}

/* ---- Removing ---- */

struct removal {
    struct nk_job job;
    struct host *host;
    enum nk_err err;
};

static void note_name(void *visitor, const char *name)
{
    nk_buf_append(visitor, nk_bytes_of(name, strlen(name) + 1));
}

/* Removes the deepest first: a walk that begins anew at the top after each directory that was not
 * empty.  So it needs no recursion, and goes on where a crash has ended it. */
static enum nk_err remove_one(const struct nk_fs *fs, bool *out_gone)
{
    char path[256] = DIRECTORY;
    enum nk_err err = NK_CONFLICT;
    for (size_t depth = 0; depth <= DEPTH_MAX && err == NK_CONFLICT; depth++) {
        struct nk_buf names = {0};
        err = nk_fs_list(fs, path, note_name, &names);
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
        removal->err = remove_one(&removal->host->env->fs, &gone);
    }
    if (removal->err == NK_OK) {
        const struct nk_meta *meta = &removal->host->env->meta;
        (void)!meta->ops->remove(meta->ctx, nk_bytes_of_string(shards_key));
    }
}

static void remove_done(struct nk_job *job)
{
    struct removal *removal = NK_CONTAINER_OF(job, struct removal, job);
    struct host *host = removal->host;
    host->jobs_running--;
    if (removal->err == NK_OK) {
        nk_log_info(&host->env->log, "shardhost",
                    "damaged data that was set aside is removed: all groups have other copies",
                    NK_LOG_TEXT("directory", DIRECTORY));
    }
    nk_free(removal);
}

void lost_data_open(struct host *host)
{
    host->marked = has_mark(&host->env->fs);
    read_shards(host, &host->lost_shards);
    if (memchr(host->lost_shards.data, 1, host->lost_shards.size) != NULL) {
        host->forming.joined_us = host_now_us(host); /* this store takes the place of another one */
    }
}

/* After a restart of the whole cluster gossip knows only groups that have found a leader, so a host
 * may be ready while others cannot go on. */
static bool all_have_leaders(const struct host *host)
{
    const struct nk_cluster *cluster = nk_member_cluster(host->member);
    for (uint32_t id = 0; id < host->shard_count; id++) {
        const struct nk_cluster_shard *told = nk_cluster_shard(cluster, id);
        bool has_leader = told != NULL && told->leader_node[0] != '\0';
        if (!has_leader && (host->lost_shards.data[id] != 0 || id == host->total_shards)) {
            return false;
        }
    }
    return true;
}

/* Once for each process: what stays goes at the next start.  A host that is short of room does not
 * wait until it is ready: its new replicas need the room of the old ones. */
void lost_data_tick(struct host *host)
{
    lost_data_keep_mark(host);
    const struct readiness *readiness = &host->readiness;
    bool ready = readiness->was_ready && readiness->obstacle[0] == '\0';
    bool wanted = ready || host->disk.nearly_full;
    if (!wanted || host->lost_data_wanted_us == 0) {
        host->lost_data_wanted_us = wanted ? host_now_us(host) : 0;
    }
    if (!wanted || host->lost_data_checked || host->stopping ||
        host_now_us(host) - host->lost_data_wanted_us < WAIT_US || !all_have_leaders(host)) {
        return;
    }
    struct removal *removal = nk_alloc_zero(1, sizeof *removal);
    removal->host = host;
    removal->job = (struct nk_job){.run = remove_run, .done = remove_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &removal->job) == NK_OK) {
        host->jobs_running++;
        host->lost_data_checked = true;
    } else {
        nk_free(removal);
    }
}
