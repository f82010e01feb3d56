#include "services/gateway/api/load.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/service/schema.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/request/status.h"
#include "services/gateway/routing/node_query.h"

#define HOT_KEYS_MAX ((size_t)20)

/* The memory of a query for each node and for each shard, including the reports in transit. */
#define NODE_BYTES   ((size_t)(64 * NK_KIB))
#define SHARD_BYTES  ((size_t)256)

typedef Norikv__Internal__V1__LoadReport load_report;
typedef Norikv__Internal__V1__KeyCounts key_counts;

struct call {
    struct gateway_load *load;
    struct gateway_request *request;
    struct node_query nodes;
    size_t keys_max;

    /* The sum of the reports so far, and for each shard the term of the leader in `response`. */
    Norikv__V1__Load response;
    uint64_t *terms;

    /* Holds everything that the fields above point to. */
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
    nk_arena_deinit(&call->arena);
    nk_free(call);
}

/* ---- Adding up the reports ---- */

/* Returns the entry for a key in the response, and adds it if necessary.
 * Several nodes report the same key if followers serve its reads, or if its leader has changed. */
static Norikv__V1__HotKey *find_or_add_key(struct call *call, struct nk_bytes key)
{
    Norikv__V1__HotKey **list = call->response.hot_keys;
    size_t *count = &call->response.n_hot_keys;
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

static void add_key_counts(struct call *call, const key_counts *counts, double seconds)
{
    Norikv__V1__HotKey *hot = find_or_add_key(call, nk_bytes_of_binary(counts->key));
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
    return are_valid_keys(call, report->keys, report->n_keys);
}

static bool add_report(struct node_query *nodes, char *node_id, const ProtobufCMessage *message)
{
    struct call *call = NK_CONTAINER_OF(nodes, struct call, nodes);
    const load_report *report = (const load_report *)message;
    if (!is_valid_report(call, report)) {
        return false;
    }
    double seconds = (double)nk_max_u64(report->window_ms, 1) / NK_MS_PER_SEC;
    for (size_t i = 0; i < report->n_shards; i++) {
        const Norikv__Internal__V1__ShardCounts *counts = report->shards[i];
        Norikv__V1__ShardLoad *shard = call->response.shards[counts->shard];
        shard->reads_per_s += (double)counts->reads / seconds;
        shard->writes_per_s += (double)counts->writes / seconds;
        shard->scans_per_s += (double)counts->scans / seconds;
        if (counts->leader_term > call->terms[counts->shard]) {
            call->terms[counts->shard] = counts->leader_term;
            shard->leader = node_id;
            shard->bytes = counts->bytes;
        }
    }
    for (size_t i = 0; i < report->n_keys; i++) {
        add_key_counts(call, report->keys[i], seconds);
    }
    return true;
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

/* Frees the call and completes its request. */
static void complete_call(struct node_query *nodes)
{
    struct call *call = NK_CONTAINER_OF(nodes, struct call, nodes);
    struct gateway_load *load = call->load;
    struct gateway_request *request = call->request;
    Norikv__V1__Load *response = &call->response;
    qsort(response->hot_keys, response->n_hot_keys, sizeof(void *), compare_by_descending_rate);
    response->n_hot_keys = nk_min_size(response->n_hot_keys, call->keys_max);
    response->missing_nodes = nodes->missing_nodes;
    response->n_missing_nodes = nodes->missing_count;
    nk_buf_clear(&load->packed);
    nk_pack(&response->base, &load->packed);
    free_call(call);
    request->err = NK_OK;
    request->response = nk_buf_bytes(&load->packed);
    load->options.completed(load->options.ctx, request);
}

/* ---- Requests ---- */

static bool is_usage_available(const struct gateway_load *load,
                               const struct gateway_request *request)
{
    struct gateway_authorizer *authorizer = load->options.authorizer;
    char keyspace[NK_KEYSPACE_NAME_BYTES_MAX + 1];
    return nk_schema_has(nk_cluster_version(nk_gossip_client_cluster(load->options.gossip_client)),
                         NK_SCHEMA_KEYSPACE_USAGE) &&
           (gateway_authorizer_permits(authorizer, request, GATEWAY_OP_LIST_KEYSPACES) ||
            gateway_authorizer_caller_keyspace(authorizer, &request->caller, keyspace));
}

static struct call *new_call(struct gateway_load *load, struct gateway_request *request,
                             size_t node_count)
{
    struct call *call = nk_alloc_zero(1, sizeof *call);
    call->load = load;
    call->request = request;
    request->entry = call;
    load->call_count++;
    nk_arena_init(&call->arena, 64 * NK_KIB, SIZE_MAX);
    call->nodes = (struct node_query){
        .dispatcher = load->options.dispatcher,
        .registry = load->options.registry,
        .op = GATEWAY_OP_LOAD_REPORT,
        .report_type = &norikv__internal__v1__load_report__descriptor,
        .arena = &call->arena,
        .add_report = add_report,
        .done = complete_call,
    };
    call->keys_max = request->op == GATEWAY_OP_GET_HOT_KEYS ? HOT_KEYS_MAX : 0;

    Norikv__V1__Load *response = &call->response;
    norikv__v1__load__init(response);
    response->hot_keys_permitted =
        gateway_authorizer_permits(load->options.authorizer, request, GATEWAY_OP_GET_HOT_KEYS);
    response->usage_available = is_usage_available(load, request);
    response->hot_keys = allocate_zeroed(call, node_count * call->keys_max, sizeof(void *));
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

static enum nk_err admit_call(struct gateway_load *load, struct gateway_request *request,
                              struct nk_text *text)
{
    enum nk_err err = gateway_authorizer_check_admin(load->options.authorizer, request, text);
    err = err == NK_OK ? node_query_check(load->options.registry, text) : err;
    if (err != NK_OK) {
        return err;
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
    struct gateway_dispatcher *dispatcher = load->options.dispatcher;
    struct call *call =
        new_call(load, request, gateway_router_node_count(gateway_dispatcher_router(dispatcher)));
    Norikv__Internal__V1__LoadRequest query = NORIKV__INTERNAL__V1__LOAD_REQUEST__INIT;
    query.keys_max = (uint32_t)call->keys_max;
    node_query_start(&call->nodes, &query.base, node_query_deadline_us(dispatcher, request, now_us),
                     now_us);
}

void gateway_load_cancel(struct gateway_request *request)
{
    struct call *call = request->entry;
    if (call != NULL) {
        node_query_cancel(&call->nodes);
        free_call(call);
    }
}
