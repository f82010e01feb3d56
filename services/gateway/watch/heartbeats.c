#include "services/gateway/watch/heartbeats.h"

#include "common/base/units.h"
#include "services/gateway/watch/messages.h"

/* Times are rounded down to a multiple of this value, so that many streams share one wakeup. */
#define GRANULARITY_US ((uint64_t)(50 * NK_US_PER_MS))

static void schedule_heartbeat(struct nk_heap *timers, struct gateway_watch *watch, uint64_t due_us)
{
    watch->heartbeat_timer.order = due_us - due_us % GRANULARITY_US;
    nk_heap_push(timers, &watch->heartbeat_timer);
}

void heartbeats_start(struct nk_heap *timers, struct gateway_watch *watch, uint64_t now_us)
{
    bool is_stream = watch->kind == GATEWAY_WATCH_HEARTBEAT;
    if (watch->heartbeat == NULL) {
        return;
    }
    uint64_t interval_ms = watch_heartbeat_interval_ms(watch->kind, watch->message);
    if (interval_ms == 0 && !is_stream) {
        return;
    }
    interval_ms = nk_max_u64(interval_ms, HEARTBEAT_INTERVAL_MS_MIN);
    watch->heartbeat_us = nk_min_u64(interval_ms, HEARTBEAT_INTERVAL_MS_MAX) * NK_US_PER_MS;
    schedule_heartbeat(timers, watch, now_us + (is_stream ? 0 : watch->heartbeat_us));
}

void heartbeats_stop(struct nk_heap *timers, struct gateway_watch *watch)
{
    nk_heap_remove(timers, &watch->heartbeat_timer);
}

struct gateway_watch *heartbeats_take_due(struct nk_heap *timers, uint64_t now_us)
{
    if (heartbeats_next_us(timers) > now_us) {
        return NULL;
    }
    struct gateway_watch *watch =
        NK_CONTAINER_OF(nk_heap_peek(timers), struct gateway_watch, heartbeat_timer);
    heartbeats_stop(timers, watch);
    schedule_heartbeat(timers, watch, now_us + watch->heartbeat_us);
    return watch;
}

uint64_t heartbeats_next_us(const struct nk_heap *timers)
{
    const struct nk_heap_node *timer = nk_heap_peek(timers);
    return timer != NULL ? timer->order : UINT64_MAX;
}
