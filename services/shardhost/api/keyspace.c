/* A write is passed on to write.c. A read follows the rules of read.h, and is first attempted on
 * the event loop. Otherwise, it runs on a read worker, one slice at a time.
 *
 * A poll that finds no events is held in replica->requests.awaiting_events, and is
 * served again when its keyspace may have changed, or when it has waited long enough.
 *
 * The leader proposes the steps of a large deletion itself, so that the deletion is completed
 * whatever happens to its client. */

#include "services/shardhost/api/keyspace.h"

#include "common/base/alloc.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "services/shardhost/api/keyspace_export.h"
#include "services/shardhost/api/leases.h"
#include "services/shardhost/api/ownership.h"
#include "services/shardhost/api/read.h"
#include "services/shardhost/api/write.h"
#include "services/shardhost/maintenance/lease_table.h"
#include "services/shardhost/maintenance/tenant_space.h"
#include "services/shardhost/replica/scheduler.h"
#include "services/shardhost/replica/table_read.h"

struct keyspace_api {
    /* No held poll has to be resumed before this monotonic time. */
    uint64_t resume_us;
};

static const char too_many_reads_text[] = "OVERLOADED: too many pending disk reads";

/* Returns false after rejecting a request that this shard must not serve. */
static bool admit_request(const struct request *request)
{
    struct host *host = request->replica->host;
    if (request->replica->shard_id == host->total_shards) {
        read_reject(request, NK_INVALID, "the system shard has no keyspaces");
        return false;
    }
    return true;
}

/* ---- Writes ---- */

/* Removes the values of the request's puts. Returns whether it has any put or grants a lease. */
static bool remove_values(write_message *request)
{
    if (request->command_case != NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_TXN) {
        return request->command_case == NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_GRANT_LEASE;
    }
    bool has_put = false;
    for (size_t i = 0; i < request->txn->n_ops; i++) {
        Norikv__Internal__V1__KeyspaceOp *op = request->txn->ops[i];
        if (op->op_case == NORIKV__INTERNAL__V1__KEYSPACE_OP__OP_PUT) {
            op->put->value.len = 0;
            has_put = true;
        }
    }
    return has_put;
}

/* Serves a write while the disks or the quota allow no puts, for the reason `err`. A transaction is
 * proposed with a flag that makes its puts fail, because only applying it shows whether it selects
 * a put. The values are removed, because they would only take up space in the log. */
static void serve_without_puts(const struct request *write, enum nk_err err, const char *message)
{
    struct nk_arena *arena = &write->replica->host->decode;
    nk_arena_reset(arena);
    write_message *request = (write_message *)nk_unpack(
        &norikv__internal__v1__keyspace_write__descriptor, write->bytes, arena);
    bool is_chunk = request != NULL &&
                    request->command_case == NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_CHUNK;
    if (request == NULL || !(is_chunk || remove_values(request))) {
        write_serve(write);
    } else if (err == NK_BUSY) {
        write_await_space(write);
    } else if (is_chunk || err != NK_NO_SPACE) {
        read_reject(write, err, message);
    } else {
        struct nk_buf packed = {0};
        request->disk_full = true;
        nk_pack(&request->base, &packed);
        struct request reduced = *write;
        reduced.bytes = nk_buf_bytes(&packed);
        write_serve(&reduced);
        nk_buf_deinit(&packed);
    }
}

/* Returns whether the puts of a transaction are known to fail. A new leader does not know that
 * until it has applied the entries of earlier terms, which may have deleted the keyspace. */
static bool is_above_quota(const struct request *write)
{
    struct replica *replica = write->replica;
    return replica_applied(replica).term == replica->term &&
           kv_txn_exceeds_quota(replica->kv, &write->outline);
}

static void serve_admitted_write(const struct request *write)
{
    const char *message = NULL;
    enum nk_err err = is_above_quota(write) ? NK_NO_SPACE : tenant_space_check_put(write, &message);
    if (err == NK_OK) {
        write_serve(write);
    } else {
        serve_without_puts(write, err, message);
    }
}

void keyspace_api_serve_write(const struct request *write)
{
    struct nk_buf limited = {0};
    if (admit_request(write) && !leases_intercept_write(write) &&
        tenant_space_admit_deletions(write, &limited)) {
        struct request admitted = *write;
        admitted.bytes = limited.size > 0 ? nk_buf_bytes(&limited) : write->bytes;
        serve_admitted_write(&admitted);
    }
    nk_buf_deinit(&limited);
}

/* ---- Deletions ---- */

static bool may_propose_steps(const struct replica *replica)
{
    return replica->state == REPLICA_RUNNING && replica->is_leader &&
           replica_check_open(replica, NULL) == NK_OK;
}

/* Returns the space that the deletions on this host have requested, but not yet reserved. */
static uint64_t measured_bytes_of(const struct host *host)
{
    uint64_t bytes = 0;
    WORK_QUEUE_FOR_EACH (replica, host, WORK_DELETIONS) {
        bytes += replica->state == REPLICA_RUNNING ? kv_measured_bytes(replica->kv) : 0;
    }
    return bytes;
}

/* Proposes the next step of a keyspace's deletion if it is admitted. A step that follows the last
 * one has no effect. */
static bool propose_deletion_step(struct replica *replica, const struct lease_keyspace *keyspace)
{
    write_message step = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    step.command_case = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_CONTINUE_DELETION;
    Norikv__Internal__V1__KeyspaceDeletionStep admission =
        NORIKV__INTERNAL__V1__KEYSPACE_DELETION_STEP__INIT;
    step.continue_deletion = &admission;
    admission.space_bytes = tenant_space_deletion_bytes(replica, keyspace);
    if (keyspace->state.deletion_phase == KEYSPACE_MEASURED) {
        /* Of two concurrent deletions, at least the later one takes the other into account. */
        admission.is_admitted = measured_bytes_of(replica->host) <= admission.space_bytes;
        admission.space_bytes = admission.is_admitted ? admission.space_bytes : 0;
    }
    step.deletion_bytes_max = tenant_space_deletion_limit_bytes(
        replica, nk_bytes_of(keyspace->state.name, keyspace->state.name_size));
    step.step_keys = replica->host->config->limits.step_keys;
    bool is_proposed = write_propose_step(replica, &keyspace->state, &step,
                                          NK_KEYSPACE_READ_KEYS_MAX, &(raft_index){0});
    nk_counter_add(&replica->host->metrics.deletion_steps, is_proposed);
    return is_proposed;
}

/* A step waits in no lane, so it is attempted before the waiting writes use up the capacity. */
bool keyspace_api_propose_steps(struct host *host)
{
    bool has_proposed = false;
    WORK_QUEUE_FOR_EACH (replica, host, WORK_DELETIONS) {
        work_queue_set(replica, WORK_DELETIONS, replica->state == REPLICA_RUNNING);
        const struct lease_keyspace *keyspace;
        for (size_t at = 0;
             may_propose_steps(replica) && (keyspace = lease_table_next(replica, &at)) != NULL;) {
            if (keyspace->state.deletion_phase != KEYSPACE_NOT_DELETING) {
                has_proposed |= propose_deletion_step(replica, keyspace);
            }
        }
    }
    return has_proposed;
}

/* ---- Polls ---- */

/* Holds a poll that has found no events in the snapshot at `index`. Returns false if the poll must
 * receive its response now. */
static bool hold_poll(const struct request *poll, struct kv_query *query, raft_index index)
{
    struct replica *replica = poll->replica;
    struct host *host = replica->host;
    const Norikv__Internal__V1__KeyspaceResponse *response = kv_query_response(query);
    if (response->events == NULL) {
        return false;
    }
    NK_ASSERT(kv_query_request(query)->query_case ==
              NORIKV__INTERNAL__V1__KEYSPACE_READ__QUERY_EVENTS);

    /* A quarter of the timeout is left for the response. */
    const Norikv__Internal__V1__KeyspaceEventsQuery *events = kv_query_request(query)->events;
    uint64_t resume_us =
        poll->received_us + nk_min_u64((uint64_t)events->wait_ms * NK_US_PER_MS,
                                       (poll->deadline_us - poll->received_us) / 4 * 3);
    if (events->start->revision <= response->revision || resume_us <= host_now_us(host) ||
        kv_keyspace_change_index(replica->kv) > index || !replica->is_leader || host->stopping) {
        return false;
    }
    replica_await_events(
        poll, kv_keyspace_bit(nk_bytes_of_binary(kv_query_request(query)->keyspace)), resume_us);
    host->keyspace_api->resume_us = nk_min_u64(host->keyspace_api->resume_us, resume_us);
    return true;
}

/* The polls are marked before any is resumed, because a poll that is held again joins the end of
 * the list. */
void keyspace_api_observe(struct replica *replica)
{
    work_queue_set(replica, WORK_DELETIONS, kv_deletion_count(replica->kv) > 0);
    uint64_t changed = kv_take_changed_keyspaces(replica->kv);
    if (changed == 0) {
        return;
    }
    struct nk_list *polls = &replica->requests.awaiting_events;
    NK_LIST_FOR_EACH (struct pending, poll, polls, link) {
        poll->keyspace_bit &= ~changed;
    }
    NK_LIST_FOR_EACH_SAFE (struct pending, poll, polls, link) {
        if (poll->keyspace_bit == 0) {
            replica_resume_read(replica, poll);
        }
    }
}

uint64_t keyspace_api_tick(struct host *host)
{
    struct keyspace_api *api = host->keyspace_api;
    if (host->tick_us < api->resume_us && !host->stopping) {
        return UINT64_MAX;
    }
    api->resume_us = UINT64_MAX;
    WORK_QUEUE_FOR_EACH (replica, host, WORK_POLLS) {
        NK_LIST_FOR_EACH_SAFE (struct pending, poll, &replica->requests.awaiting_events, link) {
            if (poll->resume_us <= host->tick_us || host->stopping) {
                replica_resume_read(replica, poll);
            } else {
                api->resume_us = nk_min_u64(api->resume_us, poll->resume_us);
            }
        }
        work_queue_set(replica, WORK_POLLS, !nk_list_empty(&replica->requests.awaiting_events));
    }
    return UINT64_MAX;
}

uint64_t keyspace_api_next_us(const struct host *host)
{
    uint64_t resume_us = host->keyspace_api->resume_us;
    WORK_QUEUE_FOR_EACH (replica, host, WORK_DELETIONS) {
        if (may_propose_steps(replica)) {
            return nk_min_u64(resume_us, write_next_step_us(host));
        }
    }
    return resume_us;
}

/* ---- Reads ---- */

/* Serves a read again once an entry after `index` has been applied. */
static void repeat_read(const struct request *read, raft_index index)
{
    struct replica *replica = read->replica;
    struct request again = *read;
    again.awaited_resources = 0;
    if (!replica->is_leader) {
        replies_not_leader(replica->host->replies, read->caller, replica_leader_node(replica));
    } else if (replica_applied(replica).index > index) {
        replica_resume_read(replica, pending_new(&replica->host->pending, &again));
    } else {
        replica_await_applied(&again, index + 1);
    }
}

/* Completes a read whose query has ended with `err` on the snapshot at `index`. */
static void complete_query(const struct request *read, struct kv_query *query, raft_index index,
                           enum nk_err err)
{
    NK_ASSERT(err != NK_WOULD_BLOCK);
    if (err != NK_OK) {
        read_fail(read, err);
    } else if (kv_query_response(query)->error ==
               NORIKV__INTERNAL__V1__KEYSPACE_ERROR__KEYSPACE_ERROR_DELETING) {
        repeat_read(read, index);
    } else if (!hold_poll(read, query, index)) {
        kv_query_remember_count(query, read->replica->kv,
                                read->replica->host->config->limits.step_keys);
        leases_respond_to_query(read, query);
    }
}

/* Lookups hold no slot, so their completed responses must not exceed the caller's limit. */
static void query_slice_run(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    read->err = kv_query_run(read->query, &read->reader, LSM_DISK);
    if (read->err == NK_OK && read->response_bytes_max != 0 && kv_query_is_lookup(read->query)) {
        size_t bytes = protobuf_c_message_get_packed_size(&kv_query_response(read->query)->base);
        if (bytes > read->response_bytes_max) {
            read->discarded_bytes = bytes;
            kv_query_close(&read->query);
        }
    }
}

/* A query that has been canceled or has expired gets no further slice. Neither does a query whose
 * shard has been closed for a restore, which may have deleted its records. */
static void query_slice_done(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    struct host *host = read->replica->host;
    const char *message = too_many_reads_text;
    enum nk_err err = NK_OK;
    if (read->err == NK_WOULD_BLOCK && read->pending != NULL) {
        err = replica_check_open(read->replica, &message);
        if (err == NK_OK && (err = table_read_continue(read)) == NK_OK) {
            return;
        }
    }
    const struct request *request = table_read_request(read);
    if (request != NULL && err == NK_WOULD_BLOCK) {
        scheduler_enqueue(request, SCHEDULER_SLOT);
    } else if (request != NULL && err != NK_OK) {
        read_reject(request, err, message);
    } else if (request != NULL && read->discarded_bytes > 0) {
        replies_withhold(host->replies, request->caller, read->discarded_bytes);
    } else if (request != NULL) {
        complete_query(request, read->query, lsm_snapshot_index(read->reader.snapshot), read->err);
    }
    table_read_end(read);
}

/* Sets *query to NULL if a worker takes it over. */
static void run_query(const struct request *read, struct kv_query **query)
{
    kv_query_recall_count(*query, read->replica->kv);

    const read_message *request = kv_query_request(*query);
    Norikv__V1__ExportCursor *cursor = keyspace_export_cursor_of(request);
    struct lsm_snapshot *retained = NULL;
    if (cursor != NULL) {
        retained = keyspace_export_acquire(read, nk_bytes_of_binary(request->keyspace), cursor);
        if (retained == NULL) {
            return;
        }
    }

    /* A query that has waited for a slot has already failed on the event loop. */
    if (retained == NULL && !request_has_awaited(read, SCHEDULER_SLOT)) {
        struct kv_reader reader;
        kv_reader_acquire(read->replica->kv, &reader);
        raft_index index = lsm_snapshot_index(reader.snapshot);
        enum nk_err err = kv_query_run(*query, &reader, LSM_MEMORY);
        kv_reader_release(&reader);
        if (err != NK_WOULD_BLOCK) {
            complete_query(read, *query, index, err);
            return;
        }
    }
    if (table_read_begin_query(read, query, retained, query_slice_run, query_slice_done) != NK_OK) {
        read_reject(read, NK_BUSY, too_many_reads_text);
    }
    lsm_snapshot_release(&retained);
}

/* Returns whether a read continues from a position that this leader has applied, as the later pages
 * of a range and the polls for events do. Such a read needs no quorum, because committed history
 * is the same on a leader that has been replaced. A later page of an export needs no leader. */
static bool continues_applied_history(const struct replica *replica, const read_message *request)
{
    const Norikv__V1__ExportCursor *cursor = keyspace_export_cursor_of(request);
    if (cursor != NULL) {
        return cursor->snapshot_id != 0;
    }
    const Norikv__Internal__V1__KeyspacePosition *position = NULL;
    if (request->query_case == NORIKV__INTERNAL__V1__KEYSPACE_READ__QUERY_EVENTS) {
        position = request->events->start;
    } else if (request->query_case == NORIKV__INTERNAL__V1__KEYSPACE_READ__QUERY_TXN &&
               request->txn->n_ops == 1) {
        position = request->txn->ops[0]->position;
    }
    const struct lease_keyspace *keyspace;
    return position != NULL && replica->is_leader &&
           lease_table_find(replica, nk_bytes_of_binary(request->keyspace), &keyspace) == NK_OK &&
           position->revision <= keyspace->state.revision + (position->event == 0);
}

void keyspace_api_serve_read(const struct request *read)
{
    struct kv_query *query;
    if (kv_query_open(read->bytes, &query) != NK_OK) {
        read_reject(read, NK_INVALID, "malformed KeyspaceRead");
        return;
    }
    const read_message *request = kv_query_request(query);
    bool is_listing =
        request->query_case == NORIKV__INTERNAL__V1__KEYSPACE_READ__QUERY_LIST_KEYSPACES;
    if (admit_request(read) &&
        (is_listing || ownership_require_key(read, nk_bytes_of_binary(request->keyspace))) &&
        (continues_applied_history(read->replica, request) ||
         read_ensure_consistent(read, NK_CONSISTENCY_LEASE)) &&
        read_ensure_open(read)) {
        run_query(read, &query);
    }
    kv_query_close(&query);
}

void keyspace_api_open(struct host *host)
{
    host->keyspace_api = nk_alloc_zero(1, sizeof *host->keyspace_api);
    host->keyspace_api->resume_us = UINT64_MAX;
}

void keyspace_api_close(struct host *host)
{
    nk_free(host->keyspace_api);
    host->keyspace_api = NULL;
}
