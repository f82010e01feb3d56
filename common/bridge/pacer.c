#include "common/bridge/pacer.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/list.h"

/* Each interval without congestion raises a rate by this fraction. */
#define GROWTH_DIVISOR 8

/* A limit ends at this rate, because one thread does not read faster. */
#define RATE_MAX       ((uint64_t)(1024 * NK_MIB))

struct paced_tenant {
    /* The bytes per second that are read, or 0 if there is no limit. */
    uint64_t rate;
    size_t pause_count;

    /* The input of the current interval. */
    uint64_t bytes;
    size_t lossy_count;
};

void nk_pacer_init(struct nk_pacer *pacer)
{
    nk_map_init(&pacer->tenants);
    nk_heap_init(&pacer->pauses);
}

void nk_pacer_deinit(struct nk_pacer *pacer)
{
    NK_ASSERT(nk_heap_peek(&pacer->pauses) == NULL);
    size_t position = 0;
    for (struct nk_map_entry *entry; (entry = nk_map_next(&pacer->tenants, &position)) != NULL;) {
        nk_free(entry->value);
    }
    nk_map_deinit(&pacer->tenants);
    nk_heap_deinit(&pacer->pauses);
}

void nk_pacer_record(struct nk_pacer *pacer, struct nk_bytes tenant, uint64_t bytes, bool has_lost)
{
    struct paced_tenant *paced = nk_map_get(&pacer->tenants, tenant);
    if (paced == NULL) {
        paced = nk_alloc_zero(1, sizeof *paced);
        (void)nk_map_put(&pacer->tenants, tenant, paced);
    }
    paced->bytes += bytes;
    paced->lossy_count += has_lost;
}

static uint64_t next_rate(const struct paced_tenant *paced, uint64_t interval_us)
{
    uint64_t measured = paced->bytes * NK_US_PER_SEC / interval_us;
    if (paced->lossy_count > NK_PACER_LOSSY_MAX && measured > NK_PACER_RATE_MIN) {
        uint64_t rate = paced->rate > 0 ? nk_min_u64(paced->rate, measured) : measured;
        return nk_max_u64(rate / 2, NK_PACER_RATE_MIN);
    }
    return paced->rate < RATE_MAX ? paced->rate + paced->rate / GROWTH_DIVISOR : 0;
}

void nk_pacer_adjust(struct nk_pacer *pacer, uint64_t interval_us)
{
    size_t position = 0;
    for (struct nk_map_entry *entry; (entry = nk_map_next(&pacer->tenants, &position)) != NULL;) {
        struct paced_tenant *paced = entry->value;
        *paced = (struct paced_tenant){.rate = next_rate(paced, interval_us),
                                       .pause_count = paced->pause_count};
        if (paced->rate == 0 && paced->pause_count == 0) {
            nk_free(nk_map_remove(&pacer->tenants, nk_bytes_of(entry->key, entry->key_size)));
        }
    }
}

bool nk_pacer_is_limited(const struct nk_pacer *pacer, struct nk_bytes tenant)
{
    const struct paced_tenant *paced = nk_map_get(&pacer->tenants, tenant);
    return paced != NULL && paced->rate > 0;
}

void nk_pacer_pause(struct nk_pacer *pacer, struct nk_pause *pause, struct nk_bytes tenant,
                    size_t bytes, uint64_t now_us)
{
    struct paced_tenant *paced = nk_map_get(&pacer->tenants, tenant);
    NK_ASSERT(!nk_pause_is_active(pause) && paced != NULL && paced->rate > 0);
    paced->pause_count++;
    pause->tenant = paced;
    pause->end.order = now_us + paced->pause_count * bytes * NK_US_PER_SEC / paced->rate;
    nk_heap_push(&pacer->pauses, &pause->end);
}

void nk_pacer_resume(struct nk_pacer *pacer, struct nk_pause *pause)
{
    if (nk_pause_is_active(pause)) {
        nk_heap_remove(&pacer->pauses, &pause->end);
        pause->tenant->pause_count--;
        pause->tenant = NULL;
    }
}

struct nk_pause *nk_pacer_first_pause(const struct nk_pacer *pacer, uint64_t *out_end_us)
{
    struct nk_heap_node *end = nk_heap_peek(&pacer->pauses);
    if (end == NULL) {
        return NULL;
    }
    *out_end_us = end->order;
    return NK_CONTAINER_OF(end, struct nk_pause, end);
}
