#include "services/admin/placement/downtime.h"

#include "common/base/units.h"
#include "services/admin/state/messages.h"

/* The outages of a store are forgotten when it has been up for this long. */
#define STABLE_MS         (60 * NK_MS_PER_SEC)

/* The interval between saves during an outage. */
#define SAVE_INTERVAL_MS  (30 * NK_MS_PER_SEC)

/* The time between a save and the next load counts as downtime only up to this limit, because the
 * wall clocks may differ, and because the whole cluster may have been stopped. */
#define UNOBSERVED_MS_MAX (2 * SAVE_INTERVAL_MS)

static void stamp_downtime_list(void *value, uint64_t writer)
{
    Norikv__Internal__V1__DowntimeList *list = value;
    list->writer = writer;
    list->serial++;
}

const struct system_record_type downtime_record_type = {
    .key = "downtime",
    .descriptor = &norikv__internal__v1__downtime_list__descriptor,
    .stamp = stamp_downtime_list,
};

static uint64_t stable_ms(uint64_t dead_after_ms)
{
    return nk_min_u64(dead_after_ms, STABLE_MS);
}

void downtime_observe(struct downtime *downtime, const struct nk_store_record *stores,
                      const struct planner_node *nodes, const bool *confirmed, size_t count,
                      uint64_t now_ms, uint64_t dead_after_ms)
{
    uint64_t elapsed_ms = now_ms - downtime->observed_ms;
    size_t counted = 0;
    size_t unconfirmed_count = 0;
    for (size_t i = 0; i < count; i++) {
        struct store_downtime *entry = &downtime->stores[i];
        if (entry->store != stores[i].store || !nk_store_in_service(stores[i].state)) {
            *entry = (struct store_downtime){.store = stores[i].store};
        }
        if (!nk_store_in_service(stores[i].state)) {
            continue;
        }
        if (entry->down) {
            entry->down_ms += downtime->isolated ? 0 : elapsed_ms;
        } else if (entry->down_ms > 0) {
            entry->up_ms += elapsed_ms;
        }
        if (entry->up_ms >= stable_ms(dead_after_ms)) {
            entry->down_ms = 0;
        }
        downtime->changed |= entry->down != nodes[i].down;
        entry->down = nodes[i].down;
        entry->up_ms = entry->down || entry->down_ms == 0 ? 0 : entry->up_ms;

        /* Dead stores are left out, because a cluster can lose most of its nodes one by one. */
        if (!entry->down || entry->down_ms < dead_after_ms) {
            counted++;
            unconfirmed_count += entry->down && !confirmed[i];
        }
    }
    downtime->count = count;
    downtime->observed_ms = now_ms;
    downtime->isolated = 2 * unconfirmed_count > counted;
}

static void load_store(struct store_downtime *entry,
                       const Norikv__Internal__V1__StoreDowntime *saved, uint64_t unobserved_ms,
                       uint64_t dead_after_ms)
{
    uint64_t down_ms = nk_min_u64(saved->down_ms, dead_after_ms);
    if (saved->down && entry->down) {
        entry->down_ms =
            nk_max_u64(entry->down_ms, down_ms + nk_min_u64(unobserved_ms, UNOBSERVED_MS_MAX));
    } else if (!saved->down && saved->up_ms + unobserved_ms < stable_ms(dead_after_ms) &&
               entry->down_ms < down_ms) {
        entry->down_ms = down_ms;
        entry->up_ms = entry->down ? 0 : saved->up_ms + unobserved_ms;
    }
}

void downtime_load(struct downtime *downtime, const Norikv__Internal__V1__DowntimeList *saved,
                   uint64_t wall_ms, uint64_t dead_after_ms)
{
    uint64_t unobserved_ms = wall_ms - nk_min_u64(saved->saved_ms, wall_ms);
    for (size_t k = 0; k < saved->n_stores; k++) {
        for (size_t i = 0; i < downtime->count; i++) {
            if (downtime->stores[i].store == saved->stores[k]->store) {
                load_store(&downtime->stores[i], saved->stores[k], unobserved_ms, dead_after_ms);

                /* An outage that has ended must not be continued by a later one. */
                downtime->changed |= downtime->stores[i].down != (saved->stores[k]->down != 0);
            }
        }
    }
}

bool downtime_save(struct downtime *downtime, Norikv__Internal__V1__DowntimeList *list,
                   uint64_t wall_ms, uint64_t dead_after_ms)
{
    bool counting = false;
    for (size_t i = 0; i < list->n_stores; i++) {
        counting |= list->stores[i]->down && list->stores[i]->down_ms < dead_after_ms;
    }
    if (!downtime->changed &&
        !(counting && downtime->observed_ms - downtime->saved_ms >= SAVE_INTERVAL_MS)) {
        return false;
    }
    while (list->n_stores > 0) {
        message_remove(&list->stores, &list->n_stores, list->n_stores - 1);
    }
    for (size_t i = 0; i < downtime->count; i++) {
        const struct store_downtime *entry = &downtime->stores[i];
        if (entry->down || entry->down_ms > 0) {
            Norikv__Internal__V1__StoreDowntime message =
                NORIKV__INTERNAL__V1__STORE_DOWNTIME__INIT;
            message.store = entry->store;
            message.down = entry->down;
            message.down_ms = entry->down_ms;
            message.up_ms = entry->up_ms;
            message_append(&list->stores, &list->n_stores, message_copy(&message.base));
        }
    }
    list->saved_ms = wall_ms;
    downtime->saved_ms = downtime->observed_ms;
    downtime->changed = false;
    return true;
}

void downtime_describe(const struct downtime *downtime, uint64_t dead_after_ms,
                       struct planner_node *nodes)
{
    for (size_t i = 0; i < downtime->count; i++) {
        nodes[i].down_since_ms = DOWNTIME_NOW_MS - downtime->stores[i].down_ms;
        nodes[i].repairs_only |= downtime->stores[i].down_ms >= dead_after_ms;
    }
}
