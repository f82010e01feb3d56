#pragma once

/* Lists the problems that only this shardhost can observe. It reports their codes and facts, and
 * the gateway adds the node ID, the text and the remedies (services/gateway/health/problems.h). */

#include "common/registry/problem_list.h"
#include "services/shardhost/host/host.h"

/* Adds the host's problems to `list`. Must be called on the event loop thread. Every health report
 * calls this function, so it visits the replicas only if some of them have a problem. */
void host_problems_find(const struct host *host, struct nk_problem_list *list);
