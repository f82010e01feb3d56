/* Records are addressed by *positions*, which count the bytes that have passed through the ring and
 * never wrap. Each record links to the previous record of its shard. Recording a change therefore
 * touches only the two ends of the ring, and readers pay for finding the records of a shard. */

#include "services/shardhost/replica/change_history.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/limits.h"

#define NO_POSITION UINT64_MAX

struct record {
    /* The position of the shard's previous record, which may have been evicted, or NO_POSITION. */
    uint64_t previous;
    struct lsm_sequence version;
    uint64_t ttl_ms;
    uint32_t recorded_s;
    uint32_t shard;
    uint32_t value_size;
    uint16_t key_size;
    uint16_t type;

    /* The key, followed by the value. */
    uint8_t bytes[];
};

static_assert(NK_KEY_BYTES_MAX <= UINT16_MAX, "a key size must fit in a record");

struct shard_history {
    uint64_t floor;

    /* The position of the newest record, which may have been evicted, or NO_POSITION. */
    uint64_t newest;

    /* The shard's records before this position were discarded by a reset. */
    uint64_t start;
};

struct change_history {
    uint8_t *ring;
    size_t capacity;

    /* The records occupy the positions [tail, head). */
    uint64_t tail;
    uint64_t head;

    /* Records do not wrap around. This is the position at which the unused end of the ring last
     * began, or NO_POSITION. */
    uint64_t gap;

    struct shard_history *shards;

    /* The positions of the records that the current read has yet to return, newest first. */
    uint64_t *unread;
    size_t unread_count;
    size_t unread_capacity;
};

struct change_history *change_history_new(uint32_t shard_count, size_t capacity_bytes)
{
    struct change_history *history = nk_alloc_zero(1, sizeof *history);
    history->capacity = capacity_bytes - capacity_bytes % _Alignof(struct record);
    history->gap = NO_POSITION;
    history->shards = nk_alloc_zero(shard_count, sizeof *history->shards);
    for (uint32_t i = 0; i < shard_count; i++) {
        history->shards[i].newest = NO_POSITION;
    }
    return history;
}

void change_history_free(struct change_history **history)
{
    if (*history == NULL) {
        return;
    }
    nk_free((*history)->ring);
    nk_free((*history)->shards);
    nk_free((*history)->unread);
    nk_free(*history);
    *history = NULL;
}

static size_t record_bytes(size_t key_size, size_t value_size)
{
    size_t alignment = _Alignof(struct record);
    return (sizeof(struct record) + key_size + value_size + alignment - 1) / alignment * alignment;
}

static struct record *record_at(const struct change_history *history, uint64_t position)
{
    return (struct record *)(void *)(history->ring + position % history->capacity);
}

static uint64_t bytes_until_wrap(const struct change_history *history, uint64_t position)
{
    return history->capacity - position % history->capacity;
}

/* ---- Recording ---- */

static void evict_oldest_record(struct change_history *history)
{
    const struct record *record = record_at(history, history->tail);
    struct shard_history *shard = &history->shards[record->shard];
    if (history->tail >= shard->start && !NK_BUG_INJECTED(history_eviction_not_recorded)) {
        shard->floor = nk_max_u64(shard->floor, record->version.index);
    }
    history->tail += record_bytes(record->key_size, record->value_size);
    if (history->tail == history->gap) {
        history->tail += bytes_until_wrap(history, history->tail);
    }
}

/* Evicts records until `size` contiguous bytes are free, and returns their position. */
static uint64_t allocate_record(struct change_history *history, size_t size)
{
    if (history->ring == NULL) {
        history->ring = nk_alloc(history->capacity);
    }
    uint64_t remaining = bytes_until_wrap(history, history->head);
    uint64_t position = size <= remaining ? history->head : history->head + remaining;
    while (history->tail < history->head && position + size - history->tail > history->capacity) {
        evict_oldest_record(history);
    }
    if (history->tail == history->head) {
        history->tail = position;
    } else if (position != history->head) {
        history->gap = history->head;
    }
    history->head = position + size;
    return position;
}

void change_history_record(struct change_history *history, uint32_t shard_id,
                           const struct kv_change *change, uint64_t now_us)
{
    struct shard_history *shard = &history->shards[shard_id];
    size_t size = record_bytes(change->key.size, change->value.size);
    history->unread_count = 0;
    if (change->type == KV_CHANGE_RESET || size > history->capacity) {
        *shard = (struct shard_history){
            .floor = change->version.index, .newest = NO_POSITION, .start = history->head};
        return;
    }
    uint64_t position = allocate_record(history, size);
    struct record *record = record_at(history, position);
    *record = (struct record){
        .previous = shard->newest,
        .version = change->version,
        .ttl_ms = change->ttl_ms,
        .recorded_s = (uint32_t)(now_us / NK_US_PER_SEC),
        .shard = shard_id,
        .value_size = (uint32_t)change->value.size,
        .key_size = (uint16_t)change->key.size,
        .type = (uint16_t)change->type,
    };
    memcpy(record->bytes, change->key.data, change->key.size);
    if (change->value.size > 0) {
        memcpy(record->bytes + change->key.size, change->value.data, change->value.size);
    }
    shard->newest = position;
}

/* ---- Reading ---- */

uint64_t change_history_floor(const struct change_history *history, uint32_t shard)
{
    return history->shards[shard].floor;
}

void change_history_seek(struct change_history *history, uint32_t shard, uint64_t after)
{
    NK_ASSERT(after >= history->shards[shard].floor);
    history->unread_count = 0;
    uint64_t position = history->shards[shard].newest;
    while (position != NO_POSITION && position >= history->tail &&
           record_at(history, position)->version.index > after) {
        history->unread = nk_grow(history->unread, history->unread_count, &history->unread_capacity,
                                  sizeof *history->unread);
        history->unread[history->unread_count++] = position;
        position = record_at(history, position)->previous;
    }
}

bool change_history_next(struct change_history *history, struct kv_change *out_change)
{
    if (history->unread_count == 0) {
        return false;
    }
    const struct record *record = record_at(history, history->unread[--history->unread_count]);
    *out_change = (struct kv_change){
        .type = (enum kv_change_type)record->type,
        .version = record->version,
        .key = nk_bytes_of(record->bytes, record->key_size),
        .value = nk_bytes_of(record->bytes + record->key_size, record->value_size),
        .ttl_ms = record->ttl_ms,
    };
    return true;
}

struct change_history_usage change_history_usage(const struct change_history *history,
                                                 uint64_t now_us)
{
    struct change_history_usage usage = {.bytes = (size_t)(history->head - history->tail)};
    if (usage.bytes > 0) {
        usage.age_s =
            (uint32_t)(now_us / NK_US_PER_SEC) - record_at(history, history->tail)->recorded_s;
    }
    return usage;
}
