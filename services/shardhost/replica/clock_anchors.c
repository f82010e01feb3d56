/* The value of the key "clock_anchors.N" is a page with the anchors of up to PAGE_SHARDS shards,
 * starting at shard N * PAGE_SHARDS. Numbers are little-endian:
 *
 *    0   4   version: 1
 *    4   8   wall clock in milliseconds
 *   12  16   for each shard: term (0 if there is no anchor) and log time in milliseconds
 *   ..   4   CRC-32C of the preceding bytes */

#include "services/shardhost/replica/clock_anchors.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "services/shardhost/membership/clock_offsets.h"
#include "services/shardhost/membership/membership.h"

#define PAGE_VERSION ((uint32_t)1)
#define PAGE_SHARDS  ((uint32_t)2048)
#define HEADER_BYTES ((size_t)12)
#define ANCHOR_BYTES ((size_t)16)
#define CRC_BYTES    ((size_t)4)

/* An anchor is rewritten when it differs from the replica's clock by this much. */
#define DRIFT_MS_MAX ((uint64_t)500)

/* An estimate is reduced by this margin, which covers DRIFT_MS_MAX and the small adjustments that a
 * correct clock receives during a reboot. */
#define MARGIN_MS    ((uint64_t)1000)

struct anchor_page {
    char key[32];
    uint32_t first_shard;
    uint32_t shard_count;
    struct meta_value stored;

    /* The page as it was last read or written. Empty if there is no valid page. */
    struct nk_buf image;
};

struct clock_anchors {
    struct anchor_page *pages;
    size_t page_count;

    /* The readings of the wall clock and the monotonic clock at startup. */
    uint64_t opened_wall_ms;
    uint64_t opened_us;
};

static size_t page_size(const struct anchor_page *page)
{
    return HEADER_BYTES + page->shard_count * ANCHOR_BYTES + CRC_BYTES;
}

static bool is_valid_image(const struct anchor_page *page, struct nk_bytes image)
{
    size_t covered = page_size(page) - CRC_BYTES;
    return image.size == page_size(page) && nk_get_u32(image.data) == PAGE_VERSION &&
           nk_get_u32(image.data + covered) == nk_crc32c(nk_bytes_of(image.data, covered));
}

void clock_anchors_open(struct host *host)
{
    struct clock_anchors *anchors = nk_alloc_zero(1, sizeof *anchors);
    anchors->opened_us = host_now_us(host);
    anchors->opened_wall_ms = nk_wall_ms(&host->env->clock);
    anchors->page_count = (host->shard_count + PAGE_SHARDS - 1) / PAGE_SHARDS;
    anchors->pages = nk_alloc_zero(anchors->page_count, sizeof *anchors->pages);
    for (uint32_t i = 0; i < anchors->page_count; i++) {
        struct anchor_page *page = &anchors->pages[i];
        page->first_shard = i * PAGE_SHARDS;
        page->shard_count =
            (uint32_t)nk_min_u64(PAGE_SHARDS, host->shard_count - page->first_shard);
        (void)snprintf(page->key, sizeof page->key, "clock_anchors.%u", i);
        meta_value_init(&page->stored, host->env, page->key, &host->jobs);
        struct nk_bytes image = meta_value_read(&page->stored);
        if (is_valid_image(page, image)) {
            nk_buf_append(&page->image, image);
        }
    }
    host->clock_anchors = anchors;
}

void clock_anchors_close(struct host *host)
{
    struct clock_anchors *anchors = host->clock_anchors;
    if (anchors == NULL) {
        return;
    }
    for (size_t i = 0; i < anchors->page_count; i++) {
        meta_value_deinit(&anchors->pages[i].stored);
        nk_buf_deinit(&anchors->pages[i].image);
    }
    nk_free(anchors->pages);
    nk_free(anchors);
    host->clock_anchors = NULL;
}

/* Returns the log time that a shard's anchor predicts for the wall clock time `wall_ms`. */
static struct log_time extrapolate_anchor(const struct anchor_page *page, uint32_t shard,
                                          uint64_t wall_ms)
{
    if (page->image.size == 0) {
        return (struct log_time){0};
    }
    const uint8_t *anchor =
        page->image.data + HEADER_BYTES + (shard - page->first_shard) * ANCHOR_BYTES;
    raft_term term = nk_get_u64(anchor);
    uint64_t elapsed_ms = wall_ms - nk_min_u64(nk_get_u64(page->image.data + 4), wall_ms);
    return (struct log_time){term != 0 ? nk_get_u64(anchor + 8) + elapsed_ms : 0, term};
}

/* Returns whether a replica without an anchor has been the only voter of its group. A salvage drops
 * the configuration, but a group with fewer than three replicas has only one voter. */
static bool has_stamped_its_log(const struct replica *replica)
{
    const struct nk_cluster_registry *registry = membership_registry(replica->host);
    return replica_is_sole_voter(replica) ||
           (replica_is_salvaged(replica) && registry != NULL &&
            nk_cluster_registry_expected_replicas(registry, replica->shard_id) < 3);
}

void clock_anchors_restore(struct replica *replica)
{
    const struct host *host = replica->host;
    const struct anchor_page *page = &host->clock_anchors->pages[replica->shard_id / PAGE_SHARDS];
    uint64_t wall_ms = nk_wall_ms(&host->env->clock);
    uint64_t now_us = host_now_us(host);
    struct log_time estimate = extrapolate_anchor(page, replica->shard_id, wall_ms);

    /* A sole voter has no anchor. It timestamps entries with its own wall clock, so the last
     * timestamp in its log can be used instead. Any other replica without an anchor gets no
     * estimate, because the last timestamp may have come from another node's clock. */
    if (estimate.term == 0 && has_stamped_its_log(replica)) {
        log_clock_estimate_from_stamp(&replica->clock, wall_ms, now_us);
    } else if (estimate.log_ms > MARGIN_MS) {
        estimate.log_ms -= MARGIN_MS;
        log_clock_set_estimate(&replica->clock, estimate, now_us);
    }
}

/* Returns how far the wall clock from which the estimates were derived is ahead of `wall_ms`. */
static uint64_t excess_over_ms(const struct host *host, uint64_t wall_ms, uint64_t now_us)
{
    const struct clock_anchors *anchors = host->clock_anchors;
    uint64_t assumed_ms = anchors->opened_wall_ms + (now_us - anchors->opened_us) / NK_US_PER_MS;
    return assumed_ms - nk_min_u64(wall_ms, assumed_ms);
}

uint64_t clock_anchors_excess_ms(const struct host *host)
{
    uint64_t median_ms = clock_offsets_median(host).low_ms;
    return excess_over_ms(host, median_ms, host_now_us(host));
}

/* Returns the log time that should currently be saved in a shard's anchor. If the replica has had
 * no contact with a leader since startup, its startup estimate is returned, so that the estimate
 * survives another restart. The estimate is lowered if the wall clock has been set back since,
 * because the next process could not detect that it was derived from a wrong clock. */
static struct log_time current_anchor(const struct host *host, uint32_t id, uint64_t wall_ms,
                                      uint64_t now_us)
{
    const struct replica *replica = host->by_shard[id];
    if (replica == NULL || !replica_is_participating(replica) || replica_is_sole_voter(replica)) {
        return (struct log_time){0};
    }
    struct log_time time = log_clock_synced(&replica->clock, now_us);
    if (time.term == 0) {
        time = log_clock_estimate(&replica->clock, now_us);
        time.log_ms -= nk_min_u64(excess_over_ms(host, wall_ms, now_us), time.log_ms);
        time.log_ms = time.term != 0 ? time.log_ms + MARGIN_MS : 0;
    }
    return time;
}

static bool is_outdated(const struct host *host, const struct anchor_page *page, uint64_t wall_ms,
                        uint64_t now_us)
{
    for (uint32_t id = page->first_shard; id < page->first_shard + page->shard_count; id++) {
        struct log_time current = current_anchor(host, id, wall_ms, now_us);
        struct log_time stored = extrapolate_anchor(page, id, wall_ms);
        uint64_t drift_ms =
            nk_max_u64(current.log_ms, stored.log_ms) - nk_min_u64(current.log_ms, stored.log_ms);
        if (drift_ms >= DRIFT_MS_MAX) {
            return true;
        }

        /* The leadership transfers during a graceful shutdown change the terms of many shards. To
         * avoid delaying the shutdown, a new anchor is then written only if the stored anchor has
         * become invalid. */
        if (current.term != stored.term &&
            !(host->stopping && current.term != 0 &&
              log_clock_accepts_term(&host->by_shard[id]->clock, stored.term))) {
            return true;
        }
    }
    return false;
}

static void encode_page(const struct host *host, struct anchor_page *page, uint64_t wall_ms,
                        uint64_t now_us)
{
    size_t covered = page_size(page) - CRC_BYTES;
    nk_buf_clear(&page->image);
    uint8_t *image = nk_buf_extend(&page->image, page_size(page));
    nk_put_u32(image, PAGE_VERSION);
    nk_put_u64(image + 4, wall_ms);
    for (uint32_t i = 0; i < page->shard_count; i++) {
        struct log_time anchor = current_anchor(host, page->first_shard + i, wall_ms, now_us);
        nk_put_u64(image + HEADER_BYTES + i * ANCHOR_BYTES, anchor.term);
        nk_put_u64(image + HEADER_BYTES + i * ANCHOR_BYTES + 8, anchor.log_ms);
    }
    nk_put_u32(image + covered, nk_crc32c(nk_bytes_of(image, covered)));
}

void clock_anchors_save(struct host *host)
{
    /* Read the wall clock last, so that a pause between the two calls can only lower the estimated
     * log time. */
    uint64_t now_us = host_now_us(host);
    uint64_t wall_ms = nk_wall_ms(&host->env->clock);
    for (size_t i = 0; i < host->clock_anchors->page_count; i++) {
        struct anchor_page *page = &host->clock_anchors->pages[i];
        if (is_outdated(host, page, wall_ms, now_us)) {
            encode_page(host, page, wall_ms, now_us);
        }

        /* meta_value_put does nothing if the page has already been written. Calling it every time
         * retries a write that could not start because no worker was free. */
        if (page->image.size > 0) {
            meta_value_put(&page->stored, nk_buf_bytes(&page->image));
        }
    }
}
