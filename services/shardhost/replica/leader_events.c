#include "services/shardhost/replica/leader_events.h"

#include "common/base/alloc.h"
#include "common/base/units.h"

/* The summary is logged after this time without a change, or after DELAY_MAX_US at the latest. */
#define QUIET_US     (1500 * NK_US_PER_MS)
#define DELAY_MAX_US (10 * NK_US_PER_SEC)

struct leader_events {
    const struct nk_env *env;
    bool *leads;
    size_t leading;

    /* The changes since the last summary, and the times of the first and the last of them. */
    size_t gained;
    size_t lost;
    uint64_t first_us;
    uint64_t last_us;
};

void leader_events_open(const struct nk_env *env, uint32_t shard_count,
                        struct leader_events **out_events)
{
    struct leader_events *events = nk_alloc_zero(1, sizeof *events);
    events->env = env;
    events->leads = nk_alloc_zero(shard_count, sizeof *events->leads);
    *out_events = events;
}

static void log_summary(struct leader_events *events)
{
    if (events->gained + events->lost > 0) {
        nk_log_info(
            &events->env->log, "shardhost.leaders", "shard leaders changed",
            NK_LOG_NUMBER("gained", events->gained), NK_LOG_NUMBER("lost", events->lost),
            NK_LOG_NUMBER("leading", events->leading),
            NK_LOG_NUMBER("duration_ms", (events->last_us - events->first_us) / NK_US_PER_MS));
        events->gained = 0;
        events->lost = 0;
    }
}

void leader_events_close(struct leader_events **events)
{
    log_summary(*events);
    nk_free((*events)->leads);
    nk_free(*events);
    *events = NULL;
}

void leader_events_record(struct leader_events *events, uint32_t shard, bool leads)
{
    if (events->leads[shard] == leads) {
        return;
    }
    events->leads[shard] = leads;
    events->last_us = nk_mono_us(&events->env->clock);
    if (events->gained + events->lost == 0) {
        events->first_us = events->last_us;
    }
    events->gained += leads;
    events->lost += !leads;
    events->leading = leads ? events->leading + 1 : events->leading - 1;
}

void leader_events_tick(struct leader_events *events)
{
    uint64_t now_us = nk_mono_us(&events->env->clock);
    if (now_us - events->last_us >= QUIET_US || now_us - events->first_us >= DELAY_MAX_US) {
        log_summary(events);
    }
}
