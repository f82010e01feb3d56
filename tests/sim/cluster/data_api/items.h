#pragma once

/* A model of the keys that are scanned and watched, which are called items.
 *
 * An item has at most one write in progress, and every write is retried with an idempotency key
 * until it is acknowledged. The model therefore knows the exact sequence of changes of each item.
 * Scans and watches are compared with this sequence, without a search for a linearization.
 *
 * Timestamps are those of workload_next_timestamp. */

#include "common/base/key_range.h"
#include "tests/sim/cluster/data_api/messages.h"

#define ITEMS_MAX        160

/* A key with a short TTL expires during the run, and a key with the long TTL does not. */
#define SHORT_TTL_MS_MAX UINT64_C(1500)
#define LONG_TTL_MS      (UINT64_C(10) * 3600 * 1000)

/* A put or a delete of an item. */
struct change {
    /* The number that the value encodes (see request_value_number), or 0 for a delete. */
    uint64_t value;
    uint64_t ttl_ms;

    /* The version, or {0, 0} until the change is acknowledged or observed. */
    struct history_version version;

    /* The timestamp and the simulated time of the acknowledgment. Both start as UINT64_MAX. */
    uint64_t acknowledged;
    uint64_t acknowledged_us;

    /* Set if the change is known to produce an event. Deleting a missing key produces no event. */
    bool has_event;

    /* The key may have expired when the fast clock reaches `earliest_expiry_ms`, and must have
     * expired when the slow clock reaches `latest_expiry_ms` (see ../wall_clock.c). */
    uint64_t earliest_expiry_ms;
    uint64_t latest_expiry_ms;

    /* The timestamp at which a client first saw that the key had expired, or UINT64_MAX. */
    uint64_t expired;
};

/* The start of a read, which determines the oldest state that the read may return. */
struct read_start {
    /* The timestamp, or 0 if the read may be arbitrarily stale. */
    uint64_t timestamp;

    /* The readings of the slow clock and of sim_clock.lost_ms. */
    uint64_t slow_ms;
    uint64_t lost_ms;
};

/* A touch in progress. It is not a change, and only moves the expiry bounds of the last change. */
struct touch {
    bool in_progress;
    uint64_t ttl_ms;
    struct read_start start;

    /* The last change as it was before the touch. */
    struct change before;

    /* The earliest expiry time if the touch finds the key. */
    uint64_t earliest_expiry_ms;
};

struct item {
    /* The key, its storage, and its printable form. */
    struct nk_bytes key;
    char storage[24];
    char name[32];
    uint32_t shard;

    /* The changes in log order. The first one is a delete that stands for the initial state. */
    struct change *changes;
    size_t change_count;
    size_t change_capacity;
    struct touch touch;
};

struct items {
    /* The items in key order. */
    struct item list[ITEMS_MAX];
    size_t count;
};

/* A random range of items. `message` and `bounds` borrow the struct, so it must not be copied. */
struct item_range {
    Norikv__V1__KeyRange message;
    struct nk_key_range bounds;
    struct nk_key_bound storage;
};

/* These functions create and free api->items. */
void items_open(struct data_api *api);
void items_close(struct data_api *api);

/* Returns the item with this key, or NULL. */
struct item *items_find(struct items *items, struct nk_bytes key);

/* Chooses a range. If `all` is set, the range contains every item. */
void items_draw_range(struct data_api *api, bool all, struct item_range *out_range);

static inline struct change *item_last_change(const struct item *item)
{
    return &item->changes[item->change_count - 1];
}

static inline bool item_is_being_written(const struct item *item)
{
    return item_last_change(item)->acknowledged == UINT64_MAX || item->touch.in_progress;
}

static inline bool change_has_short_ttl(const struct change *change)
{
    return change->ttl_ms != 0 && change->ttl_ms <= SHORT_TTL_MS_MAX;
}

/* Returns whether the change is a put whose TTL may have run out by now. */
bool change_may_have_expired(const struct data_api *api, const struct change *change);

/* Records that a client has seen the value of the change expire. */
void change_record_expiry(struct data_api *api, struct change *change);

/* Adds a change that is about to be sent. The item must not have a write in progress. */
void item_begin_write(struct data_api *api, struct item *item, uint64_t value, uint64_t ttl_ms);

/* Records the acknowledgment of the write in progress. `has_event` is false for a delete that found
 * no key. */
void item_finish_write(struct data_api *api, struct item *item, struct history_version version,
                       bool has_event);

/* Records a touch that is about to be sent. The item must not have a write in progress, and the
 * TTL must be of the same kind as that of its last change: none, short or long. */
void item_begin_touch(struct data_api *api, struct item *item, uint64_t ttl_ms);

/* Checks and records the acknowledgment of the touch. `version` is {0, 0} if it found no key. */
void item_finish_touch(struct data_api *api, struct item *item, struct history_version version);

/* Returns the position of the put, or of the delete if `deleted` is set, that a scan or a watch has
 * reported as `kv`. Returns 0 if no client has made such a change. */
size_t item_identify(struct item *item, const Norikv__V1__KeyValue *kv, bool deleted,
                     bool keys_only);

struct read_start items_start_read(struct data_api *api);

/* Checks a read that has just completed. `position` identifies the put that the read returned, and
 * is 0 if it found no key. Returns NULL, or a defect such as "is missing". */
const char *item_check_read(const struct data_api *api, const struct item *item,
                            struct read_start start, size_t position);
