#include "services/gateway/routing/inflight.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/routing/router.h"

/* An ID is (generation << 32) | slot. Generations start at 1, so an ID is never 0. */
#define GENERATION_ONE ((uint64_t)1 << 32)

#define SLOTS_MIN      256

struct inflight_slot {
    struct gateway_entry *entry;
    uint32_t generation;

    /* The next unused slot, or gateway_inflight.slot_count at the end of the list. */
    uint32_t next_unused;
};

void gateway_inflight_init(struct gateway_inflight *inflight)
{
    *inflight = (struct gateway_inflight){0};
    nk_heap_init(&inflight->deadlines);
    nk_heap_init(&inflight->retries);
}

void gateway_inflight_deinit(struct gateway_inflight *inflight)
{
    NK_ASSERT(inflight->count == 0);
    nk_heap_deinit(&inflight->deadlines);
    nk_heap_deinit(&inflight->retries);
    nk_free(inflight->slots);
    inflight->slots = NULL;
}

static void add_slots(struct gateway_inflight *inflight)
{
    uint32_t count = inflight->slot_count > 0 ? 2 * inflight->slot_count : SLOTS_MIN;
    inflight->slots = nk_realloc(inflight->slots, count * sizeof *inflight->slots);
    for (uint32_t i = inflight->slot_count; i < count; i++) {
        inflight->slots[i] = (struct inflight_slot){.next_unused = i + 1};
    }
    inflight->slot_count = count;
}

struct gateway_entry *gateway_inflight_add(struct gateway_inflight *inflight,
                                           struct gateway_request *request, uint64_t deadline_us)
{
    if (inflight->unused_slot == inflight->slot_count) {
        add_slots(inflight);
    }
    struct inflight_slot *slot = &inflight->slots[inflight->unused_slot];
    slot->generation = slot->generation % UINT32_MAX + 1;
    struct gateway_entry *entry = nk_alloc(sizeof *entry);
    *entry = (struct gateway_entry){
        .request = request,
        .deadline.order = deadline_us,
        .rpc = {.id = slot->generation * GENERATION_ONE | inflight->unused_slot,
                .message = request->message,
                .deadline_us = deadline_us},
        .hint = GATEWAY_NODE_NONE,
    };
    nk_list_init(&entry->place);
    gateway_entry_set_op(entry, request->op);
    nk_heap_push(&inflight->deadlines, &entry->deadline);
    slot->entry = entry;
    inflight->unused_slot = slot->next_unused;
    inflight->count++;
    request->entry = entry;
    return entry;
}

struct gateway_entry *gateway_inflight_at(struct gateway_inflight *inflight, uint32_t slot)
{
    return inflight->slots[slot].entry;
}

struct gateway_entry *gateway_inflight_find(struct gateway_inflight *inflight, uint64_t id)
{
    uint32_t slot = (uint32_t)id;
    struct gateway_entry *entry = slot < inflight->slot_count ? inflight->slots[slot].entry : NULL;
    return entry != NULL && entry->rpc.id == id ? entry : NULL;
}

void gateway_inflight_remove(struct gateway_inflight *inflight, struct gateway_entry *entry)
{
    uint32_t slot = (uint32_t)entry->rpc.id;
    inflight->slots[slot].entry = NULL;
    inflight->slots[slot].next_unused = inflight->unused_slot;
    inflight->unused_slot = slot;
    inflight->count--;
    nk_heap_remove(&inflight->deadlines, &entry->deadline);
    nk_heap_remove(&inflight->retries, &entry->retry);
    nk_rpc_detach(&entry->rpc);
    entry->request->entry = NULL;
    nk_free(entry);
}

void gateway_inflight_wait(struct gateway_inflight *inflight, struct gateway_entry *entry,
                           uint64_t retry_us)
{
    nk_rpc_detach(&entry->rpc);
    nk_heap_remove(&inflight->retries, &entry->retry);
    entry->retry.order = retry_us;
    nk_heap_push(&inflight->retries, &entry->retry);
}

void gateway_inflight_set_deadline(struct gateway_inflight *inflight, struct gateway_entry *entry,
                                   uint64_t deadline_us)
{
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
