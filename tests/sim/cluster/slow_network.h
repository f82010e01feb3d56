#pragma once

/* The scenario of `norikv-sim --slow-network`. Three nodes with default timeouts run on a network
 * that has high latency, low bandwidth or both, but no packet loss. ../README.md describes the
 * phases and checks. */

#include "tests/sim/cluster/tier3.h"

void slow_network_run_seed(uint64_t seed, const struct sim_options *options,
                           struct sim_result *out_result);

/* Checks a frame that a process sends. hooks.c calls it if world->slow_network is set. */
void slow_network_observe_frame(struct sim_world *world, struct nk_bytes frame);
