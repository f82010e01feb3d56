#include "services/gateway/api/load.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/request/status.h"

#define HOT_KEYS_MAX ((size_t)20)

/* The memory of a query for each node and for each shard, including the reports in transit. */
#define NODE_BYTES   ((size_t)(64 * NK_KIB))
#define SHARD_BYTES  ((size_t)256)

typedef Norikv__Internal__V1__LoadReport load_report;
typedef Norikv__Internal__V1__KeyCounts key_counts;

/* The request to one shardhost. */
struct part {
    struct call *call;
    struct gateway_internal_request internal;
    char *node_id;
};

struct call {
    struct gateway_load *load;
    struct gateway_request *request;

    /* The packed LoadRequest. */
    struct nk_buf message;
    size_t keys_max;
    struct part *parts;
    size_t part_count;

    /* The number of incomplete parts, plus one while the parts are being submitted. */
    size_t pending_count;

    /* The sum of the reports so far, and for each shard the term of the leader in `response`. */
    Norikv__V1__Load response;
    uint64_t *terms;

    /* Holds everything that the fields above point to, except for `message`. */
    struct nk_arena arena;
};

struct gateway_load {
    struct gateway_load_options options;
    size_t call_count;

    /* The response that is being passed to the `completed` callback. */
    struct nk_buf packed;
};

void gateway_load_open(const struct gateway_load_options *options, struct gateway_load **out_load)
{
    struct gateway_load *load = nk_alloc_zero(1, sizeof *load);
    load->options = *options;
    *out_load = load;
}

void gateway_load_close(struct gateway_load **load)
{
    NK_ASSERT((*load)->call_count == 0);
    nk_buf_deinit(&(*load)->packed);
    nk_free(*load);
    *load = NULL;
}

static void *allocate_zeroed(struct call *call, size_t count, size_t size)
{
    size_t bytes = nk_max_size(count, 1) * size;
    return memset(nk_arena_alloc(&call->arena, bytes), 0, bytes);
}

/* Returns a NUL-terminated copy of `bytes` in the call's arena. */
static void *copy_bytes(struct call *call, struct nk_bytes bytes)
{
    void *copy = allocate_zeroed(call, bytes.size + 1, 1);
    return bytes.size > 0 ? memcpy(copy, bytes.data, bytes.size) : copy;
}

static void free_call(struct call *call)
{
    call->load->call_count--;
    call->request->entry = NULL;
    nk_buf_deinit(&call->message);
    nk_arena_deinit(&call->arena);
    nk_free(call);
}

/* ---- Adding up the reports ---- */

static void add_missing_node(struct call *call, const char *node_id, const char *reason)
{
    Norikv__V1__MissingNode *node = allocate_zeroed(call, 1, sizeof *node);
    norikv__v1__missing_node__init(node);
    node->node_id = copy_bytes(call, nk_bytes_of_string(node_id));
    node->reason = copy_bytes(call, nk_bytes_of_string(reason));
    call->response.missing_nodes[call->response.n_missing_nodes++] = node;
}

/* Returns the entry for a key or keyspace in a list of the response, and adds it if necessary.
 * Several nodes report the same key if followers serve its reads, or if its leader has changed. */
static Norikv__V1__HotKey *find_or_add_key(struct call *call, Norikv__V1__HotKey **list,
                                           size_t *count, struct nk_bytes key)
{
    for (size_t i = 0; i < *count; i++) {
        if (nk_bytes_equal(nk_bytes_of_binary(list[i]->key), key)) {
            return list[i];
        }
    }
    Norikv__V1__HotKey *hot = allocate_zeroed(call, 1, sizeof *hot);
    norikv__v1__hot_key__init(hot);
    hot->key = (ProtobufCBinaryData){.len = key.size, .data = copy_bytes(call, key)};
    hot->shard =
        gateway_router_shard_of_key(gateway_dispatcher_router(call->load->options.dispatcher), key);
    list[(*count)++] = hot;
    return hot;
}

static void add_key_counts(struct call *call, Norikv__V1__HotKey **list, size_t *count,
                           const key_counts *counts, double seconds)
{
    Norikv__V1__HotKey *hot = find_or_add_key(call, list, count, nk_bytes_of_binary(counts->key));
    hot->reads_per_s += (double)counts->reads / seconds;
    hot->writes_per_s += (double)counts->writes / seconds;
}

static bool are_valid_keys(const struct call *call, key_counts *const *keys, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        if (keys[i]->key.len == 0 || keys[i]->key.len > NK_KEY_BYTES_MAX) {
            return false;
        }
    }
    return count <= call->keys_max;
}

static bool is_valid_report(const struct call *call, const load_report *report)
{
    for (size_t i = 0; i < report->n_shards; i++) {
        if (report->shards[i]->shard >= call->response.n_shards) {
            return false;
        }
    }
    return are_valid_keys(call, report->keys, report->n_keys) &&
           are_valid_keys(call, report->keyspaces, report->n_keyspaces);
}

static void add_report(const struct part *part, const load_report *report)
{
    struct call *call = part->call;
    double seconds = (double)nk_max_u64(report->window_ms, 1) / NK_MS_PER_SEC;
    for (size_t i = 0; i < report->n_shards; i++) {
        const Norikv__Internal__V1__ShardCounts *counts = report->shards[i];
        Norikv__V1__ShardLoad *shard = call->response.shards[counts->shard];
        shard->reads_per_s += (double)counts->reads / seconds;
        shard->writes_per_s += (double)counts->writes / seconds;
        shard->scans_per_s += (double)counts->scans / seconds;
        if (counts->leader_term > call->terms[counts->shard]) {
            call->terms[counts->shard] = counts->leader_term;
            shard->leader = part->node_id;
            shard->bytes = counts->bytes;
        }
    }
    Norikv__V1__Load *response = &call->response;
    for (size_t i = 0; i < report->n_keys; i++) {
        add_key_counts(call, response->hot_keys, &response->n_hot_keys, report->keys[i], seconds);
    }
    for (size_t i = 0; i < report->n_keyspaces; i++) {
        add_key_counts(call, response->hot_keyspaces, &response->n_hot_keyspaces,
                       report->keyspaces[i], seconds);
    }
}

static int compare_by_descending_rate(const void *a, const void *b)
{
    const Norikv__V1__HotKey *left = *(Norikv__V1__HotKey *const *)a;
    const Norikv__V1__HotKey *right = *(Norikv__V1__HotKey *const *)b;
    double left_rate = left->reads_per_s + left->writes_per_s;
    double right_rate = right->reads_per_s + right->writes_per_s;
    int order = (left_rate < right_rate) - (left_rate > right_rate);
    return order != 0
               ? order
               : nk_bytes_compare(nk_bytes_of_binary(left->key), nk_bytes_of_binary(right->key));
}

/* Decrements `pending_count`. At 0, frees the call and completes its request. */
static void release_pending(struct call *call)
{
    if (--call->pending_count > 0) {
        return;
    }
    struct gateway_load *load = call->load;
    struct gateway_request *request = call->request;
    Norikv__V1__Load *response = &call->response;
    qsort(response->hot_keys, response->n_hot_keys, sizeof(void *), compare_by_descending_rate);
    response->n_hot_keys = nk_min_size(response->n_hot_keys, call->keys_max);
    qsort(response->hot_keyspaces, response->n_hot_keyspaces, sizeof(void *),
          compare_by_descending_rate);
    response->n_hot_keyspaces = nk_min_size(response->n_hot_keyspaces, call->keys_max);
    nk_buf_clear(&load->packed);
    nk_pack(&response->base, &load->packed);
    free_call(call);
    request->err = NK_OK;
    request->response = nk_buf_bytes(&load->packed);
    load->options.completed(load->options.ctx, request);
}

static void handle_part_done(struct gateway_request *request)
{
    struct part *part = NK_CONTAINER_OF(request, struct part, internal.request);
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, NK_FRAME_BYTES_MAX);
    const load_report *report = NULL;
    if (request->err == NK_OK) {
        report = (const load_report *)nk_unpack(&norikv__internal__v1__load_report__descriptor,
                                                request->response, &arena);
    }
    if (report != NULL && is_valid_report(part->call, report)) {
        add_report(part, report);
    } else {
        add_missing_node(part->call, part->node_id,
                         request->err == NK_BUSY ? request->text
                                                 : "the node did not return a report");
    }
    nk_arena_deinit(&arena);
    release_pending(part->call);
}

/* ---- Requests ---- */

static struct call *new_call(struct gateway_load *load, struct gateway_request *request,
                             size_t node_count)
{
    struct call *call = nk_alloc_zero(1, sizeof *call);
    call->load = load;
    call->request = request;
    request->entry = call;
    load->call_count++;
    nk_arena_init(&call->arena, 64 * NK_KIB, SIZE_MAX);
    call->pending_count = 1;
    call->parts = allocate_zeroed(call, node_count, sizeof *call->parts);

    call->keys_max = request->op == GATEWAY_OP_GET_HOT_KEYS ? HOT_KEYS_MAX : 0;
    Norikv__Internal__V1__LoadRequest query = NORIKV__INTERNAL__V1__LOAD_REQUEST__INIT;
    query.keys_max = (uint32_t)call->keys_max;
    nk_pack(&query.base, &call->message);

    Norikv__V1__Load *response = &call->response;
    norikv__v1__load__init(response);
    response->hot_keys_permitted =
        gateway_authorizer_permits(load->options.authorizer, request, GATEWAY_OP_GET_HOT_KEYS);
    response->hot_keys = allocate_zeroed(call, node_count * call->keys_max, sizeof(void *));
    response->hot_keyspaces = allocate_zeroed(call, node_count * call->keys_max, sizeof(void *));
    response->missing_nodes =
        allocate_zeroed(call, node_count + load->options.registry->store_count, sizeof(void *));
    response->n_shards = load->options.total_shards;
    response->shards = allocate_zeroed(call, response->n_shards, sizeof(void *));
    call->terms = allocate_zeroed(call, response->n_shards, sizeof *call->terms);
    Norikv__V1__ShardLoad *shards = allocate_zeroed(call, response->n_shards, sizeof *shards);
    for (uint32_t id = 0; id < response->n_shards; id++) {
        norikv__v1__shard_load__init(&shards[id]);
        shards[id].id = id;
        response->shards[id] = &shards[id];
    }
    return call;
}

static void submit_part(struct call *call, uint32_t node, const char *node_id, uint64_t deadline_us,
                        uint64_t now_us)
{
    struct part *part = &call->parts[call->part_count++];
    call->pending_count++;
    part->call = call;
    part->node_id = copy_bytes(call, nk_bytes_of_string(node_id));
    part->internal.request.op = GATEWAY_OP_LOAD_REPORT;
    part->internal.request.message = nk_buf_bytes(&call->message);
    part->internal.request.deadline_us = deadline_us;
    part->internal.request.done = handle_part_done;
    part->internal.destination = GATEWAY_TO_NODE;
    part->internal.node = node;
    gateway_dispatcher_submit(call->load->options.dispatcher, &part->internal, now_us);
}

/* Reports the members of the cluster that are unreachable. The routing table cannot provide them,
 * because gossip forgets dead nodes and may still list removed nodes. */
static void add_unreachable_members(struct call *call, const struct gateway_router *router)
{
    const struct nk_cluster_registry *registry = call->load->options.registry;
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *store = &registry->stores[i];
        if (store->state != NK_STORE_ACTIVE && store->state != NK_STORE_DECOMMISSIONING) {
            continue;
        }
        uint32_t node = gateway_router_find(router, store->node_id);
        if (node == GATEWAY_NODE_NONE || !gateway_router_node(router, node)->reachable) {
            add_missing_node(call, store->node_id, "the node is unreachable");
        }
    }
}

static enum nk_err admit_call(struct gateway_load *load, struct gateway_request *request,
                              struct nk_text *text)
{
    enum nk_err err = gateway_authorizer_check_admin(load->options.authorizer, request, text);
    if (err != NK_OK) {
        return err;
    }
    if (load->options.registry->store_count == 0) {
        nk_text_add(text, "this gateway has not received the list of nodes yet");
        return NK_UNAVAILABLE;
    }
    size_t node_count =
        gateway_router_node_count(gateway_dispatcher_router(load->options.dispatcher));
    if (!nk_charge_grow(request->charge,
                        node_count * NODE_BYTES + load->options.total_shards * SHARD_BYTES)) {
        nk_text_add(text, GATEWAY_REJECTED_TEXT);
        return NK_BUSY;
    }
    return NK_OK;
}

void gateway_load_accept(struct gateway_load *load, struct gateway_request *request,
                         uint64_t now_us)
{
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    enum nk_err err = admit_call(load, request, &text);
    if (err != NK_OK) {
        gateway_request_set_error(request, err, memory);
        load->options.completed(load->options.ctx, request);
        return;
    }
    const struct gateway_router *router = gateway_dispatcher_router(load->options.dispatcher);
    uint32_t node_count = gateway_router_node_count(router);
    struct call *call = new_call(load, request, node_count);
    add_unreachable_members(call, router);

    /* The parts get half of the time, so that a node that hangs does not fail the entire call. */
    uint64_t timeout_us =
        nk_min_u64(gateway_dispatcher_default_timeout_us(load->options.dispatcher),
                   nk_max_u64(request->deadline_us, now_us) - now_us);
    for (uint32_t i = 0; i < node_count; i++) {
        const struct gateway_node *node = gateway_router_node(router, i);
        if (node->reachable) {
            submit_part(call, i, node->node_id, now_us + timeout_us / 2, now_us);
        }
    }
    release_pending(call);
}

void gateway_load_cancel(struct gateway_request *request)
{
    struct call *call = request->entry;
    if (call == NULL) {
        return;
    }
    for (size_t i = 0; i < call->part_count; i++) {
        gateway_dispatcher_cancel(call->load->options.dispatcher, &call->parts[i].internal.request);
    }
    free_call(call);
}
