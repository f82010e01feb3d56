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

/* Returns whether the tenant of a write lacks space, and less than the margin divided by `divisor`
 * is left. A disk that has reached its reserve has no margin to protect, so the result is false. */
bool tenant_space_margin_is_below(const struct request *write, uint64_t divisor);

/* Returns false after rejecting a KeyspaceWrite that may delete keys while its keyspace may not. A
 * deletion adds to the history, so a keyspace that lacks space deletes in *steps*. The next step
 * begins when the history of the previous one has been collected.
 *
 * If the deletions need a limit, a request with that limit is appended to `out_limited`, and must
 * be served instead. */
bool tenant_space_admit_deletions(const struct request *write, struct nk_buf *out_limited);

/* The expired leases of a keyspace that may be revoked now. Between two steps, these are at most
 * the leases of locks. */
enum expiration_scope { EXPIRE_NONE, EXPIRE_LOCKS, EXPIRE_ALL };

/* Also sets `*out_limit_bytes` to the KeyspaceWrite.deletion_bytes_max of the expiration. */
enum expiration_scope tenant_space_expiration_scope(struct replica *replica,
                                                    const struct lease_keyspace *keyspace,
                                                    uint64_t *out_limit_bytes);

/* Returns the KeyspaceWrite.deletion_bytes_max for the keyspace `name`. It always permits the
 * deletion of one key. */
uint64_t tenant_space_deletion_limit_bytes(struct replica *replica, struct nk_bytes name);

/* Returns the space that a large deletion in the keyspace may use. */
uint64_t tenant_space_deletion_bytes(struct replica *replica,
                                     const struct lease_keyspace *keyspace);

/* Returns the size of the tombstones that collections and purges may write at a time, so that they
 * do not use up a margin before compactions have freed any space. The result is at least 1, and is
 * UINT64_MAX if they need not slow down. */
uint64_t tenant_space_collection_bytes(const struct replica *replica);

/* Returns a size, as counted for quotas, below which no keyspace of the shard is likely to lack
 * space. The result is at least 1, and is UINT64_MAX if no member has reached its margin. */
uint64_t tenant_space_restricted_bytes_min(const struct replica *replica);
