#include "services/admin/state/stability.h"

#include "common/base/codec.h"
#include "common/base/units.h"

/* Interruptions belong to one series if they are at most this far apart. The time exceeds the
 * longest restart delay of common service managers. */
#define SERIES_GAP_MS           (600 * NK_MS_PER_SEC)
#define TOLERATED_INTERRUPTIONS ((uint32_t)2)
#define INTERRUPTIONS_MAX       ((uint32_t)1000000)

/* The record holds a u32 version, the u32 count and the u64 time. */
#define RECORD_VERSION          1
#define RECORD_BYTES            ((size_t)16)

static const char meta_key[] = "starts";

void stability_record_start(struct stability *stability, const struct nk_meta *meta,
                            uint64_t wall_ms)
{
    *stability = (struct stability){0};
    struct nk_buf stored = {0};
    if (meta->ops->get(meta->ctx, nk_bytes_of_string(meta_key), &stored) == NK_OK &&
        stored.size == RECORD_BYTES && nk_get_u32(stored.data) == RECORD_VERSION) {
        *stability = (struct stability){nk_get_u32(stored.data + 4), nk_get_u64(stored.data + 8)};
    }
    nk_buf_deinit(&stored);
    stability_record_interruption(stability, wall_ms);
    uint8_t value[RECORD_BYTES];
    nk_put_u32(value, RECORD_VERSION);
    nk_put_u32(value + 4, stability->interruptions);
    nk_put_u64(value + 8, stability->interrupted_ms);
    (void)meta->ops->put(meta->ctx, nk_bytes_of_string(meta_key), nk_bytes_of(value, sizeof value));
}

static bool series_has_ended(const struct stability *stability, uint64_t wall_ms)
{
    uint64_t gap_ms = nk_max_u64(wall_ms, stability->interrupted_ms) -
                      nk_min_u64(wall_ms, stability->interrupted_ms);
    return gap_ms > SERIES_GAP_MS;
}

void stability_record_interruption(struct stability *stability, uint64_t wall_ms)
{
    uint64_t earlier = series_has_ended(stability, wall_ms) ? 0 : stability->interruptions;
    stability->interruptions = (uint32_t)nk_min_u64(earlier + 1, INTERRUPTIONS_MAX);
    stability->interrupted_ms = wall_ms;
}

uint32_t stability_rank(const struct stability *stability, uint64_t wall_ms)
{
    if (stability->interruptions <= TOLERATED_INTERRUPTIONS) {
        return 0;
    }
    return series_has_ended(stability, wall_ms)
               ? 1
               : stability->interruptions - TOLERATED_INTERRUPTIONS;
}
