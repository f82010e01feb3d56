/* A snapshot transfer (struct snapshot_fetch) goes through these stages:
 *
 *   copy     Request the next chunks over the shared link (snapshot_links.h).
 *   replace  A worker deletes the replica's tables if they are corrupt or their space is needed.
 *   append   A worker appends the chunk to the local copy (lsm.h), which verifies each file.
 *   log      Record the snapshot in the Raft log before the tables change (raftlog/README.md).
 *   install  The engine replaces the tables. No entries are applied in the meantime.
 *   retain   Retain the copy, because the next snapshot may share some of its files.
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
#include "common/base/backoff.h"
#include "common/base/text.h"
#include "common/placement/placement.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/catchup/snapshot_links.h"
#include "services/shardhost/catchup/copy_budget.h"
#include "services/shardhost/repair/verification.h"
#include "services/shardhost/catchup/snapshot_space.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/repair/rebuild.h"
#include "services/shardhost/repair/set_aside.h"

#define DIRECTORY                  "fetched"
#define FILE_NAME_SIZE             ((size_t)64)
#define RETAIN_US                  (60 * NK_US_PER_SEC)

/* The delay before a failed step is retried. It doubles with each consecutive failure. */
#define RETRY_US_MIN               NK_US_PER_SEC
#define RETRY_US_MAX               (4 * NK_US_PER_SEC)

/* The maximum delay before a discarded file or snapshot is fetched again, not counting
 * the grace period of a large shard. It exceeds the leader's timeout for stalled copies, so that a
 * copy cannot repeat the same transfer forever. */
#define REFETCH_US_MAX             (6 * SNAPSHOT_PROGRESS_INTERVAL_US)

/* The first report after a stall can be lost while the peer link reconnects. This many further
 * reports follow at intervals that double up to SNAPSHOT_PROGRESS_INTERVAL_US. */
#define EARLY_REPORTS              4

/* The size of the first chunk requested from a manifest. It is large enough for the entire manifest
 * of a small shard. */
#define FIRST_MANIFEST_CHUNK_BYTES NK_KIB

/* A learner that needs another snapshot this long after it started its first is given priority. */
#define PRIORITY_AFTER_US          (10 * NK_US_PER_SEC)

/* The time after a fetch within which the leader is expected to offer the next snapshot, if one is
 * needed. */
#define NEXT_OFFER_US              (5 * NK_US_PER_SEC)

/* The learner that the other learners wait for. `until_us` is on the monotonic clock. */
struct fetch_priority {
    uint32_t shard;
    bool for_move;
    uint64_t until_us;
};

struct snapshot_installer {
    /* The charges of the fetches that restore redundancy, and of those that only move replicas. */
    struct copy_budget repairs;
    struct copy_budget moves;
    struct fetch_priority priority;
    struct snapshot_links *links;

    /* The sums of these fields over all fetches. */
    uint64_t pinned_bytes;
    uint64_t unfinished_bytes;
};

enum stage {
    STAGE_RETAIN,
    STAGE_COPY,
    STAGE_APPEND,
    STAGE_LOG,
    STAGE_REPLACE,
    STAGE_INSTALL,
    /* The log position of an empty checkpoint, taken from a shard that has never been written to,
     * is being recorded in the log. */
    STAGE_SKIP,
    STAGE_REMOVE,
};

/* A chunk that has been requested, but not appended yet. */
struct pending_chunk {
    struct chunk_request request;
    char file[FILE_NAME_SIZE];

    /* The response, which is empty until it arrives, and the size of the file that it reports. */
    struct nk_buf data;
    uint64_t file_size;
};

struct snapshot_fetch {
    struct nk_job job;
    struct replica *replica;
    enum stage stage;

    /* When the replica started its first snapshot, and whether it has installed one since. */
    uint64_t created_us;
    bool has_installed;

    /* Set if the fetch claims installer->priority while it makes progress. */
    bool claims_priority;

    /* When the transfer entered STAGE_RETAIN, or last waited for a learner that has priority. */
    uint64_t retained_us;
    struct raft_snapshot snapshot;
    /* The link to the leader. It is NULL unless files are being fetched or installed. */
    struct snapshot_link *link;

    /* The amount charged to the copy budget, which is 0 if `link` is NULL or the fetch has
     * stalled. */
    uint64_t charge;

    /* The sequence number in the name of the copy's directory. */
    uint64_t number;

    /* The local copy of `snapshot`. In STAGE_RETAIN, it is the most recent copy. */
    struct lsm_copy *copy;

    /* The size of the installed tables to which `copy` or its predecessor has hard links, and the
     * index of the snapshot that they came from. */
    uint64_t installed_bytes;
    raft_index installed_index;

    /* The part of `installed_bytes` that compactions have replaced. */
    uint64_t pinned_bytes;

    /* The size of the snapshot if the replica is stopped until it has been installed, or 0. */
    uint64_t unfinished_bytes;

    /* A ring of consecutive chunks of one file. */
    struct pending_chunk pending[SNAPSHOT_LINK_DEPTH_MAX];
    size_t first_pending;
    size_t pending_count;

    /* Whether the last chunk was shorter than requested, as it is if the sender has a lower
     * raft.snapshot_chunk_bytes. The offsets of further chunks are then unpredictable. */
    bool was_chunk_short;
    uint64_t requested_us;

    /* The number of consecutive failures, and the time at which the failed step is retried. */
    uint32_t failure_count;
    uint64_t retry_us;

    /* The chunk to append. If it is empty, the worker only links files from the previous copy. */
    struct nk_buf data;

    /* The size of the file that the chunk belongs to. */
    uint64_t size;
    enum nk_err err;

    /* Set from the release of the replica's tables until they have been deleted. */
    bool deletes_tables;

    /* A new, empty tree that replaces corrupt or released tables. */
    struct lsm_db *db;

    /* The group commit that contains the snapshot's log record, or 0 if it is not staged yet. */
    uint64_t commit;
};

static void submit_stage_job(struct snapshot_fetch *fetch, enum stage stage,
                             void (*run)(struct nk_job *job), void (*done)(struct nk_job *job));

static void directory_of(uint32_t shard, uint64_t number, char out[64])
{
    (void)snprintf(out, 64, DIRECTORY "/%u-%" PRIu64, shard, number);
}

static struct pending_chunk *pending_at(struct snapshot_fetch *fetch, size_t position)
{
    return &fetch->pending[(fetch->first_pending + position) % SNAPSHOT_LINK_DEPTH_MAX];
}

static void cancel_pending_chunks(struct snapshot_fetch *fetch)
{
    while (fetch->pending_count > 0) {
        struct pending_chunk *chunk = pending_at(fetch, --fetch->pending_count);
        snapshot_link_cancel(fetch->link, &chunk->request);
        nk_buf_deinit(&chunk->data);
    }
}

/* ---- The copy budget ---- */

static struct copy_budget *budget_of(const struct snapshot_fetch *fetch)
{
    struct snapshot_installer *installer = fetch->replica->host->snapshot_installer;
    return fetch->snapshot.for_move ? &installer->moves : &installer->repairs;
}

/* Returns whether the replica must wait for another learner before it fetches `snapshot`, which may
 * be NULL. A voter never waits, and a repair does not wait for a move. */
static bool yields_priority(const struct replica *replica, const struct raft_snapshot *snapshot)
{
    const struct fetch_priority *priority = &replica->host->snapshot_installer->priority;
    return snapshot != NULL && host_now_us(replica->host) < priority->until_us &&
           priority->shard != replica->shard_id && (snapshot->for_move || !priority->for_move) &&
           !raft_is_voter(&snapshot->configuration, replica->replica_id);
}

/* Returns whether a new fetch belongs to a learner that is slow to catch up with the writes. Voters
 * and the learner in a group of two are excluded, because the leader does not cancel their copies,
 * so they could keep the priority forever. */
static bool needs_priority(const struct snapshot_fetch *fetch)
{
    const struct raft_configuration *group = &fetch->snapshot.configuration;
    return fetch->has_installed &&
           host_now_us(fetch->replica->host) - fetch->created_us >= PRIORITY_AFTER_US &&
           group->count > 2 && !raft_is_voter(group, fetch->replica->replica_id);
}

static bool budget_admits(const struct replica *replica, const struct raft_snapshot *snapshot)
{
    struct snapshot_installer *installer = replica->host->snapshot_installer;
    return !yields_priority(replica, snapshot) &&
           copy_budget_select(&installer->repairs, &installer->moves, snapshot->for_move,
                              replica->host->config) != NULL;
}

/* ---- Failures and progress ---- */

static void retry_later(struct snapshot_fetch *fetch)
{
    fetch->retry_us = host_now_us(fetch->replica->host) +
                      nk_backoff(RETRY_US_MIN, RETRY_US_MAX, fetch->failure_count++);
}

/* Delays the next request after fetched data has been discarded. */
static void refetch_later(const struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;

    /* The leader derives the grace period from the shard's current size, which may have grown. */
    uint64_t delay_us_max = REFETCH_US_MAX + copy_grace_us(2 * fetch->snapshot.size_bytes);
    replica->installer.retry_us =
        host_now_us(replica->host) +
        nk_backoff(RETRY_US_MIN, delay_us_max, replica->installer.discard_count++);
}

static bool is_stalled(const struct snapshot_fetch *fetch)
{
    const struct replica *replica = fetch->replica;
    if (fetch->stage == STAGE_INSTALL) {
        return host_now_us(replica->host) < fetch->retry_us;
    }
    return fetch->failure_count > 0 ||
           (fetch->pending_count > 0 &&
            host_now_us(replica->host) >=
                nk_max_u64(fetch->requested_us, snapshot_link_active_us(fetch->link)) +
                    SNAPSHOT_PROGRESS_INTERVAL_US);
}

/* Claims or renews the priority. Like the copy budget, it is not held by a stalled fetch. */
static void renew_priority(const struct snapshot_fetch *fetch)
{
    struct host *host = fetch->replica->host;
    if (fetch->claims_priority && fetch->charge != 0 && !is_stalled(fetch) &&
        !yields_priority(fetch->replica, &fetch->snapshot)) {
        host->snapshot_installer->priority = (struct fetch_priority){
            .shard = fetch->replica->shard_id,
            .for_move = fetch->snapshot.for_move,
            .until_us = host_now_us(host) + NEXT_OFFER_US,
        };
    }
}

/* Returns whether the replica is fetching or installing its snapshot without errors, or is waiting
 * for the copy budget. Stalled fetches do not use the budget, so such a wait comes to an end. */
static bool is_making_progress(const struct replica *replica)
{
    const struct host *host = replica->host;
    const struct snapshot_fetch *fetch = replica->installer.fetch;
    if (host_now_us(host) < replica->installer.retry_us || disk_stalled(&host->disk) ||
        replica->snapshot_space.state >= SNAPSHOT_SPACE_UNCONFIRMED) {
        return false;
    }
    bool needs_budget =
        fetch == NULL || fetch->stage == STAGE_RETAIN ||
        (fetch->stage == STAGE_COPY && fetch->charge == 0 && fetch->pending_count == 0);
    return (needs_budget && !budget_admits(replica, replica->last_step.offered_snapshot)) ||
           (fetch != NULL && !is_stalled(fetch));
}

/* The first report is sent only after a full interval, so a process that keeps crashing at the
 * start of a fetch never reports progress. */
static void report_progress(struct replica *replica)
{
    struct host *host = replica->host;
    uint64_t due_us = replica->installer.report_due_us;
    if (replica->last_step.offered_snapshot == NULL || replica->is_leader ||
        host_now_us(host) < due_us) {
        return;
    }
    uint32_t *early_count = &replica->installer.early_report_count;
    if (due_us != 0 && !is_making_progress(replica)) {
        *early_count = EARLY_REPORTS;
        return;
    }
    replica->installer.report_due_us =
        host_now_us(host) + (SNAPSHOT_PROGRESS_INTERVAL_US >> *early_count);
    *early_count -= *early_count > 0;
    if (due_us != 0) {
        Norikv__Internal__V1__SnapshotProgress progress =
            NORIKV__INTERNAL__V1__SNAPSHOT_PROGRESS__INIT;
        progress.shard = replica->shard_id;
        Norikv__Internal__V1__MembershipMessage message =
            NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
        message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_SNAPSHOT_PROGRESS;
        message.snapshot_progress = &progress;
        peers_send_membership(host->peers, replica->leader_store, &message);
    }
}

/* ---- Disk usage ---- */

static void set_usage(struct snapshot_fetch *fetch, uint64_t pinned_bytes,
                      uint64_t unfinished_bytes)
{
    struct snapshot_installer *installer = fetch->replica->host->snapshot_installer;
    installer->pinned_bytes += pinned_bytes - fetch->pinned_bytes;
    installer->unfinished_bytes += unfinished_bytes - fetch->unfinished_bytes;
    fetch->pinned_bytes = pinned_bytes;
    fetch->unfinished_bytes = unfinished_bytes;
}

static uint64_t count_shared_bytes(const struct snapshot_fetch *fetch)
{
    const struct lsm_db *db = fetch->replica->db;
    return fetch->installed_bytes != 0 && db != NULL
               ? nk_min_u64(lsm_ingested_bytes(db), fetch->installed_bytes)
               : 0;
}

/* The tables are counted only in STAGE_RETAIN, because they are not compacted during a fetch. */
static void update_usage(struct snapshot_fetch *fetch)
{
    uint64_t pinned_bytes = fetch->stage == STAGE_RETAIN
                                ? fetch->installed_bytes - count_shared_bytes(fetch)
                                : fetch->pinned_bytes;
    bool is_stopped = fetch->replica->state == REPLICA_REPAIRING;
    set_usage(fetch, pinned_bytes, is_stopped ? fetch->snapshot.size_bytes : 0);
}

/* Records that the copy pins no obsolete table, and shares at most `bytes` with the replica. */
static void set_installed_bytes(struct snapshot_fetch *fetch, uint64_t bytes)
{
    fetch->installed_bytes = bytes;
    set_usage(fetch, 0, fetch->unfinished_bytes);
}

void snapshot_installer_add_usage(const struct host *host, struct disk_usage *usage)
{
    const struct snapshot_installer *installer = host->snapshot_installer;
    usage->obsolete_bytes += installer->pinned_bytes;
    usage->pinned_bytes += installer->pinned_bytes;
    usage->uninspected_bytes += installer->unfinished_bytes;
}

bool snapshot_installer_yield(struct host *host)
{
    if (host->snapshot_installer->pinned_bytes == 0) {
        return false;
    }
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        struct snapshot_fetch *fetch = replica->installer.fetch;
        if (fetch != NULL && fetch->stage == STAGE_RETAIN && fetch->pinned_bytes > 0) {
            fetch->stage = STAGE_REMOVE;
            set_installed_bytes(fetch, 0);
            work_queue_add(replica, WORK_SNAPSHOT);
            return true;
        }
    }
    return false;
}

/* ---- Starting and finishing a transfer ---- */

static struct snapshot_fetch *create_fetch(struct replica *replica)
{
    struct snapshot_fetch *fetch = nk_alloc_zero(1, sizeof *fetch);
    fetch->replica = replica;
    fetch->stage = STAGE_RETAIN;
    fetch->created_us = host_now_us(replica->host);
    fetch->retained_us = fetch->created_us;
    replica->installer.fetch = fetch;
    return fetch;
}

/* Returns whether the checkpoint that the leader offers can be installed without any file. */
static bool can_skip(const struct replica *replica)
{
    return replica->last_step.offered_snapshot->never_written &&
           replica->state == REPLICA_RUNNING && !replica_is_written(replica) &&
           raft_may_install(replica->raft, replica->last_step.offered_snapshot->index);
}

static bool can_start_fetch(const struct replica *replica)
{
    const struct host *host = replica->host;
    if (replica->state == REPLICA_REMOVED) {
        return false;
    }
    /* A corrupt leader must transfer leadership before it can fetch a snapshot. */
    bool leads = replica->is_leader || replica->leader_store == host->identity.store;
    return replica->last_step.offered_snapshot != NULL && !leads && replica->leader_store != 0 &&
           !host->stopping && replica->rebuild.stage != REBUILD_WAITING &&
           (can_skip(replica) || (host_now_us(host) >= replica->installer.retry_us &&
                                  budget_admits(replica, replica->last_step.offered_snapshot)));
}

static void start_snapshot_fetch(struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;
    struct host *host = replica->host;
    char directory[64];
    fetch->stage = STAGE_COPY;
    fetch->snapshot = *replica->last_step.offered_snapshot;
    fetch->claims_priority = needs_priority(fetch);
    fetch->link = snapshot_link_acquire(host->snapshot_installer->links, replica->leader_store);
    fetch->charge = copy_budget_acquire(budget_of(fetch), fetch->snapshot.size_bytes);
    fetch->retry_us = 0;
    fetch->commit = 0;
    directory_of(replica->shard_id, ++fetch->number, directory);
    struct lsm_copy *previous = fetch->copy;
    lsm_copy_new(host->engine, directory, &previous, &fetch->copy);
    nk_log_info(&host->env->log, "shardhost.snapshot", "fetching snapshot for a lagging replica",
                NK_LOG_NUMBER("shard", replica->shard_id),
                NK_LOG_NUMBER("index", fetch->snapshot.index));
}

static void retain_copy(struct snapshot_fetch *fetch)
{
    struct host *host = fetch->replica->host;
    cancel_pending_chunks(fetch);
    snapshot_link_release(&fetch->link, &pending_at(fetch, 0)->request);
    copy_budget_release(budget_of(fetch), &fetch->charge);
    snapshot_space_end(fetch->replica);
    fetch->replica->installer.fetched_bytes = 0;
    fetch->stage = STAGE_RETAIN;
    fetch->retained_us = host_now_us(host);
}

static void hold_compactions(struct replica *replica, bool held)
{
    if (replica->db != NULL) {
        lsm_hold_compactions(replica->db, held);
    }
}

static void free_fetch(struct snapshot_fetch *fetch)
{
    retain_copy(fetch);
    hold_compactions(fetch->replica, false);
    set_usage(fetch, 0, 0);
    fetch->replica->installer.fetch = NULL;
    lsm_copy_free(&fetch->copy);
    nk_buf_deinit(&fetch->data);
    nk_free(fetch);
}

static void remove_copy_run(struct nk_job *job)
{
    const struct snapshot_fetch *fetch = NK_CONTAINER_OF(job, struct snapshot_fetch, job);

    /* Files that cannot be deleted now are deleted at the next start. */
    lsm_copy_remove(fetch->copy);
}

static void remove_copy_done(struct nk_job *job)
{
    struct snapshot_fetch *fetch = NK_CONTAINER_OF(job, struct snapshot_fetch, job);
    job_counter_end(&fetch->replica->host->jobs);
    free_fetch(fetch);
}

/* ---- Copying ---- */

static void append_chunk_run(struct nk_job *job)
{
    struct snapshot_fetch *fetch = NK_CONTAINER_OF(job, struct snapshot_fetch, job);
    fetch->err = NK_OK;
    if (fetch->data.size > 0) {
        fetch->err = lsm_copy_add(fetch->copy, fetch->size, nk_buf_bytes(&fetch->data));
    }
    if (fetch->err == NK_OK && lsm_copy_links(fetch->copy)) {
        fetch->err = lsm_copy_link(fetch->copy);
    }
}

/* Returns whether the first pending chunk starts where the copy ends. It does not if the previous
 * chunk could not be appended, or had another size than was first requested. */
static bool pending_chunks_continue_copy(struct snapshot_fetch *fetch)
{
    uint64_t offset;
    return lsm_copy_file(fetch->copy, &offset) != NULL &&
           offset == pending_at(fetch, 0)->request.offset;
}

static void append_chunk_done(struct nk_job *job)
{
    struct snapshot_fetch *fetch = NK_CONTAINER_OF(job, struct snapshot_fetch, job);
    struct host *host = fetch->replica->host;
    job_counter_end(&host->jobs);
    fetch->replica->installer.fetched_bytes += fetch->err == NK_OK ? fetch->data.size : 0;
    if (fetch->pinned_bytes > 0 && !lsm_copy_has_previous(fetch->copy)) {
        set_installed_bytes(fetch, count_shared_bytes(fetch));
    }
    nk_buf_clear(&fetch->data);
    fetch->stage = STAGE_COPY;
    if (fetch->pending_count > 0 && !pending_chunks_continue_copy(fetch)) {
        cancel_pending_chunks(fetch);
    }
    if (fetch->err == NK_OK) {
        fetch->retry_us = 0;
        fetch->failure_count = 0;
        rebuild_record_progress(fetch->replica);
        return;
    }
    /* The disk is full, file descriptors are exhausted, or the file is corrupt. Retry later. */
    const struct lsm_fault *fault = lsm_copy_fault(fetch->copy);
    retry_later(fetch);
    if (fetch->err == NK_CORRUPT) {
        /* The size of the discarded file is not known, so err on the side of less free space. */
        fetch->replica->installer.fetched_bytes = 0;
        refetch_later(fetch);
    }
    nk_log_warn(&host->env->log, "shardhost.snapshot", "failed to store snapshot chunk",
                NK_LOG_NUMBER("shard", fetch->replica->shard_id),
                NK_LOG_TEXT("error", nk_err_name(fetch->err)), NK_LOG_TEXT("file", fault->file),
                NK_LOG_TEXT("what", fault->what));
}

/* Returns an upper bound for the next chunk. The link reserves that much of its window, so the
 * bound should be tight. The size of the manifest is unknown until its first chunk arrives. */
static uint64_t next_chunk_bytes_max(const struct snapshot_fetch *fetch, uint64_t offset)
{
    uint64_t file_size = lsm_copy_file_size(fetch->copy);
    if (file_size == 0 && offset > 0) {
        file_size = fetch->size;
    }
    return file_size > offset ? file_size - offset : FIRST_MANIFEST_CHUNK_BYTES;
}

static void replace_tables_run(struct nk_job *job)
{
    struct snapshot_fetch *fetch = NK_CONTAINER_OF(job, struct snapshot_fetch, job);
    struct lsm_engine *engine = fetch->replica->host->engine;
    char directory[64];
    replica_directory(fetch->replica->shard_id, directory, sizeof directory);
    fetch->err = lsm_remove(engine, directory);
    if (fetch->err == NK_OK) {
        fetch->err = lsm_open(engine, directory, &fetch->db, NULL);
    }
}

static void replace_tables_done(struct nk_job *job)
{
    struct snapshot_fetch *fetch = NK_CONTAINER_OF(job, struct snapshot_fetch, job);
    job_counter_end(&fetch->replica->host->jobs);

    /* After an error, the job is submitted again. */
    fetch->stage = STAGE_COPY;
    if (fetch->err == NK_OK) {
        fetch->deletes_tables = false;
        fetch->failure_count = 0;
        replica_attach_tables(fetch->replica, fetch->db);
    } else {
        retry_later(fetch);
    }
    disk_check_space(&fetch->replica->host->disk);
}

/* Returns the size of the tables to fetch, or 0 if it is not known yet. If not even the manifest
 * could be stored, the whole snapshot counts, so that the replica's tables can be released. */
static uint64_t count_needed_bytes(const struct snapshot_fetch *fetch)
{
    uint64_t bytes = lsm_copy_missing_bytes(fetch->copy);
    return bytes == 0 && fetch->err == NK_NO_SPACE &&
                   disk_state(&fetch->replica->host->disk) >= DISK_CRITICAL
               ? fetch->snapshot.size_bytes
               : bytes;
}

/* Returns whether the fetch has the space for its next file. Otherwise, advances the search for
 * space. */
static bool acquire_space(struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;
    if (!fetch->deletes_tables) {
        uint64_t bytes = replica->snapshot_space.state != SNAPSHOT_SPACE_RESERVED
                             ? count_needed_bytes(fetch)
                             : 0;
        enum snapshot_space_action action =
            bytes > 0 ? snapshot_space_acquire(replica, &fetch->snapshot, bytes)
                      : SNAPSHOT_SPACE_FETCH;
        if (action != SNAPSHOT_SPACE_DELETE_TABLES) {
            return action == SNAPSHOT_SPACE_FETCH;
        }
        fetch->deletes_tables = true;
        set_installed_bytes(fetch, 0);
    }
    submit_stage_job(fetch, STAGE_REPLACE, replace_tables_run, replace_tables_done);
    return false;
}

/* Starts appending the first pending chunk if it has arrived. */
static void append_pending_chunk(struct snapshot_fetch *fetch)
{
    struct pending_chunk *chunk = pending_at(fetch, 0);
    if (fetch->stage != STAGE_COPY || chunk->data.size == 0) {
        return;
    }
    nk_buf_deinit(&fetch->data);
    fetch->data = chunk->data;
    fetch->size = chunk->file_size;
    chunk->data = (struct nk_buf){0};
    fetch->first_pending++;
    fetch->pending_count--;
    submit_stage_job(fetch, STAGE_APPEND, append_chunk_run, append_chunk_done);
    if (fetch->stage != STAGE_APPEND) {
        cancel_pending_chunks(fetch);
        retry_later(fetch);
    }
}

/* Returns the offset that follows the pending chunks. The last one must have been sent. */
static uint64_t pending_end_offset(struct snapshot_fetch *fetch)
{
    const struct chunk_request *last = &pending_at(fetch, fetch->pending_count - 1)->request;
    return last->offset + last->chunk_bytes;
}

static bool needs_request(struct snapshot_fetch *fetch)
{
    return fetch->pending_count == 0 ||
           (!fetch->was_chunk_short &&
            snapshot_link_admits_read_ahead(fetch->link, fetch->pending_count) &&
            pending_end_offset(fetch) < lsm_copy_file_size(fetch->copy));
}

static void submit_chunk_request(struct snapshot_fetch *fetch, const char *file, uint64_t offset)
{
    if (fetch->pending_count == 0) {
        fetch->requested_us = host_now_us(fetch->replica->host);
    }
    struct pending_chunk *chunk = pending_at(fetch, fetch->pending_count++);
    (void)snprintf(chunk->file, sizeof chunk->file, "%s", file);
    chunk->request = (struct chunk_request){
        .shard = fetch->replica->shard_id,
        .checkpoint = fetch->snapshot.id,
        .file = chunk->file,
        .offset = offset,
        .max_bytes = next_chunk_bytes_max(fetch, offset),
        .failed_verification = fetch->err == NK_CORRUPT && fetch->pending_count == 1,
    };
    snapshot_link_submit(fetch->link, &chunk->request);
}

static void request_next_chunk(struct snapshot_fetch *fetch)
{
    uint64_t offset;
    const char *file;
    struct host *host = fetch->replica->host;
    struct copy_budget *budget = budget_of(fetch);
    if (is_stalled(fetch)) {
        copy_budget_release(budget, &fetch->charge);
    }
    append_pending_chunk(fetch);
    if (fetch->stage != STAGE_COPY || !needs_request(fetch) ||
        host_now_us(host) < nk_max_u64(fetch->retry_us, fetch->replica->installer.retry_us) ||
        (fetch->charge == 0 && !budget_admits(fetch->replica, &fetch->snapshot))) {
        return;
    }
    if (!acquire_space(fetch)) {
        copy_budget_release(budget, &fetch->charge);
        return;
    }
    if (fetch->charge == 0) {
        fetch->charge = copy_budget_acquire(budget, fetch->snapshot.size_bytes);
    }
    if (lsm_copy_links(fetch->copy)) {
        submit_stage_job(fetch, STAGE_APPEND, append_chunk_run, append_chunk_done);
    } else if ((file = lsm_copy_file(fetch->copy, &offset)) != NULL) {
        submit_chunk_request(fetch, file,
                             fetch->pending_count > 0 ? pending_end_offset(fetch) : offset);
    } else {
        fetch->stage = STAGE_LOG;
    }
}

static void receive_chunk(struct snapshot_fetch *fetch,
                          const Norikv__Internal__V1__CheckpointChunk *chunk)
{
    struct host *host = fetch->replica->host;
    nk_counter_add(&host->metrics.snapshot_received_bytes, chunk->data.len);
    size_t position = 0;
    while (position + 1 < fetch->pending_count &&
           pending_at(fetch, position)->request.offset != chunk->offset) {
        position++;
    }
    struct pending_chunk *pending = pending_at(fetch, position);
    if (fetch->link == NULL || !snapshot_link_receive(fetch->link, &pending->request, chunk)) {
        return;
    }
    if (chunk->err == NK_OK && chunk->data.len > 0) {
        fetch->was_chunk_short = chunk->data.len < pending->request.chunk_bytes;
        pending->file_size = chunk->size;
        nk_buf_append(&pending->data, nk_bytes_of(chunk->data.data, chunk->data.len));
        append_pending_chunk(fetch);
    } else {
        /* The retries continue until Raft requests a different snapshot. */
        cancel_pending_chunks(fetch);
        retry_later(fetch);
    }
}

void snapshot_installer_receive(struct host *host, struct nk_bytes content)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__CheckpointChunk *chunk =
        (const Norikv__Internal__V1__CheckpointChunk *)nk_unpack(
            &norikv__internal__v1__checkpoint_chunk__descriptor, content, &arena);
    const struct replica *replica =
        chunk != NULL && chunk->shard < host->shard_count ? host->by_shard[chunk->shard] : NULL;
    if (replica != NULL && replica->installer.fetch != NULL) {
        receive_chunk(replica->installer.fetch, chunk);
    }
    nk_arena_deinit(&arena);
}

/* ---- Installing ---- */

static bool still_needed(const struct snapshot_fetch *fetch)
{
    const struct raft_snapshot *snapshot = fetch->replica->last_step.offered_snapshot;
    return fetch->replica->state != REPLICA_REMOVED && snapshot != NULL &&
           snapshot->id == fetch->snapshot.id &&
           raft_may_install(fetch->replica->raft, fetch->snapshot.index);
}

static void log_snapshot_position(struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;
    struct nk_buf configuration = {0};
    raft_configuration_encode(&fetch->snapshot.configuration, &configuration);
    struct raftlog_record state = {
        .kind = RAFTLOG_STATE,
        .shard = replica->shard_id,
        .term = replica->log.term_staged,
        .index = replica->log.vote_staged,
        .state.base = {fetch->snapshot.index, fetch->snapshot.term},
        .state.base_configuration = nk_buf_bytes(&configuration),
    };
    raftlog_stage(replica->host->log, &state);
    nk_buf_deinit(&configuration);
    fetch->commit = group_commit_next(replica->host->group_commit);
}

static void advance_install(struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;

    /* The replica has no tree if its tables were corrupt at startup. */
    if (replica->db == NULL) {
        if (host_now_us(replica->host) >= fetch->retry_us) {
            submit_stage_job(fetch, STAGE_REPLACE, replace_tables_run, replace_tables_done);
        }
    } else if (fetch->commit == 0) {
        if (set_aside_advance(replica)) {
            log_snapshot_position(fetch);
        }
    } else if (group_commit_written(replica->host->group_commit, fetch->commit) &&
               !replica->apply.fetching) {
        char directory[64];
        directory_of(replica->shard_id, fetch->number, directory);
        replica->installer.installing = true;
        replica->installer.fetched_bytes = 0;
        work_queue_remove(replica, WORK_APPLY);

        /* Background work is paused if the replica is corrupt. */
        lsm_resume_work(replica->db);
        lsm_ingest(replica->db, directory);
        fetch->stage = STAGE_INSTALL;
    }
}

static void notify_installed(struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_INSTALLED,
                               .u.snapshot = &fetch->snapshot};
    if (!raft_may_install(replica->raft, fetch->snapshot.index)) {
        /* The replica was elected in the meantime and must step down. */
        struct raft_event resign = {.type = RAFT_EVENT_RESIGN};
        (void)replica_step(replica, &resign, NULL);
    }
    (void)replica_step(replica, &event, NULL);
    replica->installer.discard_count = 0;
    fetch->has_installed = true;
    nk_counter_add(&replica->host->metrics.installed_checkpoints, 1);
}

static void finish_install(struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;
    struct host *host = replica->host;
    if (lsm_ingesting(replica->db)) {
        if (lsm_work_is_paused(replica->db)) {
            /* The engine retries every second, and a retry is not progress until it succeeds. */
            fetch->retry_us = host_now_us(host) + SNAPSHOT_PROGRESS_INTERVAL_US;
            copy_budget_release(budget_of(fetch), &fetch->charge);
        }
        return;
    }
    replica->installer.installing = false;
    retain_copy(fetch);
    set_installed_bytes(fetch, 0);
    if (replica->state == REPLICA_REMOVED) {
        return;
    }
    if (lsm_durable(replica->db).index != fetch->snapshot.index) {
        nk_log_warn(&host->env->log, "shardhost.snapshot", "failed to install snapshot",
                    NK_LOG_NUMBER("shard", replica->shard_id));

        /* Discard the copy, because its files may have caused the failure. */
        fetch->stage = STAGE_REMOVE;
        refetch_later(fetch);
        if (replica->state == REPLICA_REPAIRING) {
            /* Request the repair again, because a flush may have completed after the corruption was
             * detected. */
            replica_request_repair(replica);
        }

        /* Resume applying entries. Raft still requests a snapshot. */
        replica_tick(replica);
        return;
    }
    if (replica_reopen(replica, fetch->snapshot.index) != NK_OK) {
        return;
    }
    set_installed_bytes(fetch, lsm_ingested_bytes(replica->db));
    fetch->installed_index = fetch->snapshot.index;
    verification_forget(replica);
    kv_set_independent(replica->kv, false);
    notify_installed(fetch);
    verification_review(replica);
    nk_log_info(&host->env->log, "shardhost.snapshot", "snapshot installed",
                NK_LOG_NUMBER("shard", replica->shard_id),
                NK_LOG_NUMBER("index", fetch->snapshot.index));
}

/* Starts installing the checkpoint of a shard that has never been written to. Such a checkpoint has
 * no files, so it is installed by writing two log records. The first record stores the checkpoint's
 * configuration, and the second stores the applied position that the tables would normally contain.
 * If only the first record survives a crash, the checkpoint is not installed and the replica is
 * unchanged. */
static void start_skip(struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;
    struct raftlog *log = replica->host->log;
    fetch->stage = STAGE_SKIP;
    fetch->snapshot = *replica->last_step.offered_snapshot;
    replica->installer.installing = true;
    work_queue_remove(replica, WORK_APPLY);
    log_snapshot_position(fetch);
    raftlog_release_never_written(log, replica->shard_id, fetch->snapshot.index,
                                  fetch->snapshot.term);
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
static void finish_skip(struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;
    if (!group_commit_written(replica->host->group_commit, fetch->commit)) {
        return;
    }
    replica->installer.installing = false;
    retain_copy(fetch);
    if (replica->state != REPLICA_RUNNING) {
        return;
    }
    kv_skip_to(replica->kv, (struct lsm_sequence){fetch->snapshot.term, fetch->snapshot.index});
    replica_fail_requests_in_snapshot(replica, fetch->snapshot.index);
    notify_installed(fetch);
}

/* ---- Stage transitions ---- */

/* Submits a job and enters `stage`. If the workers are busy, the stage is unchanged and the step is
 * retried later. */
static void submit_stage_job(struct snapshot_fetch *fetch, enum stage stage,
                             void (*run)(struct nk_job *job), void (*done)(struct nk_job *job))
{
    struct host *host = fetch->replica->host;
    fetch->job.run = run;
    fetch->job.done = done;
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &fetch->job) == NK_OK) {
        job_counter_begin(&host->jobs);
        fetch->stage = stage;
    } else {
        fetch->job.run = NULL;
        nk_buf_clear(&fetch->data);
    }
}

/* Returns whether another snapshot is likely to replace the installed tables. Compacting them would
 * then free nothing, because the next copy links to most of them. */
static bool awaits_next_snapshot(const struct snapshot_fetch *fetch)
{
    const struct replica *replica = fetch->replica;
    if (fetch->installed_bytes == 0 || fetch->stage == STAGE_REMOVE ||
        replica->state != REPLICA_RUNNING) {
        return false;
    }
    return fetch->stage != STAGE_RETAIN ||
           (replica_applied(replica).index == fetch->installed_index &&
            host_now_us(replica->host) - fetch->retained_us < NEXT_OFFER_US);
}

static bool should_retain(const struct snapshot_fetch *fetch)
{
    const struct replica *replica = fetch->replica;
    return host_now_us(replica->host) - fetch->retained_us < RETAIN_US &&
           !replica->host->disk.full && replica->state != REPLICA_REMOVED;
}

static void run_stage(struct snapshot_fetch *fetch)
{
    struct replica *replica = fetch->replica;
    const struct host *host = replica->host;
    if ((fetch->stage == STAGE_COPY || fetch->stage == STAGE_LOG) && !still_needed(fetch)) {
        retain_copy(fetch);
    }
    if (fetch->stage == STAGE_RETAIN && replica->rebuild.discards_copy) {
        replica->rebuild.discards_copy = false;
        fetch->stage = fetch->copy != NULL ? STAGE_REMOVE : STAGE_RETAIN;
    }
    switch (fetch->stage) {
    case STAGE_RETAIN:
        if (yields_priority(replica, replica->last_step.offered_snapshot)) {
            /* Keep the files that the next snapshot can reuse, however long the wait is. */
            fetch->retained_us = host_now_us(host);
        }
        if (can_start_fetch(replica)) {
            (can_skip(replica) ? start_skip : start_snapshot_fetch)(fetch);
        } else if (!should_retain(fetch)) {
            fetch->stage = STAGE_REMOVE;
        }
        break;
    case STAGE_COPY:
        request_next_chunk(fetch);
        break;
    case STAGE_LOG:
        advance_install(fetch);
        break;
    case STAGE_INSTALL:
        finish_install(fetch);
        break;
    case STAGE_SKIP:
        finish_skip(fetch);
        break;
    case STAGE_REMOVE:
        if (fetch->job.run != remove_copy_run) {
            submit_stage_job(fetch, STAGE_REMOVE, remove_copy_run, remove_copy_done);
        }
        break;
    case STAGE_APPEND:
    case STAGE_REPLACE:
        break;
    }
}

void snapshot_installer_run(struct replica *replica)
{
    struct snapshot_fetch *fetch = replica->installer.fetch;
    report_progress(replica);
    if (fetch == NULL) {
        if (!can_start_fetch(replica)) {
            return;
        }
        fetch = create_fetch(replica);
    }
    enum stage before = fetch->stage;
    run_stage(fetch);
    /* Start these stages immediately, because no event would trigger them later. */
    if (fetch->stage != before &&
        (fetch->stage == STAGE_COPY || fetch->stage == STAGE_LOG || fetch->stage == STAGE_REMOVE)) {
        run_stage(fetch);
    }
    bool held = awaits_next_snapshot(fetch);
    hold_compactions(replica, held);
    if (held) {
        /* The periodic review ends the hold if no snapshot is offered. */
        work_queues_request_housekeeping(replica->host);
    }
    update_usage(fetch);
    renew_priority(fetch);
    if (fetch->stage == STAGE_RETAIN && fetch->copy == NULL) {
        free_fetch(fetch);
    }
}

bool snapshot_installer_is_busy(const struct replica *replica)
{
    return replica->installer.fetch != NULL &&
           (replica->installer.fetch->stage != STAGE_RETAIN || replica->state == REPLICA_REMOVED);
}

void snapshot_installer_review_copy(struct replica *replica)
{
    if (replica->installer.fetch != NULL) {
        work_queue_add(replica, WORK_SNAPSHOT);
    }
}

/* ---- Startup and shutdown ---- */

/* The directory of a copy that a previous process left behind. */
struct leftover {
    uint32_t shard;
    uint64_t number;
};

struct leftovers {
    struct leftover *list;
    size_t count;
    size_t capacity;
};

static void collect_copy_directory(void *visitor, const char *name)
{
    struct leftovers *leftovers = visitor;
    const char *dash = strchr(name, '-');
    uint64_t shard;
    uint64_t number;
    if (dash != NULL && nk_text_parse_u64(nk_bytes_of(name, (size_t)(dash - name)), &shard) &&
        shard <= UINT32_MAX && nk_text_parse_u64(nk_bytes_of_string(dash + 1), &number)) {
        leftovers->list = nk_grow(leftovers->list, leftovers->count, &leftovers->capacity,
                                  sizeof *leftovers->list);
        leftovers->list[leftovers->count++] = (struct leftover){(uint32_t)shard, number};
    }
}

static int newest_first(const void *a, const void *b)
{
    const struct leftover *leftover = a;
    const struct leftover *other = b;
    return (leftover->number < other->number) - (leftover->number > other->number);
}

/* Adopts a copy left by a previous process, or deletes it. Only the newest copy with a manifest is
 * needed, because it contains all files of the earlier copies (lsm/copy.c). */
static void adopt_copy(struct host *host, const struct leftover *leftover)
{
    char directory[64];
    directory_of(leftover->shard, leftover->number, directory);
    struct replica *replica =
        leftover->shard < host->shard_count ? host->by_shard[leftover->shard] : NULL;
    struct lsm_copy *copy = NULL;
    if (replica == NULL || replica->raft == NULL || replica->installer.fetch != NULL ||
        lsm_copy_open(host->engine, directory, &copy) != NK_OK) {
        /* If the deletion fails, it is retried at the next start. */
        (void)lsm_remove(host->engine, directory);
        return;
    }
    struct snapshot_fetch *fetch = create_fetch(replica);
    fetch->copy = copy;
    fetch->number = leftover->number;
    work_queue_add(replica, WORK_SNAPSHOT);
}

void snapshot_installer_recover(struct host *host)
{
    struct leftovers leftovers = {0};
    if (nk_fs_list(&host->env->fs, DIRECTORY, collect_copy_directory, &leftovers) == NK_OK &&
        leftovers.count > 0) {
        qsort(leftovers.list, leftovers.count, sizeof *leftovers.list, newest_first);
        for (size_t i = 0; i < leftovers.count; i++) {
            adopt_copy(host, &leftovers.list[i]);
        }
    }
    nk_free(leftovers.list);
}

void snapshot_installer_close_replica(struct replica *replica)
{
    if (replica->installer.fetch != NULL) {
        /* The reservation ends with the replica, and no job may start while the host closes. */
        work_queue_remove(replica, WORK_RESERVATION);
        free_fetch(replica->installer.fetch);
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
