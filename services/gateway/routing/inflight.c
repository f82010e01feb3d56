#include "services/gateway/routing/inflight.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/routing/router.h"

/* An ID is (generation << 32) | slot. Generations start at 1, so an ID is never 0. */
#define GENERATION_ONE ((uint64_t)1 << 32)

/* The entries for the polls of key watches. The live feed needs two for each shardhost, and a watch
 * that is catching up needs one. */
#define POLLS_MAX      ((size_t)1024)
#define RESERVED_COUNT (POLLS_MAX + 1)

static bool is_poll(const struct gateway_request *request)
{
    return request->op == GATEWAY_OP_WATCH_POLL || request->op == GATEWAY_OP_WATCH_WAKE;
}

static size_t charged_bytes(const struct gateway_request *request)
{
    return is_poll(request) ? 0 : request->message.size;
}

/* Returns the number of entries that count toward the capacity. */
static size_t unreserved_count(const struct gateway_inflight *inflight)
{
    return inflight->count - inflight->poll_count - (inflight->has_probe ? 1 : 0);
}

static bool has_space_for(const struct gateway_inflight *inflight,
                          const struct gateway_request *request)
{
    if (request->op == GATEWAY_OP_PROBE) {
        NK_ASSERT(!inflight->has_probe);
        return true;
    }
    if (is_poll(request)) {
        return inflight->poll_count < POLLS_MAX;
    }
    size_t others = unreserved_count(inflight);
    nk_share_user user = request->caller.user;
    return nk_shares_allow(&inflight->count_shares, user, 1, others, inflight->capacity) &&
           nk_shares_allow(&inflight->byte_shares, user, request->message.size, inflight->bytes,
                           inflight->bytes_max);
}

void gateway_inflight_init(struct gateway_inflight *inflight, size_t count_max, size_t bytes_max)
{
    NK_ASSERT(count_max > 0);
    NK_ASSERT(count_max < UINT32_MAX - RESERVED_COUNT);
    *inflight = (struct gateway_inflight){
        .entries = nk_alloc_zero(count_max + RESERVED_COUNT, sizeof *inflight->entries),
        .capacity = count_max,
        .bytes_max = bytes_max,
    };
    nk_shares_init(&inflight->count_shares, NK_SHARE_ITEMS);
    nk_shares_init(&inflight->byte_shares, NK_SHARE_BYTES);
    nk_list_init(&inflight->unused);
    for (size_t i = 0; i < count_max + RESERVED_COUNT; i++) {
        struct gateway_entry *entry = &inflight->entries[i];
        entry->rpc.id = GENERATION_ONE | i;
        nk_list_init(&entry->place);
        nk_list_append(&inflight->unused, &entry->place);
    }
    nk_heap_init(&inflight->deadlines);
    nk_heap_init(&inflight->retries);
}

void gateway_inflight_deinit(struct gateway_inflight *inflight)
{
    NK_ASSERT(inflight->count == 0);
    NK_ASSERT(inflight->bytes == 0);
    nk_heap_deinit(&inflight->deadlines);
    nk_heap_deinit(&inflight->retries);
    nk_shares_deinit(&inflight->count_shares);
    nk_shares_deinit(&inflight->byte_shares);
    nk_free(inflight->entries);
    inflight->entries = NULL;
}

enum nk_err gateway_inflight_add(struct gateway_inflight *inflight, struct gateway_request *request,
                                 uint64_t deadline_us, struct gateway_entry **out_entry)
{
    if (!has_space_for(inflight, request)) {
        return NK_BUSY;
    }
    inflight->has_probe = inflight->has_probe || request->op == GATEWAY_OP_PROBE;
    inflight->poll_count += is_poll(request) ? 1 : 0;

    /* Reuse the most recently freed slot, because it is likely to be in the CPU cache. */
    struct gateway_entry *entry =
        NK_CONTAINER_OF(inflight->unused.next, struct gateway_entry, place);
    NK_ASSERT(entry->request == NULL);
    nk_list_remove(&entry->place);
    entry->request = request;
    gateway_entry_set_op(entry, request->op);
    entry->rpc.message = request->message;
    entry->rpc.response_bytes_max = 0;
    entry->response_bytes_max = 0;
    entry->withheld_count = 0;
    entry->internal = NULL;
    entry->hint = GATEWAY_NODE_NONE;
    entry->attempt_count = 0;
    entry->rejected = false;
    entry->has_idempotency_key = false;
    entry->any_replica = false;
    entry->outcome_unknown = false;
    entry->deadline.order = deadline_us;
    entry->rpc.deadline_us = deadline_us;
    nk_heap_push(&inflight->deadlines, &entry->deadline);
    inflight->count++;
    inflight->bytes += charged_bytes(request);
    nk_shares_add(&inflight->count_shares, request->caller.user, 1);
    nk_shares_add(&inflight->byte_shares, request->caller.user, charged_bytes(request));
    request->entry = entry;
    *out_entry = entry;
    return NK_OK;
}

bool gateway_inflight_is_outweighed(const struct gateway_inflight *inflight, nk_share_user user)
{
    return nk_shares_user_count(&inflight->count_shares) > 1 &&
           nk_shares_is_light(&inflight->count_shares, user, 0, inflight->capacity) &&
           nk_shares_is_light(&inflight->byte_shares, user, 0, inflight->bytes_max) &&
           (2 * nk_shares_held(&inflight->count_shares, user) < unreserved_count(inflight) ||
            2 * nk_shares_held(&inflight->byte_shares, user) < inflight->bytes);
}

struct gateway_entry *gateway_inflight_find(struct gateway_inflight *inflight, uint64_t id)
{
    uint64_t slot = id & (GENERATION_ONE - 1);
    if (slot >= inflight->capacity + RESERVED_COUNT) {
        return NULL;
    }
    struct gateway_entry *entry = &inflight->entries[slot];
    return entry->rpc.id == id && entry->request != NULL ? entry : NULL;
}

void gateway_inflight_remove(struct gateway_inflight *inflight, struct gateway_entry *entry)
{
    NK_ASSERT(entry->request != NULL);
    NK_ASSERT(inflight->count > 0);
    NK_ASSERT(inflight->bytes >= charged_bytes(entry->request));
    inflight->count--;
    if (entry->request->op == GATEWAY_OP_PROBE) {
        inflight->has_probe = false;
    }
    inflight->poll_count -= is_poll(entry->request) ? 1 : 0;
    inflight->bytes -= charged_bytes(entry->request);
    nk_shares_remove(&inflight->count_shares, entry->request->caller.user, 1);
    nk_shares_remove(&inflight->byte_shares, entry->request->caller.user,
                     charged_bytes(entry->request));
    nk_heap_remove(&inflight->deadlines, &entry->deadline);
    nk_heap_remove(&inflight->retries, &entry->retry);
    nk_rpc_detach(&entry->rpc);
    entry->request->entry = NULL;
    entry->request = NULL;
    entry->rpc.id += GENERATION_ONE;
    if (entry->rpc.id < GENERATION_ONE) {
        /* Skip generation 0 after a wraparound. */
        entry->rpc.id += GENERATION_ONE;
    }
    nk_list_prepend(&inflight->unused, &entry->place);
}

void gateway_inflight_wait(struct gateway_inflight *inflight, struct gateway_entry *entry,
                           uint64_t retry_us)
{
    NK_ASSERT(entry->request != NULL);
    nk_rpc_detach(&entry->rpc);
    nk_heap_remove(&inflight->retries, &entry->retry);
    entry->retry.order = retry_us;
    nk_heap_push(&inflight->retries, &entry->retry);
}

void gateway_inflight_set_deadline(struct gateway_inflight *inflight, struct gateway_entry *entry,
                                   uint64_t deadline_us)
{
    NK_ASSERT(entry->request != NULL);
    nk_heap_remove(&inflight->deadlines, &entry->deadline);
    entry->deadline.order = deadline_us;
    entry->rpc.deadline_us = deadline_us;
    nk_heap_push(&inflight->deadlines, &entry->deadline);
}

void gateway_inflight_unschedule(struct gateway_inflight *inflight, struct gateway_entry *entry)
{
    nk_heap_remove(&inflight->retries, &entry->retry);
}

struct gateway_entry *gateway_inflight_expired(struct gateway_inflight *inflight, uint64_t now_us)
{
    struct nk_heap_node *node = nk_heap_peek(&inflight->deadlines);
    if (node == NULL || node->order > now_us) {
        return NULL;
    }
    return NK_CONTAINER_OF(node, struct gateway_entry, deadline);
}

struct gateway_entry *gateway_inflight_due(struct gateway_inflight *inflight, uint64_t now_us)
{
    struct nk_heap_node *node = nk_heap_peek(&inflight->retries);
    if (node == NULL || node->order > now_us) {
        return NULL;
    }
    return NK_CONTAINER_OF(node, struct gateway_entry, retry);
}

uint64_t gateway_inflight_next_us(const struct gateway_inflight *inflight)
{
    const struct nk_heap_node *deadline = nk_heap_peek(&inflight->deadlines);
    const struct nk_heap_node *retry = nk_heap_peek(&inflight->retries);
    uint64_t next_us = deadline != NULL ? deadline->order : UINT64_MAX;
    return retry != NULL ? nk_min_u64(next_us, retry->order) : next_us;
}
