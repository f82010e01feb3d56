#include "services/gateway/etcd/usage_query.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/map.h"
#include "common/registry/users.h"
#include "common/service/copy_string.h"
#include "common/service/schema.h"
#include "services/gateway/etcd/keyspaces.h"
#include "services/gateway/etcd/usage_counters.h"
#include "services/gateway/request/status.h"
#include "services/gateway/routing/node_query.h"

/* The memory of a call for each node, including a small report in transit. */
#define NODE_BYTES ((size_t)(8 * NK_KIB))

/* An instance of a keyspace that is listed, or for which a node has counters. */
struct row {
    Norikv__V1__KeyspaceUsage usage;
    struct usage_counters counters;

    /* Cleared for the remaining counters of a deleted keyspace, which are not reported. */
    bool exists;
};

struct call {
    struct etcd_calls *calls;
    struct gateway_request *request;

    /* The selected keyspace or an empty string, and whether that is the caller's own keyspace. */
    char keyspace[NK_KEYSPACE_NAME_BYTES_MAX + 1];
    bool is_own;
    bool by_node;

    /* If `is_own` is set, the instance at the time of the authorization. */
    uint64_t own_instance;

    /* The two queries, and the number of those that are incomplete. */
    struct gateway_request listing;
    struct node_query nodes;
    unsigned pending_count;

    /* Maps an instance, followed by a name, to a row. The arena holds the rows and everything that
     * `response` points to. */
    struct nk_map rows;
    Norikv__V1__Usage response;
    struct nk_arena arena;

    /* The part of the arena that has been charged, and whether the budget has rejected more. */
    size_t charged_bytes;
    bool is_overloaded;
};

static const struct gateway_router *router_of(const struct call *call)
{
    return gateway_dispatcher_router(call->calls->client->dispatcher);
}

static void free_call(struct call *call)
{
    if (call->charged_bytes > 0) {
        nk_charge_remove(call->request->charge, call->charged_bytes);
    }
    nk_map_deinit(&call->rows);
    nk_arena_deinit(&call->arena);
    call->request->entry = NULL;
    nk_free(call);
}

/* Completes the request with `error`, or with call->response if there is no error. */
static void complete_call(struct call *call, struct etcd_error error)
{
    struct etcd_calls *calls = call->calls;
    struct gateway_request *request = call->request;
    struct nk_buf packed = {0};
    if (error.err == NK_OK) {
        nk_pack(&call->response.base, &packed);
    } else {
        gateway_request_set_error(request, error.err, error.text);
    }
    free_call(call);
    request->response = nk_buf_bytes(&packed);
    calls->completed(calls->ctx, request);
    nk_buf_deinit(&packed);
}

/* Raises the charge of the call to the size of its arena plus `extra_bytes`. */
static void charge_memory(struct call *call, size_t extra_bytes)
{
    size_t bytes = call->arena.total_bytes + extra_bytes;
    if (bytes > call->charged_bytes && !call->is_overloaded) {
        call->is_overloaded = !nk_charge_grow(call->request->charge, bytes - call->charged_bytes);
        call->charged_bytes = call->is_overloaded ? call->charged_bytes : bytes;
    }
}

/* ---- Rows ---- */

/* Returns the instance in the record of a keyspace, or `fallback` if there is no record. */
static uint64_t find_instance(const struct call *call, const char *name, uint64_t fallback)
{
    struct gateway_keyspace record;
    return gateway_authorizer_find_keyspace(call->calls->authorizer, name, &record) ? record.id
                                                                                    : fallback;
}

/* Returns the row of a keyspace, or NULL if the call does not select it. */
static struct row *select_row(struct call *call, const char *name, uint64_t instance)
{
    if (call->is_overloaded || !nk_cluster_node_id_valid(name) ||
        (call->keyspace[0] != '\0' && strcmp(name, call->keyspace) != 0) ||
        (call->is_own && instance != call->own_instance)) {
        return NULL;
    }
    size_t name_size = strlen(name);
    uint8_t memory[sizeof instance + NK_KEYSPACE_NAME_BYTES_MAX + 1];
    NK_ASSERT(name_size <= NK_KEYSPACE_NAME_BYTES_MAX);
    memcpy(memory, &instance, sizeof instance);
    memcpy(memory + sizeof instance, name, name_size + 1);
    struct nk_bytes key = nk_bytes_of(memory, sizeof instance + name_size);
    struct row *row = nk_map_get(&call->rows, key);
    if (row == NULL) {
        row = memset(nk_arena_alloc(&call->arena, sizeof *row), 0, sizeof *row);
        norikv__v1__keyspace_usage__init(&row->usage);
        row->usage.name = memcpy(nk_arena_alloc(&call->arena, name_size + 1), name, name_size + 1);
        row->usage.id = instance;
        row->usage.shard = gateway_router_shard_of_key(router_of(call), nk_bytes_of_string(name));
        (void)nk_map_put(&call->rows, key, row);
    }
    return row;
}

/* Few nodes have counters for one keyspace, so the list is copied whenever it grows. */
static void add_node_usage(struct call *call, Norikv__V1__KeyspaceUsage *usage, char *node_id,
                           const Norikv__Internal__V1__UsageEntry *entry)
{
    struct usage_counters counters = {0};
    usage_counters_add(&counters, entry);
    Norikv__V1__NodeUsage *node = nk_arena_alloc(&call->arena, sizeof *node);
    norikv__v1__node_usage__init(node);
    node->node_id = node_id;
    node->counters = usage_counters_message(&counters, &call->arena);
    Norikv__V1__NodeUsage **nodes =
        nk_arena_alloc(&call->arena, (usage->n_nodes + 1) * sizeof(void *));
    for (size_t i = 0; i < usage->n_nodes; i++) {
        nodes[i] = usage->nodes[i];
    }
    nodes[usage->n_nodes++] = node;
    usage->nodes = nodes;
}

static double rate_of(const Norikv__Internal__V1__UsageEntry *entry, size_t counter, double seconds)
{
    return counter < entry->n_recent ? (double)entry->recent[counter] / seconds : 0;
}

static bool add_report(struct node_query *nodes, char *node_id, const ProtobufCMessage *message)
{
    struct call *call = NK_CONTAINER_OF(nodes, struct call, nodes);
    const Norikv__Internal__V1__UsageReport *report = (const void *)message;
    double seconds = (double)nk_max_u64(report->window_ms, 1) / NK_MS_PER_SEC;
    for (size_t i = 0; i < report->n_entries; i++) {
        const Norikv__Internal__V1__UsageEntry *entry = report->entries[i];
        struct row *row = select_row(call, entry->keyspace, entry->instance);
        if (row == NULL) {
            continue;
        }
        usage_counters_add(&row->counters, entry);
        row->usage.epoch += entry->epoch;
        row->usage.time_us_per_s += rate_of(entry, USAGE_COUNTER(TIME_US), seconds);
        row->usage.requests_per_s += rate_of(entry, USAGE_COUNTER(REQUESTS), seconds);
        row->usage.errors_per_s += rate_of(entry, USAGE_COUNTER(ERRORS), seconds);

        /* After a leader change, the former leader still reports the same watches. */
        row->usage.watches = nk_max_u64(row->usage.watches, entry->watches);
        if (call->by_node) {
            add_node_usage(call, &row->usage, node_id, entry);
        }
    }
    charge_memory(call, 0);
    return true;
}

static void add_listing(struct call *call, const Norikv__V1__ListKeyspacesResponse *listing)
{
    call->response.unavailable_shards = listing->unavailable_shards;
    call->response.n_unavailable_shards = listing->n_unavailable_shards;
    for (size_t i = 0; i < listing->n_keyspaces; i++) {
        const Norikv__V1__Keyspace *keyspace = listing->keyspaces[i];
        struct row *row =
            select_row(call, keyspace->name, find_instance(call, keyspace->name, keyspace->id));
        if (row == NULL) {
            continue;
        }

        /* In the other states, the shard may have the data of another tenant. */
        row->exists = true;
        row->usage.state = keyspace->state;
        row->usage.unavailable = keyspace->state != NORIKV__V1__KEYSPACE__STATE__READY;
        if (!row->usage.unavailable) {
            row->usage.revision = keyspace->revision;
            row->usage.keys = keyspace->keys;
            row->usage.leases = keyspace->leases;
            row->usage.bytes = keyspace->bytes;
        }
    }
}

/* ---- The response ---- */

static bool is_unavailable(const struct call *call, uint32_t shard)
{
    const Norikv__V1__Usage *response = &call->response;
    return response->n_unavailable_shards > 0 &&
           bsearch(&shard, response->unavailable_shards, response->n_unavailable_shards,
                   sizeof shard, nk_compare_u32) != NULL;
}

static int compare_names(const void *a, const void *b)
{
    return strcmp((*(Norikv__V1__KeyspaceUsage *const *)a)->name,
                  (*(Norikv__V1__KeyspaceUsage *const *)b)->name);
}

/* A keyspace of an unavailable shard is reported without its size, because its errors matter most
 * at that time. */
static void build_response(struct call *call)
{
    Norikv__V1__Usage *response = &call->response;
    response->keyspaces = nk_arena_alloc(&call->arena, (call->rows.count + 1) * sizeof(void *));
    const struct nk_map_entry *item;
    for (size_t position = 0; (item = nk_map_next(&call->rows, &position)) != NULL;) {
        struct row *row = item->value;
        row->usage.unavailable |= is_unavailable(call, row->usage.shard) &&
                                  row->usage.id == find_instance(call, row->usage.name, 0);
        if (row->exists || row->usage.unavailable || call->is_own) {
            row->usage.quota_bytes =
                gateway_authorizer_quota_bytes(call->calls->authorizer, row->usage.name);
            row->usage.counters = usage_counters_message(&row->counters, &call->arena);
            response->keyspaces[response->n_keyspaces++] = &row->usage;
        }
    }
    qsort(response->keyspaces, response->n_keyspaces, sizeof(void *), compare_names);
    response->n_latency_bounds_us = USAGE_BOUND_COUNT;
    response->latency_bounds_us =
        memcpy(nk_arena_alloc(&call->arena, sizeof usage_latency_bounds_us),
               usage_latency_bounds_us, sizeof usage_latency_bounds_us);
    response->missing_nodes = call->nodes.missing_nodes;
    response->n_missing_nodes = call->nodes.missing_count;
    response->time_ms = nk_wall_ms(&call->calls->client->clock);
}

/* Decrements `pending_count`. At 0, frees the call and completes its request. */
static void release_pending(struct call *call)
{
    if (--call->pending_count > 0) {
        return;
    }
    if (call->listing.err != NK_OK) {
        complete_call(call, ETCD_ERROR(call->listing.err, call->listing.text));
    } else if (call->is_overloaded) {
        complete_call(call, ETCD_ERROR(NK_BUSY, GATEWAY_REJECTED_TEXT));
    } else {
        build_response(call);
        bool is_missing = call->keyspace[0] != '\0' && call->response.n_keyspaces == 0;
        complete_call(call, is_missing ? ETCD_ERROR(NK_NOT_FOUND, "no such keyspace") : ETCD_OK);
    }
}

static void handle_reports_done(struct node_query *nodes)
{
    release_pending(NK_CONTAINER_OF(nodes, struct call, nodes));
}

static void handle_listing_done(struct gateway_request *listing)
{
    struct call *call = NK_CONTAINER_OF(listing, struct call, listing);
    if (listing->err == NK_OK) {
        const void *response = nk_unpack(&norikv__v1__list_keyspaces_response__descriptor,
                                         listing->response, &call->arena);
        NK_ASSERT(response != NULL);
        add_listing(call, response);
        charge_memory(call, 0);
    }
    release_pending(call);
}

/* ---- Requests ---- */

/* Authorizes the call and selects its keyspace. A caller that may not list the keyspaces is
 * confined to its own keyspace, and its error does not reveal whether another one exists. */
static enum nk_err authorize_call(struct call *call, const char *name, struct nk_text *text)
{
    struct gateway_authorizer *authorizer = call->calls->authorizer;
    if (call->request->has_metrics_token ||
        gateway_authorizer_permits(authorizer, call->request, GATEWAY_OP_LIST_KEYSPACES)) {
        nk_copy_string(call->keyspace, sizeof call->keyspace, name);
        return NK_OK;
    }
    call->is_own =
        gateway_authorizer_caller_keyspace(authorizer, &call->request->caller, call->keyspace) &&
        (name[0] == '\0' || strcmp(name, call->keyspace) == 0);
    enum gateway_permission permission =
        call->is_own ? GATEWAY_PERMISSION_KEYSPACE : GATEWAY_PERMISSION_OPERATE;
    return gateway_authorizer_check(authorizer, &call->request->caller, permission,
                                    (struct nk_bytes){0}, text);
}

static enum nk_err admit_call(struct call *call, const struct nk_cluster_registry *registry,
                              struct nk_text *text)
{
    struct gateway_request *request = call->request;
    enum nk_err err = request->has_metrics_token
                          ? NK_OK
                          : gateway_authorizer_check_admin(call->calls->authorizer, request, text);
    if (err != NK_OK) {
        return err;
    }
    const Norikv__V1__GetUsageRequest *query =
        request->message.size <= GATEWAY_SMALL_RESPONSE_BYTES
            ? (const void *)nk_unpack(&norikv__v1__get_usage_request__descriptor, request->message,
                                      &call->arena)
            : NULL;
    if (query == NULL ||
        (query->keyspace[0] != '\0' && !nk_cluster_node_id_valid(query->keyspace))) {
        nk_text_add(text, query == NULL ? "the request is malformed" : NK_KEYSPACE_NAME_TEXT);
        return NK_INVALID;
    }
    call->by_node = query->by_node;
    err = authorize_call(call, query->keyspace, text);
    err = err == NK_OK ? node_query_check(registry, text) : err;
    if (err != NK_OK) {
        return err;
    }
    call->response.sizes_only =
        !nk_schema_has(nk_cluster_version(nk_gossip_client_cluster(call->calls->gossip_client)),
                       NK_SCHEMA_KEYSPACE_USAGE);
    charge_memory(call, gateway_router_node_count(router_of(call)) * NODE_BYTES);
    if (call->is_overloaded) {
        nk_text_add(text, GATEWAY_REJECTED_TEXT);
        return NK_BUSY;
    }
    return NK_OK;
}

void usage_query_accept(struct etcd_calls *calls, const struct nk_cluster_registry *registry,
                        struct gateway_request *request)
{
    struct call *call = nk_alloc_zero(1, sizeof *call);
    call->calls = calls;
    call->request = request;
    request->entry = call;
    nk_map_init(&call->rows);
    nk_arena_init(&call->arena, 16 * NK_KIB, 0);
    norikv__v1__usage__init(&call->response);
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, reason, sizeof reason);
    enum nk_err err = admit_call(call, registry, &text);
    if (err != NK_OK) {
        complete_call(call, ETCD_ERROR(err, reason));
        return;
    }
    call->own_instance = find_instance(call, call->keyspace, 0);
    const struct row *selected = select_row(call, call->keyspace, call->own_instance);
    uint64_t now_us = nk_mono_us(&calls->client->clock);
    uint64_t deadline_us = node_query_deadline_us(calls->client->dispatcher, request, now_us);
    call->pending_count = 2;
    call->listing.op = GATEWAY_OP_LIST_KEYSPACES;
    call->listing.deadline_us = deadline_us;
    call->listing.charge = request->charge;
    call->listing.done = handle_listing_done;
    etcd_keyspaces_list(calls, &call->listing, selected != NULL ? &selected->usage.shard : NULL);
    if (call->response.sizes_only) {
        release_pending(call);
        return;
    }

    Norikv__Internal__V1__UsageRequest query = NORIKV__INTERNAL__V1__USAGE_REQUEST__INIT;
    query.keyspace = call->keyspace;
    call->nodes = (struct node_query){
        .dispatcher = calls->client->dispatcher,
        .registry = registry,
        .op = GATEWAY_OP_USAGE_REPORT,
        .report_type = &norikv__internal__v1__usage_report__descriptor,
        .arena = &call->arena,
        .add_report = add_report,
        .done = handle_reports_done,
    };
    node_query_start(&call->nodes, &query.base, deadline_us, now_us);
}

void usage_query_cancel(struct gateway_request *request)
{
    struct call *call = request->entry;
    if (call != NULL) {
        etcd_keyspaces_cancel(&call->listing);
        if (!call->response.sizes_only) {
            node_query_cancel(&call->nodes);
        }
        free_call(call);
    }
}
