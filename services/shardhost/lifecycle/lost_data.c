#include "services/shardhost/lifecycle/lost_data.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "services/shardhost/lifecycle/data_dir.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/lifecycle/remains.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/repair/release_check.h"

/* The deepest directory has the form lost/1/lsm/shard-7. */
#define DEPTH_MAX  ((size_t)4)
#define PATH_BYTES ((size_t)256)

enum tree_state {
    TREE_PRESENT,
    TREE_DELETING,
    TREE_DELETED,
};

/* The tables of one shard in one numbered subdirectory. */
struct lost_tree {
    uint64_t incident;
    uint32_t shard;
    enum tree_state state;
    uint64_t bytes;

    /* The last entry in the tables, or zero if the manifest cannot be read. */
    struct lsm_sequence position;
};

/* The contents of one directory. host->lost_data is an array that is indexed by lost_data_kind. */
struct lost_data {
    struct host *host;
    const char *directory;

    /* Whether the directory exists. */
    bool present;
    struct lost_tree *trees;
    size_t tree_count;
    size_t tree_capacity;
    uint64_t log_bytes;

    /* Indexed by shard, and NULL if the directory does not exist. */
    struct lost_extent *extents;

    /* Set if the last tick needed space, but no check had succeeded or was in progress. */
    bool unconfirmed;

    /* The shard at which the last check of all shards has failed. */
    uint32_t failed_shard;

    /* Set if an operator has requested the deletion. */
    bool forced;

    /* While `deleting` is set, the job reads the trees and no other code modifies them. It deletes
     * the whole directory if `reason` is set, and otherwise the trees in TREE_DELETING. */
    struct nk_job job;
    bool deleting;
    const char *reason;
    enum nk_err err;
};

void lost_data_open(struct host *host)
{
    host->lost_data = nk_alloc_zero(LOST_DATA_KIND_COUNT, sizeof *host->lost_data);
    host->lost_data[LOST_DATA_RESET] =
        (struct lost_data){.host = host, .directory = LOST_DIRECTORY};
    host->lost_data[LOST_DATA_SALVAGED] =
        (struct lost_data){.host = host, .directory = SALVAGED_DIRECTORY};
}

void lost_data_close(struct host *host)
{
    for (size_t kind = 0; kind < LOST_DATA_KIND_COUNT; kind++) {
        nk_free(host->lost_data[kind].trees);
        nk_free(host->lost_data[kind].extents);
    }
    nk_free(host->lost_data);
    host->lost_data = NULL;
}

/* ---- Listing ---- */

static void collect_name(void *visitor, const char *name)
{
    nk_buf_append(visitor, nk_bytes_of(name, strlen(name) + 1));
}

/* Returns the total size of the readable files in a directory. */
static uint64_t directory_bytes(const struct nk_fs *fs, const char *directory)
{
    uint64_t total_bytes = 0;
    struct nk_buf names = {0};
    (void)nk_fs_list(fs, directory, collect_name, &names);
    for (size_t at = 0; at < names.size; at += strlen((const char *)names.data + at) + 1) {
        char path[2 * PATH_BYTES];
        (void)snprintf(path, sizeof path, "%s/%s", directory, (const char *)names.data + at);
        struct nk_file *file = NULL;
        uint64_t bytes;
        if (nk_fs_open(fs, path, NK_FS_READ, &file) == NK_OK &&
            nk_fs_size(fs, file, &bytes) == NK_OK) {
            total_bytes += bytes;
        }
        nk_fs_close(fs, &file);
    }
    nk_buf_deinit(&names);
    return total_bytes;
}

static void tree_directory(const struct lost_data *lost, const struct lost_tree *tree,
                           char out[PATH_BYTES])
{
    int size = snprintf(out, PATH_BYTES, "%s/%" PRIu64 "/", lost->directory, tree->incident);
    replica_directory(tree->shard, out + size, PATH_BYTES - (size_t)size);
}

static void load_incident(struct lost_data *lost, uint64_t incident)
{
    struct host *host = lost->host;
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/%" PRIu64 "/raft", lost->directory, incident);
    lost->log_bytes += directory_bytes(&host->env->fs, path);
    for (uint32_t shard = 0; shard < host->shard_count; shard++) {
        struct lost_tree tree = {.incident = incident, .shard = shard};
        tree_directory(lost, &tree, path);
        tree.bytes = directory_bytes(&host->env->fs, path);
        if (tree.bytes > 0) {
            (void)lsm_read_position(host->engine, path, &tree.position);
            lost->trees = nk_grow(lost->trees, lost->tree_count, &lost->tree_capacity, sizeof tree);
            lost->trees[lost->tree_count++] = tree;
        }
    }
}

static void load_extents(struct lost_data *lost)
{
    const struct host *host = lost->host;
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct remains remains;
    remains_init(&remains, &(struct remains_options){.context = host->context,
                                                     .registry = membership_registry(host),
                                                     .omit_commands = true});
    enum nk_err err = remains_add_earlier_stores(&remains, lost->directory, &reason);
    if (err != NK_OK) {
        nk_log_warn(&host->env->log, "shardhost", "failed to read the data of a previous store",
                    NK_LOG_TEXT("reason", memory));
    }
    const struct lsm_sequence unknown = {UINT64_MAX, UINT64_MAX};
    lost->extents = nk_alloc_zero(host->shard_count, sizeof *lost->extents);
    for (uint32_t id = 0; id < host->shard_count; id++) {
        const struct shard_remains *shard = &remains.shards[id];
        lost->extents[id] = err == NK_OK
                                ? (struct lost_extent){remains_last_position(shard), shard->newest}
                                : (struct lost_extent){unknown, unknown};
    }
    remains_deinit(&remains);
}

static void load_directory(struct lost_data *lost)
{
    struct nk_buf numbers = {0};
    enum nk_err err = data_dir_list_stores(&lost->host->env->fs, lost->directory, &numbers);
    lost->present = err == NK_OK;
    for (size_t i = 0; i < numbers.size / sizeof(uint64_t); i++) {
        load_incident(lost, ((const uint64_t *)(const void *)numbers.data)[i]);
    }
    nk_buf_deinit(&numbers);
    if (err != NK_NOT_FOUND) {
        load_extents(lost);
    }
}

void lost_data_load(struct host *host)
{
    for (size_t kind = 0; kind < LOST_DATA_KIND_COUNT; kind++) {
        load_directory(&host->lost_data[kind]);
    }
    if (host->lost_data[LOST_DATA_RESET].present) {
        /* This store replaces a lost store, so it must catch up before it is ready. */
        readiness_record_join(host, true);
    }
}

uint64_t lost_data_bytes(const struct host *host, enum lost_data_kind kind)
{
    const struct lost_data *lost = &host->lost_data[kind];
    uint64_t bytes = lost->log_bytes;
    for (size_t i = 0; i < lost->tree_count; i++) {
        bytes += lost->trees[i].state != TREE_DELETED ? lost->trees[i].bytes : 0;
    }
    return bytes;
}

void lost_data_list_shards(const struct host *host, struct nk_buf *out)
{
    const struct lost_data *lost = &host->lost_data[LOST_DATA_RESET];
    bool *remains = nk_alloc_zero(host->shard_count, sizeof *remains);
    for (size_t i = 0; i < lost->tree_count; i++) {
        remains[lost->trees[i].shard] |= lost->trees[i].state != TREE_DELETED;
    }
    for (uint32_t shard = 0; shard < host->shard_count; shard++) {
        if (remains[shard]) {
            nk_buf_append(out, nk_bytes_of(&shard, sizeof shard));
        }
    }
    nk_free(remains);
}

struct lost_extent lost_data_extent(const struct host *host, uint32_t shard)
{
    struct lost_extent extent = {0};
    for (size_t kind = 0; kind < LOST_DATA_KIND_COUNT; kind++) {
        const struct lost_extent *extents = host->lost_data[kind].extents;
        if (extents != NULL) {
            extent.usable = remains_newer_position(extents[shard].usable, extent.usable);
            extent.newest = remains_newer_position(extents[shard].newest, extent.newest);
        }
    }

    /* A salvage keeps a replica that is at least as recent, even if that replica has diverged. */
    const struct replica *replica = host->by_shard[shard];
    if (replica != NULL && replica_is_participating(replica) &&
        (replica->state == REPLICA_RUNNING || replica->rebuild.stage != REBUILD_NONE)) {
        struct raft_status status;
        raft_get_status_without_lease(replica->raft, &status);
        if (!remains_is_newer(extent.usable,
                              (struct lsm_sequence){status.last_term, status.last})) {
            extent.usable = (struct lsm_sequence){0};
        }
    }
    return extent;
}

/* ---- Deleting ---- */

/* Deletes the first leaf directory under `top`. Each call restarts at the top, so the deletion
 * needs no recursion and can resume after a crash. */
static enum nk_err remove_leaf_directory(const struct nk_fs *fs, const char *top,
                                         bool *out_finished)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s", top);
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
            *out_finished = depth == 0;
        }
        nk_buf_deinit(&names);
    }
    return err;
}

static void delete_lost_data_run(struct nk_job *job)
{
    struct lost_data *lost = NK_CONTAINER_OF(job, struct lost_data, job);
    lost->err = NK_OK;
    for (bool finished = lost->reason == NULL; !finished && lost->err == NK_OK;) {
        lost->err = remove_leaf_directory(&lost->host->env->fs, lost->directory, &finished);
    }
    for (size_t i = 0; i < lost->tree_count && lost->err == NK_OK; i++) {
        if (lost->trees[i].state == TREE_DELETING) {
            char path[PATH_BYTES];
            tree_directory(lost, &lost->trees[i], path);
            lost->err = lsm_remove(lost->host->engine, path);
        }
    }
}

/* Moves the trees in TREE_DELETING to `state`, and returns their number. */
static size_t finish_trees(struct lost_data *lost, enum tree_state state)
{
    size_t count = 0;
    for (size_t i = 0; i < lost->tree_count; i++) {
        if (lost->trees[i].state == TREE_DELETING) {
            lost->trees[i].state = state;
            if (state == TREE_DELETED && lost->extents != NULL) {
                lost->extents[lost->trees[i].shard].usable = (struct lsm_sequence){0};
            }
            count++;
        }
    }
    return count;
}

static void delete_lost_data_done(struct nk_job *job)
{
    struct lost_data *lost = NK_CONTAINER_OF(job, struct lost_data, job);
    struct host *host = lost->host;
    job_counter_end(&host->jobs);
    lost->deleting = false;

    /* An operator may have moved the directory away. */
    bool deleted = lost->err == NK_OK || lost->err == NK_NOT_FOUND;
    size_t count = finish_trees(lost, deleted ? TREE_DELETED : TREE_PRESENT);
    if (!deleted) {
        nk_log_warn(&host->env->log, "shardhost", "failed to delete the data of a previous store",
                    NK_LOG_TEXT("directory", lost->directory),
                    NK_LOG_TEXT("error", nk_err_name(lost->err)));

        /* Unless the error is transient, the deletion is retried after the next start or on an
         * operator's request. */
        lost->present = nk_err_is_shortage(lost->err);
        lost->forced &= lost->present;
        lost->unconfirmed = true;
    } else if (lost->reason != NULL) {
        nk_log_info(&host->env->log, "shardhost", "deleted the data of a previous store",
                    NK_LOG_TEXT("directory", lost->directory), NK_LOG_TEXT("reason", lost->reason));
        nk_free(lost->trees);
        nk_free(lost->extents);
        *lost = (struct lost_data){.host = host, .directory = lost->directory};
    } else {
        nk_log_info(&host->env->log, "shardhost",
                    "released tables of the reset store to make space",
                    NK_LOG_TEXT("directory", lost->directory), NK_LOG_NUMBER("shards", count));
        nk_counter_add(&host->metrics.released_copies, count);
    }
    disk_check_space(&host->disk);
}

static void start_deletion(struct lost_data *lost, const char *reason)
{
    lost->reason = reason;
    lost->job = (struct nk_job){.run = delete_lost_data_run, .done = delete_lost_data_done};
    lost->deleting =
        nk_worker_submit(&lost->host->env->worker, NK_LANE_BACKGROUND, &lost->job) == NK_OK;
    if (lost->deleting) {
        job_counter_begin(&lost->host->jobs);
    } else {
        (void)finish_trees(lost, TREE_PRESENT);
    }
}

/* ---- Deciding ---- */

/* Returns the gossiped state of a shard, or NULL if the shard has no leader. */
static const struct nk_cluster_shard *find_led_shard(const struct host *host, uint32_t id)
{
    const struct nk_cluster_shard *shard =
        nk_cluster_shard(nk_gossip_client_cluster(host->gossip_client), id);
    return shard != NULL && shard->leader_node[0] != '\0' ? shard : NULL;
}

static bool all_shards_have_leaders(const struct host *host)
{
    uint32_t id = 0;
    while (id < host->shard_count && find_led_shard(host, id) != NULL) {
        id++;
    }
    return id == host->shard_count;
}

/* Returns whether gossip reports a leader and all replicas for every shard. */
static bool is_fully_replicated(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    for (uint32_t id = 0; id < host->shard_count; id++) {
        const struct nk_cluster_shard *shard = find_led_shard(host, id);
        if (shard == NULL || (shard->lost | shard->copying) != 0 ||
            shard->replica_count < nk_cluster_registry_expected_replicas(registry, id)) {
            return false;
        }
    }
    return true;
}

/* Returns whether every shard is fully replicated without the node's earlier stores, and no
 * recovery has followed their reset, because it would have banned them.
 *
 * The check is based on the registry, which marks a replaced store as removed only after all
 * leaders have confirmed that their shards are fully replicated. Because an operator can remove a
 * store before then, the function also verifies that gossip reports no under-replicated group. */
static bool earlier_stores_are_replaced(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    if (membership_store_state(host, host->identity.store) != NK_STORE_ACTIVE ||
        nk_cluster_registry_missing_nodes(registry) > 0) {
        return false;
    }
    bool any_removed = false;
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        if (strcmp(record->node_id, host->config->node_id) == 0) {
            /* A banned store may hold the only copy of writes that a recovery has lost. */
            if (record->state == NK_STORE_REPLACED || record->banned) {
                return false;
            }
            any_removed |= record->state == NK_STORE_REMOVED;
        }
    }
    return any_removed && is_fully_replicated(host);
}

/* Returns whether no replica on this store may have inherited an error from its source. Until then,
 * the old tables may be the only evidence against that source. A replica that was copied requests a
 * comparison of its data by itself (verification.h). */
static bool new_copies_are_verified(const struct host *host)
{
    for (uint32_t shard = 0; shard < host->shard_count; shard++) {
        const struct replica *replica = host->by_shard[shard];
        if (replica != NULL && replica->state != REPLICA_REMOVED &&
            (replica->state != REPLICA_RUNNING || replica->kv == NULL ||
             replica->verification.diverged ||
             (kv_is_written(replica->kv) && !kv_is_independent(replica->kv)))) {
            return false;
        }
    }
    return true;
}

/* Returns the space that the disk lacks to stay below its high watermark after it has received the
 * missing replicas and the waiting snapshots. */
static uint64_t shortage_bytes(const struct host *host)
{
    uint64_t wanted_bytes = copy_space_used_bytes(host) + copy_space_unplaced_bytes(host) +
                            copy_space_shortage(host).bytes;
    return wanted_bytes - nk_min_u64(disk_data_limit_bytes(&host->disk), wanted_bytes);
}

static bool has_new_copy(const struct host *host, uint32_t shard)
{
    const struct replica *replica = host->by_shard[shard];
    return replica != NULL && replica->state == REPLICA_RUNNING && replica_is_written(replica);
}

/* Checks enough trees to free `bytes`, and starts to delete those that are confirmed. Shards that
 * this store has already copied come first. Returns whether any check has succeeded or is in
 * progress. */
static bool release_trees(struct lost_data *lost, uint64_t bytes)
{
    uint64_t chosen_bytes = 0;
    bool confirmed = false;
    for (size_t i = 0; i < 2 * lost->tree_count && chosen_bytes < bytes; i++) {
        bool is_first_pass = i < lost->tree_count;
        struct lost_tree *tree = &lost->trees[is_first_pass ? i : i - lost->tree_count];
        if (tree->state != TREE_PRESENT || has_new_copy(lost->host, tree->shard) != is_first_pass) {
            continue;
        }
        enum release_verdict verdict = release_check_poll(lost->host, tree->shard, tree->position);
        chosen_bytes +=
            verdict == RELEASE_CONFIRMED || verdict == RELEASE_PENDING ? tree->bytes : 0;
        tree->state = verdict == RELEASE_CONFIRMED ? TREE_DELETING : TREE_PRESENT;
        confirmed |= verdict == RELEASE_CONFIRMED;
    }
    if (confirmed) {
        start_deletion(lost, NULL);
    }
    return chosen_bytes > 0;
}

typedef enum release_verdict release_poll(struct host *host, uint32_t shard,
                                          struct lsm_sequence position);

/* Deletes the directory once every shard has been confirmed. The log continues each shard after its
 * oldest tables, or from the beginning. Returns false if a check has failed. The next call begins
 * with that check, so that a lasting failure does not keep adding entries to the other shards. */
static bool release_directory(struct lost_data *lost, release_poll *poll, const char *reason)
{
    struct host *host = lost->host;
    struct lsm_sequence *positions = nk_alloc_zero(host->shard_count, sizeof *positions);
    bool *seen = nk_alloc_zero(host->shard_count, sizeof *seen);
    for (size_t i = 0; i < lost->tree_count; i++) {
        const struct lost_tree *tree = &lost->trees[i];
        if (!seen[tree->shard] || tree->position.index < positions[tree->shard].index) {
            positions[tree->shard] = tree->position;
        }
        seen[tree->shard] = true;
    }
    bool failed = false;
    bool pending = false;
    for (uint32_t i = 0; i < host->shard_count && !failed; i++) {
        uint32_t shard = (lost->failed_shard + i) % host->shard_count;
        enum release_verdict verdict = poll(host, shard, positions[shard]);
        failed = verdict == RELEASE_UNCONFIRMED || verdict == RELEASE_DENIED;
        lost->failed_shard = failed ? shard : lost->failed_shard;
        pending |= verdict == RELEASE_PENDING;
    }
    nk_free(positions);
    nk_free(seen);
    if (!failed && !pending) {
        start_deletion(lost, reason);
    }
    return !failed;
}

void lost_data_tick(struct host *host)
{
    for (size_t kind = 0; kind < LOST_DATA_KIND_COUNT && !host->stopping; kind++) {
        if (host->lost_data[kind].forced && !host->lost_data[kind].deleting) {
            start_deletion(&host->lost_data[kind], "an operator has released it");
        }
    }
    struct lost_data *lost = &host->lost_data[LOST_DATA_RESET];
    if (!lost->present || lost->deleting || host->stopping) {
        return;
    }
    lost->unconfirmed = false;
    uint64_t bytes = shortage_bytes(host);
    if (earlier_stores_are_replaced(host) && new_copies_are_verified(host)) {
        (void)release_directory(lost, release_check_poll_unrecovered,
                                "all shards are fully replicated and verified");
    }
    if (!lost->deleting && bytes > 0 &&
        membership_store_state(host, host->identity.store) == NK_STORE_ACTIVE) {
        const char *reason = "its space is needed, and the other voters hold all shards";
        bool has_trees = lost_data_bytes(host, LOST_DATA_RESET) > lost->log_bytes;
        lost->unconfirmed = !(has_trees ? release_trees(lost, bytes)
                                        : release_directory(lost, release_check_poll, reason));
    }
}

static bool lacks_space(const struct host *host)
{
    return host->disk.full || host->disk.usage.copy_is_blocked;
}

bool lost_data_awaits_operator(const struct host *host)
{
    const struct lost_data *lost = &host->lost_data[LOST_DATA_RESET];
    return lost->unconfirmed && !lost->forced && lacks_space(host);
}

bool lost_data_is_releasable(const struct host *host, enum lost_data_kind kind)
{
    if (host->lost_data[kind].forced || lost_data_bytes(host, kind) == 0) {
        return false;
    }
    bool needs_space =
        kind == LOST_DATA_RESET ? lost_data_awaits_operator(host) : lacks_space(host);
    return (needs_space && all_shards_have_leaders(host)) ||
           (nk_store_in_service(membership_store_state(host, host->identity.store)) &&
            is_fully_replicated(host));
}

uint64_t lost_data_needed_bytes(const struct host *host)
{
    bool is_needed =
        !host->lost_data[LOST_DATA_RESET].forced && !lost_data_is_releasable(host, LOST_DATA_RESET);
    bool is_member = nk_store_in_service(membership_store_state(host, host->identity.store));
    return (is_needed ? lost_data_bytes(host, LOST_DATA_RESET) : 0) +
           (is_member ? 0 : lost_data_bytes(host, LOST_DATA_SALVAGED));
}

void lost_data_force_release(struct host *host, enum lost_data_kind kind)
{
    struct lost_data *lost = &host->lost_data[kind];
    lost->forced = lost_data_bytes(host, kind) > 0;
    lost->present |= lost->forced;
}
