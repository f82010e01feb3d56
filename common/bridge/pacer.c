#include "common/bridge/pacer.h"

#include "common/base/alloc.h"

/* Each interval without congestion raises a rate by this fraction. */
#define GROWTH_DIVISOR 8

struct paced_tenant {
    /* The bytes per second that are read from each connection, or 0 if there is no limit. */
    uint64_t rate;

    /* The input of the current interval. */
    uint64_t bytes;
    size_t connection_count;
    size_t lossy_count;
};

void nk_pacer_init(struct nk_pacer *pacer)
{
    nk_map_init(&pacer->tenants);
}

void nk_pacer_deinit(struct nk_pacer *pacer)
{
    size_t position = 0;
    for (struct nk_map_entry *entry; (entry = nk_map_next(&pacer->tenants, &position)) != NULL;) {
        nk_free(entry->value);
    }
    nk_map_deinit(&pacer->tenants);
}

void nk_pacer_record(struct nk_pacer *pacer, nk_user_id tenant, uint64_t bytes, bool has_lost)
{
    struct paced_tenant *paced = nk_map_get(&pacer->tenants, nk_map_key_u64(&tenant));
    if (paced == NULL) {
        paced = nk_alloc_zero(1, sizeof *paced);
        (void)nk_map_put(&pacer->tenants, nk_map_key_u64(&tenant), paced);
    }
    paced->bytes += bytes;
    paced->connection_count++;
    paced->lossy_count += has_lost;
}

static uint64_t next_rate(const struct paced_tenant *paced, uint64_t interval_us)
{
    uint64_t total_rate = paced->bytes * NK_US_PER_SEC / interval_us;
    if (paced->lossy_count > NK_PACER_LOSSY_MAX && total_rate > NK_PACER_TENANT_RATE_MIN) {
        uint64_t mean_rate = total_rate / paced->connection_count;
        uint64_t rate = paced->rate > 0 ? nk_min_u64(paced->rate, mean_rate) : mean_rate;
        return nk_max_u64(rate / 2, GROWTH_DIVISOR);
    }

    /* A limit ends when it grants one connection what the tenant may send anyway. */
    return paced->rate < NK_PACER_TENANT_RATE_MIN ? paced->rate + paced->rate / GROWTH_DIVISOR : 0;
}

void nk_pacer_adjust(struct nk_pacer *pacer, uint64_t interval_us)
{
    size_t position = 0;
    for (struct nk_map_entry *entry; (entry = nk_map_next(&pacer->tenants, &position)) != NULL;) {
        struct paced_tenant *paced = entry->value;
        *paced = (struct paced_tenant){.rate = next_rate(paced, interval_us)};
        if (paced->rate == 0) {
            nk_free(nk_map_remove(&pacer->tenants, nk_bytes_of(entry->key, entry->key_size)));
        }
    }
}

uint64_t nk_pacer_pause_us(const struct nk_pacer *pacer, nk_user_id tenant, size_t bytes)
{
    const struct paced_tenant *paced = nk_map_get(&pacer->tenants, nk_map_key_u64(&tenant));
    return paced != NULL && paced->rate > 0 ? bytes * NK_US_PER_SEC / paced->rate : 0;
}
