#include "services/gateway/routing/node_query.h"

#include "common/base/units.h"
#include "proto/frame.h"

/* The request to one shardhost. */
struct node_query_part {
    struct node_query *query;
    struct gateway_internal_request internal;
    char *node_id;
};

static char *copy_string(struct node_query *query, const char *text)
{
    size_t size = strlen(text) + 1;
    return memcpy(nk_arena_alloc(query->arena, size), text, size);
}

static void add_missing_node(struct node_query *query, const char *node_id, const char *reason)
{
    Norikv__V1__MissingNode *node = nk_arena_alloc(query->arena, sizeof *node);
    norikv__v1__missing_node__init(node);
    node->node_id = copy_string(query, node_id);
    node->reason = copy_string(query, reason);
    query->missing_nodes[query->missing_count++] = node;
}

static void release_pending(struct node_query *query)
{
    if (--query->pending_count == 0) {
        query->done(query);
    }
}

static void handle_part_done(struct gateway_request *request)
{
    struct node_query_part *part =
        NK_CONTAINER_OF(request, struct node_query_part, internal.request);
    struct node_query *query = part->query;
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, 4 * NK_FRAME_BYTES_MAX);
    const ProtobufCMessage *report =
        request->err == NK_OK ? nk_unpack(query->report_type, request->response, &arena) : NULL;
    if (report == NULL || !query->add_report(query, part->node_id, report)) {
        add_missing_node(query, part->node_id,
                         request->err == NK_BUSY ? request->text
                                                 : "the node did not return a report");
    }
    nk_arena_deinit(&arena);
    release_pending(query);
}

/* Reports the members of the cluster that are unreachable. The routing table cannot provide them,
 * because gossip forgets dead nodes and may still list removed nodes. */
static void add_unreachable_members(struct node_query *query, const struct gateway_router *router)
{
    for (size_t i = 0; i < query->registry->store_count; i++) {
        const struct nk_store_record *store = &query->registry->stores[i];
        if (store->state != NK_STORE_ACTIVE && store->state != NK_STORE_DECOMMISSIONING) {
            continue;
        }
        uint32_t node = gateway_router_find(router, store->node_id);
        if (node == GATEWAY_NODE_NONE || !gateway_router_node(router, node)->reachable) {
            add_missing_node(query, store->node_id, "the node is unreachable");
        }
    }
}

enum nk_err node_query_check(const struct nk_cluster_registry *registry, struct nk_text *text)
{
    if (registry->store_count == 0) {
        nk_text_add(text, "this gateway has not received the list of nodes yet");
        return NK_UNAVAILABLE;
    }
    return NK_OK;
}

uint64_t node_query_deadline_us(const struct gateway_dispatcher *dispatcher,
                                const struct gateway_request *request, uint64_t now_us)
{
    uint64_t timeout_us = nk_min_u64(gateway_dispatcher_default_timeout_us(dispatcher),
                                     nk_max_u64(request->deadline_us, now_us) - now_us);
    return now_us + timeout_us / 2;
}

void node_query_start(struct node_query *query, const ProtobufCMessage *message,
                      uint64_t deadline_us, uint64_t now_us)
{
    const struct gateway_router *router = gateway_dispatcher_router(query->dispatcher);
    size_t node_count = gateway_router_node_count(router);
    query->parts = nk_arena_alloc(query->arena, (node_count + 1) * sizeof *query->parts);
    query->missing_nodes = nk_arena_alloc(
        query->arena, (node_count + query->registry->store_count + 1) * sizeof(void *));
    uint8_t *packed = nk_arena_alloc(query->arena, protobuf_c_message_get_packed_size(message) + 1);
    size_t size = protobuf_c_message_pack(message, packed);
    add_unreachable_members(query, router);
    query->pending_count = 1;
    for (uint32_t i = 0; i < node_count; i++) {
        const struct gateway_node *node = gateway_router_node(router, i);
        if (!node->reachable) {
            continue;
        }
        struct node_query_part *part = &query->parts[query->part_count++];
        *part = (struct node_query_part){
            .query = query,
            .internal = {.request = {.op = query->op,
                                     .message = nk_bytes_of(packed, size),
                                     .deadline_us = deadline_us,
                                     .done = handle_part_done},
                         .destination = GATEWAY_TO_NODE,
                         .node = i},
            .node_id = copy_string(query, node->node_id),
        };
        query->pending_count++;
        gateway_dispatcher_submit(query->dispatcher, &part->internal, now_us);
    }
    release_pending(query);
}

void node_query_cancel(struct node_query *query)
{
    for (size_t i = 0; i < query->part_count; i++) {
        gateway_dispatcher_cancel(query->dispatcher, &query->parts[i].internal.request);
    }
}
