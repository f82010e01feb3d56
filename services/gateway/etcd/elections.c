/* Each call is a client of calls.c and watches.c. It performs a sequence of *steps*, each of which
 * is an ordinary etcd request with the caller's credentials.
 *
 * The *queue* of NAME consists of the keys NAME/LEASE in the order of their creation, and its first
 * key is the leader. A *candidate* is a Lock or Campaign call, and its *entry* is its key.
 *
 * An attempt whose response was lost may still arrive, even after the lock has been released. Every
 * put of an entry therefore has a fence, which rejects the put if the entry has been written or
 * deleted since it was read. So does the deletion by Unlock or Resign. A candidate that deletes its
 * own entry compares the mod_revision instead. */

#include "services/gateway/etcd/elections.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/service/copy_string.h"
#include "proto/etcd/v3/election.pb-c.h"
#include "proto/etcd/v3/lock.pb-c.h"
#include "services/gateway/request/status.h"

/* The TTL of the lease that etcd grants to a request that names none. */
#define DEFAULT_TTL_S  60

/* The most copies of a request that a call holds, in its keys and in the message of a step. */
#define REQUEST_COPIES 6

#define NOT_LEADER     ETCD_ERROR(NK_UNCLASSIFIED, "election: not leader")

struct call {
    struct etcd_elections *elections;
    struct gateway_request *request;
    struct nk_charge *charge;
    size_t charged_bytes;

    /* The decoded request, and the fields that the methods share. `value` is borrowed from it. */
    struct nk_arena request_arena;
    ProtobufCBinaryData value;
    int64_t lease;

    /* The bounds of the queue. */
    struct nk_buf prefix;
    struct nk_buf prefix_end;

    /* The entry of a candidate, or otherwise the leader's key. */
    struct nk_buf key;
    int64_t create_revision;

    /* The revision of the candidate's latest put, or 0 if the call must not delete its entry. */
    int64_t put_revision;

    /* The fence of the current put or release. */
    Norikv__Internal__V1__KeyspaceFence fence;

    /* The version that the current put gives the entry. `lost_version` is that of the latest put
     * whose outcome is unknown, or 0 if there is no such put or a later one has succeeded. */
    int64_t put_version;
    int64_t lost_version;

    /* The current step. `resume` runs in the scheduler, and receives the decoded response. */
    struct gateway_request step;
    struct nk_buf step_message;
    const ProtobufCMessageDescriptor *result_type;
    struct nk_arena result_arena;
    const void *result;
    void (*resume)(struct call *call, const void *result);

    /* The stream on which the call waits. `ready` is queued once the step or the wait has ended. */
    struct gateway_watch watch;
    struct gateway_step ready;

    /* Set once the call has been canceled, and once it has started to delete its entry. */
    bool is_canceled;
    bool is_leaving;
};

static void continue_call(struct gateway_step *ready);
static void handle_entry_put(struct call *call, const void *result);
static void read_predecessor(struct call *call, const void *unused);
static void read_leader(struct call *call, const void *unused);

static ProtobufCBinaryData binary_of_buf(const struct nk_buf *buf)
{
    return nk_binary_of(nk_buf_bytes(buf));
}

static bool is_candidate(const struct call *call)
{
    return call->request->op == GATEWAY_OP_ETCD_LOCK ||
           call->request->op == GATEWAY_OP_ETCD_CAMPAIGN;
}

static bool is_observer(const struct call *call)
{
    return call->request->op == GATEWAY_OP_ETCD_OBSERVE;
}

/* ---- Completion ---- */

static void end_step(struct call *call)
{
    etcd_calls_cancel(&call->step);
    etcd_watches_remove(&call->watch);
    gateway_step_cancel(&call->ready);
}

static void free_call(struct call *call)
{
    end_step(call);
    nk_charge_remove(call->charge, call->charged_bytes);
    nk_arena_deinit(&call->request_arena);
    nk_arena_deinit(&call->result_arena);
    nk_buf_deinit(&call->prefix);
    nk_buf_deinit(&call->prefix_end);
    nk_buf_deinit(&call->key);
    nk_buf_deinit(&call->step_message);
    call->request->entry = NULL;
    nk_free(call);
}

/* Completes the request with a response, or with its stored error if `response` is NULL. */
static void complete_call(struct call *call, const void *response)
{
    struct etcd_elections *elections = call->elections;
    struct gateway_request *request = call->request;
    bool is_canceled = call->is_canceled;
    struct nk_buf packed = {0};
    if (response != NULL) {
        nk_pack(response, &packed);
    }
    free_call(call);
    request->response = nk_buf_bytes(&packed);
    request->response_buffer = &packed;
    (is_canceled ? elections->released : elections->calls->completed)(elections->calls->ctx,
                                                                      request);
    nk_buf_deinit(&packed);
}

/* Serves the methods whose response has no field other than its header. */
static void respond_with_header(struct call *call, const void *result)
{
    V3lockpb__UnlockResponse response = V3LOCKPB__UNLOCK_RESPONSE__INIT;
    response.header = ((const Etcdserverpb__TxnResponse *)result)->header;
    complete_call(call, &response);
}

/* ---- Steps ---- */

static void mark_ready(struct call *call)
{
    gateway_scheduler_add(call->elections->calls->client->scheduler, &call->ready,
                          call->request->caller.tenant, continue_call);
}

/* The step that creates a watch has no result, and lasts until that watch marks the call ready. */
static void handle_step_done(struct gateway_request *step)
{
    struct call *call = NK_CONTAINER_OF(step, struct call, step);
    if (step->err == NK_OK && call->result_type != NULL) {
        call->result = nk_unpack(call->result_type, step->response, &call->result_arena);
        NK_ASSERT(call->result != NULL);
    }
    if (step->err != NK_OK || call->result_type != NULL) {
        mark_ready(call);
    }
}

/* A key that is too long for a fence cannot exist. */
static bool is_step_fenced(const struct call *call)
{
    return (call->resume == handle_entry_put || call->resume == respond_with_header) &&
           call->key.size <= NK_KEYSPACE_KEY_BYTES_MAX;
}

static void set_fence(struct call *call, const Etcdserverpb__TxnResponse *read)
{
    call->fence = (Norikv__Internal__V1__KeyspaceFence)KEYSPACE_PB(FENCE__INIT);
    call->fence.key = binary_of_buf(&call->key);
    call->fence.revision = read->header->revision;
}

static void start_step(struct call *call, enum gateway_op op, const ProtobufCMessage *message,
                       const ProtobufCMessageDescriptor *result_type,
                       void (*resume)(struct call *call, const void *result))
{
    end_step(call);
    nk_buf_clear(&call->step_message);
    nk_pack(message, &call->step_message);
    nk_arena_deinit(&call->result_arena);
    call->result_type = result_type;
    call->result = NULL;
    call->resume = resume;
    call->step = (struct gateway_request){
        .op = op,
        .caller = call->request->caller,
        .message = nk_buf_bytes(&call->step_message),
        .deadline_us = call->request->deadline_us,
        .done = handle_step_done,
        .stream = &call->watch,
        .charge = call->charge,
    };

    /* The transactions of candidates and observers may be repeated, so they outlast any outage. */
    etcd_calls_start(call->elections->calls, &call->step,
                     op == GATEWAY_OP_ETCD_TXN && (is_candidate(call) || is_observer(call)),
                     is_step_fenced(call) ? &call->fence : NULL);
}

#define OPERATION(kind, field, message)                                                            \
    (&(etcd_request_op){PROTOBUF_C_MESSAGE_INIT(&etcdserverpb__request_op__descriptor),            \
                        .request_case = ETCD_PB(REQUEST_OP__REQUEST_REQUEST_##kind),               \
                        .request_##field = (message)})

/* Starts a transaction that executes `ops` if `compare` holds or is NULL. */
static void start_txn(struct call *call, Etcdserverpb__Compare *compare, etcd_request_op **ops,
                      size_t op_count, void (*resume)(struct call *call, const void *result))
{
    etcd_txn_request txn = ETCD_PB(TXN_REQUEST__INIT);
    txn.compare = &compare;
    txn.n_compare = compare != NULL;
    txn.success = ops;
    txn.n_success = op_count;
    start_step(call, GATEWAY_OP_ETCD_TXN, &txn.base, &etcdserverpb__txn_response__descriptor,
               resume);
}

/* Returns the key that operation `index` of a transaction has read, or NULL. */
static etcd_key_value *key_read_by(const Etcdserverpb__TxnResponse *txn, size_t index)
{
    const Etcdserverpb__RangeResponse *range =
        index < txn->n_responses ? txn->responses[index]->response_range : NULL;
    return range != NULL && range->n_kvs > 0 ? range->kvs[0] : NULL;
}

static etcd_range_request range_of_entry(const struct call *call)
{
    etcd_range_request range = ETCD_PB(RANGE_REQUEST__INIT);
    range.key = binary_of_buf(&call->key);
    range.keys_only = true;
    return range;
}

static etcd_range_request range_of_leader(const struct call *call)
{
    etcd_range_request range = ETCD_PB(RANGE_REQUEST__INIT);
    range.key = binary_of_buf(&call->prefix);
    range.range_end = binary_of_buf(&call->prefix_end);
    range.sort_target = ETCD_PB(RANGE_REQUEST__SORT_TARGET__CREATE);
    range.sort_order = ETCD_PB(RANGE_REQUEST__SORT_ORDER__ASCEND);
    range.limit = 1;
    range.keys_only = is_candidate(call);
    return range;
}

static Etcdserverpb__PutRequest put_of_key(const struct call *call)
{
    Etcdserverpb__PutRequest put = ETCD_PB(PUT_REQUEST__INIT);
    put.key = binary_of_buf(&call->key);
    put.value = call->value;
    put.lease = call->lease;
    return put;
}

static Etcdserverpb__Compare compare_creation(const struct call *call)
{
    Etcdserverpb__Compare compare = ETCD_PB(COMPARE__INIT);
    compare.key = binary_of_buf(&call->key);
    compare.target = ETCD_PB(COMPARE__COMPARE_TARGET__CREATE);
    compare.target_union_case = ETCD_PB(COMPARE__TARGET_UNION_CREATE_REVISION);
    compare.create_revision = call->create_revision;
    return compare;
}

static void delete_key(struct call *call, Etcdserverpb__Compare *compare,
                       void (*resume)(struct call *call, const void *result))
{
    Etcdserverpb__DeleteRangeRequest deletion = ETCD_PB(DELETE_RANGE_REQUEST__INIT);
    deletion.key = binary_of_buf(&call->key);
    start_txn(call, compare,
              (etcd_request_op *[]){OPERATION(DELETE_RANGE, delete_range, &deletion)}, 1, resume);
}

/* Ends a call with an error. A candidate first deletes its entry, unless a later call with the same
 * lease has put the entry again, because that call may hold the lock. */
static void fail_call(struct call *call, struct etcd_error error)
{
    /* etcd implements these services with its own client, which drops the status code. */
    bool loses_code = error.err == NK_NOT_FOUND || error.err == NK_INVALID;
    call->request->err =
        loses_code && call->step.op != GATEWAY_OP_NONE ? NK_UNCLASSIFIED : error.err;
    nk_copy_string(call->request->text, sizeof call->request->text, error.text);
    if (call->put_revision == 0) {
        complete_call(call, NULL);
        return;
    }
    Etcdserverpb__Compare compare = compare_creation(call);
    compare.target = ETCD_PB(COMPARE__COMPARE_TARGET__MOD);
    compare.target_union_case = ETCD_PB(COMPARE__TARGET_UNION_MOD_REVISION);
    compare.mod_revision = call->put_revision;
    call->is_leaving = true;
    delete_key(call, &compare, NULL);
}

/* ---- Waiting ---- */

static V3electionpb__LeaderResponse leader_response(etcd_header *header, etcd_key_value *leader)
{
    V3electionpb__LeaderResponse response = V3ELECTIONPB__LEADER_RESPONSE__INIT;
    response.header = header;
    response.kv = leader;
    return response;
}

static void send_observation(struct call *call, etcd_header *header, etcd_key_value *leader)
{
    V3electionpb__LeaderResponse response = leader_response(header, leader);
    etcd_watches_send(call->request->stream, &response.base);
}

/* An observer reports the puts of the leader, or the first put if there is no leader. Every call
 * continues when the key for which it waits has been deleted. */
static void handle_event(struct call *call, etcd_header header, const etcd_event *event)
{
    struct nk_bytes key = nk_bytes_of_binary(event->kv->key);
    if (is_observer(call) && call->key.size == 0) {
        nk_buf_append(&call->key, key);
    }
    if (is_observer(call) && !nk_bytes_equal(key, nk_buf_bytes(&call->key))) {
        return;
    }
    if (event->type == MVCCPB__EVENT__EVENT_TYPE__DELETE) {
        nk_counter_add(&call->elections->wakeup_count, is_candidate(call));
        mark_ready(call);
    } else if (is_observer(call)) {
        header.revision = event->kv->mod_revision;
        send_observation(call, &header, event->kv);
    }
}

static void handle_watch_response(struct gateway_watch *watch, struct nk_bytes packed)
{
    struct call *call = NK_CONTAINER_OF(watch, struct call, watch);
    atomic_store(&watch->backlog_bytes, 0);
    const etcd_watch_response *response = (const void *)nk_unpack(
        &etcdserverpb__watch_response__descriptor, packed, &call->result_arena);
    NK_ASSERT(response != NULL);
    for (size_t i = 0; i < response->n_events && !gateway_step_is_queued(&call->ready); i++) {
        handle_event(call, *response->header, response->events[i]);
    }

    /* After a compaction, the call reads the queue again. Only the budget can reject a new watch,
     * because the preceding read has needed the same permission. */
    if (response->canceled) {
        call->step.err = response->created ? NK_BUSY : NK_OK;
        mark_ready(call);
    }
    nk_arena_deinit(&call->result_arena);
}

static void handle_watch_closed(struct gateway_watch *watch, enum nk_err err)
{
    struct call *call = NK_CONTAINER_OF(watch, struct call, watch);
    etcd_calls_cancel(&call->step);
    gateway_request_set_error(&call->step, err, watch->text);
    mark_ready(call);
}

/* Watches `key`, or the whole queue if `key` is NULL, after the revision of `read`. */
static void start_watch(struct call *call, const Etcdserverpb__TxnResponse *read,
                        const etcd_key_value *key,
                        void (*resume)(struct call *call, const void *unused))
{
    Etcdserverpb__WatchCreateRequest create = ETCD_PB(WATCH_CREATE_REQUEST__INIT);
    create.key = key != NULL ? key->key : binary_of_buf(&call->prefix);
    create.range_end = key != NULL ? create.range_end : binary_of_buf(&call->prefix_end);
    create.start_revision = read->header->revision + 1;
    etcd_watch_request request = ETCD_PB(WATCH_REQUEST__INIT);
    request.request_union_case = ETCD_PB(WATCH_REQUEST__REQUEST_UNION_CREATE_REQUEST);
    request.create_request = &create;
    start_step(call, GATEWAY_OP_ETCD_WATCH, &request.base, NULL, resume);

    /* The step needs the stream only after it has read the current revision. */
    enum nk_err err =
        etcd_watches_add_internal(call->elections->watches, &call->watch, call->charge);
    if (err != NK_OK) {
        handle_watch_closed(&call->watch, err);
    }
}

/* ---- Lock and Campaign ---- */

static void grant_leadership(struct call *call, etcd_header *header)
{
    V3lockpb__LockResponse lock = V3LOCKPB__LOCK_RESPONSE__INIT;
    V3electionpb__CampaignResponse campaign = V3ELECTIONPB__CAMPAIGN_RESPONSE__INIT;
    V3electionpb__LeaderKey leader = V3ELECTIONPB__LEADER_KEY__INIT;
    lock.header = campaign.header = header;
    lock.key = leader.key = binary_of_buf(&call->key);
    leader.name = nk_binary_of(nk_bytes_of(call->prefix.data, call->prefix.size - 1));
    leader.rev = call->create_revision;
    leader.lease = call->lease;
    campaign.leader = &leader;
    complete_call(call, call->request->op == GATEWAY_OP_ETCD_LOCK ? &lock.base : &campaign.base);
}

static void fail_without_entry(struct call *call)
{
    call->put_revision = 0;
    fail_call(call, call->request->op == GATEWAY_OP_ETCD_LOCK
                        ? ETCD_ERROR(NK_UNCLASSIFIED, "mutex: session is expired")
                        : NOT_LEADER);
}

static void handle_entry_put(struct call *call, const void *result)
{
    const Etcdserverpb__TxnResponse *txn = result;
    const etcd_key_value *entry = key_read_by(txn, 1);
    const etcd_key_value *leader = key_read_by(txn, 2);
    call->lost_version = 0;
    if (entry == NULL || leader == NULL) {
        fail_without_entry(call);
        return;
    }

    /* An entry that existed and leads may have been granted to an earlier call. */
    bool leads = leader->create_revision == entry->create_revision;
    call->put_revision = leads && entry->version > 1 ? 0 : entry->mod_revision;
    call->create_revision = entry->create_revision;
    if (call->is_canceled) {
        fail_call(call, ETCD_ERROR(NK_CANCELLED, ""));
    } else if (leads) {
        grant_leadership(call, txn->header);
    } else {
        read_predecessor(call, NULL);
    }
}

/* An existing entry is put again, which keeps its place and protects it from the deletion by an
 * earlier call that has been canceled. A call that has already been in the queue neither recreates
 * its entry nor changes the value, which may be that of a later call. */
static void put_entry(struct call *call, const void *read)
{
    const etcd_key_value *current = key_read_by(read, 0);
    call->put_version = current != NULL ? current->version + 1 : 1;

    /* A call that is canceled after a lost put still puts its entry, because that fences the lost
     * put and yields the revision for the deletion. However, an existing entry may belong to
     * another call if this call has not been in the queue, or if its version is higher than
     * that of the lost put. */
    if (call->is_canceled && current != NULL &&
        (call->create_revision == 0 || current->version > call->lost_version)) {
        complete_call(call, NULL);
        return;
    }
    set_fence(call, read);
    Etcdserverpb__Compare compare = compare_creation(call);
    Etcdserverpb__PutRequest put = put_of_key(call);
    put.ignore_value = call->create_revision != 0;
    put.value.len = put.ignore_value ? 0 : put.value.len;
    etcd_range_request entry = range_of_entry(call);
    etcd_range_request leader = range_of_leader(call);
    etcd_request_op *ops[] = {OPERATION(PUT, put, &put), OPERATION(RANGE, range, &entry),
                              OPERATION(RANGE, range, &leader)};
    start_txn(call, put.ignore_value ? &compare : NULL, ops, NK_COUNT_OF(ops), handle_entry_put);
}

/* Obtains the revision for the fence of a put. */
static void read_entry(struct call *call)
{
    etcd_range_request entry = range_of_entry(call);
    start_txn(call, NULL, (etcd_request_op *[]){OPERATION(RANGE, range, &entry)}, 1, put_entry);
}

/* The entry and its predecessor are read at one revision, and the end of a lease deletes its entry.
 * A candidate is therefore never granted the leadership after its lease has ended. */
static void handle_predecessor(struct call *call, const void *result)
{
    const Etcdserverpb__TxnResponse *txn = result;
    const etcd_key_value *entry = key_read_by(txn, 0);
    const etcd_key_value *predecessor = key_read_by(txn, 1);
    if (entry == NULL) {
        fail_without_entry(call);
    } else if (predecessor != NULL) {
        start_watch(call, txn, predecessor, read_predecessor);
    } else if (entry->mod_revision != call->put_revision) {
        /* Another call with the same lease has put the entry, and could still delete it. */
        put_entry(call, txn);
    } else {
        grant_leadership(call, txn->header);
    }
}

static void read_predecessor(struct call *call, const void *)
{
    Etcdserverpb__Compare compare = compare_creation(call);
    etcd_range_request entry = range_of_entry(call);
    etcd_range_request predecessor = range_of_leader(call);
    predecessor.sort_order = ETCD_PB(RANGE_REQUEST__SORT_ORDER__DESCEND);
    predecessor.max_create_revision = call->create_revision - 1;
    etcd_request_op *ops[] = {OPERATION(RANGE, range, &entry),
                              OPERATION(RANGE, range, &predecessor)};
    start_txn(call, &compare, ops, NK_COUNT_OF(ops), handle_predecessor);
}

/* The lease is formatted as Go's %x formats a signed number. */
static void start_candidate(struct call *call)
{
    char lease[sizeof "-8000000000000000"];
    (void)snprintf(lease, sizeof lease, "%s%" PRIx64, call->lease < 0 ? "-" : "",
                   call->lease < 0 ? -(uint64_t)call->lease : (uint64_t)call->lease);
    nk_buf_append(&call->key, nk_buf_bytes(&call->prefix));
    nk_buf_append_string(&call->key, lease);
    read_entry(call);
}

/* ---- The other methods ---- */

static void release_key(struct call *call, const void *read)
{
    set_fence(call, read);
    Etcdserverpb__Compare compare = compare_creation(call);
    delete_key(call, call->request->op == GATEWAY_OP_ETCD_RESIGN ? &compare : NULL,
               respond_with_header);
}

/* Obtains the revision for the fence of Unlock or Resign. The transaction is empty, because Unlock
 * needs no permission to read its key. */
static void start_release(struct call *call)
{
    start_txn(call, NULL, NULL, 0, release_key);
}

static void finish_proclamation(struct call *call, const void *result)
{
    if (((const Etcdserverpb__TxnResponse *)result)->succeeded) {
        respond_with_header(call, result);
    } else {
        fail_call(call, NOT_LEADER);
    }
}

static void start_proclamation(struct call *call)
{
    Etcdserverpb__Compare compare = compare_creation(call);
    Etcdserverpb__PutRequest put = put_of_key(call);
    start_txn(call, &compare, (etcd_request_op *[]){OPERATION(PUT, put, &put)}, 1,
              finish_proclamation);
}

static void handle_leader(struct call *call, const void *result)
{
    const Etcdserverpb__TxnResponse *txn = result;
    etcd_key_value *leader = key_read_by(txn, 0);
    if (is_observer(call)) {
        nk_buf_clear(&call->key);
        if (leader != NULL) {
            nk_buf_append(&call->key, nk_bytes_of_binary(leader->key));
            send_observation(call, txn->header, leader);
        }
        start_watch(call, txn, leader, read_leader);
    } else if (leader != NULL) {
        V3electionpb__LeaderResponse response = leader_response(txn->header, leader);
        complete_call(call, &response);
    } else {
        fail_call(call, ETCD_ERROR(NK_UNCLASSIFIED, "election: no leader"));
    }
}

static void read_leader(struct call *call, const void *)
{
    etcd_range_request range = range_of_leader(call);
    start_txn(call, NULL, (etcd_request_op *[]){OPERATION(RANGE, range, &range)}, 1, handle_leader);
}

/* ---- Requests ---- */

/* Starts a method that puts a key. `grant` is the response that has created its lease, or NULL. */
static void start_with_lease(struct call *call, const void *grant)
{
    if (grant != NULL) {
        call->lease = ((const Etcdserverpb__LeaseGrantResponse *)grant)->id;
    }
    if (call->lease == 0) {
        Etcdserverpb__LeaseGrantRequest request = ETCD_PB(LEASE_GRANT_REQUEST__INIT);
        request.ttl = DEFAULT_TTL_S;
        start_step(call, GATEWAY_OP_ETCD_LEASE_GRANT, &request.base,
                   &etcdserverpb__lease_grant_response__descriptor, start_with_lease);
    } else if (is_candidate(call)) {
        start_candidate(call);
    } else {
        start_proclamation(call);
    }
}

static void set_name(struct call *call, ProtobufCBinaryData name)
{
    nk_buf_append(&call->prefix, nk_bytes_of_binary(name));
    nk_buf_append_u8(&call->prefix, '/');
    nk_buf_append(&call->prefix_end, nk_bytes_of_binary(name));
    nk_buf_append_u8(&call->prefix_end, '/' + 1);
}

static void start_campaign(struct call *call, const V3electionpb__CampaignRequest *request)
{
    set_name(call, request->name);
    call->lease = request->lease;
    call->value = request->value;
    start_with_lease(call, NULL);
}

static void start_as_leader(struct call *call, const V3electionpb__ProclaimRequest *request)
{
    if (request->leader == NULL) {
        fail_call(call, ETCD_ERROR(NK_UNCLASSIFIED, "\"leader\" field must be provided"));
        return;
    }
    nk_buf_append(&call->key, nk_bytes_of_binary(request->leader->key));
    call->create_revision = request->leader->rev;
    call->lease = request->leader->lease;
    call->value = request->value;
    if (call->request->op == GATEWAY_OP_ETCD_PROCLAIM) {
        start_with_lease(call, NULL);
    } else {
        start_release(call);
    }
}

static void start_method(struct call *call)
{
    /* A ResignRequest is a ProclaimRequest without a value. The requests of Lock, Leader and
     * Observe are likewise prefixes of a CampaignRequest, and so is that of Unlock. */
    enum gateway_op op = call->request->op;
    bool names_leader = op == GATEWAY_OP_ETCD_PROCLAIM || op == GATEWAY_OP_ETCD_RESIGN;
    const void *message = nk_unpack(names_leader ? &v3electionpb__proclaim_request__descriptor
                                                 : &v3electionpb__campaign_request__descriptor,
                                    call->request->message, &call->request_arena);
    const V3electionpb__CampaignRequest *named = message;
    if (message == NULL) {
        fail_call(call, etcd_error_of_decoding(&call->request_arena));
    } else if (names_leader) {
        start_as_leader(call, message);
    } else if (is_candidate(call)) {
        start_campaign(call, named);
    } else if (op == GATEWAY_OP_ETCD_UNLOCK) {
        nk_buf_append(&call->key, nk_bytes_of_binary(named->name));
        start_release(call);
    } else {
        set_name(call, named->name);
        read_leader(call, NULL);
    }
}

void etcd_elections_accept(struct etcd_elections *elections, struct gateway_request *request)
{
    struct call *call = nk_alloc_zero(1, sizeof *call);
    request->entry = call;
    call->elections = elections;
    call->request = request;
    call->watch.caller = request->caller;
    call->watch.changed = handle_watch_response;
    call->watch.closed = handle_watch_closed;
    call->charge = is_observer(call) && request->stream->caller.account != NULL
                       ? &request->stream->charge
                       : request->charge;
    nk_arena_init(&call->request_arena, NK_KIB, request->message.size + NK_KIB);
    nk_arena_init(&call->result_arena, NK_KIB, 0);

    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, reason, sizeof reason);
    enum nk_err err = gateway_authorizer_select_keyspace(
        elections->calls->authorizer, &request->caller, GATEWAY_PERMISSION_KEYSPACE,
        &(struct gateway_tenant){0}, &text);
    size_t bytes = sizeof *call + GATEWAY_WATCH_BYTES + REQUEST_COPIES * request->message.size;
    if (err != NK_OK) {
        fail_call(call, ETCD_ERROR(err, reason));
    } else if (!nk_charge_grow(call->charge, bytes)) {
        fail_call(call, ETCD_OVERLOADED);
    } else {
        call->charged_bytes = bytes;
        start_method(call);
    }
}

bool etcd_elections_cancel(struct gateway_request *request)
{
    struct call *call = request->entry;
    if (call == NULL) {
        return true;
    }

    /* A put in progress is awaited, because the deletion needs its revision. Unless a put has been
     * lost, the call has no reason to send a put that the shardhost has not received yet. */
    bool is_writing =
        call->is_leaving || call->resume == handle_entry_put || call->lost_version != 0;
    if (!is_writing && call->put_revision == 0) {
        free_call(call);
        return true;
    }
    call->is_canceled = true;
    if (!is_writing) {
        fail_call(call, ETCD_ERROR(NK_CANCELLED, ""));
    } else if (!call->is_leaving && call->lost_version == 0) {
        etcd_calls_stop_retrying(&call->step);
    }
    return false;
}

static void continue_call(struct gateway_step *ready)
{
    struct call *call = NK_CONTAINER_OF(ready, struct call, ready);
    end_step(call);
    if (call->is_leaving) {
        complete_call(call, NULL);
    } else if (call->step.err == NK_INTERRUPTED && call->resume == handle_entry_put) {
        call->lost_version = call->put_version;
        read_entry(call);
    } else if (call->step.err == NK_CONFLICT && is_step_fenced(call) && !call->is_canceled) {
        /* The fence has failed, because of another call, a lost put or a compaction. */
        (is_candidate(call) ? read_entry : start_release)(call);
    } else if (call->step.err != NK_OK) {
        /* A lost put may have left an entry, unless the lease has ended. */
        bool is_in_doubt = call->lost_version != 0 && call->step.err != NK_NOT_FOUND;
        fail_call(call, ETCD_ERROR(is_in_doubt ? NK_TIMEOUT : call->step.err, call->step.text));
    } else {
        call->resume(call, call->result);
    }
}

void etcd_elections_init(struct etcd_elections *elections, struct nk_registry *registry)
{
    nk_registry_counter(
        registry, "gateway_etcd_lock_wakeups_total",
        "Total number of times that a waiting Lock or Campaign call of the etcd API "
        "was woken because its predecessor had left the queue.",
        &elections->wakeup_count);
}
