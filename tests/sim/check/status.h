#pragma once

/* Implements the `status` check of tier 3: /health and "norikvctl status" never disagree about the
 * same reports. The check reads both outputs in their published encodings, as norikvctl does. */

#include "tests/sim/env/world.h"

/* Compares the gateway's /health with a packed GetProblemsResponse that it has just produced. */
void sim_status_check_response(struct sim_process *gateway, struct nk_bytes packed);

/* Compares the gateway's /health with its problems whenever the reason has changed, and otherwise
 * periodically. Must be called after every tick of the gateway. */
void sim_status_observe(struct sim_process *gateway);
