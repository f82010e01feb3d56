#include "tests/sim/cluster/data_api/items.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "tests/sim/check/register.h"

/* The keys are all combinations of a group and a suffix. The groups include two hash tags of which
 * one is a prefix of the other, and an empty tag, which does not count. The suffixes include a key
 * and its immediate successor, and the highest byte. */
static const char *const groups[] = {"item/", "item/{a}/", "item/{ab}/", "item/{b}/", "item/{}/"};
static const struct {
    char bytes[3];
    size_t size;
} suffixes[] = {{"1", 1}, {"1\0", 2}, {"10", 2}, {"1\xff", 2}, {"2", 1}, {"3", 1},
                {"4", 1}, {"5", 1},   {"6", 1},  {"7", 1},     {"8", 1}, {"\xff", 1}};

_Static_assert(NK_COUNT_OF(groups) * NK_COUNT_OF(suffixes) <= ITEMS_MAX, "too many items");

/* The prefixes of scans and watches. The first one contains every item. A prefix filter can
 * exclude those that end in a slash. */
static const char *const prefixes[] = {"item/",     "item/",      "item/{a}/", "item/{b}",
                                       "item/{a",   "item/{}",    "item/1",    "item/{",
                                       "item/\xff", "item/{ab}/", "item/{b}/"};

/* ---- Keys ---- */

static int compare_items(const void *left, const void *right)
{
    const struct item *a = left;
    const struct item *b = right;
    return nk_bytes_compare(nk_bytes_of(a->storage, a->key.size),
                            nk_bytes_of(b->storage, b->key.size));
}

static struct change *append_change(struct item *item)
{
    item->changes =
        nk_grow(item->changes, item->change_count, &item->change_capacity, sizeof *item->changes);
    item->changes[item->change_count++] = (struct change){0};
    return item_last_change(item);
}

void items_open(struct data_api *api)
{
    const struct nk_config *config = &api->world->config;
    struct items *items = api->items = data_api_alloc(api, sizeof *items);
    size_t suffix_count = nk_prng_between(api->prng, 2, NK_COUNT_OF(suffixes));
    items->count = NK_COUNT_OF(groups) * suffix_count;
    for (size_t i = 0; i < items->count; i++) {
        struct item *item = &items->list[i];
        const char *group = groups[i / suffix_count];
        memcpy(stpcpy(item->storage, group), suffixes[i % suffix_count].bytes,
               suffixes[i % suffix_count].size);
        item->key.size = strlen(group) + suffixes[i % suffix_count].size;
    }

    /* In some seeds, one tag has most keys. Its shardhost then has more than its share of a page,
     * and stops before the others. */
    for (bool skewed = data_api_chance(api, 35); skewed && items->count < ITEMS_MAX;) {
        struct item *item = &items->list[items->count];
        item->key.size = (size_t)snprintf(item->storage, sizeof item->storage, "item/{a}/x%u",
                                          (uint8_t)items->count);
        items->count++;
    }
    qsort(items->list, items->count, sizeof *items->list, compare_items);
    for (size_t i = 0; i < items->count; i++) {
        struct item *item = &items->list[i];
        item->key.data = (const uint8_t *)item->storage;
        struct nk_text name;
        nk_text_init(&name, item->name, sizeof item->name);
        nk_text_add_escaped(&name, item->key);
        item->shard = nk_shard_of_key(nk_routing_key(item->key), config->cluster.total_shards);
        (void)append_change(item);
    }
}

void items_close(struct data_api *api)
{
    for (size_t i = 0; i < api->items->count; i++) {
        nk_free(api->items->list[i].changes);
    }
}

struct item *items_find(struct items *items, struct nk_bytes key)
{
    for (size_t i = 0; i < items->count; i++) {
        if (nk_bytes_equal(items->list[i].key, key)) {
            return &items->list[i];
        }
    }
    return NULL;
}

void items_draw_range(struct data_api *api, bool all, struct item_range *out_range)
{
    const struct items *items = api->items;
    struct nk_bytes prefix =
        nk_bytes_of_string(prefixes[all ? 0 : nk_prng_below(api->prng, NK_COUNT_OF(prefixes))]);
    size_t first = nk_prng_below(api->prng, items->count - 1);
    size_t limit = nk_prng_between(api->prng, first + 1, items->count - 1);
    struct nk_key_range interval = {0};
    if (!all && data_api_chance(api, 25)) {
        interval.start = items->list[first].key;
    }
    if (!all && data_api_chance(api, 25)) {
        interval.end = items->list[limit].key;
    }
    struct nk_key_range of_prefix = nk_key_range_of_prefix(prefix, &out_range->storage);
    if (nk_key_range_is_empty(nk_key_range_intersect(of_prefix, interval))) {
        interval = (struct nk_key_range){0};
    }
    norikv__v1__key_range__init(&out_range->message);
    out_range->message.prefix = field_of_bytes(prefix);
    out_range->message.start = field_of_bytes(interval.start);
    out_range->message.end = field_of_bytes(interval.end);
    out_range->bounds = nk_key_range_intersect(of_prefix, interval);
}

/* ---- Writes ---- */

bool change_may_have_expired(const struct data_api *api, const struct change *change)
{
    return change->ttl_ms != 0 && sim_fast_clock_ms(api->world) >= change->earliest_expiry_ms;
}

void change_record_expiry(struct data_api *api, struct change *change)
{
    change->expired = nk_min_u64(change->expired, workload_next_timestamp(api->world->workload));
}

void item_begin_write(struct data_api *api, struct item *item, uint64_t value, uint64_t ttl_ms)
{
    NK_ASSERT(!item_is_being_written(item));
    *append_change(item) = (struct change){
        .value = value,
        .ttl_ms = ttl_ms,
        .acknowledged = UINT64_MAX,
        .acknowledged_us = UINT64_MAX,
        .earliest_expiry_ms = sim_fast_clock_ms(api->world) + ttl_ms - 1,
        .latest_expiry_ms = UINT64_MAX,
        .expired = UINT64_MAX,
    };
}

void item_finish_write(struct data_api *api, struct item *item, struct history_version version,
                       bool has_event)
{
    struct sim_world *world = api->world;
    struct change *change = item_last_change(item);
    const struct change *previous = change - 1;
    sim_trace(world, change->value != 0 ? "item-written" : "item-deleted", item->name,
              version.index);
    if (version.index <= previous->version.index ||
        (change->version.index != 0 && !history_same_version(change->version, version))) {
        sim_fail(world, SIM_CHECK_VERSION,
                 "a write of %s was acknowledged with index %" PRIu64
                 ", but was observed with index %" PRIu64 " and follows index %" PRIu64,
                 item->name, version.index, change->version.index, previous->version.index);
    }
    if (change->has_event && !has_event) {
        sim_fail(world, SIM_CHECK_WATCH, "deleting the missing key %s produced an event",
                 item->name);
    }
    change->version = version;
    change->has_event = has_event;
    change->acknowledged = workload_next_timestamp(world->workload);
    change->acknowledged_us = world->now_us;
    if (change->ttl_ms != 0) {
        change->latest_expiry_ms = sim_slow_clock_max_ms(world) + change->ttl_ms + 1;
    }
}

/* ---- Reads ---- */

size_t item_identify(struct item *item, const Norikv__V1__KeyValue *kv, bool deleted,
                     bool keys_only)
{
    struct history_version version = version_of_message(kv->version);
    size_t position = item->change_count - 1;
    while (position > 0 && item->changes[position - 1].version.index >= version.index) {
        position--;
    }
    struct change *change = &item->changes[position];
    bool value_matches = deleted || keys_only
                             ? kv->value.len == 0
                             : request_value_number(nk_bytes_of_binary(kv->value)) == change->value;
    if (position == 0 || deleted != (change->value == 0) || !value_matches ||
        (kv->ttl_ms != 0) != (change->ttl_ms != 0)) {
        return 0;
    }
    if (change->version.index == 0) {
        /* The write is in progress, and its acknowledgment must confirm this observation. */
        change->version = version;
        change->has_event = true;
    }
    return change->has_event && history_same_version(change->version, version) ? position : 0;
}

struct read_start items_start_read(struct data_api *api)
{
    return (struct read_start){
        .timestamp = workload_next_timestamp(api->world->workload),
        .slow_ms = sim_slow_clock_ms(api->world),
        .lost_ms = api->world->clock.lost_ms,
    };
}

/* Returns whether the value had certainly expired before the read started. */
static bool must_have_expired(const struct data_api *api, const struct change *change,
                              struct read_start start)
{
    /* A restart during the read may have set the slow clock back. */
    uint64_t lost_ms = api->world->clock.lost_ms - start.lost_ms;
    return change->expired < start.timestamp ||
           (start.slow_ms > lost_ms && start.slow_ms - lost_ms >= change->latest_expiry_ms);
}

const char *item_check_read(const struct data_api *api, const struct item *item,
                            struct read_start start, size_t position)
{
    /* The read must return the last change that was acknowledged before it, or a later one. */
    size_t oldest = item->change_count - 1;
    while (oldest > 0 && item->changes[oldest].acknowledged >= start.timestamp) {
        oldest--;
    }
    if (position != 0) {
        if (position < oldest) {
            return "has a value that had been overwritten or deleted";
        }
        return must_have_expired(api, &item->changes[position], start) ? "had expired" : NULL;
    }
    for (size_t i = oldest; i < item->change_count; i++) {
        if (item->changes[i].value == 0 || change_may_have_expired(api, &item->changes[i])) {
            return NULL;
        }
    }
    return "is missing";
}

/* ---- Touches ---- */

void item_begin_touch(struct data_api *api, struct item *item, uint64_t ttl_ms)
{
    NK_ASSERT(!item_is_being_written(item));
    struct change *change = item_last_change(item);
    item->touch = (struct touch){
        .in_progress = true,
        .ttl_ms = ttl_ms,
        .start = items_start_read(api),
        .before = *change,
        .earliest_expiry_ms = sim_fast_clock_ms(api->world) + ttl_ms - 1,
    };

    /* Until the response arrives, either expiration time may apply. */
    change->earliest_expiry_ms =
        nk_min_u64(change->earliest_expiry_ms, item->touch.earliest_expiry_ms);
    change->latest_expiry_ms = UINT64_MAX;
}

void item_finish_touch(struct data_api *api, struct item *item, struct history_version version)
{
    struct touch *touch = &item->touch;
    struct change *change = item_last_change(item);
    sim_trace(api->world, "item-touched", item->name, version.index);
    touch->in_progress = false;
    if (version.index == 0) {
        if (change->value != 0 && !change_may_have_expired(api, &touch->before)) {
            sim_fail(api->world, SIM_CHECK_EXPIRE, "a touch missed the live key %s", item->name);
        } else if (change->value != 0) {
            data_api_count(api, EVENT_TOUCH_EXPIRED);
            change_record_expiry(api, change);
        }
        return;
    }
    if (change->value == 0 || !history_same_version(change->version, version)) {
        sim_fail(api->world, SIM_CHECK_VERSION,
                 "a touch of %s returned index %" PRIu64 ", but the last change has index %" PRIu64,
                 item->name, version.index, change->version.index);
    } else if (must_have_expired(api, &touch->before, touch->start)) {
        sim_fail(api->world, SIM_CHECK_EXPIRE, "a touch revived the expired key %s", item->name);
    } else if (touch->ttl_ms != 0) {
        data_api_count(api, EVENT_TOUCH_FOUND);
        change->earliest_expiry_ms = touch->earliest_expiry_ms;
        change->latest_expiry_ms = sim_slow_clock_max_ms(api->world) + touch->ttl_ms + 1;
    }
}
