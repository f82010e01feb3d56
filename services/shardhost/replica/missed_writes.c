#include "services/shardhost/replica/missed_writes.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/service/meta_writer.h"

#define VERSION         ((uint32_t)1)
#define SHARDS_PER_PAGE ((uint32_t)1024)
#define POSITION_BYTES  ((size_t)16)
#define CHECKSUM_OFFSET (4 + SHARDS_PER_PAGE * POSITION_BYTES)
#define KEY_BYTES       32

/* The contents of one metadata value. */
struct page {
    struct lsm_sequence positions[SHARDS_PER_PAGE];

    /* Set if the positions are neither durable nor being written. */
    bool unsaved;

    /* Set if the positions are part of the writer's current or next batch. */
    bool writing;
};

struct missed_writes {
    struct host *host;
    struct nk_meta_writer writer;
    struct page *pages;
    uint32_t page_count;
};

static struct nk_bytes page_key(uint32_t number, char out[KEY_BYTES])
{
    (void)snprintf(out, KEY_BYTES, "missed-writes/%" PRIu32, number);
    return nk_bytes_of_string(out);
}

static void decode_page(struct nk_bytes image, struct page *page)
{
    if (image.size != CHECKSUM_OFFSET + 4 || nk_get_u32(image.data) != VERSION ||
        nk_get_u32(image.data + CHECKSUM_OFFSET) !=
            nk_crc32c(nk_bytes_of(image.data, CHECKSUM_OFFSET))) {
        return;
    }
    for (size_t i = 0; i < SHARDS_PER_PAGE; i++) {
        const uint8_t *entry = image.data + 4 + i * POSITION_BYTES;
        page->positions[i] = (struct lsm_sequence){nk_get_u64(entry), nk_get_u64(entry + 8)};
    }
}

static void queue_page(struct missed_writes *missed, uint32_t number)
{
    struct page *page = &missed->pages[number];
    uint8_t *image = nk_alloc(CHECKSUM_OFFSET + 4);
    nk_put_u32(image, VERSION);
    for (size_t i = 0; i < SHARDS_PER_PAGE; i++) {
        uint8_t *entry = image + 4 + i * POSITION_BYTES;
        nk_put_u64(entry, page->positions[i].term);
        nk_put_u64(entry + 8, page->positions[i].index);
    }
    nk_put_u32(image + CHECKSUM_OFFSET, nk_crc32c(nk_bytes_of(image, CHECKSUM_OFFSET)));
    char key[KEY_BYTES];
    nk_meta_writer_put(&missed->writer, page_key(number, key),
                       nk_bytes_of(image, CHECKSUM_OFFSET + 4));
    nk_free(image);
    page->unsaved = false;
    page->writing = true;
}

static void on_pages_written(void *ctx, enum nk_err err)
{
    struct missed_writes *missed = ctx;
    job_counter_end(&missed->host->jobs);
    for (uint32_t number = 0; number < missed->page_count; number++) {
        struct page *page = &missed->pages[number];
        page->unsaved |= page->writing && err != NK_OK;
        page->writing = false;
    }
}

static struct lsm_sequence *recorded_position(const struct host *host, uint32_t shard)
{
    return &host->missed_writes->pages[shard / SHARDS_PER_PAGE].positions[shard % SHARDS_PER_PAGE];
}

static bool is_later(struct lsm_sequence a, struct lsm_sequence b)
{
    return a.term != b.term ? a.term > b.term : a.index > b.index;
}

struct lsm_sequence missed_writes_position(const struct host *host, uint32_t shard)
{
    struct lsm_sequence recorded = *recorded_position(host, shard);
    const struct nk_cluster_shard *group =
        nk_cluster_shard(nk_gossip_client_cluster(host->gossip_client), shard);
    if (group == NULL) {
        return recorded;
    }
    struct lsm_sequence gossiped = {group->write_term, group->write_index};
    return is_later(gossiped, recorded) ? gossiped : recorded;
}

void missed_writes_save(struct host *host)
{
    /* A store that has not joined a cluster may be receiving the view of another cluster. */
    if (!identity_has_cluster(&host->identity)) {
        return;
    }
    struct missed_writes *missed = host->missed_writes;
    for (uint32_t shard = 0; shard < host->total_shards; shard++) {
        struct lsm_sequence position = missed_writes_position(host, shard);
        if (is_later(position, *recorded_position(host, shard))) {
            *recorded_position(host, shard) = position;
            missed->pages[shard / SHARDS_PER_PAGE].unsaved = true;
        }
    }
    if (nk_meta_writer_busy(&missed->writer)) {
        return;
    }
    for (uint32_t number = 0; number < missed->page_count; number++) {
        if (missed->pages[number].unsaved) {
            queue_page(missed, number);
        }
    }
    if (nk_meta_writer_flush(&missed->writer)) {
        job_counter_begin(&host->jobs);
    }
}

void missed_writes_load(struct host *host)
{
    struct missed_writes *missed = host->missed_writes;
    missed->page_count = (host->shard_count + SHARDS_PER_PAGE - 1) / SHARDS_PER_PAGE;
    missed->pages = nk_alloc_zero(missed->page_count, sizeof *missed->pages);
    const struct nk_meta *meta = &host->env->meta;
    for (uint32_t number = 0; number < missed->page_count; number++) {
        char key[KEY_BYTES];
        struct nk_buf image = {0};
        if (meta->ops->get(meta->ctx, page_key(number, key), &image) == NK_OK) {
            decode_page(nk_buf_bytes(&image), &missed->pages[number]);
        }
        nk_buf_deinit(&image);
    }
}

void missed_writes_open(struct host *host)
{
    struct missed_writes *missed = nk_alloc_zero(1, sizeof *missed);
    missed->host = host;
    nk_meta_writer_init(&missed->writer, host->env, NK_LANE_READ, on_pages_written, missed);
    host->missed_writes = missed;
}

void missed_writes_close(struct host *host)
{
    nk_meta_writer_deinit(&host->missed_writes->writer);
    nk_free(host->missed_writes->pages);
    nk_free(host->missed_writes);
    host->missed_writes = NULL;
}
