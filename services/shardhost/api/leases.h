#pragma once

/* Serves the requests to keyspaces that depend on the leader's table of leases
 * (maintenance/lease_table.h). All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Serves a KeyspaceWrite if it is a renewal, or rejects it if it grants a lease for which there is
 * no memory. Returns false, and has no effect, for any other write. */
bool leases_intercept_write(const struct request *write);

/* Sends the response of a complete query, after adding the list of leases or the remaining time of
 * a lease if the query asks for them. If the table is not loaded, the read is served again
 * later. */
void leases_respond_to_query(const struct request *read, struct kv_query *query);
