#include "services/gateway/etcd/calls.h"

#include "common/base/alloc.h"
#include "common/service/schema.h"
#include "services/gateway/etcd/members.h"
#include "services/gateway/etcd/range_stream.h"
#include "services/gateway/etcd/snapshot_stream.h"
#include "services/gateway/etcd/txn.h"
#include "services/gateway/etcd/watches.h"
#include "services/gateway/request/status.h"

#define ARENA_CHUNK_BYTES  ((size_t)(2 * NK_KIB))

/* Limits the memory for one decoded request. */
#define DECODED_BYTES_MAX  NK_FRAME_BYTES_MAX

/* The percentage of its quota above which a keyspace is reported as nearly full. */
#define NEAR_QUOTA_PERCENT 80

/* The states of a call, which can fail, complete or be canceled in each of them:
 *
 *   STARTING ------------------> EXECUTING --> EXECUTED ---------------> PACKING
 *       |                            ^             |                      ^  | ^
 *       +-----> AUTHORIZING ---------+             +-----> PAGING --------+  +-+
 *                  | ^                                      | ^
 *                  +-+                                      +-+
 *
 * handle_shard_response enters EXECUTED, and pack_txn_slice enters PACKING. send_read and
 * send_write enter the other states, in which the call waits for the shardhost. */
enum call_state {
    CALL_STARTING,

    /* The keys of `lease_id` are being read for a restricted user. Nothing has been written. */
    CALL_AUTHORIZING,
    CALL_EXECUTING,

    /* From this state on, `first` is set, and a write has been applied. */
    CALL_EXECUTED,
    CALL_PAGING,

    /* The call waits in the scheduler for its next slice. */
    CALL_PACKING,
};

struct call {
    enum call_state state;
    struct etcd_calls *calls;
    struct gateway_request *request;
    struct gateway_tenant tenant;
    struct keyspace_call shard;

    /* Set if the request is a step of another call, and completes through its own callback. */
    bool is_step;
    Norikv__Internal__V1__KeyspaceFence *fence;

    /* Set if the owner of the step may start its write again after an unknown outcome. */
    bool is_repeatable;

    /* The decoded request and its memory, and the memory of everything else. */
    void *message;
    struct nk_arena request_arena;
    struct nk_arena arena;

    /* What the call has added to the charge of its request. */
    size_t charged_bytes;

    /* The response that ended CALL_EXECUTING, and the total size of all pages. */
    const keyspace_response *first;
    size_t received_bytes;
    struct etcd_txn txn;

    /* The lease that is being read, and the next operation whose lease must be authorized. */
    int64_t lease_id;
    size_t next_op;

    /* The packed response, and the step that packs its next slice. */
    struct nk_buf response;
    struct gateway_step packing;

    /* What the call has cost, and the time at which its current slice began, or 0 while it
     * waits. */
    struct usage_work work;
    uint64_t slice_started_us;
};

static void set_state(struct call *call, enum call_state state)
{
    static const unsigned sources[] = {
        [CALL_AUTHORIZING] = 1U << CALL_STARTING | 1U << CALL_AUTHORIZING,
        [CALL_EXECUTING] = 1U << CALL_STARTING | 1U << CALL_AUTHORIZING,
        [CALL_EXECUTED] = 1U << CALL_EXECUTING,
        [CALL_PAGING] = 1U << CALL_EXECUTED | 1U << CALL_PAGING,
        [CALL_PACKING] = 1U << CALL_EXECUTED | 1U << CALL_PAGING | 1U << CALL_PACKING,
    };
    NK_ASSERT((sources[state] & 1U << call->state) != 0);
    call->state = state;
}

static void begin_slice(struct call *call)
{
    call->slice_started_us = nk_mono_us(&call->calls->client->clock);
}

static void end_slice(struct call *call)
{
    if (call->slice_started_us != 0) {
        call->work.time_us += nk_mono_us(&call->calls->client->clock) - call->slice_started_us;
        call->slice_started_us = 0;
    }
}

/* ---- Completion ---- */

static void free_call(struct call *call)
{
    end_slice(call);
    if (call->tenant.keyspace[0] != '\0') {
        usage_meter_add(call->calls->meter, call->tenant.keyspace, call->tenant.keyspace_id,
                        call->work);
    }
    keyspace_call_cancel(&call->shard);
    gateway_step_cancel(&call->packing);
    etcd_txn_deinit(&call->txn);
    nk_arena_deinit(&call->request_arena);
    nk_arena_deinit(&call->arena);
    nk_buf_deinit(&call->response);
    if (call->charged_bytes > 0) {
        nk_charge_remove(call->request->charge, call->charged_bytes);
    }
    call->request->entry = NULL;
    nk_free(call);
}

/* Completes the request with call->response, after freeing all other memory of the call. */
static void complete_call(struct call *call)
{
    NK_ASSERT(!call->shard.is_running);
    struct etcd_calls *calls = call->calls;
    struct gateway_request *request = call->request;
    bool is_step = call->is_step;
    struct nk_buf response = call->response;
    nk_buf_init(&call->response);
    free_call(call);
    request->response = nk_buf_bytes(&response);
    request->response_buffer = &response;
    if (is_step) {
        request->done(request);
    } else {
        calls->completed(calls->ctx, request);
    }
    nk_buf_deinit(&response);
}

static void respond(struct call *call, const ProtobufCMessage *response)
{
    nk_pack(response, &call->response);
    complete_call(call);
}

static void fail_call(struct call *call, struct etcd_error error)
{
    NK_ASSERT(error.err != NK_OK);

    /* A write that has been applied fails with a timeout, because any other error would imply that
     * the request has had no effect. */
    if (call->txn.has_writes && call->state >= CALL_EXECUTED) {
        error = ETCD_ERROR(NK_TIMEOUT, "the request was executed, but its response is unavailable");
    }
    gateway_request_set_error(call->request, error.err, error.text);
    complete_call(call);
}

/* The gateway has validated the request, so only a size limit can have made it invalid. */
static void fail_with_shard_error(struct call *call)
{
    const struct gateway_request *failed = &call->shard.internal.request;
    enum nk_err err =
        failed->err == NK_TIMEOUT && call->is_repeatable ? NK_INTERRUPTED : failed->err;
    fail_call(call, err == NK_INVALID ? ETCD_TOO_LARGE : ETCD_ERROR(err, failed->text));
}

static void fail_with_invalid_response(struct call *call)
{
    keyspace_call_reject_response(&call->shard);
    fail_with_shard_error(call);
}

static etcd_header header_of(const struct call *call)
{
    const struct etcd_range_cursor *cursor = call->request->range_cursor;
    return keyspace_client_header(call->calls->client,
                                  cursor != NULL ? cursor->header_revision : call->first->revision,
                                  call->first->raft_term);
}

/* ---- Memory ---- */

/* Fails a call whose response would take `bytes`. As in etcd, this is also the error of a write
 * that has been applied, because a timeout would invite a retry. */
static void reject_large_response(struct call *call, size_t bytes, size_t bytes_max)
{
    char message[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, message, sizeof message);
    nk_text_printf(
        &text,
        ETCD_RESPONSE_FULL_TEXT " (%zu vs. %zu): %sread fewer keys at a time, or raise "
                                "memory.limit_bytes",
        bytes, bytes_max,
        call->txn.has_writes && call->state >= CALL_EXECUTED ? "the request was executed; " : "");
    gateway_request_set_error(call->request, NK_RESPONSE_FULL, message);
    complete_call(call);
}

/* Raises the charge of the call to its current memory plus `extra_bytes`. Returns false, and fails
 * the call, if that does not fit. The fixed cost of a request covers a small call. */
static bool reserve_memory(struct call *call, size_t extra_bytes)
{
    size_t bytes = call->request_arena.total_bytes + call->arena.total_bytes +
                   call->txn.list_bytes + extra_bytes;
    if (bytes > call->charged_bytes + GATEWAY_SMALL_RESPONSE_BYTES) {
        if (!nk_charge_grow(call->request->charge, bytes - call->charged_bytes)) {
            /* A retry would fail too if the call needs nearly all of the budget. Many small keys do
             * so before they reach the limit on a response. */
            size_t budget_bytes = 2 * call->calls->response_bytes_max;
            size_t bytes_max = budget_bytes - 2 * (budget_bytes / NK_BUDGET_MARGIN_DIVISOR);
            if (bytes > bytes_max) {
                reject_large_response(call, bytes, bytes_max);
            } else {
                fail_call(call, ETCD_OVERLOADED);
            }
            return false;
        }
        call->charged_bytes = bytes;
    }
    return true;
}

/* Reserves memory before a further page is read. A response is never shortened, because clients
 * would take it for complete. It needs memory twice, as pages and in its packed form. */
static bool reserve_response(struct call *call, size_t remaining_bytes)
{
    size_t bytes_max = call->calls->response_bytes_max;
    if (remaining_bytes > bytes_max || call->received_bytes > bytes_max - remaining_bytes) {
        reject_large_response(call, call->received_bytes + remaining_bytes, bytes_max);
        return false;
    }
    return reserve_memory(call, call->received_bytes + 2 * remaining_bytes);
}

/* ---- Permissions ----
 *
 * These functions return false after failing the call. */

static bool authorize_range(struct call *call, enum gateway_permission permission,
                            ProtobufCBinaryData key, ProtobufCBinaryData range_end)
{
    if (!call->tenant.is_restricted) {
        return true;
    }
    uint8_t *bounds =
        nk_alloc(etcd_range_bytes(nk_bytes_of_binary(key), nk_bytes_of_binary(range_end)));
    struct nk_key_range range =
        etcd_range_copy(nk_bytes_of_binary(key), nk_bytes_of_binary(range_end), bounds);
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, reason, sizeof reason);
    enum nk_err err =
        gateway_authorizer_check_keyspace(call->calls->authorizer, &call->request->caller,
                                          call->tenant.keyspace, permission, range, &text);
    nk_free(bounds);
    if (err != NK_OK) {
        fail_call(call, ETCD_ERROR(err, reason));
    }
    return err == NK_OK;
}

static bool authorize_write(struct call *call, ProtobufCBinaryData key,
                            ProtobufCBinaryData range_end, bool returns_keys)
{
    return authorize_range(call, GATEWAY_PERMISSION_KEYSPACE_WRITE, key, range_end) &&
           (!returns_keys ||
            authorize_range(call, GATEWAY_PERMISSION_KEYSPACE_READ, key, range_end));
}

static bool authorize_op(struct call *call, const keyspace_op *op)
{
    switch (op->op_case) {
    case KEYSPACE_PB(OP__OP_RANGE):
        return authorize_range(call, GATEWAY_PERMISSION_KEYSPACE_READ, op->range->key,
                               op->range->range_end);
    case KEYSPACE_PB(OP__OP_PUT):
        return authorize_write(call, op->put->key, (ProtobufCBinaryData){0}, op->put->prev_kv);
    case KEYSPACE_PB(OP__OP_DELETE_RANGE):
        return authorize_write(call, op->delete_range->key, op->delete_range->range_end,
                               op->delete_range->prev_kv);
    default:
        for (size_t i = 0; i < op->condition->n_compare; i++) {
            const Etcdserverpb__Compare *compare = op->condition->compare[i];
            if (!authorize_range(call, GATEWAY_PERMISSION_KEYSPACE_READ, compare->key,
                                 compare->range_end)) {
                return false;
            }
        }
        return true;
    }
}

/* Authorizes keys in ascending order, with one check for each of the user's prefixes among them.
 * All keys from the last one to just before *out_end are then permitted too. That bound borrows
 * `storage`, and is empty if all later keys are permitted or there are no keys. */
static bool authorize_lease_keys(struct call *call, enum gateway_permission permission,
                                 const Norikv__Internal__V1__KeyspaceLease *lease,
                                 struct nk_key_bound *storage, struct nk_bytes *out_end)
{
    struct nk_key_range permitted = {0};
    for (size_t i = 0; call->tenant.is_restricted && i < lease->n_keys; i++) {
        struct nk_bytes key = nk_bytes_of_binary(lease->keys[i]);
        if (i > 0 && nk_key_range_contains(permitted, key)) {
            continue;
        }
        char reason[GATEWAY_TEXT_BYTES_MAX];
        struct nk_text text;
        nk_text_init(&text, reason, sizeof reason);
        permitted.start = key;
        enum nk_err err = gateway_authorizer_check_keys_from(
            call->calls->authorizer, &call->request->caller, call->tenant.keyspace, permission, key,
            storage, &permitted.end, &text);
        if (err != NK_OK) {
            fail_call(call, ETCD_ERROR(err, reason));
            return false;
        }
    }
    *out_end = permitted.end;
    return true;
}

/* ---- Requests to the shardhost ---- */

/* The leader serves every read, including a serializable one. A client such as Patroni acts on the
 * absence of a key, so it must not see the state of a replica that has restarted or is behind. */
static void send_read(struct call *call, enum call_state state, keyspace_read *read)
{
    set_state(call, state);
    keyspace_client_read(call->calls->client, &call->shard, read);
    end_slice(call);
}

static void read_status(struct call *call)
{
    send_read(call, CALL_EXECUTING, &(keyspace_read)KEYSPACE_PB(READ__INIT));
}

static void read_lease(struct call *call, enum call_state state, bool with_keys,
                       ProtobufCBinaryData start_key)
{
    Norikv__Internal__V1__KeyspaceLeaseQuery query = KEYSPACE_PB(LEASE_QUERY__INIT);
    query.id = call->lease_id;
    query.keys = with_keys;
    query.start_key = start_key;
    keyspace_read read = KEYSPACE_PB(READ__INIT);
    read.query_case = KEYSPACE_PB(READ__QUERY_LEASE);
    read.lease = &query;

    /* An authorization skips the rest of a prefix, so it needs only enough keys to finish a small
     * lease in one read. */
    read.page_bytes = state == CALL_AUTHORIZING ? GATEWAY_SMALL_RESPONSE_BYTES : 0;
    send_read(call, state, &read);
}

/* Checks that the caller may write a page of the keys of `lease_id`. Returns true if it may write
 * all of them. Otherwise, fails the call or reads the next page.
 *
 * The next page starts after the prefix that has permitted the last key. A lease of any size thus
 * takes at most one page for each of the user's prefixes, and one more. */
static bool authorize_lease(struct call *call, const Norikv__Internal__V1__KeyspaceLease *lease)
{
    if (lease->n_keys == 0 && lease->next_key.len > 0) {
        fail_with_invalid_response(call);
        return false;
    }
    struct nk_key_bound storage;
    struct nk_bytes end;
    if (!authorize_lease_keys(call, GATEWAY_PERMISSION_KEYSPACE_WRITE, lease, &storage, &end) ||
        !reserve_memory(call, 0)) {
        return false;
    }
    if (lease->next_key.len == 0 || end.size == 0) {
        return true;
    }
    read_lease(call, CALL_AUTHORIZING, true, nk_binary_of(end));
    return false;
}

static keyspace_write new_write(Norikv__Internal__V1__KeyspaceWrite__CommandCase command)
{
    keyspace_write write = KEYSPACE_PB(WRITE__INIT);
    write.command_case = command;

    /* Larger results are read afterward, because the response of a write cannot wait for memory. */
    write.page_bytes = GATEWAY_SMALL_RESPONSE_BYTES;
    return write;
}

static void send_write(struct call *call, keyspace_write *write)
{
    const struct etcd_calls *calls = call->calls;
    set_state(call, CALL_EXECUTING);
    write->step_keys = calls->step_keys;
    if (call->fence != NULL &&
        nk_schema_has(nk_cluster_version(nk_gossip_client_cluster(calls->gossip_client)),
                      NK_SCHEMA_LOCK_FENCES)) {
        write->fence = call->fence;
    }
    call->is_repeatable = write->fence != NULL && call->shard.is_persistent;
    call->shard.is_at_most_once = call->fence != NULL;
    write->quota_bytes = call->tenant.quota_bytes;
    keyspace_client_write(call->calls->client, &call->shard, write);
    end_slice(call);
}

/* ---- KV ---- */

static void read_txn(struct call *call, enum call_state state, keyspace_txn *txn)
{
    keyspace_read read = KEYSPACE_PB(READ__INIT);
    read.query_case = KEYSPACE_PB(READ__QUERY_TXN);
    read.txn = txn;
    send_read(call, state, &read);
}

/* Sends a transaction that writes. A restricted user may attach a key only to a lease that it could
 * revoke, because the holder could not revoke the lease afterward. The keys of those leases are
 * therefore read first. */
static void write_txn(struct call *call)
{
    keyspace_txn txn = etcd_txn_message(&call->txn);
    while (call->tenant.is_restricted && call->next_op < txn.n_ops) {
        const keyspace_op *op = txn.ops[call->next_op++];
        if (op->op_case == KEYSPACE_PB(OP__OP_PUT) && op->put->lease != 0 &&
            op->put->lease != call->lease_id) {
            call->lease_id = op->put->lease;
            read_lease(call, CALL_AUTHORIZING, true, (ProtobufCBinaryData){0});
            return;
        }
    }
    keyspace_write write = new_write(KEYSPACE_PB(WRITE__COMMAND_TXN));
    write.txn = &txn;
    send_write(call, &write);
}

static void start_txn(struct call *call)
{
    struct etcd_error error =
        etcd_txn_init(&call->txn, call->message, &call->request_arena, &call->arena);
    if (error.err == NK_OK && call->request->range_cursor != NULL) {
        error =
            etcd_range_stream_select_page(call->request->range_cursor, &call->tenant, &call->txn);
    }
    if (error.err != NK_OK) {
        fail_call(call, error);
        return;
    }
    if (!reserve_memory(call, 0)) {
        return;
    }

    /* Both branches are authorized, because the gateway cannot know which one is executed. */
    keyspace_txn txn = etcd_txn_message(&call->txn);
    for (size_t i = 0; i < txn.n_ops; i++) {
        if (!authorize_op(call, txn.ops[i])) {
            return;
        }
    }
    if (call->txn.has_writes) {
        write_txn(call);
    } else {
        read_txn(call, CALL_EXECUTING, &txn);
    }
}

static void resume_packing(struct gateway_step *step);

/* Packs one slice of the response, and either completes the call or queues it for the next. */
static void pack_txn_slice(struct call *call)
{
    etcd_header header = header_of(call);
    if (etcd_txn_pack_slice(&call->txn, &header, &call->response)) {
        complete_call(call);
    } else if (reserve_memory(call, call->received_bytes)) {
        set_state(call, CALL_PACKING);
        gateway_scheduler_add(call->calls->client->scheduler, &call->packing,
                              call->request->caller.tenant, resume_packing);
        end_slice(call);
    }
}

static void resume_packing(struct gateway_step *step)
{
    struct call *call = NK_CONTAINER_OF(step, struct call, packing);
    begin_slice(call);
    pack_txn_slice(call);
}

static void continue_txn(struct call *call, const keyspace_response *response)
{
    if (call->state == CALL_AUTHORIZING) {
        /* A missing lease fails the put only if the put is executed. */
        if (response->lease == NULL || authorize_lease(call, response->lease)) {
            write_txn(call);
        }
        return;
    }
    if (call->state == CALL_EXECUTED ? !etcd_txn_add_results(&call->txn, response)
                                     : !etcd_txn_add_page(&call->txn, response)) {
        fail_with_invalid_response(call);
        return;
    }
    size_t remaining_bytes = 0;
    keyspace_txn *next = etcd_txn_next_page(&call->txn, &remaining_bytes);
    if (next == NULL) {
        pack_txn_slice(call);
    } else if (reserve_response(call, remaining_bytes)) {
        read_txn(call, CALL_PAGING, next);
    }
}

static void finish_range_page(struct call *call, const keyspace_response *response)
{
    if (!etcd_txn_add_results(&call->txn, response)) {
        fail_with_invalid_response(call);
        return;
    }
    struct etcd_error error =
        etcd_range_stream_advance(call->request->range_cursor, response, &call->txn);
    if (error.err == NK_OK) {
        pack_txn_slice(call);
    } else if (error.err == NK_CORRUPT) {
        fail_with_invalid_response(call);
    } else {
        fail_call(call, error);
    }
}

static void start_compact(struct call *call)
{
    const Etcdserverpb__CompactionRequest *request = call->message;
    keyspace_write write = new_write(KEYSPACE_PB(WRITE__COMMAND_COMPACT));
    write.compact = request->revision;

    /* The caller must be allowed to write all keys, because a compaction removes their history. */
    ProtobufCBinaryData all = nk_binary_of(nk_bytes_of("", 1));
    if (authorize_write(call, all, all, false)) {
        send_write(call, &write);
    }
}

/* Serves every method whose response has no field other than its header. */
static void respond_with_header(struct call *call, const keyspace_response *)
{
    etcd_header header = header_of(call);
    Etcdserverpb__CompactionResponse response = ETCD_PB(COMPACTION_RESPONSE__INIT);
    response.header = &header;
    respond(call, &response.base);
}

/* ---- Watch ---- */

/* Every request waits for the current revision, however long the shard is unavailable. */
static void start_watch_request(struct call *call)
{
    call->shard.is_persistent = true;
    read_status(call);
}

static void finish_watch_request(struct call *call, const keyspace_response *status)
{
    etcd_watches_execute(call->request->stream, call->message, status);
    if (call->request->is_half_close) {
        etcd_watches_half_close(call->request->stream);
    }
    complete_call(call);
}

/* ---- Lease ---- */

static void start_grant(struct call *call)
{
    Etcdserverpb__LeaseGrantRequest *request = call->message;
    if (request->ttl > NK_KEYSPACE_LEASE_TTL_S_MAX) {
        fail_call(call, ETCD_ERROR(NK_OUT_OF_RANGE, "etcdserver: too large lease TTL"));
        return;
    }
    request->ttl = request->ttl > 0 ? request->ttl : 1;

    /* The ID is random, because a counter could issue an ID again after a restore. */
    if (request->id == 0) {
        request->id = (int64_t)nk_prng_between(&call->calls->prng, 1, INT64_MAX);
    }
    keyspace_write write = new_write(KEYSPACE_PB(WRITE__COMMAND_GRANT_LEASE));
    write.grant_lease = request;
    send_write(call, &write);
}

static void finish_grant(struct call *call, const keyspace_response *)
{
    const Etcdserverpb__LeaseGrantRequest *request = call->message;
    etcd_header header = header_of(call);
    Etcdserverpb__LeaseGrantResponse response = ETCD_PB(LEASE_GRANT_RESPONSE__INIT);
    response.header = &header;
    response.id = request->id;
    response.ttl = request->ttl;
    respond(call, &response.base);
}

static void send_revocation(struct call *call)
{
    keyspace_write write = new_write(KEYSPACE_PB(WRITE__COMMAND_REVOKE_LEASE));
    write.revoke_lease = call->lease_id;
    send_write(call, &write);
}

/* A restricted user must be allowed to write the attached keys, because a revocation deletes
 * them. */
static void start_revoke(struct call *call)
{
    const Etcdserverpb__LeaseRevokeRequest *request = call->message;
    call->lease_id = request->id;
    if (call->tenant.is_restricted) {
        read_lease(call, CALL_AUTHORIZING, true, (ProtobufCBinaryData){0});
    } else {
        send_revocation(call);
    }
}

static void continue_revoke(struct call *call, const keyspace_response *result)
{
    if (call->state == CALL_EXECUTED) {
        respond_with_header(call, result);
    } else if (result->lease == NULL) {
        fail_with_invalid_response(call);
    } else if (authorize_lease(call, result->lease)) {
        send_revocation(call);
    }
}

static void start_keep_alive(struct call *call)
{
    const Etcdserverpb__LeaseKeepAliveRequest *request = call->message;
    keyspace_write write = new_write(KEYSPACE_PB(WRITE__COMMAND_RENEW_LEASE));
    write.renew_lease = request->id;
    send_write(call, &write);
}

static void finish_keep_alive(struct call *call, const keyspace_response *result)
{
    const Etcdserverpb__LeaseKeepAliveRequest *request = call->message;
    etcd_header header = header_of(call);
    Etcdserverpb__LeaseKeepAliveResponse response = ETCD_PB(LEASE_KEEP_ALIVE_RESPONSE__INIT);
    response.header = &header;
    response.id = request->id;
    response.ttl = result->lease != NULL ? result->lease->granted_ttl_s : 0;
    respond(call, &response.base);
}

static void start_time_to_live(struct call *call)
{
    const Etcdserverpb__LeaseTimeToLiveRequest *request = call->message;
    call->lease_id = request->id;
    read_lease(call, CALL_EXECUTING, request->keys, (ProtobufCBinaryData){0});
}

/* Each page is packed at once, because protobuf merges concatenated messages. */
static void continue_time_to_live(struct call *call, const keyspace_response *result)
{
    const Norikv__Internal__V1__KeyspaceLease *lease = result->lease;
    Etcdserverpb__LeaseTimeToLiveResponse response = ETCD_PB(LEASE_TIME_TO_LIVE_RESPONSE__INIT);
    if (lease == NULL) {
        nk_buf_clear(&call->response);
    } else if (authorize_lease_keys(call, GATEWAY_PERMISSION_KEYSPACE_READ, lease,
                                    &(struct nk_key_bound){0}, &(struct nk_bytes){0})) {
        response.keys = lease->keys;
        response.n_keys = lease->n_keys;
    } else {
        return;
    }
    if (lease == NULL || lease->next_key.len == 0) {
        etcd_header header = header_of(call);
        response.header = &header;
        response.id = call->lease_id;
        response.ttl = lease != NULL ? (int64_t)(lease->remaining_ms / 1000) : -1;
        response.grantedttl = lease != NULL ? lease->granted_ttl_s : 0;
        respond(call, &response.base);
    } else if (reserve_response(call, 0)) {
        nk_pack(&response.base, &call->response);
        read_lease(call, CALL_PAGING, true, lease->next_key);
    }
}

static void start_leases(struct call *call)
{
    keyspace_read read = KEYSPACE_PB(READ__INIT);
    read.query_case = KEYSPACE_PB(READ__QUERY_LIST_LEASES);
    send_read(call, CALL_EXECUTING, &read);
}

static void finish_leases(struct call *call, const keyspace_response *result)
{
    Etcdserverpb__LeaseStatus lease = ETCD_PB(LEASE_STATUS__INIT);
    Etcdserverpb__LeaseLeasesResponse part = ETCD_PB(LEASE_LEASES_RESPONSE__INIT);
    part.leases = (Etcdserverpb__LeaseStatus *[]){&lease};
    part.n_leases = 1;
    for (size_t i = 0; i < result->n_lease_ids; i++) {
        lease.id = result->lease_ids[i];
        nk_pack(&part.base, &call->response);
    }
    respond_with_header(call, result);
}

/* ---- Cluster, Maintenance and Auth ---- */

/* The header has no term, because the caller's keyspace may not be known yet. Patroni avoids a
 * server that reports a lower term than an earlier response did. */
static etcd_header local_header(const struct call *call)
{
    return keyspace_client_header(call->calls->client, 0, 0);
}

static void list_members(struct call *call)
{
    etcd_header header = local_header(call);
    const struct nk_gossip_client *gossip = call->calls->gossip_client;
    etcd_pack_members(nk_gossip_client_cluster(gossip), nk_gossip_client_self(gossip),
                      call->request, &header, &call->response);
    complete_call(call);
}

static void finish_status(struct call *call, const keyspace_response *result)
{
    if (result->status == NULL) {
        fail_with_invalid_response(call);
        return;
    }
    const struct keyspace_client *client = call->calls->client;
    etcd_header header = header_of(call);
    Etcdserverpb__StatusResponse response = ETCD_PB(STATUS_RESPONSE__INIT);
    response.header = &header;
    response.version = etcd_string(ETCD_API_VERSION);
    response.storageversion = etcd_string(ETCD_CLUSTER_VERSION);
    response.downgradeinfo = &(Etcdserverpb__DowngradeInfo)ETCD_PB(DOWNGRADE_INFO__INIT);
    response.dbsizequota = (int64_t)nk_min_u64(call->tenant.quota_bytes, INT64_MAX);

    /* etcdctl divides by the size, which is never 0 in etcd. */
    response.dbsize = response.dbsizeinuse = (int64_t)nk_max_u64(result->bytes, 1);
    response.raftindex = response.raftappliedindex = result->status->applied_index;
    response.raftterm = result->raft_term;
    response.errors = (char *[]){etcd_string(ETCD_NO_LEADER.text)};
    if (keyspace_client_has_leader(client, call->tenant.keyspace)) {
        const struct gateway_node *leader =
            gateway_router_node(gateway_dispatcher_router(client->dispatcher),
                                keyspace_client_route(client, call->tenant.keyspace)->leader);
        response.leader = etcd_member_id(leader->node_id);
    } else {
        response.n_errors = 1;
    }
    respond(call, &response.base);
}

/* The list of alarms is empty, because no condition lasts until an operator clears it. */
static void start_alarm(struct call *call)
{
    const Etcdserverpb__AlarmRequest *request = call->message;
    if (request->action == ETCD_PB(ALARM_REQUEST__ALARM_ACTION__GET)) {
        read_status(call);
    } else {
        fail_call(call,
                  ETCD_ERROR(NK_UNSUPPORTED, "alarms cannot be changed; use norikvctl status"));
    }
}

static void start_snapshot_page(struct call *call)
{
    ProtobufCBinaryData all = nk_binary_of(nk_bytes_of("", 1));
    if (!authorize_range(call, GATEWAY_PERMISSION_KEYSPACE_READ, all, all)) {
        return;
    }
    keyspace_read read = KEYSPACE_PB(READ__INIT);
    struct etcd_error error = etcd_snapshot_stream_select_page(call->request->snapshot_stream,
                                                               &call->tenant, &call->shard, &read);
    if (error.err == NK_OK) {
        send_read(call, CALL_EXECUTING, &read);
    } else {
        fail_call(call, error);
    }
}

static void finish_snapshot_page(struct call *call, const keyspace_response *response)
{
    etcd_header header = header_of(call);
    struct etcd_error error = etcd_snapshot_stream_advance(call->request->snapshot_stream, response,
                                                           &header, &call->response);
    if (error.err == NK_OK) {
        complete_call(call);
    } else if (error.err == NK_CORRUPT) {
        fail_with_invalid_response(call);
    } else {
        fail_call(call, error);
    }
}

static enum nk_err authorize_caller(struct call *call, const struct gateway_caller *caller,
                                    char out_reason[static GATEWAY_TEXT_BYTES_MAX])
{
    struct nk_text text;
    nk_text_init(&text, out_reason, GATEWAY_TEXT_BYTES_MAX);
    return gateway_authorizer_select_keyspace(call->calls->authorizer, caller,
                                              gateway_operation_of(call->request->op)->permission,
                                              &call->tenant, &text);
}

/* The password is the user's token, and the client sends it again with its later calls. The name is
 * ignored, as in HTTP basic authentication. A gateway whose secret is missing must not report that
 * authentication is disabled, because the client would then continue without its credentials. */
static void authenticate(struct call *call)
{
    const Etcdserverpb__AuthenticateRequest *request = call->message;
    struct gateway_caller caller = call->request->caller;
    caller.credential = (struct gateway_credential){0};
    nk_token_of_text(nk_bytes_of_string(request->password), caller.token);
    char reason[GATEWAY_TEXT_BYTES_MAX];
    enum nk_err err = authorize_caller(call, &caller, reason);
    if (!call->calls->has_users && err != NK_UNAVAILABLE) {
        fail_call(call, ETCD_ERROR(NK_CONFLICT, "etcdserver: authentication is not enabled"));
    } else if (err == NK_UNAUTHENTICATED) {
        fail_call(call,
                  ETCD_ERROR(NK_INVALID,
                             "etcdserver: authentication failed, invalid user ID or password"));
    } else if (err != NK_OK) {
        fail_call(call, ETCD_ERROR(err, reason));
    } else {
        etcd_header header = local_header(call);
        Etcdserverpb__AuthenticateResponse response = ETCD_PB(AUTHENTICATE_RESPONSE__INIT);
        response.header = &header;
        response.token = request->password;
        respond(call, &response.base);
    }
}

/* ---- Methods ---- */

struct method {
    const ProtobufCMessageDescriptor *request_type;

    /* Both functions either end the call or send a request to the shardhost. `resume` receives the
     * successful responses. */
    void (*start)(struct call *call);
    void (*resume)(struct call *call, const keyspace_response *response);

    /* Set if `resume` also receives KEYSPACE_ERROR_LEASE_NOT_FOUND. */
    bool accepts_missing_lease;
};

#define METHOD(op, type, ...)                                                                      \
    [GATEWAY_OP_ETCD_##op] = {&etcdserverpb__##type##_request__descriptor, .start = __VA_ARGS__}

static const struct method methods[GATEWAY_OP_END] = {
    METHOD(RANGE, range, start_txn, continue_txn),
    METHOD(RANGE_STREAM, range, start_txn, finish_range_page),
    METHOD(PUT, put, start_txn, continue_txn),
    METHOD(DELETE_RANGE, delete_range, start_txn, continue_txn),
    METHOD(TXN, txn, start_txn, continue_txn),
    METHOD(COMPACT, compaction, start_compact, respond_with_header),
    METHOD(WATCH, watch, start_watch_request, finish_watch_request),
    METHOD(LEASE_GRANT, lease_grant, start_grant, finish_grant),
    METHOD(LEASE_REVOKE, lease_revoke, start_revoke, continue_revoke),
    METHOD(LEASE_KEEP_ALIVE, lease_keep_alive, start_keep_alive, finish_keep_alive, true),
    METHOD(LEASE_TIME_TO_LIVE, lease_time_to_live, start_time_to_live, continue_time_to_live, true),
    METHOD(LEASE_LEASES, lease_leases, start_leases, finish_leases),
    METHOD(MEMBER_LIST, member_list, list_members),
    METHOD(STATUS, status, read_status, finish_status),
    METHOD(ALARM, alarm, start_alarm, respond_with_header),
    METHOD(DEFRAGMENT, defragment, complete_call),
    METHOD(SNAPSHOT, snapshot, start_snapshot_page, finish_snapshot_page),
    METHOD(AUTHENTICATE, authenticate, authenticate),
};

static void count_quota_usage(struct call *call, const keyspace_response *response)
{
    uint64_t quota_bytes = call->tenant.quota_bytes;
    if (quota_bytes == 0 || call->shard.internal.request.op != GATEWAY_OP_KEYSPACE_WRITE) {
        return;
    }
    if (response->bytes > quota_bytes) {
        nk_counter_add(&call->calls->above_quota_count, 1);
    } else if (response->bytes > quota_bytes / 100 * NEAR_QUOTA_PERCENT) {
        nk_counter_add(&call->calls->near_quota_count, 1);
    }
}

static void handle_shard_response(struct keyspace_call *shard, const keyspace_response *response)
{
    struct call *call = NK_CONTAINER_OF(shard, struct call, shard);
    begin_slice(call);
    if (response == NULL) {
        fail_with_shard_error(call);
        return;
    }
    count_quota_usage(call, response);
    const struct method *method = &methods[call->request->op];
    struct etcd_error error = etcd_error_of_response(response);

    /* An exceeded quota has its own error, so that the metrics do not report it as a full disk. The
     * client sees no difference. */
    if (error.err == NK_NO_SPACE && call->tenant.quota_bytes != 0 &&
        response->bytes > call->tenant.quota_bytes) {
        error.err = NK_RESPONSE_FULL;
    }

    bool accepts_missing_lease =
        method->accepts_missing_lease || (call->state == CALL_AUTHORIZING && call->txn.has_writes);
    if (error.err != NK_OK && !(error.err == NK_NOT_FOUND && accepts_missing_lease)) {
        fail_call(call, error);
        return;
    }
    if (call->state == CALL_EXECUTING) {
        set_state(call, CALL_EXECUTED);
        call->first = response;
        call->work.written_bytes = call->txn.has_writes ? call->request->message.size : 0;
        call->received_bytes = 0;
    }
    call->received_bytes += shard->response_bytes;
    method->resume(call, response);
}

static void start_call(struct etcd_calls *calls, struct gateway_request *request, struct call *call)
{
    call->calls = calls;
    call->request = request;
    call->shard.done = handle_shard_response;
    call->shard.keyspace = call->tenant.keyspace;
    call->shard.arena = &call->arena;
    call->shard.parent = request;
    begin_slice(call);

    /* The message of a stream must fit into its fixed cost, because it has no charge that could
     * grow. */
    bool is_streamed =
        request->op == GATEWAY_OP_ETCD_WATCH || request->op == GATEWAY_OP_ETCD_LEASE_KEEP_ALIVE;
    nk_arena_init(&call->request_arena, ARENA_CHUNK_BYTES,
                  is_streamed ? 2 * request->message.size + GATEWAY_SMALL_RESPONSE_BYTES * 2
                              : DECODED_BYTES_MAX);
    nk_arena_init(&call->arena, ARENA_CHUNK_BYTES, 0);
    request->entry = call;

    const struct method *method = &methods[request->op];
    char reason[GATEWAY_TEXT_BYTES_MAX];
    enum nk_err err = !etcd_is_public(request->op, request->is_http)
                          ? authorize_caller(call, &request->caller, reason)
                          : NK_OK;
    if (err != NK_OK) {
        fail_call(call, ETCD_ERROR(err, reason));
        return;
    }
    call->shard.instance = call->tenant.keyspace_id;
    if (request->message.size > NK_ETCD_REQUEST_BYTES_MAX) {
        fail_call(call, ETCD_TOO_LARGE);
        return;
    }
    call->message = nk_unpack(method->request_type, request->message, &call->request_arena);
    if (call->message == NULL) {
        fail_call(call, etcd_error_of_decoding(&call->request_arena));
    } else if (reserve_memory(call, 0)) {
        method->start(call);
    }
}

void etcd_calls_accept(struct etcd_calls *calls, struct gateway_request *request)
{
    start_call(calls, request, nk_alloc_zero(1, sizeof(struct call)));
}

void etcd_calls_start(struct etcd_calls *calls, struct gateway_request *step, bool is_persistent,
                      Norikv__Internal__V1__KeyspaceFence *fence)
{
    struct call *call = nk_alloc_zero(1, sizeof *call);
    call->is_step = true;
    call->fence = fence;
    call->shard.is_persistent = is_persistent;
    start_call(calls, step, call);
}

void etcd_calls_stop_retrying(struct gateway_request *step)
{
    struct call *call = step->entry;
    if (call != NULL) {
        gateway_dispatcher_stop_retrying(call->calls->client->dispatcher, &call->shard.internal);
    }
}

void etcd_calls_cancel(struct gateway_request *request)
{
    if (request->entry != NULL) {
        free_call(request->entry);
    }
}

void etcd_calls_register_metrics(struct etcd_calls *calls, struct nk_registry *registry)
{
    struct nk_metric metric = {
        .name = "gateway_etcd_quota_writes_total",
        .help = "Total number of writes to keyspaces that use more than 80% of their quota (near), "
                "or more than all of it (exceeded).",
        .labels = {{"state", "near"}},
    };
    (void)nk_registry_add_counter(registry, &metric, &calls->near_quota_count);
    metric.labels[0].value = "exceeded";
    (void)nk_registry_add_counter(registry, &metric, &calls->above_quota_count);
}
