#include "services/gateway/etcd/keyspace_client.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "services/gateway/request/status.h"

void keyspace_client_deinit(struct keyspace_client *client)
{
    NK_ASSERT(client->due.count == 0);
    nk_heap_deinit(&client->due);
}

static const keyspace_response *decode_response(struct keyspace_call *call, struct nk_bytes packed)
{
    return (const void *)nk_unpack(&norikv__internal__v1__keyspace_response__descriptor, packed,
                                   call->arena);
}

static void end_call(struct keyspace_call *call)
{
    if (call->charged_bytes > 0) {
        nk_charge_remove(call->waiting_charge, call->charged_bytes);
        call->charged_bytes = 0;
    }
    nk_buf_deinit(&call->message);
    nk_buf_deinit(&call->packed);
    call->is_running = false;
}

static void complete_call(struct gateway_step *step)
{
    struct keyspace_call *call = NK_CONTAINER_OF(step, struct keyspace_call, step);
    if (call->packed.size > 0) {
        call->response = decode_response(call, nk_buf_bytes(&call->packed));
    }
    if (call->response == NULL && call->internal.request.err == NK_OK) {
        keyspace_call_reject_response(call);
    }
    end_call(call);
    call->done(call, call->response);
}

/* Keeps a response for the call's step. A large response is decoded in that step, unless nothing
 * else is waiting, in which case a copy would be wasted. */
static void keep_response(struct keyspace_call *call, struct nk_bytes response)
{
    size_t previous_bytes = call->arena->total_bytes;
    bool is_large = response.size > GATEWAY_SMALL_RESPONSE_BYTES;
    call->response_bytes = response.size;
    if (is_large && !gateway_scheduler_is_idle(call->client->scheduler)) {
        nk_buf_append(&call->packed, response);
    } else {
        call->response = decode_response(call, response);
    }
    if (is_large) {
        call->charged_bytes = call->packed.capacity + call->arena->total_bytes - previous_bytes;
        nk_charge_add(call->waiting_charge, call->charged_bytes);
    }
}

static void handle_attempt_done(struct gateway_request *request)
{
    struct keyspace_call *call = NK_CONTAINER_OF(request, struct keyspace_call, internal.request);
    struct keyspace_client *client = call->client;
    NK_ASSERT(call->is_running);
    call->response = NULL;
    if (request->err == NK_OK) {
        keep_response(call, request->response);
    }
    if (call->is_persistent && !(call->is_at_most_once && request->err == NK_TIMEOUT) &&
        (gateway_is_unavailable(request->err) || request->err == NK_BUSY) &&
        (call->parent == NULL || nk_charge_grow(call->parent->charge, 0))) {
        call->due.order = nk_mono_us(&client->clock) + nk_rpc_backoff_us(call->retry_count++);
        nk_heap_push(&client->due, &call->due);
    } else {
        gateway_scheduler_add(client->scheduler, &call->step, call->tenant, complete_call);
    }
}

static void submit_attempt(struct keyspace_call *call)
{
    struct keyspace_client *client = call->client;
    uint64_t now_us = nk_mono_us(&client->clock);
    uint64_t deadline_us =
        call->is_persistent
            ? now_us + call->wait_us + gateway_dispatcher_default_timeout_us(client->dispatcher)
            : call->parent->deadline_us;
    call->internal.request = (struct gateway_request){
        .op = call->internal.request.op,
        .message = nk_buf_bytes(&call->message),
        .deadline_us = deadline_us,
        .done = handle_attempt_done,
        .charge = call->charge,
    };
    gateway_dispatcher_submit(client->dispatcher, &call->internal, now_us);
}

static void start_call(struct keyspace_client *client, struct keyspace_call *call,
                       enum gateway_op op, const ProtobufCMessage *message)
{
    NK_ASSERT(!call->is_running);
    NK_ASSERT(call->is_persistent || call->parent != NULL);
    NK_ASSERT(call->message.size == 0);
    call->is_running = true;
    call->client = client;
    call->retry_count = 0;
    if (call->parent != NULL) {
        call->tenant = call->parent->caller.tenant;
        call->waiting_charge = call->parent->charge;
    }
    nk_pack(message, &call->message);
    call->internal.request.op = op;
    call->internal.parent = call->parent;
    call->internal.key = nk_bytes_of_string(call->keyspace);
    call->internal.destination = call->internal.key.size > 0 ? GATEWAY_TO_KEY : GATEWAY_TO_SHARD;
    submit_attempt(call);
}

void keyspace_client_read(struct keyspace_client *client, struct keyspace_call *call,
                          keyspace_read *read)
{
    bool is_poll = read->query_case == KEYSPACE_PB(READ__QUERY_EVENTS);
    read->keyspace = nk_binary_of(nk_bytes_of_string(call->keyspace));
    read->instance = call->instance;
    call->wait_us = is_poll ? read->events->wait_ms * NK_US_PER_MS : 0;
    bool is_listing = read->query_case == KEYSPACE_PB(READ__QUERY_LIST_KEYSPACES);
    start_call(client, call,
               is_poll || is_listing ? GATEWAY_OP_KEYSPACE_POLL : GATEWAY_OP_KEYSPACE_READ,
               &read->base);
}

void keyspace_client_write(struct keyspace_client *client, struct keyspace_call *call,
                           keyspace_write *write)
{
    write->keyspace = nk_binary_of(nk_bytes_of_string(call->keyspace));
    write->instance = call->instance;

    /* Only a renewal and the commands of a copy may be applied twice. */
    call->internal.has_idempotency_key =
        write->command_case == KEYSPACE_PB(WRITE__COMMAND_RENEW_LEASE) || write->copy_id != 0;

    /* A late chunk is harmless, because it can only add its keys to its own copy again. */
    call->internal.is_administrative =
        write->command_case == KEYSPACE_PB(WRITE__COMMAND_DROP) ||
        write->command_case == KEYSPACE_PB(WRITE__COMMAND_BIND) ||
        (write->copy_id != 0 && write->command_case != KEYSPACE_PB(WRITE__COMMAND_CHUNK));

    /* Persistent writes maintain the key of a waiter, which must leave its queue at a shutdown. */
    call->internal.is_cleanup = call->is_persistent;
    start_call(client, call, GATEWAY_OP_KEYSPACE_WRITE, &write->base);
}

void keyspace_call_cancel(struct keyspace_call *call)
{
    if (call->is_running) {
        gateway_dispatcher_cancel(call->client->dispatcher, &call->internal.request);
        nk_heap_remove(&call->client->due, &call->due);
        gateway_step_cancel(&call->step);
        end_call(call);
    }
}

static void retry_call(struct gateway_step *step)
{
    struct keyspace_call *call = NK_CONTAINER_OF(step, struct keyspace_call, step);
    if (call->client->is_stopping || call->internal.is_last_attempt) {
        complete_call(step);
    } else {
        submit_attempt(call);
    }
}

void keyspace_call_reject_response(struct keyspace_call *call)
{
    struct gateway_request *request = &call->internal.request;
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    request->err = NK_CORRUPT;
    gateway_dispatcher_fault(call->client->dispatcher, request->err,
                             "a shardhost sent an invalid KeyspaceResponse", &text);
}

void keyspace_client_tick(struct keyspace_client *client)
{
    while (client->due.count > 0 && keyspace_client_next_us(client) <= nk_mono_us(&client->clock)) {
        struct keyspace_call *call =
            NK_CONTAINER_OF(nk_heap_peek(&client->due), struct keyspace_call, due);
        nk_heap_remove(&client->due, &call->due);
        gateway_scheduler_add(client->scheduler, &call->step, call->tenant, retry_call);
    }
}

uint64_t keyspace_client_next_us(const struct keyspace_client *client)
{
    const struct nk_heap_node *first = nk_heap_peek(&client->due);
    return first == NULL ? UINT64_MAX : client->is_stopping ? 0 : first->order;
}

const struct gateway_route *keyspace_client_route(const struct keyspace_client *client,
                                                  const char *keyspace)
{
    const struct gateway_router *router = gateway_dispatcher_router(client->dispatcher);
    return gateway_router_route(router,
                                gateway_router_shard_of_key(router, nk_bytes_of_string(keyspace)));
}

bool keyspace_client_has_leader(const struct keyspace_client *client, const char *keyspace)
{
    const struct gateway_router *router = gateway_dispatcher_router(client->dispatcher);
    return gateway_router_has_leader(
        router, gateway_router_shard_of_key(router, nk_bytes_of_string(keyspace)));
}

etcd_header keyspace_client_header(const struct keyspace_client *client, int64_t revision,
                                   uint64_t raft_term)
{
    etcd_header header = ETCD_PB(RESPONSE_HEADER__INIT);
    header.cluster_id = nk_get_u64(client->cluster_id);
    header.member_id = client->member_id;
    header.revision = revision;
    header.raft_term = raft_term;
    return header;
}
