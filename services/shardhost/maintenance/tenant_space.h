#pragma once

/* Restricts the writes of the largest tenants while the disks of their shards are nearly full, so
 * that the other tenants can continue. README.md, "Disk space for tenants", describes the rule.
 *
 * A tenant *lacks space* unless a quorum of its shard has the space that it must leave free
 * (tenant_margin.h). The cost of each function is independent of the number of tenants. All
 * functions must be called on the event loop thread, for a replica that leads. */

#include "services/shardhost/maintenance/lease_table.h"

/* Checks a write that may store values. The results are those of disk_pressure_check_write, which
 * this function includes. If the tenant lacks space, it returns NK_BUSY while dead records may
 * provide that space, and otherwise NK_NO_SPACE. Imports and restores have their own limit, and are
 * exempt. */
enum nk_err tenant_space_check_put(const struct request *write, const char **out_message);

/* Records that a write has been proposed. It counts with its size until the next measurement. */
void tenant_space_charge(const struct request *write);

/* Returns whether a keyspace may delete keys or revoke leases now. A deletion adds to the history,
 * so a keyspace that lacks space deletes in *steps*. The next step begins when the history of the
 * previous one has been collected. */
bool tenant_space_may_delete(struct replica *replica, const struct lease_keyspace *keyspace);

/* Returns false after rejecting a KeyspaceWrite that may delete keys while its keyspace may not. */
bool tenant_space_admit_deletions(const struct request *write);

/* Returns the space that a large deletion in the keyspace may use. */
uint64_t tenant_space_deletion_bytes(struct replica *replica,
                                     const struct lease_keyspace *keyspace);

/* Returns whether collections and purges must slow down, because the tombstones that they write
 * would otherwise use up a margin before compactions have freed any space. */
bool tenant_space_paces_collections(const struct replica *replica);

/* Returns a size, as counted for quotas, below which no keyspace of the shard is likely to lack
 * space. The result is at least 1, and is UINT64_MAX if no member has reached its margin. */
uint64_t tenant_space_restricted_bytes_min(const struct replica *replica);
