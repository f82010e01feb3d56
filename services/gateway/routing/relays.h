#pragma once

/* Finds a relay for each shardhost whose direct link does not respond. The other shardhosts are
 * tried in turn until one of them reaches the destination. The relayed link is closed when the
 * direct link responds again and no request is waiting on the relayed one.
 *
 * On a distant network, setting up a relayed link would take seconds. Each node therefore has a
 * standby link, which is connected in advance and carries only occasional probes.
 *
 * All functions must be called on the event loop thread. */

#include "services/gateway/routing/links.h"

struct gateway_relays;

/* Creates the module. `links` and `router` are borrowed until gateway_relays_close. */
void gateway_relays_open(struct gateway_links *links, const struct gateway_router *router,
                         struct gateway_relays **out_relays);

/* Frees the module and sets *relays to NULL. */
void gateway_relays_close(struct gateway_relays **relays);

/* Opens, replaces or closes the relayed link to `node`. A link that still has requests is left
 * alone, so no request is lost. `round_trip_us` is the longest round trip to a remote shardhost.
 * Lowers *next_us to the time of the next call. */
void gateway_relays_check(struct gateway_relays *relays, uint32_t node, uint64_t round_trip_us,
                          uint64_t now_us, uint64_t *next_us);

/* Returns the number of shardhosts that were reachable only through a relay at the last check. */
uint32_t gateway_relays_in_use(const struct gateway_relays *relays);
