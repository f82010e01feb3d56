#pragma once

/* The conditions that a shardhost reports about itself. The functions keep no state and may be
 * called on any thread. */

#include <stdint.h>

/* Each row gives the name, the code that /health shows, and whether the condition prevents the
 * node's replicas from counting toward a quorum. A row's position is its bit number on the wire, so
 * add new rows at the end. */
#define NK_NODE_CONDITIONS(X)                                                                      \
    X(STOPPING, "stopping", true)                                                                  \
    X(DISK_STALLED, "disk-stalled", true)                                                          \
    X(DISK_FULL, "disk-full", true)                                                                \
    X(DISK_SLOW, "disk-slow", false)                                                               \
    X(EVENT_LOOP_SLOW, "event-loop-slow", false)                                                   \
    X(LEADERS_DRAINED, "leaders-drained", false)                                                   \
    X(REPLICAS_CORRUPT, "replicas-corrupt", false)                                                 \
    X(SHARD_QUARANTINED, "shard-quarantined", false)                                               \
    X(STORE_FENCED, "store-fenced", true)                                                          \
    X(REPLICAS_DIVERGED, "replicas-diverged", false)                                               \
    X(REBUILD_NEEDS_SPACE, "rebuild-needs-space", false)

#define NK_CONDITION_MEMBER(name, code, blocks) NK_CONDITION_##name,
enum nk_node_condition { NK_NODE_CONDITIONS(NK_CONDITION_MEMBER) NK_CONDITION_COUNT };

/* A set of conditions is a uint32_t with one bit for each condition. */
#define NK_CONDITION(name) ((uint32_t)1 << NK_CONDITION_##name)

/* Returns the code of a condition as a static string. */
static inline const char *nk_node_condition_code(enum nk_node_condition condition)
{
#define NK_CONDITION_CODE(name, code, blocks) code,
    static const char *const codes[] = {NK_NODE_CONDITIONS(NK_CONDITION_CODE)};
    return codes[condition];
}

/* Returns whether any of the conditions prevents replication. Unknown conditions, which a newer
 * release may report, are conservatively assumed to prevent replication. */
static inline bool nk_node_conditions_block(uint32_t conditions)
{
#define NK_CONDITION_HARMLESS(name, code, blocks) | ((blocks) ? 0 : NK_CONDITION(name))
    return (conditions & ~(0 NK_NODE_CONDITIONS(NK_CONDITION_HARMLESS))) != 0;
}
