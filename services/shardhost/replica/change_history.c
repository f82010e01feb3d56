/* Records are addressed by *positions*, which count the bytes that have passed through the ring and
 * never wrap. Each record links to the previous record of its shard. Recording a change therefore
 * touches only the two ends of the ring, and readers pay for finding the records of a shard.
 *
 * The links point backward, but changes are read forward. To avoid visiting all later records
 * first, a reader divides a shard's records into *runs* of RUN_RECORDS. Each record also links to
 * the end of the previous run, so the reader finds the runs quickly and reverses one at a time. */

#include "services/shardhost/replica/change_history.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/limits.h"

#define NO_POSITION UINT64_MAX
#define RUN_RECORDS 256

struct record {
    /* The positions of the shard's previous record and of the last record of its previous run.
     * Either may have been evicted or be NO_POSITION. */
    uint64_t previous;
    uint64_t previous_run;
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

    /* The end of the last complete run or NO_POSITION, and the number of records after it. */
    uint64_t previous_run;
    uint32_t run_length;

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

    /* The total size of the changes that were too large to record. */
    uint64_t skipped_bytes;

    struct shard_history *shards;

    /* The current read returns the changes after the log index `after`. `runs` holds the positions
     * of the last records of the runs that it has not started, and `unread` holds the positions of
     * the remaining records of the current run. Both are ordered from newest to oldest. */
    uint64_t after;
    uint64_t *runs;
    size_t run_count;
    size_t run_capacity;
    uint64_t unread[RUN_RECORDS];
    size_t unread_count;
};

static struct shard_history empty_shard_history(uint64_t floor, uint64_t start)
{
    return (struct shard_history){
        .floor = floor, .newest = NO_POSITION, .previous_run = NO_POSITION, .start = start};
}

struct change_history *change_history_new(uint32_t shard_count, size_t capacity_bytes)
{
    struct change_history *history = nk_alloc_zero(1, sizeof *history);
    history->capacity = capacity_bytes - capacity_bytes % _Alignof(struct record);
    history->gap = NO_POSITION;
    history->shards = nk_alloc_zero(shard_count, sizeof *history->shards);
    for (uint32_t i = 0; i < shard_count; i++) {
        history->shards[i] = empty_shard_history(0, 0);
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
    nk_free((*history)->runs);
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
    history->run_count = 0;
    history->unread_count = 0;
    if (change->type == KV_CHANGE_RESET || size > history->capacity) {
        history->skipped_bytes += change->type != KV_CHANGE_RESET ? size : 0;
        *shard = empty_shard_history(change->version.index, history->head);
        return;
    }
    uint64_t position = allocate_record(history, size);
    struct record *record = record_at(history, position);
    *record = (struct record){
        .previous = shard->newest,
        .previous_run = shard->previous_run,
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
    if (++shard->run_length == RUN_RECORDS) {
        shard->previous_run = position;
        shard->run_length = 0;
    }
}

/* ---- Reading ---- */

uint64_t change_history_floor(const struct change_history *history, uint32_t shard)
{
    return history->shards[shard].floor;
}

/* Returns whether the current read includes the record at `position`. */
static bool is_in_read(const struct change_history *history, uint64_t position)
{
    return position != NO_POSITION && position >= history->tail &&
           record_at(history, position)->version.index > history->after;
}

bool change_history_seek(struct change_history *history, uint32_t shard, uint64_t after)
{
    NK_ASSERT(after >= history->shards[shard].floor);
    history->after = after;
    history->run_count = 0;
    history->unread_count = 0;
    for (uint64_t position = history->shards[shard].newest; is_in_read(history, position);
         position = record_at(history, position)->previous_run) {
        history->runs = nk_grow(history->runs, history->run_count, &history->run_capacity,
                                sizeof *history->runs);
        history->runs[history->run_count++] = position;
    }
    return history->run_count > 0;
}

static void start_next_run(struct change_history *history)
{
    uint64_t position = history->runs[--history->run_count];
    uint64_t previous_run = record_at(history, position)->previous_run;
    for (; position != previous_run && is_in_read(history, position);
         position = record_at(history, position)->previous) {
        NK_ASSERT(history->unread_count < RUN_RECORDS);
        history->unread[history->unread_count++] = position;
    }
}

bool change_history_next(struct change_history *history, struct kv_change *out_change)
{
    if (history->unread_count == 0) {
        if (history->run_count == 0) {
            return false;
        }
        start_next_run(history);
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

uint64_t change_history_position(const struct change_history *history, uint64_t steps)
{
    return (history->head + history->skipped_bytes) * steps / history->capacity;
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
