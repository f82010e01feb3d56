#pragma once

/* Keeps the deadlines of the etcd leases in the memory of a shard's leader, and revokes the leases
 * that have expired. api/leases.c renews them, and "Lease expiration" in
 * engine/kv/keyspace/README.md states the rules. All functions must be called on the event loop
 * thread. */

#include "services/shardhost/replica/replica.h"

struct lease {
    int64_t id;

    /* The two fields share a word, because the tables are charged to the block cache. */
    int64_t ttl_s : 56;
    enum kv_lease_state state : 8;

    /* A monotonic time if the lease is active, and otherwise 0. */
    uint64_t deadline_us;

    /* The applied index at the last grant or renewal. */
    raft_index index;
};

static_assert(NK_KEYSPACE_LEASE_TTL_S_MAX <= INT64_MAX >> 8 && sizeof(struct lease) == 32);

/* Returns whether clients can still see the lease. */
static inline bool lease_exists(const struct lease *lease)
{
    return lease->state != KV_LEASE_REVOKING && lease->state != KV_LEASE_REVOKED;
}

/* Only the files that implement this header write the fields. */
struct lease_keyspace {
    /* The state after the keyspace's last command. The fields of the lease are meaningless. */
    struct kv_lease_report state;

    /* An array of struct lease, in ascending order of the IDs as unsigned numbers. It is empty
     * until `is_loaded` is set. */
    struct nk_buf leases;
    bool is_loaded;

    /* No lease has to be revoked or removed from the array before this monotonic time. */
    uint64_t due_us;

    /* Whether the last check has left a lease that had expired. */
    bool is_overdue;

    /* The index and the log time of the last expiration that was proposed, and whether another one
     * should follow as soon as it has taken effect. */
    raft_index expiration_index;
    uint64_t expiration_ms;
    bool has_backlog;

    /* No lease may be renewed until this entry has been applied, because it is an expiration that
     * could revoke a lease that was written after the decision. */
    raft_index barrier_index;

    /* The leader's own commands have no effect during a deletion. If any is due when a deletion
     * ends, the keyspace's writes wait until it has been proposed, because they could start another
     * deletion. `postponed` is such a command for the history, or is empty. */
    bool holds_writes;
    struct nk_buf postponed;
};

void lease_tables_open(struct host *host);
void lease_tables_close(struct host *host);

/* Loads the tables, restarts the TTLs after an outage, and proposes expirations. */
uint64_t lease_tables_tick(struct host *host);

/* Returns the monotonic time at which lease_tables_tick must be called, or UINT64_MAX. */
uint64_t lease_tables_next_us(const struct host *host);

/* Creates or discards the replica's table. Must be called whenever it has applied entries. */
void lease_table_schedule(struct replica *replica);

/* Records a command that the replica has applied. */
void lease_table_observe(void *replica, const struct kv_lease_report *report);

/* Frees the state of a replica that is being closed. */
void lease_table_forget(struct replica *replica);

/* Finds a keyspace of an open shard that this replica leads. Returns NK_NOT_FOUND if the keyspace
 * does not exist, or NK_WOULD_BLOCK until its leases have been loaded. The replica then resumes the
 * requests that await a leader. The result is valid until the next tick or applied entry. */
enum nk_err lease_table_find(const struct replica *replica, struct nk_bytes name,
                             const struct lease_keyspace **out_keyspace);

/* Keeps a packed compaction or collection until the deletion in its keyspace has ended, in place of
 * any earlier one. Returns false, and has no effect, for another command or without a deletion. */
bool lease_table_postpone(struct replica *replica, struct nk_bytes command);

/* Iterates like nk_map_next over the keyspaces of a leader, as far as they are known. */
const struct lease_keyspace *lease_table_next(const struct replica *replica, size_t *position);

/* Returns the lease, or NULL unless it exists (lease_exists). */
struct lease *lease_table_find_lease(const struct lease_keyspace *keyspace, int64_t id);

/* Restarts the TTL of an active lease. */
void lease_table_renew(const struct replica *replica, struct lease *lease);

/* Returns whether the keyspace must not receive more leases, because the host's tables exceed their
 * part of the block cache, and the keyspace has at least an equal share of them. */
bool lease_table_is_full(const struct host *host, const struct lease_keyspace *keyspace);

/* Sends the remaining times to the follower on `store`. The replica must have just resigned. */
void lease_table_hand_over(struct replica *replica, uint64_t store);

/* Accepts the times that a leader has handed over. Returns false if the message is malformed. */
bool lease_table_receive_handover(struct host *host,
                                  const Norikv__Internal__V1__LeaseHandover *message);
