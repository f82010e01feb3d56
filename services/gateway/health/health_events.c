#include "services/gateway/health/health_events.h"

#include <string.h>

#include "common/base/alloc.h"
#include "common/base/text.h"
#include "common/base/units.h"

#define TARGET      "gateway.health"
#define STABLE_US   (900 * NK_US_PER_MS)

/* A starting cluster is not yet fully replicated, so problems are not logged during this grace
 * period. */
#define STARTUP_US  (30 * NK_US_PER_SEC)

#define NODES_BYTES 256

/* Tracks one occurrence of a problem. */
struct episode {
    /* When the problem was first observed, or 0 if it is absent. */
    uint64_t started_us;
    bool logged;
};

struct health_events {
    const struct nk_log *log;

    /* Nothing is logged before this time. It is UINT64_MAX until the first observation. */
    uint64_t quiet_until_us;
    struct episode under_replicated;
    struct episode unavailable;

    /* The nodes that cause the under-replication, and when that list last changed. */
    char nodes[NODES_BYTES];
    uint64_t nodes_changed_us;
    char logged_nodes[NODES_BYTES];
};

void health_events_open(const struct nk_log *log, struct health_events **out_events)
{
    struct health_events *events = nk_alloc_zero(1, sizeof *events);
    events->log = log;
    events->quiet_until_us = UINT64_MAX;
    *out_events = events;
}

void health_events_close(struct health_events **events)
{
    nk_free(*events);
    *events = NULL;
}

static void track_lagging_nodes(struct health_events *events, const struct nk_health_node *nodes,
                                size_t node_count, uint64_t now_us)
{
    char list[NODES_BYTES];
    struct nk_text text;
    nk_text_init(&text, list, sizeof list);
    for (size_t i = 0; i < node_count; i++) {
        if (nodes[i].registered && (!nodes[i].reporting || nodes[i].replicas_not_following > 0)) {
            nk_text_printf(&text, "%s%s", text.size > 0 ? "," : "", nodes[i].id);
        }
    }
    if (strcmp(list, events->nodes) != 0) {
        memcpy(events->nodes, list, text.size + 1);
        events->nodes_changed_us = now_us;
    }
}

/* Returns whether the problem is present and has lasted long enough to be logged. */
static bool has_persisted(const struct health_events *events, struct episode *episode, bool present,
                          uint64_t now_us)
{
    if (present && episode->started_us == 0) {
        episode->started_us = now_us;
    } else if (!present && !episode->logged) {
        episode->started_us = 0;
    }
    return present && now_us >= events->quiet_until_us && now_us - episode->started_us >= STABLE_US;
}

static void end_episode(const struct health_events *events, struct episode *episode,
                        const char *message, uint32_t shards, uint64_t now_us)
{
    if (episode->logged) {
        nk_log_info(events->log, TARGET, message, NK_LOG_NUMBER("shards", shards),
                    NK_LOG_NUMBER("duration_ms", (now_us - episode->started_us) / NK_US_PER_MS));
        *episode = (struct episode){0};
    }
}

void health_events_observe(struct health_events *events,
                           const struct nk_health_replication *replication,
                           const struct nk_health_node *nodes, size_t node_count, uint64_t now_us)
{
    uint32_t available = replication->healthy + replication->under_replicated;
    bool all_available = replication->unavailable == 0 && replication->unknown == 0;
    bool all_healthy = all_available && replication->under_replicated == 0;
    events->quiet_until_us =
        nk_min_u64(events->quiet_until_us, all_healthy ? now_us : now_us + STARTUP_US);
    track_lagging_nodes(events, nodes, node_count, now_us);

    if (has_persisted(events, &events->unavailable, replication->unavailable > 0, now_us) &&
        !events->unavailable.logged) {
        events->unavailable.logged = true;
        nk_log_warn(events->log, TARGET, "shards unavailable",
                    NK_LOG_NUMBER("shards", replication->unavailable),
                    NK_LOG_NUMBER("first_shard", replication->first_unavailable[0]),
                    NK_LOG_TEXT("nodes", events->nodes));
    } else if (all_available) {
        end_episode(events, &events->unavailable, "all shards available", available, now_us);
    }

    /* Log a new event if an additional node fails. */
    bool persisted =
        has_persisted(events, &events->under_replicated, replication->under_replicated > 0, now_us);
    bool is_new = !events->under_replicated.logged ||
                  (events->nodes[0] != '\0' && strcmp(events->nodes, events->logged_nodes) != 0 &&
                   now_us - events->nodes_changed_us >= STABLE_US);
    if (persisted && is_new) {
        events->under_replicated.logged = true;
        memcpy(events->logged_nodes, events->nodes, sizeof events->nodes);
        nk_log_warn(events->log, TARGET, "redundancy lost",
                    NK_LOG_NUMBER("under_replicated_shards", replication->under_replicated),
                    NK_LOG_NUMBER("single_copy_shards", replication->single_copy),
                    NK_LOG_TEXT("nodes", events->nodes));
    } else if (all_healthy) {
        end_episode(events, &events->under_replicated, "redundancy restored", available, now_us);
    }
}
