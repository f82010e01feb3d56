#pragma once

#include <stdint.h>

/* Returns the time between two exchanges of heartbeats on a working link. It is 5% shorter than
 * `heartbeat_ms`, so that the heartbeat of a pair's initiator arrives before the other node's own
 * heartbeat is due (rule P8 in PROTOCOL.md). */
static inline uint32_t liveness_exchange_interval_ms(uint32_t heartbeat_ms)
{
    return heartbeat_ms - heartbeat_ms / 20;
}
