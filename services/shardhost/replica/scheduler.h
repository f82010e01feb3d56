#pragma once

/* Divides a shardhost among its tenants. Each keyspace is a *tenant*, and all native requests
 * together are one more.
 *
 * A request proceeds at once if the resource that it needs is available. Otherwise, a copy waits in
 * a *lane*, which holds the requests of one tenant for that resource. The lanes take turns in two
 * fair queues. The writes are ordered by the bytes that their tenants have added to the logs and
 * the trees. The other requests are ordered by the time that their tenants have used on the event
 * loop, on workers and in apply. The section "Tenants" of services/shardhost/README.md gives the
 * reasons.
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

enum scheduler_resource {
    /* Time on the event loop. Each iteration serves requests for one time slice. A keyspace also
     * waits here while its started requests hold an eighth of memory.pending_bytes. */
    SCHEDULER_LOOP,

    /* Time on the event loop for lease renewals, which have separate turns and memory. */
    SCHEDULER_RENEWAL,

    /* Space among the unapplied entries of a shard. The native tenant has a lane for each shard, so
     * that a slow shard does not delay the others. */
    SCHEDULER_LOG,

    /* A worker for a read of a fixed number of records. */
    SCHEDULER_WORKER,

    /* A share of memory.scan_bytes, which a query or a scan holds from its first slice to its last
     * one. */
    SCHEDULER_SLOT,
    SCHEDULER_RESOURCE_COUNT,
};

/* A tenant is forgotten when it is idle. A pointer is therefore valid only during the current call,
 * or while the tenant holds a job, a slot or a waiting request. */
struct tenant;

void scheduler_open(struct host *host);
void scheduler_close(struct host *host);

/* Returns the tenant of the keyspace `name`, or the native tenant if `name` is empty. */
struct tenant *scheduler_tenant(struct host *host, struct nk_bytes name);
struct tenant *scheduler_tenant_of(const struct request *request);

/* ---- Waiting ---- */

/* Returns whether a request may use the resource now, which requires that no earlier request of its
 * tenant is waiting for it. */
bool scheduler_admits(const struct request *request, enum scheduler_resource resource);

/* Returns whether a tenant holds so few waiting requests that its request is accepted even if the
 * host has reached its limit. */
bool scheduler_is_within_share(struct host *host, const struct request *request);

/* Queues a copy of a request that has had no effect. The copy is served again from the start, with
 * the bit of `resource` set in `awaited_resources`.
 *
 * The queues share a quarter of memory.pending_bytes. When that is exhausted, the newest requests
 * of the tenant with the largest queues are rejected with NK_BUSY, which may include this one. */
void scheduler_enqueue(const struct request *request, enum scheduler_resource resource);

/* Passes a request to `serve` and charges the time, or queues the request for the event loop. */
void scheduler_serve(const struct request *request, void (*serve)(const struct request *request));

/* Starts a new time slice. Must be called once in each tick, before scheduler_resume. */
uint64_t scheduler_tick(struct host *host);

/* Returns whether a write that waits for SCHEDULER_LOG would now be proposed or rejected. NULL
 * stands for a check that no write passes. */
typedef bool scheduler_write_check(const struct request *write);

/* Passes up to one waiting write and one other request to `serve`, unless the time slice has ended.
 * Returns whether there was any such request. */
bool scheduler_resume(struct host *host, scheduler_write_check *can_proceed,
                      void (*serve)(const struct request *request));

/* Returns whether a write that waits in no lane precedes all waiting writes that can proceed. */
bool scheduler_write_is_next(const struct request *write, scheduler_write_check *can_proceed);

/* Returns whether a waiting request could be served now. */
bool scheduler_has_work(const struct host *host, scheduler_write_check *can_proceed);

/* Returns the number of requests in all lanes, and their size. */
const struct pending_total *scheduler_backlog(const struct host *host);

/* These functions move the requests for a replica from the lanes to the wait list `out_requests`
 * (pending_move). The second one moves only those that wait for SCHEDULER_LOG. */
void scheduler_take_requests(struct replica *replica, struct nk_list *out_requests);
void scheduler_take_writes(struct replica *replica, struct nk_list *out_requests);

/* Returns whether a write is so small, compared with what another tenant has written out of turn,
 * that it need not wait for the backpressure which that tenant has caused. The tenants may
 * always share `allowance_bytes` for that. */
bool scheduler_write_may_overtake(const struct request *write, uint64_t allowance_bytes);

/* Returns false if at most one tenant has waiting writes or a debt, so that none can overtake. */
bool scheduler_has_several_writers(const struct host *host);

/* Cancels the debts of the tenants whose turn has come while they have no waiting write. Must be
 * called whenever the host is found to accept writes. */
void scheduler_forget_idle_writers(struct host *host);

/* Records that a write has been admitted without overtaking. */
void scheduler_begin_write_turn(const struct request *write);

/* ---- Accounting ---- */

/* Adds time to the usage of a tenant. */
void tenant_charge(struct tenant *tenant, uint64_t duration_us);

/* Records that `write` has been proposed at `index`. Applying it reads or writes at most about
 * `record_count` records. */
void scheduler_add_entry(const struct request *write, raft_index index, size_t record_count);

/* Charges the time that a leader has taken to apply an entry. */
void tenant_charge_entry(struct tenant *tenant, uint64_t duration_us);

/* Charges an applied entry, and discards the counters of a keyspace that the entry has deleted.
 * Every replica must call it, but only a leader charges the time. */
void scheduler_observe_result(struct replica *replica, const struct kv_result *result,
                              size_t entry_bytes, uint64_t duration_us);

/* Record the start and the end of a job for SCHEDULER_WORKER that looks up `key_count` keys. */
void tenant_begin_job(struct tenant *tenant, size_t key_count);
void tenant_end_job(struct tenant *tenant, size_t key_count, uint64_t duration_us);

/* Returns the number of slots, each of which stands for an equal share of memory.scan_bytes. */
size_t scheduler_slot_count(const struct host *host);
bool scheduler_has_free_slot(const struct host *host);

/* Records whether the native tenant has a scan that is waiting only for a slot. */
void scheduler_set_scan_waiting(struct host *host, bool is_waiting);

/* Returns whether another tenant that precedes `tenant` is waiting for a slot, and holds none. */
bool scheduler_slot_is_wanted(const struct host *host, const struct tenant *tenant);

size_t tenant_slot_count(const struct tenant *tenant);
void scheduler_take_slot(struct host *host, struct tenant *tenant);
void scheduler_release_slot(struct host *host, struct tenant *tenant);
