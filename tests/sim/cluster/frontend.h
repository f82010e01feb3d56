#pragma once

/* Charges the requests and watches of the simulated clients to the budget of their gateway, as a
 * frontend does. They normally belong to the light user, whom the budget must never reject or
 * reclaim. In some seeds, a greedy user keeps a gateway's budget almost full while faults are
 * injected, and a part of the checked work belongs to that user. */

#include "services/gateway/gateway.h"
#include "tests/sim/env/world.h"

/* The connection of one request or watch. It holds no memory, so it is reclaimed only after its
 * work. The fields are private. */
struct frontend_connection {
    struct nk_reclaim_queue queue;
    struct nk_charge charge;
};

/* Starts the greedy user if the seed has one. */
void frontend_open(struct sim_world *world);
void frontend_close(struct sim_world *world);

/* Must be called before a gateway is closed. */
void frontend_gateway_exiting(struct sim_process *gateway);

/* Submits a request to a running gateway. It fails with NK_BUSY if it does not fit, and is canceled
 * if it is reclaimed, in which case a write has an unknown outcome. */
void frontend_submit(struct sim_process *gateway, struct gateway_request *request);
bool frontend_was_reclaimed(const struct gateway_request *request);

/* Opens a watch at a running gateway. Its `closed` callback must call frontend_watch_closed. */
void frontend_open_watch(struct sim_process *gateway, struct frontend_connection *connection,
                         struct gateway_watch *watch);
void frontend_watch_closed(struct sim_process *gateway, struct frontend_connection *connection,
                           const struct gateway_watch *watch);
