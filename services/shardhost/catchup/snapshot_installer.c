/* A snapshot transfer (struct pull) goes through these stages:
 *
 *   copy     Request the next chunk over the shared link (snapshot_links.h).
 *   add      A worker appends the chunk to the local copy (lsm.h), which verifies each file.
 *   log      Record the snapshot in the Raft log before the tables change (raftlog/README.md).
 *   install  The engine replaces the tables. No entries are applied in the meantime.
 *   keep     Retain the copy, because the next snapshot may share some of its files.
 *   remove   Delete the copy after a timeout.
 *
 * Under load, the leader may have discarded the entries that follow a snapshot by the time it is
 * installed. The follower then needs another snapshot, but fetches only the tables that have
 * changed.
 *
 * If both the leader and this replica have never been written, there is nothing to copy. The
 * replica records the checkpoint's position in the log and continues from there, without a
 * directory. */

#include "services/shardhost/catchup/snapshot_installer.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/catchup/snapshot_links.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/catchup/snapshot_budget.h"

#define DIRECTORY                  "pulled"
#define BUDGET_BYTES               (4 * SNAPSHOT_CHARGE_BYTES_MAX)
#define RETRY_US                   NK_US_PER_SEC
#define KEEP_US                    (60 * NK_US_PER_SEC)

/* This is enough for the manifest of a small shard. */
#define FIRST_MANIFEST_CHUNK_BYTES NK_KIB

struct snapshot_installer {
    struct snapshot_budget budget;
    struct snapshot_links *links;
};

enum stage {
    STAGE_KEEP,
    STAGE_COPY,
    STAGE_ADD,
    STAGE_LOG,
    STAGE_REPLACE,
    STAGE_INSTALL,
    /* The position of a never-written checkpoint is being written to the log. */
    STAGE_SKIP,
    STAGE_REMOVE,
};

struct pull {
    struct nk_job job;
    struct replica *replica;
    enum stage stage;

    /* When the transfer entered STAGE_KEEP. */
    uint64_t kept_us;
    struct raft_snapshot named;
    /* The link to the leader. It is NULL unless files are being fetched or installed. */
    struct snapshot_link *link;

    /* The amount charged to the snapshot budget, which is 0 whenever `link` is NULL. */
    uint64_t charge;

    /* The sequence number in the name of the copy's directory. */
    uint64_t number;

    /* The local copy of `named`. In STAGE_KEEP, it is the most recent copy. */
    struct lsm_copy *copy;
    struct chunk_request request;

    /* After an error, copying pauses until this time. */
    uint64_t retry_us;

    /* The received chunk. If it is empty, the worker only links files from the previous copy. */
    struct nk_buf data;

    /* The size of the file that the chunk belongs to. */
    uint64_t size;
    enum nk_err err;

    /* A new, empty tree that replaces corrupt tables. */
    struct lsm_db *db;

    /* The group commit that contains the snapshot's log record, or 0 if it is not staged yet. */
    uint64_t commit;
};

static void submit_stage_job(struct pull *pull, enum stage stage, void (*run)(struct nk_job *job),
                             void (*done)(struct nk_job *job));

static void directory_of(uint32_t shard, uint64_t number, char out[64])
{
    (void)snprintf(out, 64, DIRECTORY "/%u-%" PRIu64, shard, number);
}

/* ---- Starting and finishing a transfer ---- */

static struct pull *pull_new(struct replica *replica)
{
    struct pull *pull = nk_alloc_zero(1, sizeof *pull);
    pull->replica = replica;
    pull->stage = STAGE_KEEP;
    pull->kept_us = host_now_us(replica->host);
    replica->installer.fetch = pull;
    return pull;
}

/* Returns whether the checkpoint that the leader offers can be installed without any file. */
static bool can_skip(const struct replica *replica)
{
    return replica->last_step.offered_snapshot->never_written &&
           replica->state == REPLICA_RUNNING && !replica_is_written(replica) &&
           cluster_version_allow_never_written(replica->host) &&
           raft_may_install(replica->raft, replica->last_step.offered_snapshot->index);
}

static bool can_start_fetch(const struct replica *replica)
{
    const struct host *host = replica->host;
    if (replica->state == REPLICA_REMOVED) {
        return false;
    }
    /* A corrupt leader must transfer leadership before it can fetch a snapshot. */
    bool leads = replica->leads || replica->leader_store == host->identity.store;
    return replica->last_step.offered_snapshot != NULL && !leads && replica->leader_store != 0 &&
           !host->stopping &&
           (can_skip(replica) ||
            snapshot_budget_admits(&host->snapshot_installer->budget, BUDGET_BYTES));
}

static void start_snapshot_fetch(struct pull *pull)
{
    struct replica *replica = pull->replica;
    struct host *host = replica->host;
    char directory[64];
    pull->stage = STAGE_COPY;
    pull->named = *replica->last_step.offered_snapshot;
    pull->link = snapshot_link_acquire(host->snapshot_installer->links, replica->leader_store);
    pull->charge =
        snapshot_budget_acquire(&host->snapshot_installer->budget, pull->named.size_bytes);
    pull->retry_us = 0;
    pull->commit = 0;
    directory_of(replica->shard_id, ++pull->number, directory);
    struct lsm_copy *former = pull->copy;
    lsm_copy_new(host->engine, directory, &former, &pull->copy);
    nk_log_info(&host->env->log, "shardhost.pulls", "a replica is behind and pulls a checkpoint",
                NK_LOG_NUMBER("shard", replica->shard_id),
                NK_LOG_NUMBER("index", pull->named.index));
}

static void retain_copy(struct pull *pull)
{
    struct host *host = pull->replica->host;
    snapshot_link_release(&pull->link, &pull->request);
    snapshot_budget_release(&host->snapshot_installer->budget, &pull->charge);
    pull->stage = STAGE_KEEP;
    pull->kept_us = host_now_us(host);
}

static void free_pull(struct pull *pull)
{
    retain_copy(pull);
    pull->replica->installer.fetch = NULL;
    lsm_copy_free(&pull->copy);
    nk_buf_deinit(&pull->data);
    nk_free(pull);
}

static void remove_run(struct nk_job *job)
{
    const struct pull *pull = NK_CONTAINER_OF(job, struct pull, job);

    /* Files that cannot be deleted now are deleted at the next start. */
    lsm_copy_remove(pull->copy);
}

static void remove_done(struct nk_job *job)
{
    struct pull *pull = NK_CONTAINER_OF(job, struct pull, job);
    job_counter_end(&pull->replica->host->jobs);
    free_pull(pull);
}

/* ---- Copying ---- */

static void add_run(struct nk_job *job)
{
    struct pull *pull = NK_CONTAINER_OF(job, struct pull, job);
    pull->err = NK_OK;
    if (pull->data.size > 0) {
        pull->err = lsm_copy_add(pull->copy, pull->size, nk_buf_bytes(&pull->data));
    }
    if (pull->err == NK_OK && lsm_copy_links(pull->copy)) {
        pull->err = lsm_copy_link(pull->copy);
    }
}

static void add_done(struct nk_job *job)
{
    struct pull *pull = NK_CONTAINER_OF(job, struct pull, job);
    struct host *host = pull->replica->host;
    job_counter_end(&host->jobs);
    nk_buf_clear(&pull->data);
    pull->stage = STAGE_COPY;
    if (pull->err == NK_OK) {
        pull->retry_us = 0;
        return;
    }
    /* The disk is full, file descriptors are exhausted, or the file is corrupt. Retry later. */
    const struct lsm_fault *fault = lsm_copy_fault(pull->copy);
    pull->retry_us = host_now_us(host) + RETRY_US;
    nk_log_warn(&host->env->log, "shardhost.pulls", "a piece of a checkpoint could not be taken",
                NK_LOG_NUMBER("shard", pull->replica->shard_id),
                NK_LOG_TEXT("error", nk_err_name(pull->err)), NK_LOG_TEXT("file", fault->file),
                NK_LOG_TEXT("what", fault->what));
}

/* Returns an upper bound for the next chunk. The link reserves that much of its window, so the
 * bound should be tight. The size of the manifest is unknown until its first chunk arrives. */
static uint64_t next_chunk_bytes_max(const struct pull *pull, uint64_t offset)
{
    uint64_t file_size = lsm_copy_file_size(pull->copy);
    if (file_size == 0 && offset > 0) {
        file_size = pull->size;
    }
    return file_size > offset ? file_size - offset : FIRST_MANIFEST_CHUNK_BYTES;
}

static void request_next_chunk(struct pull *pull)
{
    uint64_t offset;
    const char *file;
    if (pull->request.state != CHUNK_REQUEST_IDLE ||
        host_now_us(pull->replica->host) < pull->retry_us) {
        return;
    }
    if (lsm_copy_links(pull->copy)) {
        submit_stage_job(pull, STAGE_ADD, add_run, add_done);
    } else if ((file = lsm_copy_file(pull->copy, &offset)) != NULL) {
        pull->request = (struct chunk_request){
            .shard = pull->replica->shard_id,
            .checkpoint = pull->named.id,
            .file = file,
            .offset = offset,
            .max_bytes = next_chunk_bytes_max(pull, offset),
            .came_damaged = pull->err == NK_CORRUPT,
        };
        snapshot_link_submit(pull->link, &pull->request);
    } else {
        pull->stage = STAGE_LOG;
    }
}

static void receive_chunk(struct pull *pull, const Norikv__Internal__V1__CheckpointPiece *piece)
{
    struct host *host = pull->replica->host;
    nk_counter_add(&host->metrics.pulled_bytes, piece->data.len);
    if (pull->link == NULL || !snapshot_link_receive(pull->link, &pull->request, piece)) {
        return;
    }

    /* Unless a worker adds the chunk, it is requested again until Raft names another checkpoint. */
    pull->retry_us = host_now_us(host) + RETRY_US;
    if (piece->err == NK_OK && piece->data.len > 0) {
        pull->size = piece->size;
        nk_buf_append(&pull->data, nk_bytes_of(piece->data.data, piece->data.len));
        submit_stage_job(pull, STAGE_ADD, add_run, add_done);
    }
}

void snapshot_installer_receive(struct host *host, struct nk_bytes content)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__CheckpointPiece *piece =
        (const Norikv__Internal__V1__CheckpointPiece *)nk_unpack(
            &norikv__internal__v1__checkpoint_piece__descriptor, content, &arena);
    const struct replica *replica =
        piece != NULL && piece->shard < host->shard_count ? host->by_id[piece->shard] : NULL;
    if (replica != NULL && replica->installer.fetch != NULL) {
        receive_chunk(replica->installer.fetch, piece);
    }
    nk_arena_deinit(&arena);
}

/* ---- Installing ---- */

static bool still_needed(const struct pull *pull)
{
    const struct raft_snapshot *named = pull->replica->last_step.offered_snapshot;
    return pull->replica->state != REPLICA_REMOVED && named != NULL &&
           named->id == pull->named.id && raft_may_install(pull->replica->raft, pull->named.index);
}

static void log_snapshot_position(struct pull *pull)
{
    struct replica *replica = pull->replica;
    struct nk_buf configuration = {0};
    raft_configuration_encode(&pull->named.configuration, &configuration);
    struct raftlog_record state = {
        .kind = RAFTLOG_STATE,
        .shard = replica->shard_id,
        .term = replica->log.term_staged,
        .index = replica->log.vote_staged,
        .state.base = {pull->named.index, pull->named.term},
        .state.base_configuration = nk_buf_bytes(&configuration),
    };
    raftlog_stage(replica->host->log, &state);
    nk_buf_deinit(&configuration);
    pull->commit = group_commit_next(replica->host->commit);
}

static void replace_run(struct nk_job *job)
{
    struct pull *pull = NK_CONTAINER_OF(job, struct pull, job);
    struct lsm_engine *engine = pull->replica->host->engine;
    char directory[64];
    replica_directory(pull->replica->shard_id, directory, sizeof directory);
    pull->err = lsm_remove(engine, directory);
    if (pull->err == NK_OK) {
        pull->err = lsm_open(engine, directory, &pull->db, NULL);
    }
}

static void replace_done(struct nk_job *job)
{
    struct pull *pull = NK_CONTAINER_OF(job, struct pull, job);
    job_counter_end(&pull->replica->host->jobs);

    /* After an error, STAGE_LOG submits the job again. */
    pull->stage = STAGE_LOG;
    if (pull->err == NK_OK) {
        replica_attach_tables(pull->replica, pull->db);
    }
}

static void advance_install(struct pull *pull)
{
    struct replica *replica = pull->replica;

    /* The replica has no tree if its tables were corrupt at startup. */
    if (replica->db == NULL) {
        submit_stage_job(pull, STAGE_REPLACE, replace_run, replace_done);
    } else if (pull->commit == 0) {
        log_snapshot_position(pull);
    } else if (group_commit_written(replica->host->commit, pull->commit) &&
               !replica->apply.fetching) {
        char directory[64];
        directory_of(replica->shard_id, pull->number, directory);
        replica->installer.installing = true;
        work_queue_remove(replica, WORK_APPLY);

        /* Background work is paused if the replica is corrupt. */
        lsm_resume_work(replica->db);
        lsm_ingest(replica->db, directory);
        pull->stage = STAGE_INSTALL;
    }
}

static void notify_installed(struct pull *pull)
{
    struct replica *replica = pull->replica;
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_INSTALLED, .u.snapshot = &pull->named};
    if (!raft_may_install(replica->raft, pull->named.index)) {
        /* The replica was elected in the meantime and must step down. */
        struct raft_event resign = {.type = RAFT_EVENT_RESIGN};
        (void)replica_step(replica, &resign, NULL);
    }
    (void)replica_step(replica, &event, NULL);
    nk_counter_add(&replica->host->metrics.installed_checkpoints, 1);
}

static void finish_install(struct pull *pull)
{
    struct replica *replica = pull->replica;
    struct host *host = replica->host;
    if (lsm_ingesting(replica->db)) {
        return;
    }
    replica->installer.installing = false;
    retain_copy(pull);
    if (replica->state == REPLICA_REMOVED) {
        return;
    }
    if (lsm_durable(replica->db).index != pull->named.index) {
        nk_log_warn(&host->env->log, "shardhost.pulls", "a checkpoint could not be installed",
                    NK_LOG_NUMBER("shard", replica->shard_id));

        /* Discard the copy, because its files may have caused the failure. */
        pull->stage = STAGE_REMOVE;
        if (replica->state == REPLICA_REPAIRING) {
            /* Renew the request, because a flush may have completed after the corruption was
             * detected. */
            replica_request_repair(replica);
        }

        /* Resume applying entries. Raft still requests a snapshot. */
        replica_tick(replica);
        return;
    }
    if (replica_reopen(replica, pull->named.index) != NK_OK) {
        return;
    }
    notify_installed(pull);
    nk_log_info(&host->env->log, "shardhost.pulls", "a checkpoint was installed",
                NK_LOG_NUMBER("shard", replica->shard_id),
                NK_LOG_NUMBER("index", pull->named.index));
}

/* Starts to install a never-written checkpoint. The first record gives the log the checkpoint's
 * configuration, and the second record takes the place of the tables. If a crash leaves only the
 * first record, the checkpoint was not installed and the replica is unchanged. */
static void start_skip(struct pull *pull)
{
    struct replica *replica = pull->replica;
    struct raftlog *log = replica->host->log;
    pull->stage = STAGE_SKIP;
    pull->named = *replica->last_step.offered_snapshot;
    replica->installer.installing = true;
    work_queue_remove(replica, WORK_APPLY);
    log_snapshot_position(pull);
    raftlog_release_never_written(log, replica->shard_id, pull->named.index, pull->named.term);
    struct raftlog_record state = {
        .kind = RAFTLOG_STATE,
        .shard = replica->shard_id,
        .term = replica->log.term_staged,
        .index = replica->log.vote_staged,
    };
    raftlog_stage(log, &state);
}

/* Reports the installed snapshot to Raft once its log record is durable, because Raft then
 * acknowledges the snapshot to the leader. */
static void finish_skip(struct pull *pull)
{
    struct replica *replica = pull->replica;
    if (!group_commit_written(replica->host->commit, pull->commit)) {
        return;
    }
    replica->installer.installing = false;
    retain_copy(pull);
    if (replica->state != REPLICA_RUNNING) {
        return;
    }
    kv_skip_to(replica->kv, (struct lsm_sequence){pull->named.term, pull->named.index});
    replica_fail_skipped(replica, pull->named.index);
    notify_installed(pull);
}

/* ---- Stage transitions ---- */

/* Submits a job and enters `stage`. If the workers are busy, the stage is unchanged and the step is
 * retried later. */
static void submit_stage_job(struct pull *pull, enum stage stage, void (*run)(struct nk_job *job),
                             void (*done)(struct nk_job *job))
{
    struct host *host = pull->replica->host;
    pull->job.run = run;
    pull->job.done = done;
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &pull->job) == NK_OK) {
        job_counter_begin(&host->jobs);
        pull->stage = stage;
    } else {
        pull->job.run = NULL;
        nk_buf_clear(&pull->data);
    }
}

static void run_stage(struct pull *pull)
{
    struct replica *replica = pull->replica;
    const struct host *host = replica->host;
    if ((pull->stage == STAGE_COPY || pull->stage == STAGE_LOG) && !still_needed(pull)) {
        retain_copy(pull);
    }
    switch (pull->stage) {
    case STAGE_KEEP:
        if (can_start_fetch(replica)) {
            (can_skip(replica) ? start_skip : start_snapshot_fetch)(pull);
        } else if (host_now_us(host) - pull->kept_us >= KEEP_US || host->disk.nearly_full ||
                   replica->state == REPLICA_REMOVED) {
            pull->stage = STAGE_REMOVE;
        }
        break;
    case STAGE_COPY:
        request_next_chunk(pull);
        break;
    case STAGE_LOG:
        advance_install(pull);
        break;
    case STAGE_INSTALL:
        finish_install(pull);
        break;
    case STAGE_SKIP:
        finish_skip(pull);
        break;
    case STAGE_REMOVE:
        if (pull->job.run != remove_run) {
            submit_stage_job(pull, STAGE_REMOVE, remove_run, remove_done);
        }
        break;
    case STAGE_ADD:
    case STAGE_REPLACE:
        break;
    }
}

void snapshot_installer_run(struct replica *replica)
{
    struct pull *pull = replica->installer.fetch;
    if (pull == NULL) {
        if (!can_start_fetch(replica)) {
            return;
        }
        pull = pull_new(replica);
    }
    enum stage before = pull->stage;
    run_stage(pull);
    /* No event announces that these two stages can start, so they must not wait for a tick. */
    if (pull->stage != before && (pull->stage == STAGE_COPY || pull->stage == STAGE_LOG)) {
        run_stage(pull);
    }
    if (pull->stage == STAGE_KEEP && pull->copy == NULL) {
        free_pull(pull);
    }
}

/* ---- Startup and shutdown ---- */

struct found {
    struct left {
        uint32_t shard;
        uint64_t number;
    } * list;
    size_t count;
    size_t capacity;
};

static void collect_copy_directory(void *visitor, const char *name)
{
    struct found *found = visitor;
    struct left left;
    char rest;
    if (sscanf(name, "%" SCNu32 "-%" SCNu64 "%c", &left.shard, &left.number, &rest) == 2) {
        found->list = nk_grow(found->list, found->count, &found->capacity, sizeof *found->list);
        found->list[found->count++] = left;
    }
}

static int newest_first(const void *a, const void *b)
{
    const struct left *left = a;
    const struct left *right = b;
    return (left->number < right->number) - (left->number > right->number);
}

/* Adopts a copy left by a previous process, or deletes it. Only the newest copy with a manifest is
 * needed, because it contains all files of the earlier copies (lsm/copy.c). */
static void adopt_copy(struct host *host, const struct left *left)
{
    char directory[64];
    directory_of(left->shard, left->number, directory);
    struct replica *replica = left->shard < host->shard_count ? host->by_id[left->shard] : NULL;
    struct lsm_copy *copy = NULL;
    if (replica == NULL || replica->raft == NULL || replica->installer.fetch != NULL ||
        lsm_copy_open(host->engine, directory, &copy) != NK_OK) {
        /* If the deletion fails, it is retried at the next start. */
        (void)!lsm_remove(host->engine, directory);
        return;
    }
    struct pull *pull = pull_new(replica);
    pull->copy = copy;
    pull->number = left->number;
    work_queue_add(replica, WORK_SNAPSHOT);
}

void snapshot_installer_recover(struct host *host)
{
    struct found found = {0};
    if (nk_fs_list(&host->env->fs, DIRECTORY, collect_copy_directory, &found) == NK_OK &&
        found.count > 0) {
        qsort(found.list, found.count, sizeof *found.list, newest_first);
        for (size_t i = 0; i < found.count; i++) {
            adopt_copy(host, &found.list[i]);
        }
    }
    nk_free(found.list);
}

void snapshot_installer_close_replica(struct replica *replica)
{
    if (replica->installer.fetch != NULL) {
        free_pull(replica->installer.fetch);
    }
}

void snapshot_installer_open(struct host *host)
{
    host->snapshot_installer = nk_alloc_zero(1, sizeof *host->snapshot_installer);
    snapshot_links_open(host, &host->snapshot_installer->links);
}

void snapshot_installer_close(struct host *host)
{
    snapshot_links_close(&host->snapshot_installer->links);
    nk_free(host->snapshot_installer);
    host->snapshot_installer = NULL;
}

void snapshot_installer_flush(struct host *host)
{
    snapshot_links_flush(host->snapshot_installer->links);
}
